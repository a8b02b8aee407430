//! Writing, loading and deleting producer snapshots.
//!
//! A snapshot is identified by an offset and covers all records below it. The list of snapshots is cached in
//! memory. These methods keep it up to date, and only an explicit listing rereads the directory.

use std::collections::BTreeSet;
use std::ops::Range;

use kseg_format::Offset;
use kseg_format::producer_snapshot::{SnapshotEntry, SnapshotError, decode_snapshot, encode_snapshot};

use super::{ProducerEntry, ProducerState, TransactionStart};
use crate::error::Result;

/// Storage for a partition's producer snapshots, each identified by its offset.
pub(crate) trait SnapshotStore {
    /// Returns the offsets of all snapshots, in any order.
    fn list(&mut self) -> Result<Vec<Offset>>;

    /// Reads a snapshot. Fails if it does not exist.
    fn read(&mut self, offset: Offset) -> Result<Vec<u8>>;

    /// Creates or overwrites a snapshot. If `durable` is set, syncs it before returning.
    fn write(&mut self, offset: Offset, bytes: &[u8], durable: bool) -> Result<()>;

    /// Deletes a snapshot. Succeeds if it does not exist.
    fn delete(&mut self, offset: Offset) -> Result<()>;

    /// Returns whether another program has written the file. No call removes such a file.
    fn is_foreign(&mut self, _offset: Offset) -> Result<bool> {
        Ok(false)
    }

    /// Adds the `.deleted` suffix to a snapshot's file name. Returns `false` if it does not exist.
    fn mark_deleted(&mut self, offset: Offset) -> Result<bool>;
}

/// A producer snapshot that was deleted because it could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscardedSnapshot {
    /// The snapshot's offset.
    pub offset: Offset,
    /// The decoding error.
    pub reason: SnapshotError,
}

impl ProducerState {
    /// Reloads the list of snapshots from `store`.
    ///
    /// # Errors
    /// Returns any error from `store`.
    pub(crate) fn list_snapshots(&mut self, store: &mut dyn SnapshotStore) -> Result<()> {
        self.snapshots = store.list()?.into_iter().collect();
        Ok(())
    }

    /// Takes the selected snapshots off the list, so that a reload neither reads nor deletes them. Returns their offsets.
    pub(crate) fn withhold_snapshots(&mut self, is_selected: impl Fn(Offset) -> bool) -> BTreeSet<Offset> {
        let (withheld, listed) = self.snapshots.iter().partition(|&&offset| is_selected(offset));
        self.snapshots = listed;
        withheld
    }

    /// Lists a withheld snapshot again if it is valid, and deletes it otherwise. Returns whether it is valid.
    pub(crate) fn adopt_snapshot(&mut self, store: &mut dyn SnapshotStore, offset: Offset) -> Result<bool> {
        let is_valid = decode_snapshot(&store.read(offset)?).is_ok();
        if is_valid {
            self.snapshots.insert(offset);
        } else {
            store.delete(offset)?;
        }
        Ok(is_valid)
    }

    /// Replaces the state with `empty`, keeping the list of snapshots.
    pub(crate) fn restart_from(&mut self, empty: ProducerState) {
        self.snapshots = std::mem::replace(self, empty).snapshots;
    }

    /// Returns the offsets of the known snapshots in ascending order.
    pub(crate) fn snapshots(&self) -> impl DoubleEndedIterator<Item = Offset> + '_ {
        self.snapshots.iter().copied()
    }

    /// Returns the offset of the newest known snapshot.
    pub(crate) fn latest_snapshot(&self) -> Option<Offset> {
        self.snapshots.last().copied()
    }

    /// Writes a snapshot at [`map_end`](Self::map_end) and returns its offset. Returns `None` if the last
    /// snapshot is already at or above that offset.
    ///
    /// # Errors
    /// Returns any error from `store`, leaving the state unchanged.
    pub(crate) fn take_snapshot(
        &mut self,
        store: &mut dyn SnapshotStore,
        durable: bool,
    ) -> Result<Option<Offset>> {
        // Without producers, the log start counts as a snapshot.
        let latest =
            if self.producers.is_empty() { Some(self.last_snapshot) } else { self.latest_snapshot() };
        if self.map_end <= latest.unwrap_or(Offset::ZERO) {
            return Ok(None);
        }
        let bytes = encode_snapshot(self.producers().into_iter().map(SnapshotEntry::from));
        store.write(self.map_end, &bytes, durable)?;
        self.snapshots.insert(self.map_end);
        self.last_snapshot = self.map_end;
        Ok(Some(self.map_end))
    }

    /// Resets the state for a `log` whose batches can be replayed from `first` on. Returns the corrupt snapshots that were deleted.
    ///
    /// Snapshots outside that range are deleted, and so is one at its start without producers. Unless the state already ends at the
    /// log end, it is reloaded from the newest valid snapshot, without the producers that have expired by `now_ms`. The caller must
    /// then replay the batches from [`ProducerState::map_end`] on.
    ///
    /// The batches before the log start have producers too, and a snapshot among them may be the only record of earlier ones.
    pub(crate) fn reload(
        &mut self,
        store: &mut dyn SnapshotStore,
        first: Offset,
        log: Range<Offset>,
        now_ms: i64,
    ) -> Result<Vec<DiscardedSnapshot>> {
        let early = self.snapshots.range(..=first.max(log.start));
        let late =
            self.snapshots.range(log.end..).filter(|&&offset| offset > log.end.max(first).max(log.start));
        for offset in Vec::from_iter(early.chain(late).copied()) {
            let is_needed = (first..=log.end).contains(&offset)
                && (offset > log.start
                    || decode_snapshot(&store.read(offset)?).is_ok_and(|all| !all.is_empty()));
            if !is_needed {
                self.delete_snapshot(store, offset)?;
            }
        }
        if self.map_end == log.end {
            self.log_start_moved(log.start);
            return Ok(Vec::new());
        }

        self.forget_all();
        self.map_end = first;
        let discarded = self.load(store, now_ms)?;
        self.empty_since = self.is_empty().then_some(self.map_end);
        self.last_snapshot = self.latest_snapshot().unwrap_or(log.start).max(log.start);
        Ok(discarded)
    }

    /// Continues at `offset` as if it had an empty snapshot, unless the state already ends later.
    pub(crate) fn skip_to_empty(&mut self, offset: Offset) {
        if offset > self.map_end || (offset == self.map_end && !self.is_empty()) {
            self.forget_all();
            self.map_end = offset;
            self.empty_since = Some(offset);
        }
    }

    /// Moves the end to `offset` without a replay. The batches in between may have had producers that have expired.
    pub(crate) fn skip_expired(&mut self, offset: Offset) {
        if offset != self.map_end {
            self.map_end = offset;
            self.empty_since = None;
        }
    }

    /// Returns the offset from which the state has been empty, or `None` if it is not empty.
    pub(crate) fn empty_since(&mut self) -> Option<Offset> {
        let map_end = self.map_end;
        self.is_empty().then(|| (*self.empty_since.get_or_insert(map_end)).min(map_end))
    }

    /// Loads the newest valid snapshot, if there is one.
    fn load(&mut self, store: &mut dyn SnapshotStore, now_ms: i64) -> Result<Vec<DiscardedSnapshot>> {
        let mut discarded = Vec::new();
        while let Some(offset) = self.latest_snapshot() {
            match decode_snapshot(&store.read(offset)?) {
                Ok(entries) => {
                    let has_markers = entries.iter().any(|entry| entry.coordinator_epoch.is_some());
                    self.unlisted_markers_end = has_markers.then_some(offset);
                    self.take_over(entries, now_ms);
                    self.map_end = offset;
                    break;
                }
                Err(reason) => {
                    self.delete_snapshot(store, offset)?;
                    discarded.push(DiscardedSnapshot { offset, reason });
                }
            }
        }
        Ok(discarded)
    }

    pub(crate) fn take_over(&mut self, entries: Vec<SnapshotEntry>, now_ms: i64) {
        for entry in entries.into_iter().map(ProducerEntry::from) {
            if entry.is_expired(now_ms, self.expiration_ms) {
                continue;
            }
            if let Some(offset) = entry.transaction_start {
                let start = TransactionStart { producer: entry.id, offset, position: None };
                self.ongoing.insert(offset, start);
            }
            self.producers.insert(entry.id, entry);
        }
    }

    /// Clears all producers and transactions, deletes all snapshots, and sets [`map_end`](Self::map_end) to
    /// `offset`.
    ///
    /// # Errors
    /// Returns any error from `store`.
    pub(crate) fn truncate_fully_and_start_at(
        &mut self,
        store: &mut dyn SnapshotStore,
        offset: Offset,
    ) -> Result<()> {
        self.forget_all();
        while let Some(snapshot) = self.latest_snapshot() {
            self.delete_snapshot(store, snapshot)?;
        }
        self.last_snapshot = Offset::ZERO;
        self.map_end = offset;
        Ok(())
    }

    /// Applies a new log start offset, dropping completed transactions whose marker is below it. Producers
    /// are kept.
    pub(crate) fn log_start_moved(&mut self, log_start: Offset) {
        self.forget_completed_before(log_start);
        self.map_end = self.map_end.max(log_start);
        self.last_snapshot = self.latest_snapshot().unwrap_or(log_start);
    }

    /// Reloads the list of snapshots and deletes those that match no segment's base offset.
    ///
    /// The newest such snapshot is kept if it is above the last segment's base offset.
    ///
    /// # Errors
    /// Returns any error from `store`.
    pub(crate) fn remove_stray_snapshots(
        &mut self,
        store: &mut dyn SnapshotStore,
        segment_bases: &BTreeSet<Offset>,
    ) -> Result<()> {
        self.list_snapshots(store)?;
        let mut strays: Vec<Offset> = self.snapshots.difference(segment_bases).copied().collect();

        // Another program's file must not be kept in place of the snapshot of the last close.
        while let [_, .., newest] = strays[..]
            && store.is_foreign(newest)?
        {
            self.snapshots.remove(&newest);
            strays.pop();
        }
        if strays.last() >= segment_bases.last() {
            strays.pop();
        }
        strays.into_iter().try_for_each(|stray| self.delete_snapshot(store, stray))
    }

    /// Stops tracking the snapshot at `offset` and adds the `.deleted` suffix to its file. Returns `false` if
    /// the snapshot or its file does not exist.
    ///
    /// # Errors
    /// Returns any error from `store`.
    pub(crate) fn mark_snapshot_deleted(
        &mut self,
        store: &mut dyn SnapshotStore,
        offset: Offset,
    ) -> Result<bool> {
        if self.snapshots.remove(&offset) { store.mark_deleted(offset) } else { Ok(false) }
    }

    pub(crate) fn delete_snapshot(&mut self, store: &mut dyn SnapshotStore, offset: Offset) -> Result<()> {
        store.delete(offset)?;
        self.snapshots.remove(&offset);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
