//! Checkpoints of the shared journal: flushing its logs, and freeing their entries.
//!
//! - An entry is freed only after its logs' tails are written and flushed, or its chunks are copied. A deletion of the log
//!   frees its entries first, so a replay cannot undo it.
//! - An entry with a deletion of records is freed only after the deletion is stored or copied. A replay applies it after all
//!   batches.
//! - A checkpoint of few logs syncs one at a time. Concurrent syncs delay the commits by more than they save.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};

use kseg_format::Uuid;
use kseg_io_backends::internal::{as_deferred, gives_way};
use kseg_journal::Journal;

use super::stalled::{Stalled, first_error};
use super::{SharedJournal, for_each_log_on};
use crate::embedded::partition::membership::Admission;
use crate::error::{Error, Result};
use crate::files::partition_metadata::read_topic_id;
use crate::kafka::dir_shared::health::offline_on_panic;
use crate::kafka::partition::Inner;
use crate::sync::Mutex;

/// The topics of the partitions that were deleted while the journal held their chunks, with the number of such deletions.
pub(super) type Deletions = BTreeMap<Uuid, u64>;

/// The entries that a checkpoint frees.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// Those in the full half of the journal, if there is one.
    Sealed,
    /// The same, [spread](super::spread) over the commits that fill the other half.
    SealedGradually,
    All,
}

/// The reason why a checkpoint stopped.
pub(super) enum Stop {
    Journal(kseg_journal::Error),
    Dir(Error),
    /// A log could not be flushed.
    Stalled(Error),
}

impl From<kseg_journal::Error> for Stop {
    fn from(error: kseg_journal::Error) -> Self {
        Stop::Journal(error)
    }
}

impl SharedJournal {
    /// Runs a checkpoint and records its failure. A stalled log records its own error.
    pub(super) fn free_in_background(self: &Arc<Self>, scope: Scope) {
        match as_deferred(|| self.free(scope)) {
            Ok(stalled) if stalled.is_empty() => return,
            Err(Error::ShutDown { .. } | Error::Offline { .. }) => return,
            freed => self.errors.note("journal-checkpoint", freed),
        }
        self.retry_later();
    }

    /// Flushes the journalled logs and frees all entries committed so far. Fails if the journal must keep any records.
    pub(crate) fn checkpoint(&self) -> Result<()> {
        first_error(self.free(Scope::All)?)
    }

    /// Flushes the journalled logs and frees entries. Returns the logs whose records stay in the journal.
    pub(super) fn free(&self, scope: Scope) -> Result<Vec<Stalled>> {
        self.free_replayed()?;
        let Some(journal) = self.created() else { return Ok(Vec::new()) };

        let _freeing = self.lock_freeing();

        let flush = || {
            // The record of a close next to a later generation would show an older copy of the manifest.
            let reopened = self.shared.store.manifest.sync_reopening();
            reopened.inspect_err(|error| self.shared.health.note(error)).map_err(Stop::Dir)?;

            // The flush must cover the commits whose entries are about to be freed.
            drop(self.applying.write());
            let spread_over = matches!(scope, Scope::SealedGradually).then_some(&*journal);
            let stalled = self.flush_touched(spread_over).map_err(Stop::Dir)?;
            self.list_topics().map_err(Stop::Dir)?;
            first_error(stalled).map_err(Stop::Stalled)
        };
        let freed = match scope {
            Scope::Sealed | Scope::SealedGradually => journal.recycle(flush),
            Scope::All => journal.checkpoint(flush),
        };

        let freed = match freed {
            Err(Stop::Stalled(_)) if self.can_copy_tails() => self.retain_stalled(&journal),
            freed => freed.map(|()| Vec::new()),
        };
        freed.map_err(|stop| match stop {
            Stop::Journal(error) => self.convert(&error),
            Stop::Dir(error) | Stop::Stalled(error) => error,
        })
    }

    /// Frees the chunks of a log that is being deleted, and keeps new ones out.
    ///
    /// The deletion must succeed even if the checkpoint fails, as on a full disk. A replay skips the chunks of a partition
    /// that does not exist. The gate is not held afterwards, because the deletion waits for the cleaner, which may need it.
    pub(crate) fn expel(&self, log: &Arc<Inner>) -> Result<()> {
        log.store.journal.gate.lock().admission = Admission::Deleted;
        if log.leave_journal().is_ok() {
            return Ok(());
        }

        // The rest of the deletion can still fail, and no checkpoint flushes this log any more.
        let _ = log.write_tail().and(log.flush_journalled(None));
        let _ = log.journalled_deletion().map(|offset| log.store_deletion(offset));
        log.check_health()?;

        // Before its first commit, a log can only have chunks in a journal that was replayed and kept.
        let committed_id = *log.store.journal.topic_id.lock();
        let topic_id = match committed_id {
            None => read_topic_id(&*log.backend, &log.dir)?,
            known => known,
        };

        // A running checkpoint would set the flag again.
        let _freeing = self.lock_freeing();
        log.store.journal.swap_touched(false);
        if let Some(id) = topic_id {
            *self.deletions.lock().entry(id).or_default() += 1;
        }
        Ok(())
    }

    /// Works like [`expel`](Self::expel) for a partition in `folder` that is not open. Earlier runs may have left its chunks.
    pub(crate) fn expel_unopened(&self, folder: &Path) -> Result<()> {
        if !self.has_kept_frames() || self.checkpoint().is_ok() {
            return Ok(());
        }

        self.shared.health.check()?;
        if let Some(id) = read_topic_id(&*self.backend, folder)? {
            *self.deletions.lock().entry(id).or_default() += 1;
        }
        Ok(())
    }

    /// Frees the chunks of deleted partitions if a new one could receive them, because its topic `id` is theirs or unknown.
    pub(crate) fn forget_deleted(&self, id: Option<Uuid>) -> Result<()> {
        let deleted = self.deletions.lock().clone();
        if id.map_or(!deleted.is_empty(), |id| deleted.contains_key(&id)) {
            self.free(Scope::All)?;
            self.deletions.lock().retain(|id, count| deleted.get(id) != Some(count));
        }
        Ok(())
    }

    /// Writes the tails of the journalled logs and flushes them. Returns those that fail. The caller holds `freeing`.
    pub(super) fn flush_touched(&self, spread_over: Option<&Journal>) -> Result<Vec<Stalled>> {
        self.shared.health.check()?;
        let touched = std::mem::take(&mut *self.touched.lock());
        let mut logs: Vec<_> = touched.iter().filter_map(Weak::upgrade).collect();
        // The flag is already clear if the partition was deleted.
        logs.retain(|log| log.store.journal.swap_touched(false));

        if let Some(journal) = spread_over {
            self.start_spread(journal, logs.len());
        }

        let is_background = gives_way();
        let stalled = Mutex::new(Vec::new());
        // After a panic, the next checkpoint would not know the logs that this one has left out.
        offline_on_panic(Some(&self.shared.health), || {
            let count = logs.len();
            let threads = || self.checkpoint_threads(spread_over, count);
            for_each_log_on(threads, logs, |log| {
                if let Some(journal) = spread_over {
                    self.await_next_log(journal);
                }

                // This may be a helper thread.
                let flush = || log.flush_for_checkpoint();
                let flushed = if is_background { as_deferred(flush) } else { flush() };
                log.settle_durable();
                if let Err(error) = flushed {
                    self.touch(log);
                    stalled.lock().push(Stalled { log: Arc::clone(log), error });
                }
            });
        });
        if spread_over.is_some() {
            self.end_spread();
        }

        let mut stalled = std::mem::take(&mut *stalled.lock());
        if !stalled.is_empty() && self.shared.health.check().is_err() {
            return Err(stalled.swap_remove(0).error);
        }
        Ok(stalled)
    }
}
