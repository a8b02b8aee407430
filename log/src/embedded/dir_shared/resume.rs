//! The resume points of a data directory: where the recovery of each partition can start after a crash.
//!
//! The table is a cache in the manifest. A point that is missing, damaged or contradicted only causes a longer scan.
//! `docs/on-disk-format.md` describes the format, and `dir/resume.rs` decides when it is written.
//!
//! Lock order: a log's writer lock, `changing`, the manifest.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_segment::internal::ResumePoint;

use super::SharedStore;
use crate::files::manifest::{Change, Manifest, PartitionClaim};
use crate::sync::{AtomicU64, Mutex, Ordering};

/// The longest time for which appended bytes wait for a resume point.
const AGE_MAX_MS: u64 = 30_000;
const HAS_POINT: u8 = 1;
const HAS_PRODUCERS: u8 = 2;
const IS_CLOSED: u8 = 4;

/// A topic id and a partition index.
pub(crate) type Key = (Uuid, i32);
/// A function that starts a checkpoint in the background.
pub(crate) type Trigger = Arc<dyn Fn(Due) + Send + Sync>;

/// The reason for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    /// The backlog has passed the limit.
    Size,
    /// The backlog of this round has waited for [`AGE_MAX_MS`], unless the round has ended.
    Age(u64),
    /// The journal has flushed its logs, so storing their recovery points is cheap.
    Flushed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) point: Option<Point>,
    /// The checksum of the folder's listing at the last clean shutdown, and the log at that time.
    pub(crate) closed: Option<(u32, ClosedLog)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Point {
    pub(crate) segment: ResumePoint,
    /// Whether the log had producer state, which is then in a snapshot.
    pub(crate) has_producers: bool,
}

/// The state of a log at its last clean shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClosedLog {
    /// The log start offset.
    pub start: Offset,
    /// The log end offset.
    pub end: Offset,
    /// The size of the segments in bytes.
    pub size: u64,
    /// The number of segments.
    pub segments: u32,
    /// Whether the segments still hold deleted records.
    pub has_deleted: bool,
}

impl ClosedLog {
    pub(crate) fn claimed(claim: &PartitionClaim) -> ClosedLog {
        let segments = claim.segments.as_deref().unwrap_or_default();
        ClosedLog {
            start: claim.offsets.start,
            end: claim.offsets.end,
            size: segments.iter().fold(0, |size, segment| segment.size.saturating_add(size)),
            segments: segments.len() as u32,
            has_deleted: false,
        }
    }

    /// Returns whether `manifest` lists the segments of `partition`, and has these offsets for it.
    pub(crate) fn is_claimed_in(&self, manifest: &Manifest, partition: &TopicPartition) -> bool {
        let claim = manifest.partitions.get(partition);
        claim.is_some_and(|claim| claim.segments.is_some() && claim.offsets == (self.start..self.end))
    }
}

/// The bytes that were appended to a data directory since its points were saved.
///
/// The counters are SeqCst, so that an append that passes the limit and a checkpoint that raises it cannot miss each other.
pub(crate) struct ResumePoints {
    /// Held from the check of a point until its change is synced.
    pub(crate) changing: Mutex<()>,
    pub(crate) backlog: AtomicU64,
    /// The backlog at which the trigger is called, or 0 if no points are taken.
    pub(crate) limit: AtomicU64,
    /// The number of checkpoints so far.
    pub(crate) round: AtomicU64,
    pub(crate) trigger: Mutex<Option<Trigger>>,
}

impl ResumePoints {
    pub(crate) fn new() -> ResumePoints {
        let [backlog, limit, round] = [0; 3].map(AtomicU64::new);
        ResumePoints { changing: Mutex::default(), backlog, limit, round, trigger: Mutex::default() }
    }

    /// Adds `bytes` to the backlog. Returns the checkpoints to schedule, with their delays.
    #[inline]
    pub(crate) fn add(&self, bytes: u64) -> [Option<(u64, Due)>; 2] {
        if self.limit.load(Ordering::SeqCst) == 0 {
            return [None; 2];
        }
        let before = self.backlog.fetch_add(bytes, Ordering::SeqCst);
        let limit = self.limit.load(Ordering::SeqCst);
        [
            (before == 0).then(|| (AGE_MAX_MS, Due::Age(self.round.load(Ordering::SeqCst)))),
            (before < limit && limit <= before + bytes).then_some((0, Due::Size)),
        ]
    }

    /// Returns a task that calls the trigger.
    #[cold]
    pub(crate) fn task(&self, due: Due) -> impl FnOnce() + Send + use<> {
        let trigger = self.trigger.lock().clone();
        move || trigger.into_iter().for_each(|trigger| trigger(due))
    }
}

impl SharedStore {
    /// Returns the entry of a partition, which is empty if the manifest has none.
    pub(crate) fn resume_entry(&self, key: Key) -> Entry {
        self.manifest.read(|manifest| Entry::decode(manifest.resume_points.get(&key)?)).unwrap_or_default()
    }
}

impl Entry {
    /// Returns the change that gives a partition this entry. An empty one removes its row.
    pub(crate) fn change(self, key: Key) -> Change {
        Change::ResumePoint(key, if self == Entry::default() { Bytes::new() } else { self.encode() })
    }

    fn encode(&self) -> Bytes {
        let Entry { point, closed } = self;
        let flags = point.map_or(0, |point| HAS_POINT | if point.has_producers { HAS_PRODUCERS } else { 0 });
        let mut out = vec![flags | closed.map_or(0, |_| IS_CLOSED)];

        if let Some(point) = point {
            out.put_slice(&point.segment.to_bytes());
        }
        if let Some((listing, log)) = closed {
            out.put_u32(*listing);
            out.put_i64(log.start.get());
            out.put_i64(log.end.get());
            out.put_u64(log.size);
            out.put_u32(log.segments);
            out.put_u8(log.has_deleted.into());
        }
        out.into()
    }

    pub(crate) fn decode(mut row: &[u8]) -> Option<Entry> {
        let flags = row.try_get_u8().ok()?;
        let mut entry = Entry::default();

        if flags & HAS_POINT != 0 {
            let mut point = [0; ResumePoint::LEN];
            row.try_copy_to_slice(&mut point).ok()?;
            let has_producers = flags & HAS_PRODUCERS != 0;
            entry.point = Some(Point { segment: ResumePoint::from_bytes(&point), has_producers });
        }
        if flags & IS_CLOSED != 0 {
            let listing = row.try_get_u32().ok()?;
            let log = ClosedLog {
                start: Offset::new(row.try_get_i64().ok()?),
                end: Offset::new(row.try_get_i64().ok()?),
                size: row.try_get_u64().ok()?,
                segments: row.try_get_u32().ok()?,
                has_deleted: row.try_get_u8().ok()? != 0,
            };
            entry.closed = Some((listing, log));
        }
        Some(entry)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::files::legacy;

    #[test]
    fn rows_round_trip_also_through_the_table_of_format_4() {
        let point = Point { segment: ResumePoint::from_bytes(&[7; ResumePoint::LEN]), has_producers: true };
        let log =
            ClosedLog { start: Offset::new(1), end: Offset::new(2), size: 3, segments: 4, has_deleted: true };
        let entries = [(Some(point), None), (None, Some((5, log))), (Some(point), Some((6, log)))];
        let entries = entries.map(|(point, closed)| Entry { point, closed });

        let mut table = b"ksegrsme\0\0\0\x01".to_vec();
        for (index, entry) in (0..).zip(entries) {
            table.put_slice(&[9; 16]);
            table.put_i32(index);
            table.put_slice(&entry.encode());
        }
        table.put_u32(crc32c::crc32c(&table));

        let rows = legacy::resume_rows(&table);
        assert_eq!(Vec::from_iter(rows.values().map(|row| Entry::decode(row))), entries.map(Some));
        for at in 0..table.len() {
            let mut damaged = table.clone();
            damaged[at] ^= 1;
            assert!(
                legacy::resume_rows(&damaged).is_empty() && legacy::resume_rows(&table[..at]).is_empty(),
                "{at}"
            );
        }
    }
}
