//! The resume points of a data directory: where the recovery of each partition can start after a crash.
//!
//! The table is a cache in the manifest. A point that is missing, damaged or contradicted only causes a longer scan.
//! `docs/on-disk-format.md` describes the format, and `dir/resume.rs` decides when it is written.
//!
//! Lock order: a log's writer lock, the table, the manifest.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use kseg_format::{Offset, Uuid, crc32c_append};
use kseg_io_backends::Namespace;
use kseg_segment::internal::ResumePoint;

use crate::error::Result;
use crate::file_limits;
use crate::files::manifest::{Change, ManifestWriter, PartitionClaim};
use crate::own_files::OLD_RESUME_POINTS;

use crate::sync::{AtomicU64, Mutex, Ordering};

const MAGIC: &[u8; 12] = b"ksegrsme\0\0\0\x01";
/// The longest time for which appended bytes wait for a resume point.
const AGE_MAX_MS: u64 = 30_000;
const HAS_POINT: u8 = 1;
const HAS_PRODUCERS: u8 = 2;
const IS_CLOSED: u8 = 4;

/// A topic id and a partition index.
pub(crate) type Key = (Uuid, i32);
pub(crate) type Table = BTreeMap<Key, Entry>;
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
}

/// The table of a data directory, and the bytes that were appended since it was written.
///
/// The counters are SeqCst, so that an append that passes the limit and a checkpoint that raises it cannot miss each other.
pub(crate) struct ResumePoints {
    /// Held while the file is written.
    pub(crate) table: Mutex<Table>,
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
        ResumePoints { table: Mutex::default(), backlog, limit, round, trigger: Mutex::default() }
    }

    /// Reads the table. A damaged one counts as empty. Returns whether an earlier release has left its file in `dir`, which
    /// is newer than the manifest's table.
    pub(crate) fn load(&self, names: &dyn Namespace, dir: &Path, manifest: &ManifestWriter) -> Result<bool> {
        let path = dir.join(OLD_RESUME_POINTS);
        let old_file = names.stat(&path)?;
        let table = match &old_file {
            Some(stat) if stat.len > file_limits::OLD_RESUME_POINTS.size_max() => None,
            Some(_) => file_limits::OLD_RESUME_POINTS.read(names, &path)?.as_deref().and_then(decode),
            None => manifest.read(|manifest| decode(&manifest.resume_points)),
        };

        let table = table.unwrap_or_default();
        if old_file.is_some() {
            record(manifest, &table);
        }
        *self.table.lock() = table;
        Ok(old_file.is_some())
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

/// Replaces the table in the manifest, without a sync.
pub(crate) fn record(manifest: &ManifestWriter, table: &Table) {
    manifest.record([Change::ResumePoints(encode(table).into())]);
}

fn encode(table: &Table) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    for ((topic_id, partition), Entry { point, closed }) in table {
        out.put_slice(&topic_id.to_bytes());
        out.put_i32(*partition);
        let flags = point.map_or(0, |point| HAS_POINT | if point.has_producers { HAS_PRODUCERS } else { 0 });
        out.put_u8(flags | closed.map_or(0, |_| IS_CLOSED));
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
    }
    out.put_u32(crc32c_append(0, &out));
    out
}

fn decode(bytes: &[u8]) -> Option<Table> {
    let (body, checksum) = bytes.split_last_chunk()?;
    let mut rest = body.strip_prefix(MAGIC).filter(|_| crc32c_append(0, body).to_be_bytes() == *checksum)?;
    let mut table = Table::new();
    while !rest.is_empty() {
        let (mut topic_id, mut entry) = ([0; 16], Entry::default());
        rest.try_copy_to_slice(&mut topic_id).ok()?;
        let (partition, flags) = (rest.try_get_i32().ok()?, rest.try_get_u8().ok()?);
        if flags & HAS_POINT != 0 {
            let mut point = [0; ResumePoint::LEN];
            rest.try_copy_to_slice(&mut point).ok()?;
            let has_producers = flags & HAS_PRODUCERS != 0;
            entry.point = Some(Point { segment: ResumePoint::from_bytes(&point), has_producers });
        }
        if flags & IS_CLOSED != 0 {
            let listing = rest.try_get_u32().ok()?;
            let log = ClosedLog {
                start: Offset::new(rest.try_get_i64().ok()?),
                end: Offset::new(rest.try_get_i64().ok()?),
                size: rest.try_get_u64().ok()?,
                segments: rest.try_get_u32().ok()?,
                has_deleted: rest.try_get_u8().ok()? != 0,
            };
            entry.closed = Some((listing, log));
        }
        table.insert((Uuid::from_bytes(topic_id), partition), entry);
    }
    Some(table)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn every_damaged_byte_and_every_truncation_is_detected() {
        let point = Point { segment: ResumePoint::from_bytes(&[7; ResumePoint::LEN]), has_producers: true };
        let log =
            ClosedLog { start: Offset::new(1), end: Offset::new(2), size: 3, segments: 4, has_deleted: true };
        let entries = [(Some(point), None), (None, Some((5, log))), (Some(point), Some((6, log)))];
        let keys = (0..).map(|index| (Uuid::from_bytes([9; 16]), index));
        let table: Table = keys.zip(entries.map(|(point, closed)| Entry { point, closed })).collect();
        let bytes = encode(&table);
        assert_eq!(decode(&bytes), Some(table));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!((decode(&damaged), decode(&bytes[..at])), (None, None), "{at}");
        }
    }
}
