//! Bringing one archived partition up to date.
//!
//! An upload adds the offsets that no object covers, and records those that it cannot read as gaps. An object goes only on
//! evidence, so a lost or damaged file removes nothing:
//!
//! | Object | Evidence |
//! |---|---|
//! | Merged with others, or uploaded again | The new object has the same records. |
//! | Deleted | A recorded deletion, the retention settings, or a forced upload |
//! | Compacted | See [`compaction`](super::compaction). |
//! | Replaced by more records | See [`recovered`](super::recovered). |

use std::ops::Range;

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::LOG_STARTS;
use kseg_log::directory::CLUSTER_METADATA_TOPIC;

use super::lineage::Lineage;
use super::local::{Local, Match};
use super::outcome::Severity;
use super::segment::Holes;
use super::settings::Settings;
use super::{Mode, Stop, Upload};
use crate::manifest::{Cause, Gap, Partition, Segment, overlaps};
use crate::report::offsets_text;

/// The size below which an object of the active segment is always merged with the next one.
const MERGE_ALWAYS_BYTES: u64 = 64 << 10;
/// The size from which it is never merged.
const MERGE_NEVER_BYTES: u64 = 32 << 20;

impl Upload<'_> {
    /// Updates `archived`, which stays valid after an error.
    pub(super) fn update(
        &mut self,
        local: &Local<'_>,
        settings: &Settings<'_>,
        archived: &mut Partition,
    ) -> Result<(), Stop> {
        let (mut next, partition) = (archived.clone(), local.partition);
        match self.writer.compare(local, &mut next)? {
            Lineage::Continued => {}
            Lineage::Replaced => next.deleted_ms = self.now_ms,
            Lineage::Restored(dropped) => self.outcome.add(
                Severity::Warning,
                format!(
                    "{partition}: {} were not restored, and are removed from the archive",
                    offsets_text(&dropped)
                ),
            ),
            Lineage::Behind(message) => {
                self.outcome.add(Severity::Warning, message);
                return Ok(());
            }
            Lineage::Diverged(message) => {
                self.outcome.add(Severity::Error, message);
                return Ok(());
            }
        }
        next.pending_end = None;
        let known: Vec<_> = next.segments.iter().filter(|one| one.sparse).map(|one| one.upload).collect();
        self.found.clear();
        self.follow_start(local, settings, &mut next)?;
        self.reopen_compacted_gaps(local, &mut next);
        self.repair(local, &mut next)?;
        self.fill(local, &mut next, local.segments.len())?;

        // The last segment of the cut may have been sealed and compacted since, so that it lacks its last records.
        let ends_early = next.end() < local.span.stored_end.get();
        if ends_early && local.has_sealed_more()? && settings.config(partition)?.cleanup_policy.compact {
            // Without these uploads, each attempt would take longer than the last, and meet another compaction.
            *archived = next;
            return Err(local.changed());
        }

        self.add_tail(local, settings, &mut next)?;
        self.replace_compacted(local, settings, &mut next)?;
        self.recover_compacted(local, &mut next)?;
        self.record_gaps(&mut next);
        next.compacted = next.compacted.max(local.cleaned).min(next.end());
        // Compaction may have removed a record whose successor is not in the cut.
        let is_new_and_sparse = |segment: &Segment| segment.sparse && !known.contains(&segment.upload);
        let is_inconsistent = next.segments.iter().any(is_new_and_sparse) && local.has_sealed_more()?;
        // An open store applies retention itself, because it must first stop serving the records.
        if self.writer.mode != Mode::Attached {
            let retained = next.retained_from(&settings.config(partition)?, self.now_ms);
            next.delete_before(retained.min(start(local).get()));
        }
        next.high_watermark =
            local.span.high_watermark.map(Offset::get).filter(|&offset| offset < next.end());
        self.merge_small(local, settings, &mut next)?;
        self.report_damaged(local, &next);
        self.report_gaps(local, &next);
        *archived = next;
        self.check_source(local, settings, archived)?;
        if is_inconsistent { Err(local.changed()) } else { Ok(()) }
    }

    /// Applies the deletions that the directory has recorded, and notes the offsets that it lacks before its first segment.
    fn follow_start(
        &mut self,
        local: &Local<'_>,
        settings: &Settings<'_>,
        archived: &mut Partition,
    ) -> Result<(), Stop> {
        let (start, is_metadata) = (start(local), local.partition.topic == CLUSTER_METADATA_TOPIC);
        // A lost segment also raises the start offset, so that alone deletes nothing.
        let deleted = match self.writer.mode {
            _ if is_metadata => start,
            Mode::Broker => settings.checkpoint(LOG_STARTS, local.partition)?.unwrap_or_default(),
            // A deletion after the cut may rely on a consumer position that the cut lacks.
            _ => local.deleted_before()?.min(start),
        };
        let mut deleted = deleted.min(local.span.end).get();
        if local.span.start.get().max(deleted) < archived.start {
            self.recover_start(local, archived, start.get().max(deleted));
        }
        let lacked = archived.start.max(deleted)..start.min(local.span.end).get();
        if self.writer.force
            && !lacked.is_empty()
            && !archived.overlapping(&lacked).is_empty()
            && archived.retained_from(&settings.config(local.partition)?, self.now_ms) < lacked.end
        {
            let offsets = offsets_text(&lacked);
            let message =
                format!("{}: removed {offsets}, which the directory no longer has", local.partition);
            self.outcome.add(Severity::Warning, message);
            deleted = lacked.end;
        }
        if deleted > archived.start.max(self.writer.expired.get(&local.folder).copied().unwrap_or(0)) {
            archived.deleted_ms = self.now_ms;
        }
        archived.delete_before(deleted);
        let lacked = archived.end_with_gaps()..start.get().min(local.first_base());
        let doubted = archived
            .gaps
            .first()
            .filter(|gap| !gap.is_certain() && gap.offsets() == (archived.start..start.get()));
        if archived.segments.is_empty() && archived.gaps.is_empty() && archived.start < start.get() {
            let gap = local.gap_at_start()?.filter(|_| !is_metadata);
            archived.delete_before(gap.map_or(start.min(local.span.end).get(), |gap| gap.base));
            self.found.extend(gap.map(|gap| (gap, None)));
        } else if doubted.is_some() && local.gap_at_start()?.is_none() {
            archived.delete_before(start.get());
        } else if !lacked.is_empty() {
            // A broker records a deletion late or not at all.
            let is_deleted = self.writer.mode == Mode::Broker && local.gap_at_start()?.is_none();
            self.found
                .push((Gap::new(lacked, if is_deleted { Cause::Deleted } else { Cause::Skipped }), None));
        }
        Ok(())
    }

    /// Lets the gap rule judge the gaps again that a store has compacted since the last upload.
    ///
    /// Their records may have been put back first, and no later upload or repair could close such a gap.
    fn reopen_compacted_gaps(&mut self, local: &Local<'_>, archived: &mut Partition) {
        if self.writer.mode == Mode::Broker || local.cleaned <= archived.compacted {
            return;
        }
        let is_compacted = |gap: &Gap| local.first_base() <= gap.base && gap.end <= local.cleaned;
        for gap in archived.gaps.iter_mut().filter(|gap| gap.cause >= Cause::Missing && is_compacted(gap)) {
            let message = format!(
                "{}: {} {} at an earlier upload, and have been compacted since; they are lost unless they were put back first",
                local.partition,
                offsets_text(&gap.offsets()),
                gap.cause.text()
            );
            self.outcome.add(Severity::Warning, message);
            gap.cause = Cause::Unexplained;
        }
    }

    /// Uploads the offsets of the first `count` segments that no object covers.
    pub(super) fn fill(
        &mut self,
        local: &Local<'_>,
        archived: &mut Partition,
        count: usize,
    ) -> Result<(), Stop> {
        for index in 0..count {
            let offsets = local.offsets_of(index);
            let mut parts = archived.uncovered(offsets.clone());
            if local.is_sealed(index) && parts.last().is_none_or(|last| last.end < offsets.end) {
                // The whole segment replaces its pieces.
                parts.push(offsets.end..offsets.end);
            }
            parts.retain(|part| part.end > archived.start);
            let read_bytes = self.read_bytes;
            for part in parts {
                self.fill_part(local, index, part, archived)?;
            }
            if self.read_bytes > read_bytes && self.found.is_empty() {
                self.take_break_if_due(local, offsets.end)?;
            }
        }
        archived.delete_before(archived.start);
        Ok(())
    }

    /// Uploads `part` of the segment `index`, together with the pieces before it that are small enough.
    fn fill_part(
        &mut self,
        local: &Local<'_>,
        index: usize,
        part: Range<i64>,
        archived: &mut Partition,
    ) -> Result<(), Stop> {
        let (base, is_sealed) = (local.offsets_of(index).start, local.is_sealed(index));
        let lost = archived.gaps.iter().find(|gap| gap.is_certain() && overlaps(&gap.offsets(), &part));
        let holes = Holes::Judged { lost: lost.map(|gap| gap.cause) };
        let after = archived.segments.partition_point(|one| one.end <= part.start);
        let (mut kept, mut from, mut size) = (after, part.start, None);
        while let Some(piece) = archived.segments[..kept].last_mut()
            && piece.end == from
            && piece.base >= base
            && piece.sealed_size.is_none()
            && matches!(holes, Holes::Judged { lost: None })
            && self.writer.head.removal_error.is_none()
        {
            let new_bytes = match size {
                Some(size) => size,
                None if part.is_empty() => 0,
                None => match local
                    .batch_at(index, from)?
                    .filter(|(_, first)| first.last_offset().get() < part.end)
                {
                    Some((position, _)) => local.size_of(index)?.saturating_sub(position),
                    None => break,
                },
            };
            let limit = (new_bytes * 3 / 2).clamp(MERGE_ALWAYS_BYTES, MERGE_NEVER_BYTES - 1);
            if !is_sealed && piece.log.size > limit {
                break;
            }
            if !local.holds_records(piece)? {
                piece.sealed_size = Some(0);
                break;
            }
            (size, from, kept) = (Some(new_bytes + piece.log.size), piece.base, kept - 1);
        }
        if from < part.end {
            let segments = self.upload_range(local, index, from..part.end, holes)?;
            if from < part.start
                && !segments.first().is_some_and(|one| one.base == from && one.batches_end() >= part.start)
            {
                return Err(local.changed());
            }
            archived.segments.splice(kept..after, segments);
        }
        Ok(())
    }

    /// Uploads the batches that only the journal has, and notes the offsets that the log has lost at its end.
    fn add_tail(
        &mut self,
        local: &Local<'_>,
        settings: &Settings<'_>,
        archived: &mut Partition,
    ) -> Result<(), Stop> {
        let (span, stored_end) = (local.span, local.span.stored_end.get());
        if local.segments.is_empty() {
            self.found.push((Gap::new(archived.end()..stored_end, Cause::Missing), None));
        }
        let journalled = archived.end().max(stored_end)..span.end.get();
        if !journalled.is_empty() {
            archived.segments.extend(self.upload_journalled(local, journalled)?);
        }
        // The checkpoints of a running broker lag behind a truncation.
        let cause = if settings.is_running() { Cause::Unexplained } else { Cause::Missing };
        self.found.push((Gap::new(span.end.get()..span.expected_end.get(), cause), None));
        Ok(())
    }

    /// Lists the offsets that no segment covers, each with the cause that this or an earlier upload has found.
    fn record_gaps(&mut self, archived: &mut Partition) {
        let found = || self.found.iter().map(|(gap, _)| gap).filter(|gap| gap.base < gap.end);
        let old = || {
            archived.gaps.iter().filter(|gap| gap.cause != Cause::Unexplained || gap.end <= archived.end())
        };
        let end = found().chain(old()).map(|gap| gap.end).fold(archived.end(), i64::max);
        let gaps = archived.uncovered(archived.start..end).into_iter().map(|offsets| {
            let causes =
                found().chain(old()).filter(|gap| overlaps(&gap.offsets(), &offsets)).map(|gap| gap.cause);
            Gap::new(offsets.clone(), causes.max().unwrap_or(Cause::Skipped))
        });
        archived.gaps = gaps.collect();
    }

    fn report_gaps(&mut self, local: &Local<'_>, archived: &Partition) {
        let previous =
            self.writer.head.manifest().and_then(|old| old.partition(&local.key, local.partition.partition));
        for gap in &archived.gaps {
            let is_new = previous.is_none_or(|old| {
                !old.gaps.iter().any(|one| one.is_certain() && one.base <= gap.base && gap.end <= one.end)
            });
            let severity = match gap.cause {
                Cause::Damaged | Cause::Missing if is_new || gap.end > local.span.start.get() => {
                    Severity::Failure
                }
                Cause::Skipped if is_new => Severity::Error,
                _ => Severity::Warning,
            };
            let mut details =
                self.found.iter().filter(|(found, _)| overlaps(&found.offsets(), &gap.offsets()));
            let detail =
                details.find_map(|(_, detail)| Some(format!(" ({})", detail.as_ref()?))).unwrap_or_default();
            let advice = match severity {
                Severity::Failure => "; put the records back, or accept their loss with `kseg repair`",
                _ => "",
            };
            let offsets = offsets_text(&gap.offsets());
            self.outcome.add(
                severity,
                format!("{}: {offsets} {}{detail}{advice}", local.partition, gap.cause.text()),
            );
        }
    }

    /// Reports the archived records that the directory has lost. Looks for them again only after its segments change.
    fn check_source(
        &mut self,
        local: &Local<'_>,
        settings: &Settings<'_>,
        archived: &Partition,
    ) -> Result<(), Stop> {
        let mut lost: Vec<_> =
            archived.segments.iter().filter(|one| one.retained.is_some()).map(Segment::offsets).collect();
        if self.writer.checked.get(&local.folder) != Some(&local.listing_id()) {
            let at_start =
                (archived.start < local.first_base()).then(|| local.gap_at_start()).transpose()?.flatten();
            let at_start = at_start.filter(|gap| gap.is_certain() || !settings.is_running());
            let mut found = Vec::from_iter(
                at_start.map(|gap| gap.offsets()).filter(|gap| !archived.overlapping(gap).is_empty()),
            );
            let from = local.cleaned.max(local.span.start.get());
            let compacts = || settings.config(local.partition).map(|config| config.cleanup_policy.compact);
            let mut shortened = Vec::new();
            for index in archived.overlapping(&(from..i64::MAX)) {
                let segment = &archived.segments[index];
                let is_file = match local.segments.binary_search_by_key(&segment.base, |file| file.0.get()) {
                    Ok(index) if segment.sealed_size.is_some() => {
                        segment.sealed_size == Some(local.size_of(index)?)
                    }
                    _ => false,
                };
                let is_older =
                    segment.upload.0 < self.writer.head.next_sequence() && segment.retained.is_none();
                if let Some([_, last]) =
                    segment.bounds.filter(|[_, last]| is_older && !is_file && last.0 >= from)
                {
                    match local.find(last)? {
                        Match::Same | Match::Rewritten => {}
                        Match::Absent if !settings.is_running() && compacts()? => shortened.push(index),
                        _ => found.push(segment.offsets()),
                    }
                }
            }
            let unexplained = self.unless_compacted(local, settings, archived, &shortened)?;
            found.extend(unexplained.into_iter().map(|index| archived.segments[index].offsets()));
            found.sort_by_key(|offsets| offsets.start);
            // The cleaner writes its checkpoint after it has replaced the segments.
            if found.is_empty() || (settings.is_running() && compacts()?) {
                self.writer.checked.insert(local.folder.clone(), local.listing_id());
            } else {
                lost.append(&mut found);
            }
        }
        let is_lost_too = |one: &Segment| self.writer.damaged.contains(&one.name(&local.folder, "log"));
        lost.retain(|offsets| !archived.segments[archived.overlapping(offsets)].iter().all(is_lost_too));
        for run in lost.chunk_by(|a, b| a.end == b.start) {
            let offsets = offsets_text(&(run[0].start..run[run.len() - 1].end));
            let objects = &archived.segments[archived.overlapping(&run[0])];
            let advice = if objects.iter().any(|one| one.retained.is_some()) {
                "; if their keys were erased on purpose, discard it with `kseg archive push --force`"
            } else if run[run.len() - 1].end <= start(local).get() {
                "; if they were trimmed on purpose, discard it with `kseg archive push --force`"
            } else {
                ""
            };
            let message = format!(
                "{}: the directory has lost records within {offsets}; the archive keeps its copy{advice}",
                local.partition
            );
            self.outcome.add(Severity::Error, message);
        }
        Ok(())
    }
}

/// Returns the first offset that the partition has on disk or has offloaded.
fn start(local: &Local<'_>) -> Offset {
    local.span.offloaded.as_ref().map_or(local.span.start, |offloaded| offloaded.start.min(local.span.start))
}
