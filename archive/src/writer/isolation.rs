//! Committing an upload without the partitions that keep failing.
//!
//! Such a partition keeps its archived state, and notes the offset that it should have reached. A restore reports those
//! offsets, because the other partitions may hold the rest of their transactions. A partition that the cut could not read
//! has no known offset, and perhaps no known topic id, so the manifest lists it by name.
//!
//! A partition counts as unreadable after two attempts. A store's folder beyond its topic's partition count is left out too. If the
//! positions are unreadable, they keep their archived values, with a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kseg_format::TopicPartition;
use kseg_store::internal::{Cut, Failure, Source};

use super::transfers::Attempts;
use super::{ATTEMPTS, Stop, Upload, keeps_changing};
use crate::bucket::Bucket;
use crate::manifest::{ArchiveManifest, folder, folder_of, topic_key};
use crate::{Error, Result};

/// The number of names of failed partitions from which a listing finds their objects instead.
const KEPT_NAMES_MAX: usize = 10_000;
/// The attempt from which a partition that keeps changing under the cut is left out of it.
const CHANGING_ATTEMPTS: u32 = 20;

/// Takes a cut without the partitions that make it fail. `attempt` counts the caller's cuts from 1.
pub(super) fn readable_cut(source: &mut dyn Source, attempt: u32) -> Result<Cut, Failure> {
    let mut is_first_error = true;
    loop {
        let failure = match source.cut() {
            Ok(cut) => return Ok(cut),
            Err(failure) => failure,
        };

        let is_changed = matches!(failure, Failure::Changed(_));
        if is_changed && attempt < CHANGING_ATTEMPTS {
            return Err(failure);
        }

        // If the partitions cannot be examined, the error of the cut has the cause.
        let has_found = source.leave_out_unreadable(is_changed).unwrap_or(false);
        let may_be_transient = !is_changed && std::mem::take(&mut is_first_error);
        if !has_found && !may_be_transient {
            return Err(failure);
        }
    }
}

pub(super) fn folder_in(cut: &Cut, partition: &TopicPartition) -> String {
    folder(&topic_key(&partition.topic, cut.topics[&partition.topic].id), partition.partition)
}

/// Returns whether `error`, from reading one partition, leaves the others readable.
pub(super) fn is_unreadable_partition(error: &Error) -> bool {
    let Error::Local(kseg_store::Error::Storage(cause)) = error else { return false };
    !matches!(cause.downcast_ref(), Some(kseg_log::Error::Offline { .. } | kseg_log::Error::ShutDown { .. }))
}

impl Upload<'_> {
    /// Handles the reason why the partition in `folder` has stopped. Returns it if it concerns the whole upload.
    pub(super) fn isolate(&mut self, folder: &str, stop: Stop) -> Result<(), Stop> {
        let error = match stop {
            Stop::Fatal(error) if is_unreadable_partition(&error) => {
                // One failed read must not commit a state that lacks a partition.
                if self.unreadable.insert(folder.to_owned()) && self.attempts < ATTEMPTS {
                    return Err(Stop::Changed(folder.into()));
                }
                error
            }
            Stop::Changed(path) if self.attempts >= ATTEMPTS => keeps_changing(&path),
            Stop::Fatal(error) if self.transfers.is_failure_of(folder, &error) => error,
            other => return Err(other),
        };
        self.transfers.fail(folder, error);
        Ok(())
    }

    /// Runs `read` for objects in `folder`, and repeats it like a put. The inner error concerns only that folder.
    pub(super) fn read<T>(
        &mut self,
        folder: Option<&str>,
        mut read: impl FnMut(&Bucket) -> Result<T>,
    ) -> Result<Result<T>> {
        let bucket = self.writer.head.bucket.with_patience(Duration::ZERO);
        let mut attempts = Attempts::default();
        loop {
            attempts.start();
            match read(&bucket) {
                Err(error @ Error::Request { .. }) => {
                    if !self.transfers.may_repeat_read(folder, &mut attempts, &error)? {
                        return Ok(Err(error));
                    }
                }
                result => {
                    bucket.clear_failure();
                    return Ok(result);
                }
            }
            self.record_progress_if_due()?;
            bucket.sleep(attempts.pause());
        }
    }

    /// Waits for all transfers. Asks for a new cut if the server has lost a multipart upload, whose segment then starts again.
    pub(super) fn restart_lost(&mut self, cut: &Cut, draft: &mut ArchiveManifest) -> Result<(), Stop> {
        self.confirm()?;
        if self.transfers.failed.is_empty() {
            return Ok(());
        }

        let committed = self.writer.head.manifest().cloned().unwrap_or_default();
        let mut result = Ok(());
        for partition in cut.partitions.keys() {
            let key = topic_key(&partition.topic, cut.topics[&partition.topic].id);
            let folder = folder(&key, partition.partition);
            if let Some(topic) = draft.topics.get_mut(&key)
                && self.transfers.restart_if_lost(&folder)
            {
                let log = committed.partition(&key, partition.partition).cloned().unwrap_or_default();
                topic.logs.insert(partition.partition, log);
                self.finished.remove(&folder);
                result = Err(Stop::Break);
            }
        }
        result
    }

    /// Puts the failed partitions of `draft` back to their committed state. No transfer may be pending.
    pub(super) fn leave_out_failed(&mut self, cut: &Cut, draft: &mut ArchiveManifest) {
        debug_assert_eq!(self.transfers.pending_names().next(), None);
        let committed = self.writer.head.manifest().cloned().unwrap_or_default();

        let mut ends = Vec::new();
        for (partition, span) in &cut.partitions {
            let key = topic_key(&partition.topic, cut.topics[&partition.topic].id);
            let folder = folder(&key, partition.partition);
            let (Some(error), Some(topic)) = (self.transfers.failed.get(&folder), draft.topics.get_mut(&key))
            else {
                continue;
            };

            let log = committed.partition(&key, partition.partition).cloned().unwrap_or_default();
            topic.logs.insert(partition.partition, log);
            ends.push((key, partition.partition, span.end.get()));
            if let Some(staged) = self.writer.staged.get(&folder) {
                draft.staged.insert(folder.clone(), staged.clone());
            }
            self.outcome.add_failed(partition, folder, error);
        }

        let unreadable = self.keep_unreadable(cut, draft, &committed);

        // If nothing else has changed, the state is as whole as it was.
        draft.unreadable.retain(|partition| unreadable.contains(partition));
        if !committed.unfinished && draft.has_same_state(&committed) {
            return;
        }
        draft.unreadable = unreadable;
        for (key, index, end) in ends {
            if let Some(log) = draft.topics.get_mut(&key).and_then(|topic| topic.logs.get_mut(&index)) {
                log.pending_end = Some(end).filter(|&end| end > log.end_with_gaps());
            }
        }
    }

    /// Gives the partitions that `cut` could not read their `committed` state. Reports them, and returns their names.
    fn keep_unreadable(
        &mut self,
        cut: &Cut,
        draft: &mut ArchiveManifest,
        committed: &ArchiveManifest,
    ) -> BTreeSet<(String, i32)> {
        if cut.unreadable.is_empty() {
            return BTreeSet::new();
        }

        let newest = draft.by_name().into_iter();
        let keys = BTreeMap::from_iter(newest.map(|(name, (key, _))| (name.to_owned(), key.to_owned())));
        for (partition, cause) in &cut.unreadable {
            let (key, index) = (keys.get(&partition.topic).unwrap_or(&partition.topic), partition.partition);
            let (folder, error) = (folder(key, index), Error::local(cause.clone()));

            // An earlier cut of this upload may have included the partition.
            if let Some(topic) = draft.topics.get_mut(key)
                && index.unsigned_abs() < topic.entry.partitions
            {
                topic.logs.insert(index, committed.partition(key, index).cloned().unwrap_or_default());
            }
            if let Some(staged) = self.writer.staged.get(&folder) {
                draft.staged.insert(folder.clone(), staged.clone());
            }
            self.outcome.add_failed(partition, folder, &error);
        }
        cut.unreadable.keys().map(|partition| (partition.topic.clone(), partition.partition)).collect()
    }

    /// Returns the names of the objects that this upload has started. Those of failed partitions are kept for later, because
    /// the server may also refuse to delete them.
    pub(super) fn take_started(&mut self) -> BTreeSet<String> {
        let (mut started, failed) = (std::mem::take(&mut self.writer.started), &self.transfers.failed);
        started.extend(self.transfers.names.drain(..));

        let is_failed = |name: &String| folder_of(name).is_some_and(|folder| failed.contains_key(folder));
        let (kept, started): (BTreeSet<_>, _) = started.into_iter().partition(is_failed);
        if kept.len() > KEPT_NAMES_MAX {
            self.writer.head.may_have_leftovers = true;
        } else {
            self.writer.started = kept;
        }
        started
    }
}

#[cfg(test)]
mod tests;
