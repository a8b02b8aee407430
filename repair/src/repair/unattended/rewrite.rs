//! Replacing the damaged segments of an open log with the swap that compaction uses. Appends and reads continue meanwhile.

use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_format::{Batch, Batches, Offset};
use kseg_io_backends::OpenHow;
use kseg_log::internal::repair::RepairLog;
use kseg_log::internal::store::ErrorClass;
use kseg_log::{Log, Result};
use kseg_segment::{BatchReader, Finished, ReadAt, Replacement, Segment};

use super::known::KnownDamage;
use super::segment::SegmentPlan;
use super::{Extent, check_space};
use crate::repair::action::{Edit, restore_folder, save_damage};
use crate::repair::files::parent;
use crate::repair::plan::refuse;

/// The number of bytes that are written at once.
const WRITE_BYTES: usize = 1 << 20;

impl KnownDamage {
    /// Repairs the segments with known damage, and returns whether it has changed any.
    ///
    /// The caller must exclude compaction and retention.
    pub fn repair(&self, log: &Log, extent: Extent) -> Result<bool> {
        let repaired = self.repair_segments(log, extent);
        self.store(log);
        repaired
    }

    fn repair_segments(&self, log: &Log, extent: Extent) -> Result<bool> {
        let mut has_changed = false;
        for (segment, plan) in self.segments(log) {
            if may_apply(log, &plan, extent) {
                let repaired = self.repair_segment(log, &segment, extent);
                has_changed |= repaired.inspect_err(|_| {
                    drop(log.begin_rewrite().and_then(|rewrite| rewrite.remove_unfinished_replacements()))
                })?;
            }
        }
        Ok(has_changed)
    }

    fn repair_segment(&self, log: &Log, segment: &Arc<Segment>, extent: Extent) -> Result<bool> {
        let (backend, path) = (log.backend(), segment.path());
        let is_missing = backend.names().stat(&path)?.is_none();
        // A file that was removed while it was open still has its records.
        let removed = if is_missing && segment.is_open() { segment.region_from(None).ok() } else { None };
        check_space(backend, log.dir(), Some(segment.size()).filter(|_| !is_missing || removed.is_some()))?;

        RepairLog(log)
            .restore_length(segment, |id| restore_folder(backend, parent(log.dir()), log.partition(), id))?;
        if log.active_base_offset()? == segment.base_offset() {
            log.roll(None)?;
        }

        let (sealed, _) = log.sealed_segments()?;
        let Some(old) = sealed.into_iter().find(|old| Arc::ptr_eq(old.segment(), segment)) else {
            return Ok(true);
        };
        let new = match removed.map(|region| copy(log, segment, &**region.file(), &[])) {
            Some(Ok(new)) => new,
            Some(Err(error)) if ErrorClass::of(&error) != ErrorClass::Corrupt => return Err(error),
            _ => {
                let Some(edits) = self.accept_damage(log, segment, extent)? else { return Ok(false) };
                save_damage(backend, &path, &edits)?;
                copy(log, segment, &*backend.open(&path, OpenHow::Read)?, &edits)?
            }
        };

        log.begin_rewrite()?.replace_segments(&[old], &new)?;
        RepairLog(log).locate_start();
        tracing::warn!(file = %path.display(), "repaired the segment");
        Ok(true)
    }

    /// Reads a sealed segment again, records its losses and returns its edits, unless it must stay as it is.
    fn accept_damage(&self, log: &Log, segment: &Arc<Segment>, extent: Extent) -> Result<Option<Vec<Edit>>> {
        let lock = RepairLog(log).lock();
        if !RepairLog(log).has(segment) {
            return Ok(None);
        }
        let plan = self.survey(log, &lock, segment)?;
        drop(lock);

        if !may_apply(log, &plan, extent) {
            return Ok(None);
        }
        plan.damage.iter().try_for_each(|damage| damage.accept(log))?;
        RepairLog(log).sync_losses()?;
        Ok(Some(plan.damage.iter().map(|damage| damage.edit.clone()).collect()))
    }
}

fn may_apply(log: &Log, plan: &SegmentPlan, extent: Extent) -> bool {
    let Some(last) = plan.damage.last().filter(|_| plan.refusal.is_none()) else { return false };
    extent != Extent::Deleted || last.offsets.end <= log.log_start_offset()
}

/// Writes the batches of `file` with `edits` to one or more replacements of `segment`.
fn copy<F: ReadAt + ?Sized>(log: &Log, segment: &Segment, file: &F, edits: &[Edit]) -> Result<Vec<Finished>> {
    log.begin_rewrite()?.remove_unfinished_replacements()?;
    let current = log.begin_rewrite()?.begin_replacement(segment.base_offset())?;
    let mut writer =
        Writer { log, current, finished: Vec::new(), buffer: BytesMut::new(), next: segment.base_offset() };

    let mut position = 0;
    for Edit { bytes, batches } in edits {
        writer.keep(file, position..bytes.start)?;
        writer.buffer.extend_from_slice(batches);
        position = bytes.end;
    }
    writer.keep(file, position..segment.size())?;
    writer.write()?;

    let last = writer.current.finish(None).map_err(|error| RepairLog(log).segment_error(error))?;
    writer.finished.push(last);
    Ok(writer.finished)
}

/// A writer of replacements. It starts another one when an index is full.
struct Writer<'l> {
    log: &'l Log,
    current: Replacement,
    finished: Vec<Finished>,
    buffer: BytesMut,
    /// The offset after the written batches.
    next: Offset,
}

impl Writer<'_> {
    fn keep<F: ReadAt + ?Sized>(&mut self, file: &F, bytes: Range<u64>) -> Result<()> {
        let mut reader = BatchReader::new(file, bytes.start, bytes.end);
        while reader.position() < bytes.end {
            let next = reader.next().map_err(|error| RepairLog(self.log).segment_error(error))?;
            let Some((_, batch)) = next.filter(|(_, batch)| batch.verify().is_ok()) else {
                return refuse(&file.path(), "the segment has changed during its repair");
            };

            self.buffer.extend_from_slice(batch.as_bytes());
            if self.buffer.len() >= WRITE_BYTES {
                self.write()?;
            }
        }
        Ok(())
    }

    fn write(&mut self) -> Result<()> {
        let wrap = |error| RepairLog(self.log).segment_error(error);
        while !self.buffer.is_empty() {
            let batches = self.buffer.split_to(self.current.room_for(&self.buffer).map_err(wrap)?).freeze();
            match Batches::new(&batches).flatten().last().as_ref().map(|last: &Batch<'_>| last.last_offset())
            {
                Some(last) => {
                    self.current.append(last, batches).map_err(wrap)?;
                    self.next = last.next();
                }
                None if self.current.size() == 0 => {
                    return refuse(self.log.dir(), "a batch does not fit in a segment");
                }
                None => {
                    let full = std::mem::replace(
                        &mut self.current,
                        self.log.begin_rewrite()?.begin_replacement(self.next)?,
                    );
                    self.finished.push(full.finish(None).map_err(wrap)?);
                }
            }
        }
        Ok(())
    }
}
