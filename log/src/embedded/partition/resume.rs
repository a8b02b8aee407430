//! The resume point of one log: taking it, using it in a recovery, and removing it after a truncation.
//!
//! - A resume point is stored only after its batches, indexes, producer snapshot and recovery point. A short close does not sync the last
//!   block of an index. A truncation below a point removes it first.
//! - Resume points are rarer than checkpoints of the journal. Each costs two more syncs per partition.
//!
//! Recovery scans the whole segment instead in these cases, which cover a broker, a repair or an earlier release that changed it:
//!
//! - The manifest is missing or damaged, or has no point for the topic id in the partition's folder.
//! - The point is above the checkpointed recovery point, or in another segment.
//! - The header of the last batch before the point differs, or has a leader epoch that the epoch file lacks.
//! - An index is too short, has another last entry at the point or a hole shortly before it, or the transaction index is invalid.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_segment::Segment;

use crate::embedded::dir_shared::SharedStore;
use crate::embedded::dir_shared::resume::{ClosedLog, Entry, Key, Point};
use crate::error::Result;
use crate::files::partition_metadata::read_topic_id;
use crate::kafka::partition::background::Deferred;
use crate::kafka::partition::{Inner, Log};

impl ClosedLog {
    pub(crate) fn of(log: &Log) -> ClosedLog {
        let (marks, segments) = (log.inner.marks(), log.inner.segments());
        ClosedLog {
            start: marks.log_start,
            end: marks.log_end.offset,
            size: segments.size(),
            segments: segments.as_slice().len() as u32,
            has_deleted: segments
                .as_slice()
                .first()
                .is_some_and(|first| first.base_offset() < marks.log_start),
        }
    }
}

/// A point that is not durable yet.
pub(crate) struct UnsyncedPoint {
    pub(crate) point: Point,
    segment: Arc<Segment>,
    /// The log's number of truncations. Another one voids the point.
    pub(crate) truncations: u64,
}

impl Inner {
    /// Returns the directory's state and the log's key, if any partition has an entry.
    fn resume_key(&self) -> Result<Option<(&SharedStore, Key)>> {
        let has_entries =
            |store: &&SharedStore| store.manifest.read(|manifest| !manifest.resume_points.is_empty());
        let Some(store) = self.shared.as_ref().map(|shared| &shared.store).filter(has_entries) else {
            return Ok(None);
        };
        Ok(read_topic_id(&*self.backend, &self.dir)?.map(|id| (store, (id, self.partition.partition))))
    }

    /// Takes a point at the end of the segments, and writes the producer snapshot that it needs.
    pub(crate) fn take_resume_point(self: &Arc<Self>) -> Result<Option<UnsyncedPoint>> {
        self.locked(|writer| {
            self.check_writable()?;
            let (segment, marks) = (self.active()?, self.marks());
            let point = segment.resume_point().map_err(|e| self.wrap(e))?;
            let has_producers = !writer.producers.is_empty();
            let Some(point) = point.filter(|point| point.next_offset == marks.log_end.offset) else {
                return Ok(None);
            };
            if has_producers {
                // Keep the snapshot of the stored point. Those of earlier points are no longer needed.
                let bases = self.segments().as_slice().iter().map(|one| one.base_offset()).collect();
                self.remove_stray_snapshots(writer, &bases)?;
                self.take_snapshot(writer, false)?;
            }
            let point = Point { segment: point, has_producers };
            Ok(Some(UnsyncedPoint { point, segment, truncations: marks.truncations }))
        })
    }

    /// Makes the batches, the indexes and the producer state durable up to a point.
    pub(crate) fn sync_resume_point(
        &self,
        UnsyncedPoint { point, segment, .. }: &UnsyncedPoint,
    ) -> Result<()> {
        let flushed = self.flush_to(point.segment.next_offset, false);
        self.settle_durable();
        flushed?;
        // A segment that was sealed meanwhile is synced by its roll, and may have been deleted.
        let is_active = || self.segments().active().is_some_and(|active| Arc::ptr_eq(active, segment));
        match self.fence_on(segment.flush_indexes().map_err(|e| self.wrap(e))) {
            Err(error) if self.fence.is_set() || is_active() => return self.track_health(Err(error)),
            Err(_) => return Err(crate::Error::Closed { dir: self.dir.clone() }),
            Ok(()) => {}
        }
        if point.has_producers {
            self.note_dir_change();
            self.track_health(
                self.sync_snapshot(point.segment.next_offset).and_then(|()| self.sync_dir_changes()),
            )?;
        }
        Ok(())
    }
}

/// Counts appended bytes towards the next resume point.
#[inline]
pub(crate) fn note_backlog(log: &Inner, bytes: u64, deferred: &mut Deferred) {
    let Some(shared) = &log.shared else { return };
    for (delay_ms, due) in shared.store.resume.add(bytes).into_iter().flatten() {
        deferred.push("resume-points", delay_ms, shared.store.resume.task(due));
    }
}

/// Removes a point that a truncation has passed. This must succeed before the next append reuses its offsets.
pub(crate) fn lower_resume_point(log: &Inner) -> Result<()> {
    let marks = log.marks();
    if marks.truncations == 0 {
        return Ok(());
    }
    let Some(shared) = &log.shared else { return Ok(()) };

    // A checkpoint that has checked its point may not have recorded it yet, even as the first one.
    let _changing = shared.store.resume.changing.lock();
    let Some((store, key)) = log.resume_key()? else { return Ok(()) };
    if store.resume_entry(key).point.is_none_or(|point| point.segment.next_offset <= marks.log_end.offset) {
        return Ok(());
    }
    store.manifest.record([Entry::default().change(key)]);
    store.manifest.sync_before_removal()
}

/// Returns the stored point if it is in `segment`, and not above `durable`. Forgets a point that cannot be used,
/// because the full check rewrites the indexes.
pub(crate) fn resume_in(log: &Inner, segment: &Segment, durable: Offset) -> Result<Option<Point>> {
    let Some((store, key)) = log.resume_key()? else { return Ok(None) };
    let Some(point) = store.resume_entry(key).point else { return Ok(None) };
    let epoch = log.epochs.read().latest().map(|entry| entry.epoch);
    if point.segment.next_offset <= durable
        && segment.can_resume(&point.segment, epoch).map_err(|e| log.wrap(e))?
    {
        return Ok(Some(point));
    }
    store.manifest.record_later([Entry::default().change(key)]);
    Ok(None)
}
