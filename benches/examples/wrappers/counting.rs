//! A wrapper that counts every written byte and every sync.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use kseg_io_backends::custom::{Request, Wrapper};

#[derive(Debug, Default)]
pub(crate) struct Counting {
    pub(crate) bytes: AtomicU64,
    pub(crate) syncs: AtomicU64,
}

impl Wrapper for Counting {
    const CHANGES_BYTES: bool = false;

    fn before(&self, request: &Request<'_>) {
        self.bytes.fetch_add(request.written, Relaxed);
        self.syncs.fetch_add(request.syncs, Relaxed);
    }
}
