//! Bounds the unwritten data of all files of one backend: the option `dirty`.
//!
//! Linux lets dirty pages accumulate to a tenth of memory and then writes them all at once. A sync then waits for
//! gigabytes of its own file, or queues behind those of other files. Here the writing threads keep writeback running
//! instead:
//!
//! | Condition after a write | The writer |
//! |---|---|
//! | Its file has [`STEP`] new bytes | starts their writeback |
//! | All files together have more than half the limit in new bytes | starts the writeback of the oldest file |
//! | More than half the limit is being written | waits for the oldest range |
//!
//! A sync removes its file's new bytes from the count, so a writer with small syncs rarely does any of this. No
//! thread waits for another one, except for a wait on the same file.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};

use crate::os::platform;
use crate::sync::real::Mutex;

/// The number of new bytes in one file at which its writeback starts. A sync of another file can queue behind them.
const STEP: u64 = 512 << 10;

/// The account of one backend.
#[derive(Debug)]
pub(crate) struct Writeback {
    limit: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The ranges whose writeback has not started, at most one per file, by age.
    new: BTreeMap<u64, Dirty>,
    /// The key in `new` of each file that has one, by the address of its [`TrackedFile`].
    keys: BTreeMap<usize, u64>,
    last_key: u64,
    new_bytes: u64,
    /// The ranges being written, oldest first.
    started: VecDeque<Dirty>,
    started_bytes: u64,
}

#[derive(Clone, Debug)]
struct Dirty {
    file: Weak<TrackedFile>,
    /// Covers all of the writes, and the gaps between them.
    range: Range<u64>,
    bytes: u64,
}

/// A file whose writes count towards a [`Writeback`] limit.
#[derive(Debug)]
pub(crate) struct TrackedFile {
    file: Arc<File>,
    writeback: Arc<Writeback>,
    /// The error that a wait received. Linux reports a writeback error only once, so the next sync would succeed.
    /// Locked during a wait.
    failure: Mutex<Option<i32>>,
}

impl Writeback {
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        Arc::new(Writeback { limit, state: Mutex::default() })
    }

    pub(crate) fn track(self: &Arc<Self>, file: Arc<File>) -> Arc<TrackedFile> {
        Arc::new(TrackedFile { file, writeback: Arc::clone(self), failure: Mutex::new(None) })
    }
}

impl State {
    /// Counts a write, and returns the ranges whose writeback must start.
    fn add(&mut self, write: Dirty, limit: u64) -> Vec<Dirty> {
        let address = write.file.as_ptr().addr();
        self.last_key += 1;
        self.new_bytes += write.bytes;
        let key = *self.keys.entry(address).or_insert(self.last_key);
        let own = self.new.entry(key).or_insert_with(|| Dirty { bytes: 0, ..write.clone() });
        own.range = own.range.start.min(write.range.start)..own.range.end.max(write.range.end);
        own.bytes += write.bytes;
        let mut due = Vec::new();
        if own.bytes >= STEP {
            due.extend(self.take(address));
        }
        while self.new_bytes > limit / 2
            && let Some((_, oldest)) = self.new.first_key_value()
        {
            due.extend(self.take(oldest.file.as_ptr().addr()));
        }
        due
    }

    /// Removes the new bytes of a file.
    fn take(&mut self, address: usize) -> Option<Dirty> {
        let dirty = self.new.remove(&self.keys.remove(&address)?)?;
        self.new_bytes -= dirty.bytes;
        Some(dirty)
    }

    /// Counts a range whose writeback has started, and returns the older ones that the caller must wait for.
    fn start(&mut self, dirty: Dirty, limit: u64) -> Vec<Dirty> {
        // Each range counts as a page at least, which also bounds their number.
        let bytes = dirty.bytes.max(4096);
        self.started_bytes += bytes;
        self.started.push_back(Dirty { bytes, ..dirty });
        let mut overdue = Vec::new();
        while self.started_bytes > limit / 2
            && let Some(oldest) = self.started.pop_front()
        {
            self.started_bytes -= oldest.bytes;
            overdue.push(oldest);
        }
        overdue
    }
}

impl TrackedFile {
    /// Counts a completed write. Blocks while the backend is over its limit.
    pub(crate) fn wrote(self: &Arc<Self>, range: Range<u64>) {
        let Writeback { limit, state } = &*self.writeback;
        let write = Dirty { file: Arc::downgrade(self), bytes: range.end - range.start, range };
        let due = state.lock().add(write, *limit);
        for dirty in due {
            let Some(file) = dirty.file.upgrade() else { continue };
            file.start(&dirty.range);
            let overdue = state.lock().start(dirty, *limit);
            for old in overdue {
                old.file.upgrade().inspect(|file| file.wait(&old.range));
            }
        }
    }

    /// Runs `sync`, and fails if a wait has consumed an error that it should have reported.
    pub(crate) fn sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.take_new();
        sync()?;
        // The lock waits for a concurrent wait to store its error.
        self.failure.lock().map_or(Ok(()), |number| Err(io::Error::from_raw_os_error(number)))
    }

    fn take_new(&self) -> Option<Dirty> {
        self.writeback.state.lock().take(std::ptr::from_ref(self).addr())
    }

    fn start(&self, range: &Range<u64>) {
        // This call consumes no error, so the next sync reports any.
        let _ = platform::advise(&self.file, range, crate::op::Advice::WriteBack);
    }

    fn wait(&self, range: &Range<u64>) {
        self.record(|| platform::await_write_back(&self.file, range));
    }

    fn record(&self, wait: impl FnOnce() -> io::Result<()>) {
        let mut failure = self.failure.lock();
        // A sandbox may refuse the call itself, which says nothing about the file.
        let refused =
            [io::ErrorKind::Unsupported, io::ErrorKind::PermissionDenied, io::ErrorKind::InvalidInput];
        if let Err(error) = wait()
            && !refused.contains(&error.kind())
        {
            *failure = failure.or(error.raw_os_error());
        }
    }
}

impl Drop for TrackedFile {
    fn drop(&mut self) {
        self.take_new().inspect(|dirty| self.start(&dirty.range));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(limit: u64, count: usize) -> (Arc<Writeback>, Vec<Arc<TrackedFile>>) {
        let writeback = Writeback::new(limit);
        let files = (0..count).map(|_| writeback.track(Arc::new(tempfile::tempfile().unwrap()))).collect();
        (writeback, files)
    }

    #[test]
    fn the_limit_covers_all_files_together() {
        let (writeback, files) = files(1 << 20, 100);
        for round in 0..20 {
            for file in &files {
                file.wrote(round * 10_000..(round + 1) * 10_000);
                let state = writeback.state.lock();
                assert!(state.new_bytes + state.started_bytes <= 1 << 20);
            }
        }
        assert!(writeback.state.lock().started_bytes > 400_000);
        drop(files);
        let state = writeback.state.lock();
        assert_eq!((state.new_bytes, state.new.len(), state.keys.len()), (0, 0, 0));
    }

    #[test]
    fn synced_writes_start_no_writeback() {
        let (writeback, files) = files(1 << 20, 1);
        for n in 0..1000 {
            files[0].wrote(n * 4096..(n + 1) * 4096);
            files[0].sync(|| Ok(())).unwrap();
        }
        assert_eq!(writeback.state.lock().started_bytes, 0);
    }

    #[test]
    fn an_error_consumed_by_a_wait_fails_every_later_sync_of_that_file() {
        let (_, files) = files(1 << 20, 2);
        files[0].record(|| Err(rustix::io::Errno::IO.into()));
        files[0].record(|| Ok(()));
        for _ in 0..2 {
            let error = files[0].sync(|| Ok(())).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));
        }
        files[1].sync(|| Ok(())).unwrap();
    }
}
