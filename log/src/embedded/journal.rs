//! The journal that the logs of a data directory share. One sync of it makes recent appends to all of them durable.
//!
//! An entry holds a [`Chunk`] for each log of a [commit](crate::embedded::commit). A checkpoint writes the
//! tails, flushes the logs that have chunks and then frees the entries.
//!
//! - A batch is journalled only if everything before it in its partition is durable or journalled. A roll therefore syncs
//!   its segment first.
//! - The recovery point describes segments only. `Log::durable_offset` also counts the journal.
//! - Nothing can fail between a durable entry and its tails, so a store never undoes a commit. No checkpoint runs between
//!   the two.
//! - A single partition uses the journal too. Its small records can then share a batch. A store sends only the larger commits of a lone
//!   writer to the segment.
//!
//! Lock order: a log's gate, `freeing`, `applying`, `publishing`, the log's other locks.

mod checkpoint;
pub(crate) mod claim;
mod files;
mod lost_file;
mod schedule;
mod spread;
mod stalled;
pub(crate) mod tails;
#[cfg(test)]
#[cfg(not(loom))]
mod tests;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use kseg_format::Offset;
use kseg_io_backends::internal::as_foreground;
use kseg_io_backends::{Backend, IoError};

use self::checkpoint::{Deletions, Scope};
use self::claim::Claim;

use self::files::Files;
use self::schedule::Schedule;
use self::stalled::first_error;
use self::tails::Tails;
use crate::embedded::partition::membership::{DirJournal, Ticket};
use crate::embedded::partition::tail::Combine;
use crate::error::class::ErrorClass;
use crate::error::copy::device_error;
use crate::error::{Error, Result};
use crate::files::chunk::Chunk;
use crate::files::partition_metadata::read_topic_id;
use crate::kafka::dir_shared::DirShared;
use crate::kafka::partition::Inner;
use crate::runtime::background_error::BackgroundErrors;
use crate::runtime::scheduler::Scheduler;
use crate::sync::AtomicBool;
use crate::sync::Ordering;
use crate::sync::{AtomicUsize, Mutex, RwLock, for_each};

/// The largest entry buffer that is kept for reuse.
const KEPT_BUFFER_MAX: usize = 1 << 20;
/// The number of logs with closed files for which another thread is started.
const CLOSED_PER_THREAD: usize = 64;
/// The most threads for those logs. Their syncs share the commits of the file system's journal.
const CLOSED_THREADS: usize = 32;

pub(crate) struct SharedJournal {
    backend: Arc<dyn Backend>,
    dir: PathBuf,
    scheduler: Arc<dyn Scheduler>,
    shared: Arc<DirShared>,
    errors: BackgroundErrors,
    /// Held while the files are created or removed.
    files: Mutex<Files>,
    /// Whether the limit of a resumed journal does not reflect the free space yet. Relaxed: it only saves a query.
    is_oversized: AtomicBool,
    /// Whether a checkpoint is about to free frames without sealing them. Relaxed: the lock of the configuration orders it.
    is_retaining: AtomicBool,
    schedule: Mutex<Schedule>,
    /// Memory for the next entry.
    buffer: Mutex<Vec<u8>>,
    /// The logs that the next checkpoint must flush.
    touched: Mutex<Vec<Weak<Inner>>>,
    deletions: Mutex<Deletions>,
    /// Held while the journal may have batches that their logs lack. Only plain entries share it.
    applying: RwLock<()>,
    /// Held while the batches of an entry become visible.
    publishing: Mutex<()>,
    /// Held while logs are flushed and their entries are freed.
    freeing: Mutex<()>,
    /// The number of threads that wait for `freeing`. Relaxed: it only ends a wait.
    freeing_waiters: AtomicUsize,
    /// Held while the claim is recorded.
    claim: Mutex<Claim>,
    pub(crate) tails: Tails,
}

/// The contents of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// Its records can go to their segments instead.
    Plain,
    /// It has a transaction, which has no other route.
    Atomic,
}

impl SharedJournal {
    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        dir: &Path,
        scheduler: Arc<dyn Scheduler>,
        shared: Arc<DirShared>,
        errors: BackgroundErrors,
    ) -> Arc<Self> {
        Arc::new(SharedJournal {
            backend,
            dir: dir.to_owned(),
            scheduler,
            shared,
            errors,
            files: Mutex::default(),
            is_retaining: AtomicBool::new(false),
            is_oversized: AtomicBool::new(false),
            schedule: Mutex::default(),
            buffer: Mutex::default(),
            touched: Mutex::default(),
            deletions: Mutex::default(),
            applying: RwLock::new(()),
            publishing: Mutex::default(),
            freeing: Mutex::default(),
            freeing_waiters: AtomicUsize::new(0),
            claim: Mutex::new(Claim::Withdrawn),
            tails: Tails::new(),
        })
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn shared(&self) -> &DirShared {
        &self.shared
    }

    /// Returns whether `log` is in this journal's directory.
    #[inline]
    pub(crate) fn owns(&self, log: &Inner) -> bool {
        log.shared.as_ref().is_some_and(|shared| Arc::ptr_eq(shared, &self.shared))
    }

    /// Returns the free disk space in bytes, or the largest number if it is unknown.
    pub(crate) fn free_space(&self) -> u64 {
        self.backend.names().available_space(&self.dir).unwrap_or(u64::MAX)
    }

    /// Works like [`free_space`](Self::free_space). If less than `bytes` are free, removes the waiting files of the disk first.
    pub(crate) fn free_space_for(&self, bytes: usize) -> u64 {
        self.shared.removals.free_space_for(bytes as u64).unwrap_or(u64::MAX)
    }

    /// Returns an empty buffer for an entry.
    pub(crate) fn take_buffer(&self) -> Vec<u8> {
        std::mem::take(&mut *self.buffer.lock())
    }

    pub(crate) fn keep_buffer(&self, mut buffer: Vec<u8>) {
        if buffer.capacity() <= KEPT_BUFFER_MAX {
            buffer.clear();
            *self.buffer.lock() = buffer;
        }
    }

    /// Makes `entry` durable, and then calls `deliver` before any checkpoint can free it.
    ///
    /// Waits for a checkpoint if the journal is full. For a transaction, also empties a journal that cannot grow.
    pub(crate) fn commit_entry<T>(
        self: &Arc<Self>,
        entry: &[u8],
        kind: EntryKind,
        mut deliver: impl FnMut() -> T,
    ) -> Result<T> {
        let journal = self.open()?;
        self.slow_down(&journal, entry.len());

        let mut attempt = || {
            // A transaction may need the whole frame.
            let _exclusive = (kind == EntryKind::Atomic).then(|| self.applying.write());
            let _shared = (kind == EntryKind::Plain).then(|| self.applying.read());
            // Background work can lead a frame that has the entries of other threads.
            as_foreground(|| journal.commit(entry)).map(|()| deliver())
        };

        let mut committed = attempt();
        if matches!(committed, Err(kseg_journal::Error::Full)) && self.await_checkpoint() {
            // The half that this entry seals is left to the next background checkpoint.
            committed = attempt();
        }
        if matches!(committed, Err(kseg_journal::Error::Full)) {
            self.free(Scope::Sealed)?;
            committed = attempt();
        }
        if matches!(committed, Err(kseg_journal::Error::Full)) && kind == EntryKind::Atomic {
            self.free(Scope::All)?;
            committed = attempt();
        }
        if let Err(kseg_journal::Error::Removed(loss)) = &committed {
            self.stop_after_loss(loss);
        }
        let delivered = committed.map_err(|error| self.convert(&error))?;

        self.schedule_tasks(&journal);
        Ok(delivered)
    }

    /// Commits an `entry` about topics without a wait for a checkpoint. Returns `false` if the journal does not take it now.
    ///
    /// The caller holds the configuration, so each checkpoint that could free the entry finds it there.
    pub(crate) fn try_commit(&self, entry: &[u8]) -> Result<bool> {
        if self.is_retaining.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let Some(journal) = self.created() else { return Ok(false) };

        match as_foreground(|| journal.commit(entry)) {
            Err(error @ kseg_journal::Error::Io(_)) => Err(self.convert(&error)),
            committed => Ok(committed.is_ok()),
        }
    }

    /// Starts the tasks that such an entry has made necessary. The caller no longer holds the configuration.
    pub(crate) fn after_new_topic(self: &Arc<Self>) {
        if let Some(journal) = self.created() {
            // The manifest has the line already, so the mark can wait.
            self.schedule_checkpoints(&journal);
        }
    }

    /// Moves the new topics out of the journal. Fails if it has any, and the directory was dropped.
    fn list_topics(&self) -> Result<()> {
        let dir = self.shared.checkpoints.lock().as_ref().and_then(Weak::upgrade);
        match dir {
            Some(dir) => dir.before_freeing_journal(),
            None if self.shared.store.manifest.read(|manifest| manifest.topic_lines.text.is_empty()) => {
                Ok(())
            }
            None => Err(Error::ShutDown { dir: self.dir.clone() }),
        }
    }

    /// Calls `work` while no other call of this method runs. An entry becomes visible in all of its logs within one call.
    pub(crate) fn between_commits<T>(&self, work: impl FnOnce() -> T) -> T {
        let _publishing = self.publishing.lock();
        work()
    }

    /// Makes the next checkpoint flush `log`.
    #[inline]
    pub(crate) fn touch(&self, log: &Arc<Inner>) {
        if !log.store.journal.swap_touched(true) {
            self.touched.lock().push(Arc::downgrade(log));
        }
    }

    /// Converts a journal error. A device error takes the directory offline.
    fn convert(&self, error: &kseg_journal::Error) -> Error {
        match error {
            kseg_journal::Error::Io(cause) => {
                self.shared.health.fail(cause.to_string());
                device_error(cause)
            }
            // The directory stays online until a commit has saved the records.
            kseg_journal::Error::Removed(cause) => device_error(cause),
            kseg_journal::Error::Full => {
                let source = io::Error::new(io::ErrorKind::StorageFull, error.to_string());
                IoError::new("write", &self.dir, source).into()
            }
            _ => Error::ShutDown { dir: self.dir.clone() },
        }
    }
}

impl DirJournal for SharedJournal {
    fn release(&self, log: &Inner) -> Result<()> {
        let mut stalled = self.free(Scope::All)?;
        stalled.retain(|one| std::ptr::eq(&*one.log, log));
        first_error(stalled)
    }

    fn release_alone(self: Arc<Self>, log: &Inner) -> Result<bool> {
        // A store's manifest has claims about the chunks, and only a checkpoint withdraws them.
        if self.shared.store.manifest.is_store() || self.created().is_none() || log.store.tail.size() > 0 {
            return Ok(false);
        }
        // Without an id, the log had chunks only in the journal that was replayed.
        let Some(topic_id) = *log.store.journal.topic_id.lock() else { return Ok(true) };

        log.track_health(log.flush_journalled(None))?;
        log.settle_durable();

        let release = Chunk::release((topic_id, log.partition.partition));
        match self.commit_entry(&release, EntryKind::Plain, || ()) {
            Err(error) if ErrorClass::of(&error) == ErrorClass::DiskFull => Ok(false),
            committed => committed.map(|()| true),
        }
    }

    fn delete_alone(self: Arc<Self>, log: &Arc<Inner>, ticket: Option<Ticket>, offset: Offset) -> Result<()> {
        let deliver = || {
            self.between_commits(|| log.hide_before(offset));
            self.touch(log);
        };
        let committed = if let Some(ticket) = ticket.filter(|_| self.created().is_some()) {
            self.commit_entry(&Chunk::deletion(ticket.key, offset), EntryKind::Plain, deliver)
        } else {
            let Some(topic_id) = read_topic_id(&*self.backend, &log.dir)? else { return Ok(()) };
            self.commit_to_replayed(&Chunk::deletion((topic_id, log.partition.partition), offset), deliver)
        };

        match committed {
            Err(error) if ErrorClass::of(&error) == ErrorClass::DiskFull => log.check_usable(),
            committed => committed,
        }
    }

    fn restore_to_tail(&self, log: &Arc<Inner>, offsets: Range<Offset>, bytes: &[u8], how: Combine) {
        self.tails.push(log, offsets, [bytes, &[]], how);
    }

    fn finish_replay(self: Arc<Self>, log: &Arc<Inner>) {
        if log.store.tail.size() > 0 || log.journalled_deletion().is_some() {
            log.store.journal.advance(log.marks().tail_end);
            self.touch(log);
            self.keep_replayed();
        }
        log.store.journal.gate.lock().journal = Some(self);
    }
}

impl std::fmt::Debug for SharedJournal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedJournal").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Runs `work` for one log at a time, so that a commit's sync queues behind at most one of theirs.
///
/// Many logs with closed files share several threads instead, because opening each one syncs and closes another.
fn for_each_log(logs: Vec<Arc<Inner>>, work: impl Fn(&Arc<Inner>) + Sync) {
    for_each_log_on(|| 1, logs, work);
}

/// Works like [`for_each_log`], but `threads` returns how many open logs should run concurrently now.
///
/// The threads last until more of them are wanted, so their number never falls.
fn for_each_log_on(
    threads: impl Fn() -> usize + Sync,
    logs: Vec<Arc<Inner>>,
    work: impl Fn(&Arc<Inner>) + Sync,
) {
    let (open, closed): (Vec<_>, Vec<_>) =
        logs.into_iter().partition(|log| log.segments.read().active().is_some_and(|active| active.is_open()));

    let rest = Mutex::new(open.iter());
    let remaining = || rest.lock().len();
    let next = || rest.lock().next();
    while remaining() > 0 {
        let count = threads().max(1);
        let work_until_outnumbered = |(): &()| {
            while let Some(log) = next() {
                work(log);
                if threads() > count {
                    break;
                }
            }
        };
        for_each(count, &vec![(); count.min(remaining())], work_until_outnumbered);
    }

    for_each(CLOSED_THREADS.min(closed.len() / CLOSED_PER_THREAD), &closed, work);
}
