//! Plans the repair of one partition.
//!
//! A gap just before the last batch can mean that the batch's base offset is damaged. That offset is corrected, unless another file
//! confirms the start or the end of the batch.
//!
//! After a clean shutdown, the former log end is the recovery point or the end in `kseg-state`, unless another file shows a later write.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::checkpoint::{EpochEntry, print_epochs};
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{LeaderEpoch, Offset};
use kseg_io_backends::internal::SlotFile;
use kseg_log::internal::files::{LogState, Needs, UnsyncedRoll};
use kseg_log::internal::inspect::journal::PendingFile;
use kseg_log::internal::own_files::{NEEDS, REPAIR_UNFINISHED, ROLLING_CHECKPOINT, STATE};
use kseg_log::{Error, Result};
use kseg_segment::{FileKind, parse_file_name};

use super::action::{Action, Edit, Save};
use super::boundary::{self, FilledSegment};
use super::files::{Files, epochs_within};
use super::plan::{Draft, NEWER_FORMAT, StepKind, refuse};
use super::replay::Replay;
use super::survey::{Expectations, Segment, Survey};
use crate::verify::walk::leader_epochs;
use crate::verify::{Finding, Problem, Report, Severity};

/// The most entries of an index that is rebuilt on a full disk.
const SPARSE_ENTRIES: u64 = 1024;

/// The largest thing that a repair has the disk space to write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    Copies,
    /// The ends of segments, in place. Earlier damage stays for recovery and readers to pass.
    Ends,
    /// Those ends without the journalled batches that a replay cannot append, which are then lost.
    EmptyBatches,
}

/// A partition and what is known about it.
pub(super) struct Partition<'a> {
    pub(super) files: Files<'a>,
    pub(super) report: &'a Report,
    /// The recovery point and high watermark in the data directory's checkpoints.
    pub(super) reached: Vec<Offset>,
    pub(super) journalled: Option<&'a PendingFile>,
    /// The log start offset that an open applies before it replays the journal.
    pub(super) log_start: Offset,
    /// The recovery point, if the data directory was shut down cleanly.
    pub(super) closed_end: Option<Offset>,
    pub(super) is_metadata: bool,
    /// The checkpointed log start offset if the topic is tiered. Like a broker, this is 0 without an entry.
    pub(super) tiered_start: Option<Offset>,
    /// Whether the configuration rules out that offsets before the first segment are in remote storage.
    pub(super) is_local: bool,
    pub(super) index_interval: u64,
    pub(super) room: Room,
    pub(super) resumed: bool,
    pub(super) truncate: bool,
    pub(super) deep: bool,
    pub(super) is_unattended: bool,
    /// Whether a store's manifest or archive refers to the segments by their base offsets.
    pub(super) is_claimed: bool,
}

/// A partition as its repair leaves it.
#[derive(Clone, Debug)]
pub(super) struct Repaired {
    pub(super) end: Offset,
    /// The base offset and size of each segment, for a partition that [is claimed](Partition::is_claimed).
    pub(super) segments: Vec<(Offset, u64)>,
}

impl Partition<'_> {
    pub(super) fn is_damaged(&self, path: &Path) -> bool {
        // A healthy follower's transaction index can have this warning.
        let is_benign =
            |finding: &Finding| (finding.problem, finding.severity) == (Problem::TxnRange, Severity::Warning);
        self.report
            .findings
            .iter()
            .any(|finding| finding.path.file_name() == path.file_name() && !is_benign(finding))
    }

    /// Returns the changes and their result.
    pub(super) fn plan(&self) -> Result<(Draft, Repaired)> {
        let (files, dir) = (&self.files, self.files.dir);
        if self.tiered_start.is_some() && files.offsets(FileKind::Log).is_empty() {
            return refuse(
                dir,
                "the tiered partition has no local segment, and empty batches would hide its remote records; copy it from another replica",
            );
        }
        let mut stored_epochs = leader_epochs(files.backend, dir);
        let indexed = self.transaction_indexes()?;
        let state = match LogState::read(files.backend, dir) {
            Err(Error::Metadata { .. }) => None,
            state => Some(state?),
        };
        let survey = self.survey(&stored_epochs, &indexed, state.flatten())?;
        if survey.holes.iter().any(|hole| hole.may_be_newer) {
            return refuse(dir, NEWER_FORMAT);
        }
        let is_epoch_error =
            |finding: &Finding| finding.severity == Severity::Error && finding.path.ends_with(LEADER_EPOCHS);
        let start = survey.start();
        let remote_epochs = self.remote_epochs(&stored_epochs, start);
        if self.report.findings.iter().any(is_epoch_error) {
            stored_epochs.clear();
        }
        let cut = survey.holes.first().filter(|_| self.truncate).map(|hole| hole.offsets.clone());
        let restorable = self.journalled.filter(|_| self.room != Room::EmptyBatches);
        let mut replay = Replay::new(files, start, &stored_epochs, &indexed, restorable, self.resumed)?;
        let (mut rewrites, mut side) = (Vec::new(), Draft::default());
        let mut segments = Vec::new();
        for (n, segment) in survey.segments.iter().enumerate() {
            let (base, log) = (segment.base, files.path(segment.base, FileKind::Log));
            let mut edits = replay.segment(segment, &survey.holes[segment.holes.clone()], self.truncate)?;
            let bytes = segment.size..files.size(base, FileKind::Log).unwrap_or(0);
            if n + 1 == survey.segments.len() {
                let batches = replay.finish()?.freeze();
                edits.extend((!batches.is_empty()).then_some(Edit { bytes, batches }));
            } else if !bytes.is_empty() {
                // Only the active segment may end with zeros.
                edits.push(Edit { bytes, batches: Bytes::new() });
            }
            let keeps_damage = self.room != Room::Copies && retain_end(&mut edits, segment.size);
            let removed: u64 = edits.iter().map(|edit| edit.bytes.end - edit.bytes.start).sum();
            let added: u64 = edits.iter().map(|edit| edit.batches.len() as u64).sum();
            segments.push(FilledSegment {
                offsets: base..replay.end,
                size: (files.size(base, FileKind::Log).unwrap_or(0) + added).saturating_sub(removed),
                empty_tail: replay.empty_tail,
                has_other_batches: replay.has_other_batches,
                is_changed: self.resumed || !edits.is_empty(),
            });

            if !keeps_damage {
                self.plan_indexes(segment, &edits, &mut side);
            }
            if !edits.is_empty() {
                rewrites.push(self.plan_rewrite(segment, edits, removed, &mut replay.draft));
            }
            let (path, aborted) = (files.path(base, FileKind::TxnIndex), std::mem::take(&mut replay.aborted));
            if (!rewrites.is_empty() || self.is_stale(base, FileKind::TxnIndex) || self.is_damaged(&log))
                && files.read(&path)? != aborted
            {
                side.replace(path, aborted, "rebuild from the transaction markers");
            }
        }

        let (mut draft, end) = (std::mem::take(&mut replay.draft), replay.end);
        self.report_losses(&survey, cut.clone(), &mut draft)?;

        // Newest first: a crash leaves no gap after a truncation, and a hole is filled only after the markers that depend on it.
        let kept_end = cut.map_or(end, |cut| cut.start);
        self.set_aside_strays(&survey, kept_end, !rewrites.is_empty(), &mut draft, &mut side);
        for producer in replay.open().into_iter().filter(|_| !rewrites.is_empty() || survey.end_is_unknown) {
            let (id, first) = (producer.producer_id, producer.transaction_start.unwrap_or(end));
            side.note(StepKind::Advice, dir, format!("the transaction of producer {id} at offset {first} is still open; if its coordinator does not end it, use kafka-transactions.sh find-hanging and abort"));
        }
        let changes_segments = self.resumed || !rewrites.is_empty();
        if changes_segments {
            self.forget_sizes(&segments, &mut draft);
            draft.actions.extend(rewrites.into_iter().rev());
        }
        if changes_segments || !self.missing_segments().is_empty() {
            // It describes the old bytes, but may be the only record of their end until now. An empty one still identifies the log.
            let rolling_checkpoint = dir.join(ROLLING_CHECKPOINT);
            if files.backend.names().stat(&rolling_checkpoint)?.is_some_and(|stat| stat.len > 0) {
                draft.actions.push(Action::Replace(rolling_checkpoint, Vec::new()));
            }
        }
        for (offset, contents) in replay.snapshots {
            side.replace(files.path(offset, FileKind::Snapshot), contents, "rebuild the producer state");
        }
        self.plan_epochs(&stored_epochs, remote_epochs, replay.epochs, start..end, &mut side)?;
        match state {
            None => side.set_aside(dir.join(STATE), "it is damaged; the log will start at its first segment"),
            Some(Some(state)) if state.recovery_point > end => {
                side.replace(dir.join(STATE), state.changed_to(end), "lower the offsets to the log end")
            }
            Some(Some(state)) if state.claimed_start().is_some_and(|claimed| claimed < start) => side
                .replace(dir.join(STATE), state.changed_to(end), "withdraw the claim to the lost segments"),
            Some(_) => {}
        }
        self.accept_lost_snapshot(&mut side)?;
        if !self.is_unattended {
            // The upload of a segment that starts earlier would hide the intact remote copy of the lost records.
            let can_rename = !self.is_claimed && self.tiered_start.is_none();
            boundary::plan(files, &segments, can_rename, self.index_interval, &mut side);
        }
        if self.resumed || !draft.actions.is_empty() {
            draft.actions.insert(0, Action::Replace(dir.join(REPAIR_UNFINISHED), Vec::new()));
            side.actions.push(Action::Delete(vec![dir.join(REPAIR_UNFINISHED)]));
        }
        draft.merge(dir, Ok(side));
        let segments = segments.iter().map(|segment| (segment.offsets.start, segment.size)).collect();
        Ok((draft, Repaired { end, segments }))
    }

    /// Plans to accept the loss of the snapshot that knows the producers of deleted segments.
    fn accept_lost_snapshot(&self, side: &mut Draft) -> Result<()> {
        let files = &self.files;
        let needs = Needs::read(files.backend, files.dir)?;
        let Some(offset) = needs.snapshot else { return Ok(()) };
        let path = files.path(offset, FileKind::Snapshot);
        if !self.is_damaged(&path) || files.snapshot(offset)?.is_some() {
            return Ok(());
        }

        side.note(
            StepKind::Lost,
            &path,
            "the producers of deleted segments are forgotten, so a retry can be stored twice",
        );
        let accepted = SlotFile::encode(&Needs { snapshot: None, ..needs }.encode());
        side.replace(files.dir.join(NEEDS), accepted, "withdraw the claim to the lost snapshot");
        Ok(())
    }

    /// Plans to remove the sizes that rolls have recorded, unless they show a hole that this repair leaves.
    ///
    /// A repair can shorten or rename any segment next to a changed one. Recovery would then drop all later segments.
    fn forget_sizes(&self, segments: &[FilledSegment], draft: &mut Draft) {
        let shows_hole = |roll: &UnsyncedRoll| {
            let own = segments.iter().find(|segment| segment.offsets.start == roll.base);
            own.is_some_and(|segment| !segment.is_changed && segment.size < roll.size)
        };
        let outdated = self.files.unsynced_rolls.iter().filter(|roll| !shows_hole(roll));

        let paths = Vec::from_iter(outdated.map(|roll| self.files.dir.join(roll.file_name())));
        if !paths.is_empty() {
            draft.actions.push(Action::Delete(paths));
        }
    }

    /// Returns whether an index of the segment at `base` may be wrong.
    fn is_stale(&self, base: Offset, kind: FileKind) -> bool {
        self.resumed || self.report.omitted > 0 || self.is_damaged(&self.files.path(base, kind))
    }

    /// Plans to rebuild the offset and time indexes that are stale, or that `edits` make stale.
    fn plan_indexes(&self, segment: &Segment, edits: &[Edit], side: &mut Draft) {
        let base = segment.base;
        let log = self.files.path(base, FileKind::Log);
        let (kinds, names): (Vec<_>, Vec<_>) =
            [(FileKind::OffsetIndex, "the offset index"), (FileKind::TimeIndex, "the time index")]
                .into_iter()
                .filter(|&(kind, _)| !edits.is_empty() || self.is_stale(base, kind))
                .unzip();
        if !kinds.is_empty() {
            side.note(StepKind::Rebuild, &log, format!("rebuild {}", names.join(" and ")));
            let interval_min = if self.room == Room::Copies { 0 } else { segment.size / SPARSE_ENTRIES };
            let interval = self.index_interval.max(interval_min);
            side.actions.push(Action::Reindex { log, kinds, base, interval });
        }
    }

    /// Returns the action that applies `edits`, which drop `removed` bytes. Notes it and its need for space in `draft`.
    fn plan_rewrite(&self, segment: &Segment, edits: Vec<Edit>, removed: u64, draft: &mut Draft) -> Action {
        let log = self.files.path(segment.base, FileKind::Log);
        let message = match removed {
            0 => "write batches that stand in for the missing data".to_owned(),
            _ if self.room != Room::Copies => format!("remove {removed} bytes"),
            _ => format!("remove {removed} bytes; the original data is saved in a .cut file"),
        };
        draft.note(StepKind::Rewrite, &log, message);
        let save = match self.room {
            Room::Copies if self.is_unattended => Save::Damage,
            Room::Copies => Save::File,
            Room::Ends | Room::EmptyBatches => Save::Nothing,
        };
        // Damage at the end may include preallocated space, which stays sparse in a copy.
        let copied = match &edits[..] {
            edits if save.is_in_place(edits, segment.size) => 0,
            [.., last] if last.bytes.end >= segment.size => last.bytes.start,
            _ => segment.size,
        };
        draft.copies.push(copied);
        Action::Rewrite(log, edits, save)
    }

    /// Reports the losses at both ends of the log, and refuses a metadata log that has a hole.
    fn report_losses(&self, survey: &Survey, cut: Option<Range<Offset>>, draft: &mut Draft) -> Result<()> {
        let dir = self.files.dir;
        let start = survey.start();
        let first_log = self.files.offsets(FileKind::Log).first().copied();

        if let Some(cut) = cut.filter(|cut| !cut.is_empty()) {
            draft.range(
                StepKind::Lost,
                dir,
                cut,
                "truncate at the first damage; new records will reuse these offsets",
            );
        }
        if let Some(lost) =
            draft.steps.iter().find(|step| step.kind == StepKind::Lost).and_then(|step| step.offsets.as_ref())
            && self.is_metadata
            && !self.truncate
        {
            return refuse(
                dir,
                format!(
                    "the metadata log is damaged at offset {}, and later records depend on the lost ones. If a healthy controller has a copy, move this folder out of the data directory so that the node fetches it again. Otherwise restore a backup, or as a last resort repair this folder alone with --truncate",
                    lost.start
                ),
            );
        }
        let lost_start = (self.report.findings.iter())
            .filter(|finding| (finding.problem, finding.severity) == (Problem::OffsetGap, Severity::Error))
            .find_map(|finding| finding.offsets.as_ref().filter(|gap| Some(gap.end) == first_log));
        if let Some(missing) = self
            .missing_segments()
            .first()
            .or(lost_start.map(|gap| &gap.start))
            .zip(first_log)
            .map(|(&from, to)| from..to.min(start))
            .filter(|range| !range.is_empty())
        {
            draft.range(
                StepKind::Lost,
                dir,
                missing,
                match self.tiered_start {
                    Some(_) => {
                        "the first local segment is missing; its records are lost unless they were uploaded"
                    }
                    None => "the first segment is missing; the log starts after it",
                },
            );
        }
        if survey.written_end > survey.end {
            draft.range(StepKind::Lost, dir, survey.end..survey.written_end, "the end of the log is incomplete; a follower fetches these offsets again, and a leader reuses them");
        }
        if survey.end_is_unknown {
            let from = survey.written_end.max(survey.end);
            draft.note(StepKind::Lost, dir, format!("the former log end is unknown: any records from offset {from} on are lost too, and their offsets are reused"));
        }
        Ok(())
    }

    /// Plans to set aside the files that are outside the repaired log or have no segment, newest first.
    fn set_aside_strays(
        &self,
        survey: &Survey,
        kept_end: Offset,
        has_rewrites: bool,
        draft: &mut Draft,
        side: &mut Draft,
    ) {
        let files = &self.files;
        let start = survey.start();
        let last = survey.segments.last().map_or(start, |segment| segment.base);
        let bases = BTreeSet::from_iter(survey.segments.iter().map(|segment| segment.base));
        let missing = self.missing_segments();
        let may_have_finding = self.resumed || self.report.omitted > 0 || has_rewrites;
        for &(offset, kind) in files.sizes.keys().rev() {
            let path = files.path(offset, kind);
            match kind {
                FileKind::Snapshot if offset > kept_end || offset < start && self.is_damaged(&path) => {
                    side.set_aside(path, "it is outside the log")
                }
                FileKind::Snapshot => {}
                _ if offset > last => draft.set_aside(path, "it is after the end of the log"),
                _ if !bases.contains(&offset) && (may_have_finding || missing.contains(&offset)) => {
                    side.set_aside(path, "it has no segment")
                }
                _ => {}
            }
        }
    }

    /// Plans the leader epoch checkpoint of a log that has these `offsets`.
    fn plan_epochs(
        &self,
        stored_epochs: &[EpochEntry],
        remote_epochs: Option<Vec<EpochEntry>>,
        replayed: Vec<EpochEntry>,
        offsets: Range<Offset>,
        side: &mut Draft,
    ) -> Result<()> {
        let (files, dir) = (&self.files, self.files.dir);
        let Range { start, end } = offsets;
        let path = dir.join(LEADER_EPOCHS);
        // An epoch before the first segment would be reported as a gap again, or taken for tiered storage.
        let is_before_start =
            |finding: &Finding| finding.offsets.as_ref().is_some_and(|offsets| offsets.start < start);
        let epochs_from = if self.is_local && self.report.findings.iter().any(is_before_start) {
            start
        } else {
            Offset::ZERO
        };
        let epochs = match remote_epochs {
            _ if !self.is_damaged(&path) => Some(epochs_within(stored_epochs, epochs_from..end.next()))
                .filter(|kept| *kept != stored_epochs),
            Some(mut epochs) => {
                let latest = epochs.last().map(|entry| entry.epoch);
                epochs.extend(replayed.into_iter().filter(|entry| Some(entry.epoch) > latest));
                Some(epochs)
            }
            None => {
                side.note(StepKind::Refused, &path, "the epochs of the remote segments cannot be rebuilt from local batches, and a broker deletes remote segments whose epochs it does not know; copy this file from another replica");
                None
            }
        };
        if let Some(contents) = epochs.map(|epochs| print_epochs(&epochs))
            && files.read(&path)? != contents
        {
            side.replace(path, contents, "rebuild the leader epochs");
        }
        Ok(())
    }

    /// Returns the epochs that only remote segments confirm, or `None` if they are lost. The first local segment is at `start`.
    fn remote_epochs(&self, stored: &[EpochEntry], start: Offset) -> Option<Vec<EpochEntry>> {
        let Some(log_start) = self.tiered_start else { return Some(Vec::new()) };
        let earlier: Vec<_> = stored.iter().copied().take_while(|entry| entry.start_offset < start).collect();
        let first_local = self.first_batch_epoch(start);
        let continues = |last: &EpochEntry| first_local.is_none_or(|epoch| last.epoch <= epoch);
        match earlier.last() {
            Some(last) => continues(last).then_some(earlier),
            None => (log_start >= start).then_some(earlier),
        }
    }

    fn first_batch_epoch(&self, base: Offset) -> Option<LeaderEpoch> {
        let mut epoch = None;
        let _ = self.files.scan(base, |_, _, header| {
            epoch = epoch.or(header.leader_epoch());
            Ok(())
        });
        epoch
    }

    fn missing_segments(&self) -> BTreeSet<Offset> {
        let missing = self.report.findings.iter().filter(|finding| finding.problem == Problem::MissingLog);
        missing
            .filter_map(|finding| Some(parse_file_name(finding.path.file_name()?.to_str()?)?.offset))
            .collect()
    }

    fn transaction_indexes(&self) -> Result<BTreeMap<Offset, Vec<AbortedTransaction>>> {
        let mut indexes = BTreeMap::new();
        for base in self.files.offsets(FileKind::TxnIndex) {
            let path = self.files.path(base, FileKind::TxnIndex);
            if !self.is_damaged(&path) {
                indexes.insert(
                    base,
                    AbortedTransaction::decode_all(&self.files.read(&path)?).map_while(Result::ok).collect(),
                );
            }
        }
        Ok(indexes)
    }

    fn survey(
        &self,
        epochs: &[EpochEntry],
        indexed: &BTreeMap<Offset, Vec<AbortedTransaction>>,
        state: Option<LogState>,
    ) -> Result<Survey> {
        let files = &self.files;
        let mut reached = self.reached.clone();
        reached.extend(state.map(|state| state.recovery_point));
        // An unreadable checkpoint is no evidence.
        reached.extend(kseg_segment::RollingLog::checkpointed_end(files.backend, files.dir).unwrap_or(None));
        reached.extend(indexed.values().flatten().map(|entry| entry.last_offset.next()).max());
        for offset in files.offsets(FileKind::Snapshot).into_iter().rev().take(2) {
            reached.extend(files.snapshot(offset)?.map(|_| offset));
        }
        let mut bases = files.offsets(FileKind::Log);
        let first = bases.first().copied();
        // A lost first segment is rebuilt only if the journal has some of its records.
        let is_journalled = |base| {
            self.journalled
                .zip(first)
                .is_some_and(|(pending, first)| pending.first_within(base..first).is_some())
        };
        bases.extend(
            self.missing_segments().into_iter().filter(|&base| Some(base) > first || is_journalled(base)),
        );
        bases.sort();
        if bases.is_empty() && reached.iter().any(|&offset| offset > Offset::ZERO) {
            bases.push(epochs.first().map_or(Offset::ZERO, |entry| entry.start_offset));
        }
        let is_loss = |gap: Range<Offset>| {
            self.report.findings.iter().any(|finding| {
                (finding.problem, finding.severity) == (Problem::OffsetGap, Severity::Error)
                    && finding
                        .offsets
                        .as_ref()
                        .is_some_and(|offsets| offsets.start < gap.end && gap.start < offsets.end)
            })
        };
        let expected = Expectations {
            bases: &bases,
            next_base: None,
            epochs,
            reached,
            journalled: self.journalled,
            // An open restarts a shorter log at its start offset, and a replay cannot append a part of a batch.
            replay_start_min: self.journalled.and_then(|pending| pending.end_of_batch_across(self.log_start)),
            is_loss: &is_loss,
            deep: self.deep,
            truncate: self.truncate,
        };
        let mut survey = Survey::run(files, &expected)?;
        // A clean shutdown records the exact log end. It is stale if any other file shows a later write.
        // A broker ignores the state file, so that counts only for a log without checkpoints in its data directory.
        let closed_end = if self.reached.is_empty() {
            state.filter(|state| state.closed_at.is_some()).map(|state| state.recovery_point)
        } else {
            self.closed_end
        };
        survey.end_is_unknown &= closed_end != Some(survey.written_end.max(survey.end));
        if let Some(n) = survey.segments.iter().position(|segment| self.truncate && !segment.holes.is_empty())
        {
            survey.segments.truncate(n + 1);
            let (segment, hole) = (&mut survey.segments[n], &mut survey.holes[0]);
            (segment.holes, segment.size) = (0..1, files.size(segment.base, FileKind::Log).unwrap_or(0));
            (hole.bytes.end, hole.offsets.end) = (segment.size, survey.end);
        }
        Ok(survey)
    }
}

/// Keeps only the edit at the end of a segment of `size` bytes. Returns whether there were others.
fn retain_end(edits: &mut Vec<Edit>, size: u64) -> bool {
    let last = edits.pop_if(|last| last.bytes.end >= size);
    let had_others = !edits.is_empty();
    *edits = Vec::from_iter(last);
    had_others
}
