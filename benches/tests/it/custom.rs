//! Backends from another crate. The example `custom_backend` tests an ordinary one.

use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use kseg_io_backends::{Backend, Call, IoError, Moment, Namespace, OpenHow, RawFile, Watched, open};
use serde_json::Value;

use crate::program::text;

/// A backend whose open files are in memory by default, so they have no descriptors.
#[derive(Debug)]
struct Custom {
    name: String,
    inner: Arc<dyn Backend>,
    /// A backend in which each file is also created.
    mirror: Option<Arc<dyn Backend>>,
    is_built_in: bool,
}

impl Custom {
    fn named(name: &str) -> Custom {
        Custom { name: name.to_owned(), inner: open("memory").unwrap(), mirror: None, is_built_in: false }
    }
}

impl Backend for Custom {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_built_in(&self) -> bool {
        self.is_built_in
    }

    fn names(&self) -> &dyn Namespace {
        self.inner.names()
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        if let Some(mirror) = &self.mirror {
            mirror.open(path, how)?;
        }
        self.inner.open(path, how)
    }
}

/// Runs the current test again in a child process, where it calls `body`.
///
/// The benchmark installs signal handlers, and prints past the capture of the test harness.
fn in_child(body: fn()) {
    const CHILD: &str = "KSEG_TEST_CUSTOM_BACKEND";
    if std::env::var_os(CHILD).is_some() {
        return body();
    }

    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]).env(CHILD, "1");
    let output = child.output().unwrap();
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success() && printed.contains(" 1 passed"), "{printed}");
}

/// Runs the benchmark in `dir` with `std` and the `custom` backend.
fn bench(dir: &Path, custom: Custom) -> ExitCode {
    let dir = dir.to_str().unwrap();
    let flags = "bench --backends std --scenarios append-16k-sustained --rounds 6 --seconds 0.002";
    kseg_bench::main_with(flags.split(' ').chain(["--dir", dir, "--out", dir]), vec![Arc::new(custom)])
}

#[test]
fn a_backend_on_real_files_needs_no_descriptors() {
    in_child(|| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let flags = "bench --backends std --tiny --rounds 1 --scenarios encode-100x100b";
        let on_files = Custom { mirror: open("std").ok(), ..Custom::named("files") };

        let arguments = flags.split(' ').chain(["--dir", path, "--out", path]);
        kseg_bench::main_with(arguments, vec![Arc::new(Custom::named("ram")), Arc::new(on_files)]);

        let report: Value =
            serde_json::from_slice(&fs::read(dir.path().join("report.json")).unwrap()).unwrap();
        assert_eq!(report["in_memory"], serde_json::json!(["ram"]));
    });
}

#[test]
fn a_backend_without_files_is_not_ranked() {
    in_child(|| {
        let dir = tempfile::tempdir().unwrap();

        assert_eq!(bench(dir.path(), Custom::named("ram")), ExitCode::SUCCESS);

        let html = fs::read_to_string(dir.path().join("report.html")).unwrap();
        assert!(html.contains("ram stores nothing on disk and is not ranked."), "{html}");
        assert!(!html.contains("custom_backend"), "{html}");
    });
}

#[test]
fn a_backend_that_could_be_mistaken_for_another_is_refused() {
    in_child(|| {
        let dir = tempfile::tempdir().unwrap();
        let forwarding = Custom { is_built_in: true, ..Custom::named("mine") };
        for custom in [forwarding, Custom::named("best"), Custom::named(&"a".repeat(300))] {
            assert_eq!(bench(dir.path(), custom), ExitCode::from(2));
        }
    });
}

#[test]
fn a_panic_in_a_backend_fails_only_its_scenario() {
    in_child(|| {
        let dir = tempfile::tempdir().unwrap();
        let (is_checked, writes) = (AtomicBool::new(false), AtomicU64::new(0));
        // The check of the results ends with reads, and one write warms up. Readers wait for the next write.
        let panicking = Watched::new(open("std").unwrap(), move |moment, call, _| match (moment, call) {
            (Moment::Before, Call::Read) => is_checked.store(true, SeqCst),
            (Moment::Before, Call::Write) if is_checked.load(SeqCst) && writes.fetch_add(1, SeqCst) == 1 => {
                std::panic::resume_unwind(Box::new("a bug in the backend"));
            }
            _ => {}
        });
        let custom = Custom { inner: Arc::new(panicking), ..Custom::named("mine") };
        let flags = "bench --backends std --tiny --rounds 1 --scenarios append-128k-readers,append-16k";
        let path = dir.path().to_str().unwrap();

        let arguments = flags.split(' ').chain(["--seconds", "0.002", "--dir", path, "--out", path]);
        let code = kseg_bench::main_with(arguments, vec![Arc::new(custom)]);

        assert_eq!(code, ExitCode::FAILURE);
        let report: Value =
            serde_json::from_slice(&fs::read(dir.path().join("report.json")).unwrap()).unwrap();
        let [failed, later] = &report["scenarios"].as_array().unwrap()[..] else { panic!("{report}") };
        assert_eq!(failed["failed"], "panicked: a bug in the backend");
        assert!(later["measured"].is_object(), "{later}");
    });
}
