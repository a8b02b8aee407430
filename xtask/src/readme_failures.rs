//! Runs the programs of the READMEs, and the write-ahead log, through kills, power losses and the loss of each file.
//! If a program then fails, `verify` must find the cause, and a repair must let it continue.
//!
//! Each program is compiled unchanged. Only its backend and its output are redirected. The journal tests its own README.

use std::cell::RefCell;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, Kind, Loss, PowerLoss};
use kseg_log::LogDir;
use kseg_log::directory::DirContents;
use kseg_repair::internal::unattended::{Accept, repair_store};
use kseg_repair::{StepKind, Verifier};

use crate::test_sample::points;

type Main = fn() -> Result<(), Box<dyn Error>>;

#[derive(Debug, Default)]
struct Output {
    lines: Vec<String>,
    warnings: String,
    error: Option<String>,
}

thread_local! {
    static DISK: RefCell<Option<Arc<PowerLoss>>> = RefCell::default();
    static OUTPUT: RefCell<Output> = RefCell::default();
}

macro_rules! println {
    ($($text:tt)*) => {{
        let line = format!($($text)*);
        crate::readme_failures::OUTPUT.with_borrow_mut(|output| output.lines.push(line))
    }};
}

macro_rules! eprint {
    ($($text:tt)*) => {
        crate::readme_failures::OUTPUT.with_borrow_mut(|output| output.warnings += &format!($($text)*))
    };
}

macro_rules! eprintln {
    ($($text:tt)*) => { eprint!($($text)*) };
}

pub(crate) mod backends {
    use super::*;

    pub(crate) fn open(_spec: &str) -> Result<Arc<dyn Backend>, Box<dyn Error>> {
        Ok(DISK.with_borrow(Clone::clone).ok_or("no program is running")?)
    }
}

macro_rules! readme {
    ($folder:ident, $library:ident $(, $replaced:item)?) => {
        mod $folder {
            #[allow(unused_imports, reason = "not every program names its backend")]
            mod $library {
                pub(super) use ::$library::*;

                pub(super) use crate::readme_failures::backends as kseg_io_backends;
                $($replaced)?
            }

            include!(concat!("../../", stringify!($folder), "/doctest/first_example.rs"));

            pub(super) const MAIN: super::Main = || main().map_err(Into::into);
        }
    };
}

/// Replaces the default backend of a log.
pub(crate) struct Log;

impl Log {
    pub(crate) fn open(folder: &str) -> kseg_log::Result<kseg_log::Log> {
        let options = kseg_log::OpenOptions::new(backends::open("").expect("a program is running"));
        kseg_log::Log::open_unreplicated(folder, options)
    }
}

readme!(cleaner, kseg_cleaner);
readme!(log, kseg_log, pub(super) use crate::readme_failures::Log;);
readme!(segment, kseg_segment);

mod store {
    mod kseg_store {
        pub(super) use ::kseg_store::{Record, Result};

        pub(super) struct Store;

        impl Store {
            pub(super) fn open(folder: &str) -> Result<::kseg_store::Store> {
                let disk = crate::readme_failures::backends::open("").expect("a program is running");
                ::kseg_store::Store::builder().custom_backend(disk).open(format!("/{folder}"))
            }
        }
    }

    include!("readme_failures/store.rs.in");

    pub(super) const MAIN: super::Main = || {
        let result = main();

        // The timestamps differ between runs.
        super::OUTPUT.with_borrow_mut(|output| {
            for line in &mut output.lines {
                line.truncate(line.find("timestamp_ms").unwrap_or(line.len()));
            }
        });
        Ok(result?)
    };

    #[test]
    fn both_readmes_have_this_program() {
        for readme in [include_str!("../../README.md"), include_str!("../../store/README.md")] {
            assert!(readme.contains(include_str!("readme_failures/store.rs.in")));
        }
    }
}

#[allow(dead_code, reason = "its `main` uses the real disk")]
#[path = "../../log/examples/wal.rs"]
mod wal;

fn run(main: Main, disk: &Arc<PowerLoss>) -> Output {
    DISK.set(Some(Arc::clone(disk)));
    let error = main().err().map(|error| error.to_string());
    Output { error, ..OUTPUT.take() }
}

/// Interrupts the second run at each selected call. `keeps_records` gets the output of that run and of the next one.
fn check_failures(main: Main, folders: &[&str], keeps_records: fn(&[String], &[String]) -> bool) {
    let first = Arc::new(PowerLoss::new());
    assert_eq!(run(main, &first).error, None);

    for call in points(0.., 1) {
        let disk = Arc::new(first.after(Loss::Nothing));
        disk.cut_at(disk.calls() + call);
        let interrupted = run(main, &disk);

        for loss in [Loss::Nothing, Loss::Everything, Loss::Names, Loss::Bytes, Loss::Random(call)] {
            let next = run(main, &Arc::new(disk.after(loss)));
            let is_right = next.error.is_none() && keeps_records(&interrupted.lines, &next.lines);
            assert!(is_right, "{loss:?} at call {call}: {next:?}");
        }
        if !disk.is_off() {
            return check_lost_files(main, folders, &disk.after(Loss::Nothing));
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    Removed,
    Emptied,
    Shortened,
}

impl Damage {
    /// Returns a copy of `disk` in which `file` has this damage.
    fn apply(self, disk: &PowerLoss, file: &Path) -> Arc<PowerLoss> {
        let copy = Arc::new(disk.after(Loss::Nothing));
        let names = copy.names();
        let bytes = names.read(file, u64::MAX).unwrap().unwrap();

        match self {
            Damage::Removed => assert!(names.remove(file).unwrap()),
            Damage::Emptied => names.write(file, &[], true).unwrap(),
            Damage::Shortened => names.write(file, &bytes[..bytes.len() / 3], true).unwrap(),
        }
        copy
    }
}

/// Damages each file in `folders`. The tool gets the first of them.
fn check_lost_files(main: Main, folders: &[&str], disk: &PowerLoss) {
    let expected = run(main, &Arc::new(disk.after(Loss::Nothing))).lines;

    for folder in folders.iter().map(Path::new) {
        for entry in disk.names().list(folder).unwrap().into_iter().filter(|entry| entry.kind == Kind::File) {
            let file = folder.join(&entry.name);

            for damage in [Damage::Removed, Damage::Emptied, Damage::Shortened] {
                let case = format!("{damage:?} {}", file.display());
                let opened = damage.apply(disk, &file);
                let found = run(main, &opened);
                if found.error.is_none() {
                    assert!(found.lines == expected || !found.warnings.is_empty(), "{case}: {found:?}");
                    continue;
                }

                // The failed run may have changed the files.
                for damaged in [damage.apply(disk, &file), opened] {
                    let reports_loss = verify_and_repair(&damaged, Path::new(folders[0]), &case);
                    let next = run(main, &damaged);
                    assert_eq!(next.error, None, "{case}");
                    assert!(next.lines == expected || reports_loss, "{case}: {next:?}");
                }
            }
        }
    }
}

/// Requires that `verify` finds damage and that a repair removes it. Returns whether the repair reports a loss.
fn verify_and_repair(disk: &Arc<PowerLoss>, path: &Path, case: &str) -> bool {
    let verify = || match LogDir::inspect(&**disk, path).unwrap() {
        DirContents::DataDir => Verifier::new(&**disk).directory(path).unwrap(),
        _ => Verifier::new(&**disk).partition(path).unwrap(),
    };
    assert!(!verify().is_healthy(), "{case}: {:?}", verify());

    let mut steps = Vec::new();
    repair_store(disk.clone(), path, Accept::All, &mut steps).expect(case);
    assert!(verify().is_healthy(), "{case}: {:?}", verify());
    steps.iter().any(|step| step.kind == StepKind::Lost)
}

#[test]
fn the_readme_of_the_log_survives_each_failure() {
    check_failures(log::MAIN, &["data/orders-0"], |before, after| after.len() > before.len().max(1));
}

#[test]
fn the_readme_of_the_segment_survives_each_failure() {
    check_failures(segment::MAIN, &["data/events"], |before, after| after.len() > before.len().max(1));
}

#[test]
fn the_readme_of_the_cleaner_survives_each_failure() {
    // The round also reads the price of the first run.
    check_failures(
        cleaner::MAIN,
        &["data/prices-0"],
        |_, after| matches!(after, [round, price] if !round.starts_with("2 ") && price.contains("3.50")),
    );
}

#[test]
fn the_readme_of_the_store_survives_each_failure() {
    // Each run prints its offset, and then all records.
    check_failures(store::MAIN, &["/data", "/data/orders-0"], |before, after| {
        after.len() >= if before.is_empty() { 3 } else { 4 }
    });
}

#[test]
fn the_write_ahead_log_survives_each_failure() {
    let main = || {
        for entry in wal::run(backends::open("")?, Path::new("data"))? {
            println!("{}", entry.trim_start_matches("entry "));
        }
        Ok(())
    };

    check_failures(main, &["data/wal-0"], |before, after| {
        let first = if before.is_empty() && after[0] == "0" { 0 } else { 100 };
        after.len() >= 100 && after.iter().zip(first..).all(|(entry, number)| *entry == number.to_string())
    });
}
