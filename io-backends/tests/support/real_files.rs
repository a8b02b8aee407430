//! The backend of the tests that use real files. Other crates share this file through a symbolic link.
//!
//! `KSEG_TEST_BACKEND` selects it, and `TMPDIR` selects the file system. A selected backend that is unavailable fails the test.
#![allow(dead_code, reason = "each crate uses a part")]

use std::sync::Arc;

use kseg_io_backends::{Backend, BackendSpec, Cache, Engine};

/// Returns the specification of the selected backend, or `default`.
pub(crate) fn spec_or(default: &str) -> String {
    std::env::var("KSEG_TEST_BACKEND").unwrap_or_else(|_| default.to_owned())
}

/// Opens the selected backend, or `default`.
pub(crate) fn backend_or(default: &str) -> Arc<dyn Backend> {
    let spec = spec_or(default).parse::<BackendSpec>();
    let opened = spec.and_then(|spec| spec.open_in(&std::env::temp_dir()));
    opened.unwrap_or_else(|error| panic!("check KSEG_TEST_BACKEND and TMPDIR: {error}")).backend
}

/// Opens the selected backend, or `std`.
pub(crate) fn backend() -> Arc<dyn Backend> {
    backend_or("std")
}

/// Returns the specification in effect for [`backend`].
pub(crate) fn selected() -> BackendSpec {
    backend().name().parse().expect("a backend is named by its specification")
}

/// Returns whether the selected backend keeps appended bytes in buffers of its own.
pub(crate) fn queues_writes() -> bool {
    let spec = selected();
    spec.engine == Engine::Uring || spec.cache == Cache::Direct
}

/// Returns the number of descriptors that the selected backend needs for a writable file.
pub(crate) fn descriptors_per_file() -> usize {
    if selected().cache == Cache::Direct { 2 } else { 1 }
}
