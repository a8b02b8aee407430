//! Backends from another crate. The example `custom_backend` tests an ordinary one.

use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use kseg_bench::Medium;
use kseg_io_backends::{Backend, IoError, Namespace, OpenHow, RawFile, open};

/// A backend whose open files are in memory, so they have no descriptors.
#[derive(Debug)]
struct Custom {
    name: String,
    memory: Arc<dyn Backend>,
    /// A backend in which each file is also created.
    mirror: Option<Arc<dyn Backend>>,
    is_built_in: bool,
}

impl Custom {
    fn named(name: &str) -> Custom {
        Custom { name: name.to_owned(), memory: open("memory").unwrap(), mirror: None, is_built_in: false }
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
        self.memory.names()
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        if let Some(mirror) = &self.mirror {
            mirror.open(path, how)?;
        }
        self.memory.open(path, how)
    }

    fn drive(&self, max_wait: Duration) -> Result<usize, IoError> {
        self.memory.drive(max_wait)
    }
}

/// Runs the benchmark in `dir` with `std` and the `custom` backend.
fn bench(dir: &Path, custom: Custom) -> ExitCode {
    let dir = dir.to_str().unwrap();
    let flags = "bench --backends std --scenarios append-16k-sustained --rounds 6 --seconds 0.002";
    kseg_bench::main_with(flags.split(' ').chain(["--dir", dir, "--out", dir]), vec![Arc::new(custom)])
}

#[test]
fn a_backend_on_real_files_needs_no_descriptors() {
    let dir = tempfile::tempdir().unwrap();
    for (mirror, expected) in [(None, Medium::Memory), (open("std").ok(), Medium::File)] {
        let backend: Arc<dyn Backend> = Arc::new(Custom { mirror, ..Custom::named("mine") });
        assert_eq!(Medium::of(&backend, dir.path()).unwrap(), expected);
    }
}

#[test]
fn a_backend_without_files_is_not_ranked() {
    let dir = tempfile::tempdir().unwrap();

    assert_eq!(bench(dir.path(), Custom::named("ram")), ExitCode::SUCCESS);

    let html = fs::read_to_string(dir.path().join("report.html")).unwrap();
    assert!(html.contains("ram stores nothing on disk and is not ranked."), "{html}");
    assert!(!html.contains("custom_backend"), "{html}");
}

#[test]
fn a_backend_that_could_be_mistaken_for_another_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let forwarding = Custom { is_built_in: true, ..Custom::named("mine") };
    for custom in [forwarding, Custom::named("best"), Custom::named(&"a".repeat(300))] {
        assert_eq!(bench(dir.path(), custom), ExitCode::from(2));
    }
}
