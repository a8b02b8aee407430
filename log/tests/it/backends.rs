//! Test backends, each with its own directory. Unavailable ones are reported and skipped.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, BackendSpec};

use crate::sample::some_available;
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
pub(crate) fn with(specs: &[&'static str], mut test: impl FnMut(&str, Arc<dyn Backend>, &Path)) {
    let open = |spec: &&'static str| {
        let dir = tempfile::tempdir().expect("a directory");
        backend(spec, dir.path()).map(|backend| (*spec, backend, dir))
    };

    // A quick run must not leave out real files, so `memory` does not count towards its sample.
    let (in_memory, on_files): (Vec<_>, Vec<_>) = specs.iter().partition(|spec| spec.starts_with("memory"));
    let mut ran = 0;
    for (spec, backend, dir) in
        in_memory.into_iter().filter_map(open).chain(some_available(1, on_files, open))
    {
        backend.names().create_dir_all(dir.path()).expect("a directory in memory");
        test(spec, backend, dir.path());
        ran += 1;
    }
    assert!(ran > 0, "none of {specs:?} is available");
}
