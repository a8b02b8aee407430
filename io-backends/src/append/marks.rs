//! The accepted, stable and durable positions of a file, and its fence.

use std::path::Path;
use std::sync::Arc;

use crate::error::{IoError, Verdict};
use crate::sync::{AtomicBool, AtomicU64, Mutex, Ordering};

/// The write progress of an append-only file: three byte positions that any thread can read without locking.
///
/// `durable <= stable <= accepted` holds, except while a truncation lowers them. The marks are loaded
/// independently, so an append can happen between two reads.
#[derive(Debug)]
pub struct Marks {
    accepted: AtomicU64,
    stable: AtomicU64,
    durable: AtomicU64,
    fenced: AtomicBool,
    cuts: AtomicU64,
    /// A sequence counter that is odd during a truncation.
    cutting: AtomicU64,
    first: Mutex<Option<Arc<IoError>>>,
}

/// A guard that marks a truncation as in progress.
#[derive(Debug)]
#[must_use = "dropping the guard ends the truncation"]
pub(crate) struct TruncateGuard<'m>(&'m Marks);

impl Drop for TruncateGuard<'_> {
    fn drop(&mut self) {
        // The marks have already been lowered. Pairs with the load in `cutting`.
        self.0.cutting.fetch_add(1, Ordering::SeqCst);
    }
}

impl Marks {
    /// Creates the marks for a file with `len` existing bytes, none known to be durable.
    pub(crate) fn new(len: u64) -> Self {
        Self {
            accepted: AtomicU64::new(len),
            stable: AtomicU64::new(len),
            durable: AtomicU64::new(0),
            fenced: AtomicBool::new(false),
            cuts: AtomicU64::new(0),
            cutting: AtomicU64::new(0),
            first: Mutex::new(None),
        }
    }

    /// Returns the number of bytes appended. They can be read through the appender but may not be in the file
    /// yet.
    pub fn accepted(&self) -> u64 {
        // Pairs with the store in `accept`: a thread that sees the mark also sees the bytes before it.
        self.accepted.load(Ordering::Acquire)
    }

    /// Returns the number of bytes written to the file. The appender serves later accepted bytes from memory.
    pub fn stable(&self) -> u64 {
        // Pairs with the store in `accept`.
        self.stable.load(Ordering::Acquire)
    }

    /// Returns the number of bytes that are guaranteed to survive power loss.
    pub fn durable(&self) -> u64 {
        // Pairs with the store in `sync_to`.
        self.durable.load(Ordering::Acquire)
    }

    /// Returns whether an I/O error has permanently disabled writing through this appender.
    #[doc(hidden)]
    pub fn fenced(&self) -> bool {
        // Pairs with the store in `fence`.
        self.fenced.load(Ordering::Acquire)
    }

    /// Returns the error that disabled writing, if any.
    pub(crate) fn fenced_by(&self) -> Option<Arc<IoError>> {
        if self.fenced() { self.first.lock().clone() } else { None }
    }

    /// Advances both the stable and the accepted mark to `to`.
    pub(crate) fn accept(&self, to: u64) {
        // Store `stable` first: a reader may load it right after `accepted`. Both pair with the loads above.
        self.stable.store(to, Ordering::Release);
        self.accepted.store(to, Ordering::Release);
    }

    /// Advances only the accepted mark to `to`.
    pub(crate) fn take(&self, to: u64) {
        // Pairs with the load in `accepted`.
        self.accepted.store(to, Ordering::Release);
    }

    /// Advances the stable mark to `to`. Must not be called concurrently.
    pub(crate) fn settle(&self, to: u64) {
        // Pairs with the load in `stable`.
        self.stable.store(to, Ordering::Release);
    }

    /// Advances the durable mark to `to`. Must not be called concurrently.
    pub(crate) fn sync_to(&self, to: u64) {
        // Pairs with the load in `durable`.
        self.durable.store(to, Ordering::Release);
    }

    /// Lowers the marks after a truncation to `len`. No append or sync may be running.
    pub(crate) fn cut(&self, len: u64, stable: u64, durable: u64) {
        // Count first, so that a thread that sees lower marks or later appends also sees the truncation.
        // Pairs with the load in `cuts`.
        self.cuts.fetch_add(1, Ordering::Release);
        self.durable.store(durable, Ordering::Release);
        self.stable.store(stable, Ordering::Release);
        self.accepted.store(len, Ordering::Release);
        // Count again: a thread that saw the first increment may still have seen the old marks.
        self.cuts.fetch_add(1, Ordering::Release);
    }

    /// Returns a counter that increases with each truncation.
    pub(crate) fn cuts(&self) -> u64 {
        // Pairs with the addition in `cut`.
        self.cuts.load(Ordering::Acquire)
    }

    /// Marks a truncation as in progress until the guard is dropped. Truncations must not overlap.
    pub(crate) fn begin_truncate(&self) -> TruncateGuard<'_> {
        // Ordered before the file changes, so that a reader of a changed byte sees this increment. Pairs with
        // the load in `cutting`.
        self.cutting.fetch_add(1, Ordering::SeqCst);
        TruncateGuard(self)
    }

    /// Returns the sequence counter, which is odd during a truncation.
    pub(crate) fn cutting(&self) -> u64 {
        // Pairs with the additions in `begin_truncate` and at its end.
        self.cutting.load(Ordering::SeqCst)
    }

    /// Fences the file unless it is already fenced, and returns the error to report for `op`.
    pub(crate) fn fence(&self, op: &'static str, path: &Path, error: IoError) -> IoError {
        let mut first = self.first.lock();
        if let Some(first) = &*first {
            return IoError::fenced(op, path, Arc::clone(first));
        }
        // The call cannot be retried, so it must not be reported as a resource limit.
        let kept =
            Arc::new(if error.is_resource_limit() { error.with_verdict(Verdict::Damaged) } else { error });
        *first = Some(Arc::clone(&kept));
        // After the error is in place, so that `fenced_by` finds it. Pairs with the load in `fenced`.
        self.fenced.store(true, Ordering::Release);
        drop(first);
        IoError::copy_of(&kept)
    }

    /// Fences the file at `path` because of `cause`, so that not even the drop of its appender changes it.
    ///
    /// Not part of the stable API.
    #[doc(hidden)]
    pub fn give_up(&self, path: &Path, cause: IoError) {
        drop(self.fence("close", path, cause));
    }

    /// Refuses an operation on a fenced file.
    pub(crate) fn check(
        &self,
        op: &'static str,
        path: impl FnOnce() -> std::path::PathBuf,
    ) -> Result<(), IoError> {
        match self.fenced_by() {
            None => Ok(()),
            Some(first) => Err(IoError::fenced(op, path(), first)),
        }
    }
}
