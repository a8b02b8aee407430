//! Closing and abandoning a log.

use crate::error::{Error, Result};
use crate::partition::Log;
use crate::sync::Ordering;

impl Log {
    /// Lets `f` do the last thing before the log takes no more changes, with no append in between. Where it fails the log
    /// goes on. What fails in `f` is not held against the log's directory.
    pub(crate) fn close_after(&self, f: impl FnOnce() -> Result<()>) -> Result<()> {
        self.inner.locked_with_sealed(|_, _| {
            let done = f();
            if done.is_ok() {
                self.inner.closed.store(true, Ordering::Release);
                self.inner.wait_for_file_tasks();
                self.inner.settle_failed(&"the partition has moved to another data directory");
            }
            Ok(done)
        })?
    }

    /// Closes the log: a producer snapshot at the log end offset, the last index entries, index files cut, `.log` files
    /// synced: all records are durable then, and whoever waits for that is told. A second close does nothing.
    ///
    /// # Errors
    /// The first error; all files are closed all the same. [`Error::Closed`] for a log that was abandoned. [`Error::Fenced`] after a failed write or flush: nothing is
    /// written then.
    ///
    /// Source: Kafka `UnifiedLog.close`.
    pub fn close(&self) -> Result<()> {
        let closed = self.inner.locked_with_sealed(|writer, _| {
            if self.inner.abandoned.load(Ordering::Acquire) {
                return Err(Error::Closed { dir: self.inner.dir.clone() });
            }
            if self.inner.closed.swap(true, Ordering::AcqRel) {
                return Ok(());
            }
            self.inner.wait_for_file_tasks();
            writer.observer = None;
            if self.inner.fence.is_set() {
                // What the files hold is not what this value knows: only recovery makes them agree, so nothing is written.
                for segment in self.inner.segments().as_slice() {
                    segment.abandon();
                }
                *self.inner.folder_lock.lock() = None;
                let fenced = self.inner.fenced();
                self.inner.settle_failed(&fenced);
                return Err(fenced);
            }
            let mut first = self.inner.take_snapshot(writer, true);
            for segment in self.inner.segments().as_slice() {
                let closed = segment.close().map_err(|e| self.inner.wrap(e));
                first = first.and(closed);
            }
            first = first.and_then(|()| self.inner.sync_dir_changes());
            match &first {
                Ok(()) => {
                    let end = self.inner.log_end();
                    let mut marks = self.inner.marks.write();
                    let begun = *marks;
                    marks.flushed(end, &begun);
                    drop(marks);
                    self.inner.settle_durable();
                    first = self.inner.checkpoint_closed();
                }
                Err(error) => {
                    self.inner.fence.set(error);
                    self.inner.settle_failed(error);
                }
            }
            *self.inner.folder_lock.lock() = None;
            first
        });
        if matches!(closed, Err(Error::Offline { .. })) {
            // Out of service: nothing more is written there, and nothing is held on to.
            self.abandon();
        }
        closed
    }

    /// Lets go of all files without a write, as if the process had died.
    pub fn abandon(&self) {
        let _sealed = self.inner.sealed.lock();
        let mut writer = self.inner.writer.lock();
        if !self.inner.closed.swap(true, Ordering::AcqRel) {
            self.inner.abandoned.store(true, Ordering::Release);
        }
        self.inner.wait_for_file_tasks();
        writer.observer = None;
        for segment in self.inner.segments().as_slice() {
            segment.abandon();
        }
        self.inner.settle_failed(&"the log was abandoned");
        *self.inner.folder_lock.lock() = None;
    }
}
