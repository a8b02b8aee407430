//! Test backends, each with its own directory. Unavailable ones are reported and skipped.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, BackendSpec};

use crate::sample::some;
use crate::skip::skip;

/// Small chunks and queues, so that little data fills them.
pub(crate) const SPECS: [&str; 9] = [
    "memory",
    "std",
    "mmap",
    "std,zeroed=64k,dsync=on",
    "std+direct,chunk=16k,zeroed=64k,tail=8k",
    "std+direct",
    "uring",
    "uring+direct",
    "uring+direct,chunk=8k,depth=4,zeroed=256k,tail=32k,dsync=on",
];

/// Opens the backend `spec` for `dir`. Prints a message and returns `None` if it is unavailable.
pub(crate) fn backend(spec: &str, dir: &Path) -> Option<Arc<dyn Backend>> {
    match spec.parse::<BackendSpec>().expect("a specification").open_in(dir) {
        Ok(opened) => Some(opened.backend),
        Err(error) => {
            skip(error.unavailable().unwrap_or_else(|| panic!("{error}")).what, &error);
            None
        }
    }
}

/// Runs `test` for each available backend in an empty temporary directory.
pub(crate) fn with_each(test: impl FnMut(&str, Arc<dyn Backend>, &Path)) {
    with(&SPECS, test);
}

/// As [`with_each`], for the given backends.
pub(crate) fn with(specs: &[&str], mut test: impl FnMut(&str, Arc<dyn Backend>, &Path)) {
    let mut ran = 0;
    for spec in some(1, specs) {
        let dir = tempfile::tempdir().expect("a directory");
        if let Some(backend) = backend(spec, dir.path()) {
            backend.names().create_dir_all(dir.path()).expect("a directory in memory");
            test(spec, backend, dir.path());
            ran += 1;
        }
    }
    assert!(ran > 0, "none of {specs:?} is available");
}
