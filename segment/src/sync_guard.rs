//! Remembering the failed sync of a file that is opened again for each sync.

use std::io;
use std::path::Path;

use kseg_io_backends::{IoError, Verdict};

use crate::sync::Mutex;

/// Makes each sync of a file fail once one has.
///
/// Linux reports a failed writeback only to the descriptors that were open at the time. A sync through a later one succeeds,
/// although the device lacks the pages.
#[derive(Debug, Default)]
pub(crate) struct SyncGuard {
    /// Held during a sync, so that the next one knows its result.
    has_failed: Mutex<bool>,
}

impl SyncGuard {
    /// Calls `sync` for the file at `path`, unless an earlier call has lost data.
    pub(crate) fn run(&self, path: &Path, sync: impl FnOnce() -> Result<(), IoError>) -> Result<(), IoError> {
        let mut has_failed = self.has_failed.lock();
        if *has_failed {
            let cause = io::Error::other("an earlier sync of this file has failed");
            return Err(IoError::new("sync", path, cause).with_verdict(Verdict::Damaged));
        }

        let synced = sync();
        *has_failed = synced.as_ref().is_err_and(|error| error.verdict() == Verdict::Damaged);
        synced
    }
}
