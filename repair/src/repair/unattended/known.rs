//! The damage that has been found in an open log.
//!
//! Lock order: the log's [`RepairLock`], the markers, then the list of surveys.

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use kseg_format::{Batches, Offset};
use kseg_log::internal::inspect::gaps;
use kseg_log::internal::repair::{RepairLock, RepairLog};
use kseg_log::internal::store::RecordBuffer;
use kseg_log::{Log, Result};
use kseg_segment::{FileKind, Segment};

use super::markers::Markers;
use super::segment::SegmentPlan;
use crate::repair::action::Edit;
use crate::repair::files::Files;
use crate::sync::Mutex;

/// Damaged or missing batches between two intact ones.
#[derive(Debug, Clone)]
pub struct Damage {
    /// The offsets that cannot be read. Reading can continue at their end.
    pub offsets: Range<Offset>,
    pub(super) path: PathBuf,
    pub(super) cause: String,
    /// The offset after the previous batch. In a compacted log, it can be below `offsets`.
    pub(super) after: Offset,
    pub(super) edit: Edit,
    /// Whether the edit has empty batches instead of restored ones.
    pub(super) is_lost: bool,
    pub(super) is_repairable: bool,
}

impl Damage {
    /// Records the loss, and fills an exhausted `buffer` with the batches that a repair writes here.
    ///
    /// Returns `false` if the store may not repair this damage.
    pub fn bridge(&self, log: &Log, buffer: &mut RecordBuffer) -> Result<bool> {
        if !self.is_repairable {
            return Ok(false);
        }
        self.accept(log)?;

        let position = buffer.position();
        let batches = Batches::new(&self.edit.batches).flatten();
        let mut restored =
            batches.filter(|batch| !self.is_lost && batch.last_offset() >= position).peekable();
        buffer.skip_to(if restored.peek().is_some() { position } else { self.offsets.end });
        for batch in restored {
            buffer.push(&batch, &self.path, self.edit.bytes.start);
        }
        Ok(true)
    }

    /// Durably records the loss of the records that are not deleted. On a full disk, a later checkpoint stores it.
    pub(super) fn accept(&self, log: &Log) -> Result<()> {
        if self.is_lost { RepairLog(log).accept_loss(self.offsets.clone()) } else { Ok(()) }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Range { start, end } = self.offsets;
        write!(f, "{}: offsets {start} to {} are damaged: {}", self.path.display(), end.get() - 1, self.cause)
    }
}

/// The damaged segments of one log. An entry ends when its segment leaves the log.
#[derive(Debug, Default)]
pub struct KnownDamage {
    surveys: Mutex<Vec<Surveyed>>,
    markers: Mutex<Markers>,
}

#[derive(Debug, Clone)]
struct Surveyed {
    segment: Weak<Segment>,
    plan: Arc<SegmentPlan>,
    was_missing: bool,
}

impl KnownDamage {
    /// Reads the segments of a newly opened log in which recovery or an earlier run has found damage.
    pub fn load(&self, log: &Log) {
        let damaged = &log.load_report().damaged_segments;
        if damaged.is_empty() {
            return;
        }

        let lock = RepairLog(log).lock();
        let segments = lock.segments_from(Offset::ZERO);
        for &base in damaged {
            let index = segments.binary_search_by_key(&base, |segment| segment.base_offset());
            match index.ok().map(|index| self.survey(log, &lock, &segments[index])) {
                // The marker stays for the next open, and a reader gets the error.
                Some(Err(error)) => tracing::warn!(%error, "cannot check a segment with known damage"),
                _ => _ = self.markers.lock().possible.insert(base),
            }
        }
        self.store(log);
    }

    /// Marks the damaged segments for the next open. The next maintenance run repeats a failed attempt.
    pub(super) fn store(&self, log: &Log) {
        let mut markers = self.markers.lock();
        let damaged = self.current(log).iter().map(|(segment, _)| segment.base_offset()).collect();
        if let Err(error) = markers.set(log, damaged) {
            tracing::warn!(%error, "cannot record which segments are damaged");
        }
    }

    /// Returns the known damage to records that are not deleted, in offset order. Does no I/O.
    pub fn list(&self, log: &Log) -> Vec<Damage> {
        let surveys = self.current(log);
        let all = surveys.iter().flat_map(|(_, survey)| &survey.plan.damage);
        let is_visible =
            |damage: &&Damage| damage.offsets.end > damage.offsets.start.max(log.readable_start());

        let mut found: Vec<_> = all.filter(is_visible).cloned().collect();
        found.sort_by_key(|damage| damage.offsets.start);
        found
    }

    /// Returns the damage that stops a read at `offset`. If there is none, another read gets past any earlier damage.
    pub fn at(&self, log: &Log, offset: Offset) -> Result<Option<Damage>> {
        let lock = RepairLog(log).lock();
        let known =
            self.list(log).into_iter().find(|damage| (damage.after..damage.offsets.end).contains(&offset));
        if known.is_some() {
            return Ok(known);
        }

        let segments = lock.segments_from(offset);
        if segments.first().is_none_or(|first| first.base_offset() > offset) {
            return Ok(None);
        }
        for segment in &segments {
            let plan = self.survey(log, &lock, segment)?;
            let next = offset.max(segment.base_offset());
            // Compaction can leave a gap at the end of a segment.
            if plan.end > next {
                return Ok(plan
                    .damage
                    .iter()
                    .find(|damage| (damage.after..damage.offsets.end).contains(&next))
                    .cloned());
            }
        }
        Ok(None)
    }

    /// Reads all segments.
    pub fn search(&self, log: &Log) -> Result<()> {
        let lock = RepairLog(log).lock();
        lock.segments_from(Offset::ZERO)
            .iter()
            .try_for_each(|segment| self.survey(log, &lock, segment).map(drop))
    }

    /// Reads the segments whose files have been put back, and those from the offset `written` on that are missing or too short.
    /// Appends through an open descriptor do not notice a removal.
    pub fn check_files(&self, log: &Log, written: Option<Offset>) -> Result<()> {
        let lock = RepairLog(log).lock();
        let is_whole = |segment: &Segment| {
            // An open file can have queued writes.
            let size_min = if segment.is_open() { 0 } else { segment.size() };
            log.backend()
                .names()
                .stat(&segment.path())
                .map(|stat| stat.is_some_and(|stat| stat.len >= size_min))
        };

        for (segment, survey) in self.current(log) {
            if survey.was_missing && is_whole(&segment)? {
                self.survey(log, &lock, &segment)?;
            }
        }

        let Some(written) = written else { return Ok(()) };
        for segment in &lock.segments_from(written) {
            if !is_whole(segment)? {
                self.survey(log, &lock, segment)?;
            }
        }
        Ok(())
    }

    /// Returns the damaged segments and their last plans.
    pub(super) fn segments(&self, log: &Log) -> Vec<(Arc<Segment>, Arc<SegmentPlan>)> {
        self.current(log).into_iter().map(|(segment, survey)| (segment, survey.plan)).collect()
    }

    fn current(&self, log: &Log) -> Vec<(Arc<Segment>, Surveyed)> {
        let mut found = Vec::new();
        self.surveys.lock().retain(|survey| {
            let segment = survey.segment.upgrade().filter(|segment| RepairLog(log).has(segment));
            segment.map(|segment| found.push((segment, survey.clone()))).is_some()
        });
        found
    }

    /// Reads a segment of the log, and remembers its damage.
    pub(super) fn survey(
        &self,
        log: &Log,
        lock: &RepairLock<'_>,
        segment: &Arc<Segment>,
    ) -> Result<Arc<SegmentPlan>> {
        let base = segment.base_offset();
        let (size, end) = lock.write_out(segment)?;

        let files = Files::of_segment(log.backend(), log.dir(), base, size)?;
        let is_loss =
            |gap| !log.config().cleanup_policy.compact && gaps::is_loss(log.backend(), log.dir(), gap);
        let plan = Arc::new(SegmentPlan::new(&files, base, Some(end), end, &is_loss)?);
        let was_missing = files.size(base, FileKind::Log).is_none();

        let mut surveys = self.surveys.lock();
        surveys.retain(|survey| survey.segment.as_ptr() != Arc::as_ptr(segment));
        for damage in &plan.damage {
            tracing::warn!("{damage}");
            segment.skip_damage(damage.offsets.end, damage.edit.bytes.end);
        }
        if !plan.damage.is_empty() {
            surveys.push(Surveyed { segment: Arc::downgrade(segment), plan: Arc::clone(&plan), was_missing });
        }
        drop(surveys);

        self.store(log);
        Ok(plan)
    }
}
