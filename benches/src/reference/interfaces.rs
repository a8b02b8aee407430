//! The backends whose files a bare loop can use.
//!
//! | Workload | Interfaces tried |
//! |---|---|
//! | Appends | Buffered writes, and direct writes with blocking calls and with io_uring |
//! | Durable appends alone | Also direct writes that sync themselves |
//! | A stream alone | Also four direct writes of 1 MiB in flight, and maps for batches below 2 KiB |
//! | `uncached-reads` | Direct and buffered reads, on 32 threads and on a ring that the thread owns, with a registered file and buffers |
//! | `flush-partitions` | Buffered writes, with syncs on threads and through io_uring |
//! | `small-appends`, `cached-lookups` | Maps and blocking calls |
//! | `broker`, and with `--consumers` | Buffered writes and `sendfile`: plain, with bounded writeback, and with early writeback |
//! | With `--reads` | Buffered I/O with blocking calls, io_uring and maps. It has no direct I/O, so `+direct` can exceed it. |
//!
//! Except in `uncached-reads`, the loop uses the raw files of a backend.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, BackendSpec};

use crate::error::BenchError;

/// Opens those of `specs` that the kernel and the file system of `dir` support.
pub(crate) fn available(specs: &[&str], dir: &Path) -> Result<Vec<Arc<dyn Backend>>, BenchError> {
    let mut backends = Vec::new();
    for spec in specs {
        match spec.parse().and_then(|spec: BackendSpec| spec.open_in(dir)) {
            Ok(opened) => backends.push(opened.backend),
            Err(error) if error.unavailable().is_some() => {}
            Err(error) => return Err(BenchError::Asked(error.to_string())),
        }
    }
    Ok(backends)
}
