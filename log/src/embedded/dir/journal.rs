//! Committing several logs with one sync.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::embedded::commit::to_segment::{self, Until};
use crate::embedded::commit::{Commit, Deletions, Delivery, through_journal};
use crate::embedded::journal::SharedJournal;
use crate::error::{Error, Result};
use crate::kafka::dir::LogDir;
use crate::kafka::partition::Log;
use crate::kafka::partition::batch_writer::BatchWriter;
use crate::runtime::blocking::run_blocking;

impl LogDir {
    /// Makes all records appended to `logs` so far durable, and returns the result for each log. Without replicas,
    /// this also commits them.
    ///
    /// With a [journal](crate::LogDirOptions::journal_bytes), this takes one sync for all of them, and concurrent calls share it. Their
    /// recovery points then advance at the next checkpoint: see [`Log::durable_offset`]. A log is flushed instead if it
    /// has no topic id or more than 256 KiB to commit, or if the journal has no space even after a checkpoint.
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
    /// let dir = LogDir::open_unreplicated("/data", LogDirOptions::new(kseg_io_backends::open("memory")?))?;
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
        commit_logs(&self.inner.store.journal, logs)
    }

    /// Starts a [`commit`](Self::commit) on the blocking pool, and returns a future for its results.
    ///
    /// The commit covers the records that were appended before this call. It runs even if the future is dropped, and
    /// needs no async runtime.
    ///
    /// # Errors
    /// The same as [`commit`](Self::commit).
    pub fn commit_async(&self, logs: &[Arc<Log>]) -> impl Future<Output = Vec<Result<()>>> + Send + use<> {
        let journal = Arc::clone(&self.inner.store.journal);
        let logs = logs.to_vec();
        let commit = move || commit_logs(&journal, &Vec::from_iter(logs.iter().map(|log| &**log)));
        self.anchor().on_own_disk(|| run_blocking(commit))
    }

    /// Appends the records buffered in `writers` to their logs and makes them durable, all or none, even after a crash.
    ///
    /// One sync of the [journal](crate::LogDirOptions::journal_bytes) covers them, the earlier records of their logs, and those of
    /// `logs`. A log with more than 256 KiB of earlier records is flushed first. The buffered records may take 11 MiB
    /// in total. Nothing else may append to the writers' logs during the call. The first call after an open needs two free
    /// inodes, for the journal.
    ///
    /// # Errors
    /// Those of [`BatchWriter::flush`] and [`Log::flush`], and [`Error::InvalidArgument`] without a journal or a topic
    /// id. None of the records are appended then, unless the directory went offline: it has all or none when reopened.
    /// That happens if a segment cannot be written although the disk had space. Clear the writers after an error.
    pub fn commit_atomically(&self, logs: &[&Log], writers: &mut [&mut BatchWriter]) -> Result<()> {
        let journal = &self.inner.store.journal;
        let dir = self.path().display();
        if !journal.is_enabled() {
            return Err(Error::InvalidArgument {
                what: format!("{dir}: an atomic commit requires the journal"),
            });
        }

        let written: Vec<_> = writers.iter().map(|writer| Arc::clone(writer.log())).collect();
        let with_writer = written.iter().zip(writers).map(|(log, writer)| (&**log, Some(&mut **writer)));
        let mut parts = BTreeMap::new();
        for (log, writer) in logs.iter().map(|&log| (log, None)).chain(with_writer) {
            if !journal.owns(&log.inner) {
                let what = format!("{} is not a log of {dir}", log.dir().display());
                return Err(Error::InvalidArgument { what });
            }

            // A closed log can have the name of an open one.
            let key = (log.partition(), std::ptr::from_ref(log));
            let (_, batches) = parts.entry(key).or_insert((log, Vec::new()));
            batches.extend(writer);
        }

        let mut commits: Vec<_> =
            parts.into_values().map(|(log, batches)| new_commit(log, batches, Some(0))).collect();
        let transaction = through_journal::commit(journal, &mut commits, Delivery::Segment);

        let finished = Vec::from_iter(commits.into_iter().map(finish));
        transaction.map_err(|abort| abort.error)?;
        finished.into_iter().collect()
    }

    /// Flushes the logs that have records in the journal, and empties it.
    ///
    /// This happens in the background after 4 MiB plus up to 1 MiB for each log, or half of the journal if that is less. It
    /// also happens after a second or two without commits, and at least once a minute.
    ///
    /// # Errors
    /// Those of [`Log::flush`]. The records of a log that fails stay in the journal.
    #[doc(hidden)]
    pub fn checkpoint_journal(&self) -> Result<()> {
        self.inner.store.journal.checkpoint()
    }

    /// Returns the number of bytes in the journal that wait for a checkpoint. Does no I/O.
    #[doc(hidden)]
    pub fn journal_bytes(&self) -> u64 {
        self.inner.store.journal.used_bytes()
    }

    /// Returns the number and total duration of the syncs that committed to the journal. Does no I/O.
    #[doc(hidden)]
    pub fn journal_syncs(&self) -> (u64, std::time::Duration) {
        self.inner.store.journal.created().map(|journal| journal.syncs()).unwrap_or_default()
    }

    /// Returns whether small syncs of a segment overwrite zeros, as those of the journal do. Is `false` until there is a journal.
    #[doc(hidden)]
    pub fn has_zeros_for_syncs(&self) -> bool {
        self.inner.store.journal.created().is_some_and(|journal| journal.has_zeros_for_syncs())
    }
}

fn commit_logs(journal: &Arc<SharedJournal>, logs: &[&Log]) -> Vec<Result<()>> {
    let mut commits: Vec<_> = logs.iter().map(|log| new_commit(log, Vec::new(), None)).collect();
    if journal.is_enabled() {
        let transaction = through_journal::commit(journal, &mut commits, Delivery::Segment);
        debug_assert!(transaction.is_ok(), "these commits have no transaction");
    } else {
        to_segment::commit(&mut commits, Delivery::Segment, Until::Durable);
    }
    commits.into_iter().map(finish).collect()
}

fn new_commit<'l, 'w>(
    log: &'l Log,
    writers: Vec<&'w mut BatchWriter>,
    first_atomic: Option<usize>,
) -> Commit<'l, &'w mut BatchWriter> {
    Commit::new(log, log.inner.log_end(), writers, first_atomic, Deletions::default())
}

/// Commits the durable records of a log without replicas, and returns the result of its `commit`.
fn finish(mut commit: Commit<'_, &mut BatchWriter>) -> Result<()> {
    let log = commit.log;
    let error = commit.take_outcome().error;

    log.inner.commit_below(|| log.inner.store.journal.end());
    error.map_or_else(|| log.inner.check_no_dropped_records(), |error| Err(*error))
}
