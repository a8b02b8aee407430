//! Merging small sealed segments, so that the manifest grows with the bytes of a slow topic and not with its age.
//!
//! If the reads for a merge keep failing, the upload warns, and the next one tries again.

use bytes::Bytes;
use kseg_format::Batches;

use super::local::Local;
use super::outcome::Severity;
use super::settings::Settings;
use super::{Stop, Upload};
use crate::blocks::BLOCK_BYTES;
use crate::manifest::{Partition, Segment};
use crate::read::read_objects;

/// The size below which a segment is merged.
const SMALL_BYTES: u64 = BLOCK_BYTES / 2;
/// The number of small segments from which a partition's are merged.
const SMALL_MIN: usize = 32;
const MERGED_BYTES_MAX: u64 = 4 << 20;
/// Retention deletes whole objects, so a merged one spans at most this fraction of a limit.
const RETENTION_SHARE: i64 = 4;

fn is_small(segment: &Segment) -> bool {
    segment.sealed_size.is_some()
        && segment.log.size < SMALL_BYTES
        && segment.retained.is_none()
        && !segment.has_aborts()
}

impl Upload<'_> {
    /// Reads the small segments back from the archive, because they may be offloaded, and stores them as larger ones.
    pub(super) fn merge_small(
        &mut self,
        local: &Local<'_>,
        settings: &Settings<'_>,
        archived: &mut Partition,
    ) -> Result<(), Stop> {
        let may_remove = self.writer.head.removal_error.is_none();
        if !may_remove || archived.segments.iter().filter(|one| is_small(one)).count() < SMALL_MIN {
            return Ok(());
        }
        let config = settings.config(local.partition)?;
        if config.cleanup_policy.compact || local.cleaned > archived.start {
            // The cleaner merges these segments.
            return Ok(());
        }
        let share =
            |limit: i64| u64::try_from(limit).map_or(u64::MAX, |_| (limit / RETENTION_SHARE).unsigned_abs());
        let (bytes_max, span_max) =
            (share(config.retention_bytes).min(MERGED_BYTES_MAX), share(config.retention_ms));
        let (mut merged, mut rest) = (Vec::new(), &archived.segments[..]);
        while let Some(first) = rest.first() {
            let (mut bytes, mut times, mut end) = (0, (i64::MAX, i64::MIN), first.base);
            let fits = |one: &&Segment| {
                let follows = std::mem::replace(&mut end, one.end) == one.base;
                (bytes, times) = (
                    bytes + one.log.size,
                    (times.0.min(one.merged_from_ms.unwrap_or(one.time_ms)), times.1.max(one.time_ms)),
                );
                let is_near =
                    one.end - first.base <= i32::MAX.into() && times.1.abs_diff(times.0) <= span_max;
                is_small(one) && follows && is_near && bytes <= bytes_max
            };
            let group;
            (group, rest) = rest.split_at(rest.iter().take_while(fits).count().max(1));
            match if group.len() > 1 { self.merge(&local.folder, group)? } else { None } {
                Some(segment) => merged.push(segment),
                None => merged.extend_from_slice(group),
            }
        }
        archived.segments = merged;
        Ok(())
    }

    /// Returns `None` if one of the objects is lost or cannot be read now.
    fn merge(&mut self, folder: &str, group: &[Segment]) -> Result<Option<Segment>, Stop> {
        let stored = group.iter().filter(|one| one.log.size > 0);
        let objects = Vec::from_iter(stored.map(|one| (one.name(folder, "log"), one.log)));
        if self.unmerged.contains(folder)
            || objects.iter().any(|(name, _)| self.writer.damaged.contains(name))
        {
            return Ok(None);
        }
        self.confirm()?;
        if self.transfers.failed.contains_key(folder) {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        let read = self.read(Some(folder), |bucket| {
            bytes.clear();
            read_objects(bucket, &objects, |_, part| part.map(|(part, _)| bytes.extend_from_slice(&part)))
        })?;
        if let Err(error) = read {
            match self.writer.head.bucket.location.lost_name(&error) {
                Some(name) => _ = self.writer.damaged.insert(name.to_owned()),
                None => {
                    self.outcome.add(Severity::Warning, format!("small segments were not merged: {error}"));
                    self.unmerged.insert(folder.to_owned());
                }
            }
            return Ok(None);
        }
        let headers = Vec::from_iter(Batches::new(&bytes).flatten().map(|batch| *batch.header()));
        let mut new = self.start_segment(folder, group[0].base);
        self.add_batches(&mut new, Bytes::from(bytes), &headers)?;
        let segment = &mut new.segment;
        (segment.end, segment.sealed_size) = (group[group.len() - 1].end, Some(0));
        segment.time_ms = group.iter().map(|one| one.time_ms).fold(segment.time_ms, i64::max);
        segment.merged_from_ms = group.iter().map(|one| one.merged_from_ms.unwrap_or(one.time_ms)).min();
        segment.sparse |= group.iter().any(|one| one.sparse);
        Ok(self.finish_segment(folder, new)?)
    }
}
