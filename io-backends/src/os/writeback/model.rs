//! The writeback limit without a disk, for the models in `tests/loom/hand_offs.rs`.

use std::fs::File;
use std::sync::Arc;

use super::{Route, TrackedFile, Writeback};
use crate::sync::DiskId;

/// A file whose writes are only counted.
#[derive(Debug)]
pub struct CountedFile(Arc<TrackedFile>);

impl CountedFile {
    /// Returns files that share a limit.
    pub fn with_limit<const N: usize>(limit: u64) -> [CountedFile; N] {
        let writeback = Writeback::new(DiskId::UNKNOWN, limit);
        let file = Arc::new(File::open("/dev/null").expect("every system has it"));
        std::array::from_fn(|_| CountedFile(writeback.track(Arc::clone(&file))))
    }

    /// Counts the file's first write, and waits for room.
    pub fn write(&self, bytes: u64) {
        self.0.wrote(0..bytes, Route::Direct);
    }

    /// Counts the start of a sync.
    pub fn begin_sync(&self) {
        self.0.begin_sync();
    }

    /// Returns the bytes of all files whose writeback has not started.
    pub fn backlog(&self) -> u64 {
        self.0.writeback.state.lock().new_bytes
    }
}
