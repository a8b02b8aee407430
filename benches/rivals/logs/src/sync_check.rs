//! A check with strace that each durable append syncs its data before it returns.
//!
//! It traces 20 appends of each log. It also confirms that raft-engine's `Engine::sync` syncs nothing, which is why the benchmark uses
//! `Engine::write` with `sync` set.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use crate::candidates::{Entry, Job};
use crate::error::expect;
use crate::rows::Row;
use crate::{Args, Result, measure};

/// The environment variable that marks the traced process and names its candidate.
const CHILD: &str = "KSEG_BENCH_LOGS_TRACED";
/// The line that the traced process prints before and after each append.
const MARKER: &str = "append-boundary";
const APPENDS: usize = 20;
/// The part of a value that identifies its write. A log with pages puts checksums into a longer one.
const PREFIX_BYTES: usize = 64;

/// Checks the candidates of `row`, which has one durable writer, and a flush call that is known not to sync.
pub(crate) fn run(args: &Args, row: &Row, durable: Vec<Entry>) -> Result<()> {
    let entries = durable.into_iter().map(|entry| (entry, APPENDS));
    #[cfg(feature = "peers")]
    let entries = entries.chain([(crate::candidates::peers::unsynced(), 0)]);
    let (scratch, traced) = (measure::scratch(args)?, env::var(CHILD).ok());
    let job = Job { time: Duration::ZERO, ..measure::job(args, row, scratch.path()) };
    let path = scratch.path().join("trace");
    for (entry, expected) in entries {
        match &traced {
            Some(name) if name == entry.name => return append(&entry, &job),
            Some(_) => continue,
            None => {}
        }
        let mut strace = Command::new("strace");
        strace
            .args(["-f", "-y", "-z", "-xx", "-etrace=/^p?write,fsync,fdatasync", "-s8192", "-o"])
            .arg(&path);
        strace.arg(env::current_exe()?).args(env::args_os().skip(1)).env(CHILD, entry.name);
        let status =
            strace.stdout(Stdio::null()).status().map_err(|error| format!("cannot run strace: {error}"))?;
        if !status.success() {
            return Err(format!("tracing {} failed: {status}", entry.name).into());
        }
        let (trace, value) = (fs::read_to_string(&path)?, hex(&job.values.get(0)[..PREFIX_BYTES]));
        let marker = hex(MARKER.as_bytes());
        let calls: Vec<_> =
            trace.split(&marker).skip(1).take(APPENDS).filter_map(|trace| sync_call(trace, &value)).collect();
        let names = Vec::from_iter(BTreeSet::from_iter(calls.iter().copied())).join(", ");
        writeln!(io::stdout(), "{:16} {:2} of {APPENDS} appends synced  {names}", entry.name, calls.len())?;
        expect("the number of synced appends", expected as u64, calls.len() as u64)?;
    }
    Ok(())
}

fn append(entry: &Entry, job: &Job) -> Result<()> {
    fs::create_dir(&job.dir)?;
    let mut candidate = (entry.open)(job)?;
    for _ in 0..APPENDS {
        writeln!(io::stdout(), "{MARKER}")?;
        expect("the number of appended records", 1, candidate.run(job)?.records)?;
    }
    Ok(writeln!(io::stdout(), "{MARKER}")?)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

/// Returns the call that synced the file after `value` was written to it. Lines look like `PID call(FD<path>, ...`.
fn sync_call<'a>(trace: &'a str, value: &str) -> Option<&'a str> {
    let file = |line: &'a str| line.split(['<', '>']).nth(1);
    let mut lines = trace.lines();
    let write = lines.find(|line| line.contains(value))?;
    if write.contains("RWF_DSYNC") {
        return Some("RWF_DSYNC");
    }

    let written = file(write)?;
    lines.filter(|line| file(line) == Some(written)).find_map(|line| {
        line.split('(').next()?.split_whitespace().last().filter(|call| call.ends_with("sync"))
    })
}
