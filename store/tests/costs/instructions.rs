//! Counts the instructions of calls, which also shows a loop without I/O or allocations.
//!
//! The test runs itself under Valgrind's Callgrind. That counts only the calling thread, so the load of the machine has no effect.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kseg_io_backends::Metered;

use crate::sample::some;
use crate::skip::skip;
use crate::table::{BASE, Row, Size, State, Subject};

/// The variable that is set in the process under Callgrind.
const IS_COUNTED: &str = "KSEG_COSTS_COUNTED";
/// The calls of each row. The lowest count leaves out a cold cache, a growing buffer and a contended lock.
const REPEATS: usize = 3;
/// The dimensions of a quick run. Filling a log under Valgrind takes seconds.
const QUICK_DIMENSIONS: usize = 1;

/// Fails with all rows whose instructions grow more than they allow. Call it once in a test.
pub(crate) fn check<S: Subject>(rows: &[&Row<S>]) {
    let dimensions = Vec::from_iter(some(QUICK_DIMENSIONS, S::DIMENSIONS.iter().copied()));
    if std::env::var_os(IS_COUNTED).is_some() {
        run(rows, BASE);
        dimensions.iter().for_each(|&dimension| run(rows, BASE.grown(dimension)));
        return;
    }
    let Some(counts) = count_current_test() else { return };
    assert_eq!(counts.len(), (1 + dimensions.len()) * rows.len() * REPEATS, "each call has a count");

    let lowest = Vec::from_iter(counts.chunks(REPEATS).map(|repeats| *repeats.iter().min().unwrap()));
    let (small, grown) = lowest.split_at(rows.len());
    let mut failures = Vec::new();

    for (dimension, large) in dimensions.iter().zip(grown.chunks(rows.len())) {
        for ((row, &before), &after) in rows.iter().zip(small).zip(large) {
            let change = format!("{}: instructions go from {before} to {after} with {dimension:?}", row.name);
            println!("{change}");
            assert!(before > 0, "{change}");

            // A search in a deeper tree or a longer index takes a few more steps.
            if after > row.allowed_factor(*dimension, State::Warm) * (before + before / 4) {
                failures.push(change);
            }
        }
    }

    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

fn run<S: Subject>(rows: &[&Row<S>], size: Size) {
    let disk = Arc::new(Metered::new(kseg_io_backends::open("memory").unwrap()));
    let mut subject = S::open(disk, size);
    subject.fill();

    for row in rows {
        for _ in 0..REPEATS {
            (row.prepare)(&mut subject);
            counted_call(&mut || (row.call)(&mut subject));
        }
    }
    subject.close();
}

/// Runs `call`. Callgrind finds this function by its exact name, so it is not generic.
#[inline(never)]
fn counted_call(call: &mut dyn FnMut()) {
    call();
    // A tail call would leave this function before the work.
    std::hint::black_box(call);
}

/// Runs the current test under Callgrind, and returns the instructions of each [`counted_call`]. Returns `None` without Valgrind.
fn count_current_test() -> Option<Vec<u64>> {
    let dir = tempfile::tempdir().unwrap();
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--callgrind-out-file=counts", "--quiet"]);
    valgrind.args(
        ["toggle-collect", "dump-after"].map(|flag| format!("--{flag}={}::counted_call", module_path!())),
    );
    valgrind.arg(std::env::current_exe().unwrap()).args(["--exact", std::thread::current().name().unwrap()]);

    let output = match valgrind.env(IS_COUNTED, "1").current_dir(dir.path()).output() {
        Ok(output) => output,
        Err(error) => {
            skip("valgrind", error);
            return None;
        }
    };
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "the test failed under Valgrind:\n{stdout}\n{stderr}");

    let dumps = (1..).map(|number| dir.path().join(format!("counts.{number}")));
    Some(dumps.take_while(|path| path.exists()).map(|path| total_of(&path)).collect())
}

fn total_of(dump: &Path) -> u64 {
    let text = std::fs::read_to_string(dump).unwrap();
    let total = text.lines().find_map(|line| line.strip_prefix("totals:")).expect("a dump has a total");
    total.trim().parse().unwrap()
}
