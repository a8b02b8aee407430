//! Moves empty batches from the end of a segment to the start of the next one.
//!
//! A broker serves each fetch from one segment, and KafkaJS does not advance after a response that has only empty batches.
//! The batches that replace lost records must therefore share a segment with a later record.
//!
//! The batches stay where they are in these cases:
//!
//! | Case | Reason |
//! |---|---|
//! | The end of the log | No later record exists. |
//! | A tiered topic | The upload of the renamed segment would hide the remote copy of the lost records. |
//! | A store | Its manifest and its archive refer to the segments by name. |
//! | The next segment would exceed 2 GiB or 2^31 offsets | The format cannot hold it. |

use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::producer_snapshot::encode_snapshot;
use kseg_format::{BATCH_OVERHEAD, BatchHeader, Offset};
use kseg_io_backends::{Backend, OpenHow};
use kseg_log::Result;
use kseg_segment::{FileKind, Headers, Suffix, file_name};

use super::action::{Action, backup_path, copy, publish};
use super::files::{Files, segment_error};
use super::plan::{Draft, StepKind};

/// The empty batches at the end of a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct EmptyTail {
    start: Offset,
    bytes: u64,
}

impl EmptyTail {
    /// Returns the tail of a segment that had the tail `previous` before the batch with this header.
    pub(super) fn after(previous: Option<EmptyTail>, header: &BatchHeader) -> Option<EmptyTail> {
        // The empty batch of a producer is a part of the producer state.
        if header.size() != BATCH_OVERHEAD
            || header.records_count() != Some(0)
            || header.producer_id().is_some()
        {
            return None;
        }

        let mut tail = previous.unwrap_or(EmptyTail { start: header.base_offset()?, bytes: 0 });
        tail.bytes += BATCH_OVERHEAD as u64;
        Some(tail)
    }
}

/// A segment after its holes are filled.
#[derive(Debug)]
pub(super) struct FilledSegment {
    pub(super) offsets: Range<Offset>,
    pub(super) size: u64,
    pub(super) empty_tail: Option<EmptyTail>,
    pub(super) has_other_batches: bool,
    /// Whether this repair, or an interrupted one, may have written the tail. Compaction leaves empty batches too.
    pub(super) is_changed: bool,
}

/// The replacement of a segment by one that starts with the empty batches before it.
#[derive(Clone, Debug)]
pub(super) struct Prepend {
    dir: PathBuf,
    /// The base offset of each segment that has such batches, and their size.
    tails: Vec<(Offset, u64)>,
    old_base: Offset,
    new_base: Offset,
}

/// Plans to move each run of empty batches that ends a segment, or warns if it has to stay.
pub(super) fn plan(
    files: &Files<'_>,
    segments: &[FilledSegment],
    can_rename: bool,
    index_interval: u64,
    draft: &mut Draft,
) {
    // Newest first, so that a segment loses its own tail before it gets another name.
    let mut next: Option<&FilledSegment> = None;
    for run in segments.chunk_by(|_, later| !later.has_other_batches).rev() {
        let target = next.replace(&run[0]);
        let Some(start) = run.iter().find_map(|segment| segment.empty_tail).map(|tail| tail.start) else {
            continue;
        };
        if !run.iter().any(|segment| segment.is_changed && segment.empty_tail.is_some()) {
            continue;
        }

        let tails =
            Vec::from_iter(run.iter().filter_map(|one| Some((one.offsets.start, one.empty_tail?.bytes))));
        let moved_bytes: u64 = tails.iter().map(|(_, bytes)| bytes).sum();
        let fits = |target: &FilledSegment| {
            target.offsets.end.relative_to(start).is_some()
                && i32::try_from(target.size + moved_bytes).is_ok()
        };

        match target {
            Some(target) if can_rename && fits(target) => {
                let dir = files.dir.to_owned();
                let prepend = Prepend { dir, tails, old_base: target.offsets.start, new_base: start };
                draft.temporary = draft.temporary.max(target.size + moved_bytes);
                if prepend.reuses_name() {
                    draft.copies.push(target.size);
                }
                prepend.add_to(draft, files, index_interval);
            }
            _ => warn(files.dir, start..run[run.len() - 1].offsets.end, draft),
        }
    }
}

fn warn(dir: &Path, offsets: Range<Offset>, draft: &mut Draft) {
    let Range { start, end } = offsets;
    let message = format!(
        "a segment ends with empty batches from offset {start} on. If a broker serves it, a KafkaJS consumer can stop there without an error; reset the offset of its group to {end}"
    );
    draft.note(StepKind::Advice, dir, message);
}

/// Plans to remove the empty batches that an interrupted repair has already copied to the next segment.
pub(super) fn plan_resumed(files: &Files<'_>) -> Result<Draft> {
    let mut draft = Draft::default();
    for pair in files.offsets(FileKind::Log).windows(2) {
        let log = files.path(pair[0], FileKind::Log);
        if let Some(tail) = read_tail(files.backend, &log)?
            && tail.start == pair[1]
        {
            draft.note(StepKind::Rewrite, &log, "remove the empty batches that the next segment has too");
            draft.actions.push(Action::Shorten { log, bytes: tail.bytes });
        }
    }
    Ok(draft)
}

fn read_tail(backend: &dyn Backend, log: &Path) -> Result<Option<EmptyTail>> {
    let file = backend.open(log, OpenHow::Read)?;
    let size = file.len()?;
    let mut headers = Headers::new(&*file, 0, size);

    let mut tail = None;
    loop {
        let (position, header) = match headers.next() {
            Ok(Some(next)) => next,
            Ok(None) | Err(kseg_segment::Error::Corrupt { .. }) => return Ok(None),
            Err(error) => return Err(segment_error(log, error)),
        };
        tail = EmptyTail::after(tail, &header);
        if position + header.size() as u64 == size {
            return Ok(tail);
        }
    }
}

impl Prepend {
    /// Returns whether the new segment gets the name of a lost one, which an operator could later copy over it.
    fn reuses_name(&self) -> bool {
        self.tails[0].0 == self.new_base
    }

    fn add_to(self, draft: &mut Draft, files: &Files<'_>, interval: u64) {
        let Prepend { old_base, new_base, .. } = self;
        let (first_base, first_bytes) = self.tails[0];
        let reindex = |base| Action::Reindex {
            log: files.path(base, FileKind::Log),
            kinds: vec![FileKind::OffsetIndex, FileKind::TimeIndex],
            base,
            interval,
        };

        let name = file_name(new_base, FileKind::Log, Suffix::None);
        let message =
            format!("move the empty batches for the lost offsets to its start, and rename it to {name}");
        draft.note(StepKind::Rewrite, &files.path(old_base, FileKind::Log), message);

        if self.reuses_name() {
            let message = format!(
                "it now has the intact records from offset {old_base} on, so never overwrite it with a backup of the lost segment; their original is saved in a .cut file"
            );
            draft.note(StepKind::Advice, &files.path(new_base, FileKind::Log), message);
        }

        draft.actions.push(Action::Prepend(self));
        draft.actions.push(reindex(new_base));
        if first_base < new_base {
            draft
                .actions
                .push(Action::Shorten { log: files.path(first_base, FileKind::Log), bytes: first_bytes });
            draft.actions.push(reindex(first_base));
        }
    }

    /// Replaces the segments through a `.swap` file, which the next repair or a broker completes after a crash.
    pub(super) fn apply(&self, backend: &dyn Backend) -> Result<()> {
        let names = backend.names();
        let files = Files::list(backend, &self.dir)?;
        let swap = self.dir.join(file_name(self.new_base, FileKind::Log, Suffix::Swap));
        let snapshot_swap = self.dir.join(file_name(self.new_base, FileKind::Snapshot, Suffix::Swap));
        let snapshot = self.new_snapshot(&files)?;

        if let Some(snapshot) = &snapshot {
            names.replace(&snapshot_swap, snapshot)?;
        }
        self.write_segment(&files, &swap)?;

        for &(offset, kind) in files.sizes.keys() {
            let path = files.path(offset, kind);
            match kind {
                _ if offset < self.new_base || offset > self.old_base => {}
                FileKind::Snapshot if offset == self.new_base => {}
                FileKind::Log if offset == self.old_base && self.reuses_name() => {
                    names.rename(&path, &backup_path(backend, &path)?)?
                }
                FileKind::TxnIndex if offset == self.old_base => {
                    names.rename(&path, &files.path(self.new_base, kind))?
                }
                _ => _ = names.remove(&path)?,
            }
        }
        names.sync_dir(&self.dir)?;

        names.rename(&swap, &files.path(self.new_base, FileKind::Log))?;
        if snapshot.is_some() {
            names.rename(&snapshot_swap, &files.path(self.new_base, FileKind::Snapshot))?;
        }
        Ok(names.sync_dir(&self.dir)?)
    }

    fn write_segment(&self, files: &Files<'_>, swap: &Path) -> Result<()> {
        publish(files.backend, &files.path(self.old_base, FileKind::Log), swap, |to| {
            let mut position = 0;
            for &(base, last_bytes) in self.tails.iter().chain(&[(self.old_base, u64::MAX)]) {
                let from = files.backend.open(&files.path(base, FileKind::Log), OpenHow::Read)?;
                let size = from.len()?;
                position = copy(&*from, size.saturating_sub(last_bytes)..size, to, position)?;
            }
            Ok(())
        })
    }

    /// Returns the snapshot for the new base offset. It has the sequence numbers of the lost batches, so that their
    /// producers can continue.
    fn new_snapshot(&self, files: &Files<'_>) -> Result<Option<Vec<u8>>> {
        if self.new_base == Offset::ZERO {
            return Ok(None);
        }
        let Some(mut entries) = files.snapshot(self.old_base)? else { return Ok(None) };

        let last_offset = Offset::new(self.new_base.get() - 1);
        for batch in entries.iter_mut().filter_map(|entry| entry.last_batch.as_mut()) {
            if batch.last_offset > last_offset {
                batch.last_offset = last_offset;
                batch.offset_delta = 0;
            }
        }
        Ok(Some(encode_snapshot(entries)))
    }
}
