//! Committing several logs with one sync.

use std::sync::Arc;

use super::{DirInner, LogDir};
use crate::error::{Error, Result};
use crate::partition::Log;
use crate::partition::batch_writer::BatchWriter;
use crate::partition::journal::group::Share;
use crate::partition::journal::{SharedJournal, flush_rest};

impl LogDir {
    /// Lets [`commit`](Self::commit) use a journal of about `size_max` bytes at most, or an eighth of the free disk space.
    ///
    /// The first commit creates the journal, and a clean shutdown removes it. After a crash, opening the directory
    /// replays it, whether or not this method is called. Checkpoints run on the directory's scheduler.
    ///
    /// This implies [`sync_before_roll`](Self::sync_before_roll). Call it before appending. Later calls do nothing.
    pub fn enable_journal(&self, size_max: u64) {
        self.sync_before_roll();
        self.inner.journal.enable(size_max);
    }

    /// Makes all records appended to `logs` so far durable, and returns the result for each log.
    ///
    /// With a [journal](Self::enable_journal), this takes one sync for all of them, and concurrent calls share it. Their
    /// recovery points then advance at the next checkpoint: see [`Log::durable_offset`]. A log is flushed instead if it
    /// has no topic id or more than 256 KiB to commit, or if the journal or the disk is full.
    ///
    /// # Errors
    /// Those of [`Log::flush`]. A failed sync of the journal takes the directory offline.
    ///
    /// # Examples
    ///
    /// ```
    /// use kseg_log::append::WriterOptions;
    /// use kseg_log::directory::TopicPartition;
    /// use kseg_log::{BatchWriter, LogDir, LogDirOptions};
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let dir = LogDir::open("/data".as_ref(), LogDirOptions::new(kseg_io_backends::open("memory")?))?;
    /// dir.enable_journal(64 << 20);
    /// dir.create_topic("orders", 2, [("retention.ms", "-1")])?;
    /// let first = dir.get_or_create(&TopicPartition::new("orders", 0), None)?;
    /// let second = dir.get_or_create(&TopicPartition::new("orders", 1), None)?;
    /// for log in [&first, &second] {
    ///     let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
    ///     writer.append(None, None, Some(b"value"), &[])?;
    ///     writer.flush()?;
    /// }
    /// dir.commit(&[&first, &second]).into_iter().collect::<Result<(), _>>()?;
    /// assert_eq!(second.durable_offset().get(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn commit(&self, logs: &[&Log]) -> Vec<Result<()>> {
        match self.inner.journal() {
            Some(journal) => journal.commit(logs),
            None => flush_rest(logs, logs.iter().map(|_| None).collect()),
        }
    }

    /// Appends the records buffered in `writers` to their logs and makes them durable, all or none, even after a crash.
    ///
    /// One sync of the [journal](Self::enable_journal) covers them, the earlier records of their logs, and those of
    /// `logs`. A log with more than 256 KiB of earlier records is flushed first. The buffered records may take 11 MiB
    /// in total. Nothing else may append to the writers' logs during the call.
    ///
    /// # Errors
    /// Those of [`BatchWriter::flush`] and [`Log::flush`], and [`Error::InvalidArgument`] without a journal or a topic
    /// id. None of the records are appended then, unless the directory went offline: it has all or none when reopened.
    /// That happens if a segment cannot be written although the disk had space. Clear the writers after an error.
    pub fn commit_atomically(&self, logs: &[&Log], writers: &mut [&mut BatchWriter]) -> Result<()> {
        let journal = self.inner.journal().ok_or_else(|| Error::InvalidArgument {
            what: format!("{}: an atomic commit requires the journal", self.path().display()),
        })?;
        journal.commit_atomically(logs, writers)
    }

    /// Flushes the logs that have records in the journal, and empties it.
    ///
    /// This happens in the background when half of the journal is full, after a second or two without commits, and at
    /// least once a minute.
    ///
    /// # Errors
    /// Those of [`Log::flush`]. The records of a log that fails stay in the journal.
    pub fn checkpoint_journal(&self) -> Result<()> {
        self.inner.journal.checkpoint()
    }

    /// Returns the number of bytes in the journal that wait for a checkpoint. Does no I/O.
    pub fn journal_bytes(&self) -> u64 {
        self.inner.journal.used_bytes()
    }

    /// Returns the number and total duration of the syncs that committed to the journal. Does no I/O.
    pub fn journal_syncs(&self) -> (u64, std::time::Duration) {
        self.inner.journal.created().map(|journal| journal.syncs()).unwrap_or_default()
    }
}

/// The write path of `kseg-store`. Not part of the stable API.
#[doc(hidden)]
impl LogDir {
    /// Sets the memory limit of all tails, and the size limit of their combined batches.
    pub fn limit_tails(&self, memory_bytes: usize, batch_bytes: usize) {
        self.inner.journal.limit_tails(memory_bytes, batch_bytes);
    }

    /// Returns the memory that the tails use.
    pub fn tail_bytes(&self) -> u64 {
        self.inner.journal.tail_bytes() as u64
    }

    /// Makes the batches of `shares` durable and visible with one sync of the journal, which must be enabled. Returns the
    /// result of the atomic ones. Only one thread at a time may call this.
    pub fn commit_shares<W: AsMut<BatchWriter>>(&self, shares: &mut [Share<'_, W>]) -> Result<()> {
        self.inner.journal.commit_shares(shares)
    }

    /// Calls `read` while no such commit is visible in only some of its logs. `read` must do no I/O.
    pub fn between_commits<T>(&self, read: impl FnOnce() -> T) -> T {
        self.inner.journal.between_commits(read)
    }
}

impl DirInner {
    fn journal(&self) -> Option<&Arc<SharedJournal>> {
        Some(&self.journal).filter(|journal| journal.is_enabled())
    }
}
