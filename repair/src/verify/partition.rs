//! The files of one partition and the checks that span its segments.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::checkpoint::EpochEntry;
use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::producer_snapshot::{SnapshotEntry, decode_snapshot};
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::{Backend, Kind};
use kseg_log::Error;
use kseg_log::directory::{CLUSTER_METADATA_TOPIC, DirKind, parse_dir_name};
use kseg_log::internal::files::{CHECKPOINTS, Condition, LogState, Needs, dir_lock, has_broker_files};
use kseg_log::internal::inspect::gap::{Gap, GapStatus, Marks};
use kseg_log::internal::inspect::{
    LEFT_OVER, Offloaded, Result, evidence, gap, is_rolling_log, own_cleaned_end, stored_log_start,
    take_left_over,
};
use kseg_log::internal::own_files::{REPAIR_UNFINISHED, ROLLING_CHECKPOINT, SETTINGS, STATE};
use kseg_segment::{FileKind, RollingLog, Suffix, file_name, parse_file_name};

use super::change::Change;
use super::directory::Directory;
use super::problem::Problem;
use super::report::{Finding, Report};
use super::rotated::RotatedSegment;
use super::segment::{Segment, Summary, batches_only};
use super::side_files::{self, FIRST_ENTRY_LINE};
use super::transactions::Transactions;
use crate::folder_stamps::FolderStamps;
use crate::sync::Mutex;

/// The size limit for a snapshot that is read whole to explain a gap.
const SNAPSHOT_MAX: u64 = 4 << 20;

/// A unit of parallel work, as an index into one of a partition's file lists.
#[derive(Clone, Copy)]
pub(super) enum Job {
    Segment(usize),
    Snapshot(usize),
    Batches(usize),
}

/// A partition being verified.
pub(super) struct Partition<'a> {
    backend: &'a dyn Backend,
    directory: &'a Directory<'a>,
    pub(super) dir: &'a Path,
    /// The partition's key in the checkpoints.
    key: Option<TopicPartition>,
    /// The files before the check.
    stamps: FolderStamps,
    segments: Vec<(i64, String)>,
    snapshots: Vec<(i64, String)>,
    /// KRaft snapshots and `.log.swap` files.
    batch_files: Vec<String>,
    /// The base offsets of indexes without a `.log` file.
    orphans: BTreeSet<i64>,
    /// The offset up to which the checkpoint in the folder shows that the log was synced.
    own_end: Option<i64>,
    /// The offset up to which the checkpoint in the folder shows that the log was compacted.
    own_cleaned_end: Option<i64>,
    /// Whether this is a `RollingLog` with a checkpoint. Its offsets have no gaps.
    is_rolling: bool,
    /// Whether the folder has a `kseg-state`. The close of such a log does not sync the names of new indexes.
    has_state: bool,
    /// The base offsets of segments that are being deleted or replaced.
    renamed: BTreeSet<i64>,
    epochs: Option<Vec<EpochEntry>>,
    log_start: i64,
    state: Mutex<State>,
}

/// The results so far. Segments finish in any order and are joined in offset order.
#[derive(Default)]
struct State {
    report: Report,
    waiting: BTreeMap<usize, Option<Summary>>,
    joined: usize,
    transactions: Transactions,
    /// The line of the last epoch finding, or 0 if it has none.
    last_epoch_line: Option<u64>,
}

impl<'a> Partition<'a> {
    pub(super) fn list(
        backend: &'a dyn Backend,
        dir: &'a Path,
        directory: &'a Directory<'a>,
    ) -> Result<Self> {
        let mut report = Report { partitions: 1, ..Report::default() };
        let (mut entries, stamps) = FolderStamps::list(backend, dir)?;
        let name = dir.file_name().and_then(|name| parse_dir_name(name.to_str()?).ok());
        let current = name.as_ref().filter(|(_, kind)| *kind == DirKind::Current);
        let claim = current.and_then(|(key, _)| directory.snapshot.final_claim(key));
        // The checks below report an unreadable file.
        let left_over = take_left_over(backend, dir, claim.as_ref(), &mut entries).unwrap_or_default();
        let has_left_over_state = left_over.iter().any(|entry| entry.name == STATE);
        for entry in left_over {
            let message = format!("{LEFT_OVER}; the next open or `kseg repair` renames it");
            report.add(Finding::new(Problem::FileName, &dir.join(entry.name), message).error_if(false));
        }

        RotatedSegment::report_all(backend, dir, &entries, &mut report);

        let mut partition = Self {
            backend,
            directory,
            dir,
            key: name
                .filter(|(_, kind)| matches!(kind, DirKind::Current | DirKind::Future))
                .map(|(key, _)| key),
            stamps,
            segments: Vec::new(),
            snapshots: Vec::new(),
            batch_files: Vec::new(),
            orphans: BTreeSet::new(),
            own_end: None,
            own_cleaned_end: None,
            is_rolling: false,
            has_state: entries.iter().any(|entry| entry.name == STATE),
            renamed: BTreeSet::new(),
            epochs: side_files::epochs(backend, &dir.join(LEADER_EPOCHS), &mut report),
            log_start: 0,
            state: Mutex::new(State::default()),
        };
        partition.epochs.take_if(|epochs| epochs.is_empty() && is_rolling_log(backend, dir));
        let has_rolling_checkpoint = entries.iter().any(|entry| entry.name == ROLLING_CHECKPOINT);
        if partition.has_state || entries.iter().any(|entry| entry.name == CLEANER_OFFSETS) {
            partition.own_cleaned_end = own_cleaned_end(backend, dir).ok().flatten().map(Offset::get);
        }
        let has_settings = entries.iter().any(|entry| entry.name == SETTINGS);
        for entry in entries.into_iter().filter(|entry| entry.kind == Kind::File) {
            partition.add_file(entry.name.to_string_lossy().into_owned(), &mut report);
        }
        partition.is_rolling = has_rolling_checkpoint && is_rolling_log(backend, dir);
        if partition.is_rolling
            && !partition.segments.is_empty()
            && let Ok(Some(bases)) = RollingLog::checkpointed_segments(backend, dir)
        {
            partition.orphans.extend(bases.map(Offset::get));
        }
        partition.segments.sort();
        for base in partition.segments.iter().map(|(base, _)| base).chain(&partition.renamed) {
            partition.orphans.remove(base);
        }
        let stored = stored_log_start(backend, dir).map(|own| own.offset).unwrap_or_else(|error| {
            report.add(Finding::new(Problem::Content, &dir.join(STATE), error.to_string()));
            None
        });
        if has_settings {
            side_files::settings(backend, dir, &mut report);
        }
        if !has_left_over_state {
            partition.own_end = partition.read_own_end().map(Offset::get);
        }
        partition.log_start = partition.checkpoint(LOG_STARTS).max(stored.map(Offset::get)).unwrap_or(0);
        let first = partition.segments.first().map_or(i64::MAX, |(base, _)| *base);
        let snapshot_ends =
            partition.batch_files.iter().filter_map(|name| name.split_once('-')?.0.parse().ok());
        let replayed_from = snapshot_ends.max().unwrap_or(0);
        if partition.is_metadata() && replayed_from < first && !partition.segments.is_empty() {
            let message = "the metadata log cannot be replayed: no segment or snapshot has its first records";
            report.add(Finding::new(Problem::MissingLog, dir, message).covering(replayed_from..first));
        } else if partition.log_start < first
            && !partition.report_orphans(0..first, &mut report)
            && !partition.segments.is_empty()
            && let Some(known_start) = partition.known_start()
        {
            // The epochs lag behind retention, whereas a store's manifest records it first.
            let losses =
                partition.key.as_ref().map_or(&[][..], |key| directory.snapshot.accepted_losses(key));
            let has_earlier_loss = losses.iter().any(|lost| lost.start.get() < first);
            let recorded = match &partition.key {
                Some(key) if !has_earlier_loss => directory.snapshot.recorded_claim(key),
                _ => None,
            };

            // In place of a damaged manifest, a claim is inferred from the very files that are being checked.
            let claim = recorded.filter(|claim| {
                claim.segments.is_some()
                    || !matches!(directory.snapshot.stored.condition, Condition::Lost | Condition::Older)
            });
            let start = known_start.max(claim.map_or(Offset::ZERO, |claim| claim.offsets.start));
            let start = start.max(Offset::new(partition.log_start));
            let accepted = losses.iter().find(|lost| lost.contains(&start));
            let offsets = accepted.map_or(start, |lost| lost.end).get()..first;
            let is_claimed = partition.is_claimed(&offsets);
            partition.gap(None, offsets, is_claimed).into_iter().for_each(|found| report.add(found));
        }
        partition.report_offloaded(&mut report);
        partition.report_lost_snapshot(&mut report);
        let is_empty =
            partition.segments.is_empty() && partition.renamed.is_empty() && partition.orphans.is_empty();
        let synced_end = partition.checkpoint(RECOVERY_POINTS).or(partition.own_end);
        if let Some(end) = synced_end.filter(|&end| is_empty && end > partition.log_start) {
            let (start, message) =
                (partition.log_start.max(0), "the partition has a recovery point but no segments".to_owned());
            // A repair creates this segment, which must be able to reach the end.
            let base = start.max(end.saturating_sub(i32::MAX.into()));
            report.add(Finding { message, ..partition.missing_log(base) }.covering(start..end));
        } else if is_empty && has_rolling_checkpoint {
            let message = "the log has a checkpoint but no segments".to_owned();
            report.add(Finding { message, ..partition.missing_log(0) });
        }
        let mut state = State { report, ..State::default() };
        state.transactions.dense_from = first;
        Ok(Self { state: Mutex::new(state), ..partition })
    }

    /// Returns the offset at which the first leader epoch, or the checkpoint of a standalone log, expects the first segment.
    fn known_start(&self) -> Option<Offset> {
        let first_epoch = self.epochs.iter().flatten().next();
        let stored = LogState::read_current(self.backend, self.dir).ok().flatten();
        first_epoch.map(|epoch| epoch.start_offset).max(stored.and_then(|stored| stored.claimed_start()))
    }

    /// Returns whether the checkpoint of a standalone log claims `offsets`, which end at a segment.
    fn is_claimed(&self, offsets: &Range<i64>) -> bool {
        let offsets = Offset::new(offsets.start)..Offset::new(offsets.end);
        !offsets.is_empty() && evidence::is_claimed_by_log(self.backend, self.dir, &offsets)
    }

    /// Returns the end of the manifest's claim, if the last segment has the claimed size. The manifest's own check then skips it.
    fn end_of_whole_claim(&self) -> Option<i64> {
        let claim = self.directory.snapshot.recorded_claim(self.key.as_ref()?)?;
        let claimed = claim.segments.as_ref()?.last()?;
        let last = self.segments.len().checked_sub(1)?;

        let size = self.backend.names().stat(&self.path(last)).ok()??.len;
        (self.base(last) == Some(claimed.offsets.start.get()) && size == claimed.size)
            .then_some(claimed.offsets.end.get())
    }

    /// Returns whether a log that makes no gaps has reached `end` after the last sync that it has recorded.
    fn has_passed_claim(&self, end: i64) -> bool {
        evidence::gapless_end(self.backend, self.dir).is_some_and(|claimed| end > claimed.get())
    }

    /// Reports the loss of the snapshot that knows the producers of deleted segments.
    fn report_lost_snapshot(&self, report: &mut Report) {
        let bases = self.segments.iter().map(|(base, _)| *base);
        let Some(first) = bases.filter(|&base| base <= self.log_start).max().or(self.base(0)) else { return };
        let first = Offset::new(first);
        // A broker deletes that snapshot once it has a later one.
        if first == Offset::ZERO
            || has_broker_files(self.backend, self.directory.snapshot.root()).unwrap_or(false)
        {
            return;
        }

        let needs = Needs::read(self.backend, self.dir);
        if let Ok(Some(_)) = needs.and_then(|needs| needs.lost_snapshot(self.backend, self.dir, first, first))
        {
            let path = self.dir.join(file_name(first, FileKind::Snapshot, Suffix::None));
            let message = "the snapshot with the producers of deleted segments is lost, so a retry could be stored twice";
            report.add(Finding::new(Problem::Snapshot, &path, message).error_if(true));
        }
    }

    /// Reports the offsets that are only in an archive, or the damaged file that names it.
    fn report_offloaded(&self, report: &mut Report) {
        let path = self.dir.join(Offloaded::FILE_NAME);
        let offloaded = match Offloaded::read(self.backend, self.dir) {
            Ok(Some(offloaded)) => offloaded,
            Ok(None) => return,
            Err(Error::Io(error)) => return report.readable(Err(error)).unwrap_or(()),
            Err(Error::Metadata { cause, .. }) => {
                return report.add(Finding::new(Problem::Content, &path, cause));
            }
            Err(error) => return report.add(Finding::new(Problem::Content, &path, error.to_string())),
        };
        // The offsets that are reported as lost may never have been uploaded.
        let lost = report.findings.iter().filter_map(|finding| Some(finding.offsets.as_ref()?.start.get()));
        let end = lost.chain(self.base(0)).min().unwrap_or(0).max(self.log_start);
        if offloaded.start.get() < end {
            let message = format!(
                "these offsets are only in the archive {:?} and were not checked; kseg archive verify checks them",
                offloaded.archive
            );
            report.add(
                Finding::new(Problem::Offloaded, &path, message)
                    .covering(offloaded.start.get()..end)
                    .error_if(false),
            );
        }
    }

    fn add_file(&mut self, name: String, report: &mut Report) {
        let Some(file) = parse_file_name(&name) else {
            let extension = name.rsplit_once('.').map(|(_, extension)| extension);
            if name == REPAIR_UNFINISHED {
                report.add(Finding::new(
                    Problem::Content,
                    &self.dir.join(name),
                    "a repair was interrupted; run kseg repair again",
                ));
            } else if extension == Some("checkpoint") {
                self.batch_files.push(name);
            } else if FileKind::ALL.iter().any(|kind| Some(kind.extension()) == extension) {
                report.add(side_files::misnamed(&self.dir.join(name)));
            }
            return;
        };
        let offset = file.offset.get();
        match (file.kind, file.suffix) {
            (FileKind::Log, Suffix::None) => self.segments.push((offset, name)),
            (FileKind::Snapshot, Suffix::None) => self.snapshots.push((offset, name)),
            (FileKind::Snapshot, _) | (_, Suffix::Cleaned) => {}
            (_, Suffix::None) => self.orphans.extend([offset]),
            (kind, suffix) => {
                self.renamed.insert(offset);
                self.batch_files.extend(((kind, suffix) == (FileKind::Log, Suffix::Swap)).then_some(name));
            }
        }
    }

    fn checkpoint(&self, name: &str) -> Option<i64> {
        let shared = self.key.as_ref().and_then(|key| self.directory.get(name, key));
        if name == CLEANER_OFFSETS { shared.max(self.own_cleaned_end) } else { shared }
    }

    fn path(&self, segment: usize) -> PathBuf {
        self.dir.join(&self.segments[segment].1)
    }

    fn base(&self, segment: usize) -> Option<i64> {
        self.segments.get(segment).map(|(base, _)| *base)
    }

    pub(super) fn jobs(&self) -> impl Iterator<Item = Job> {
        (0..self.segments.len())
            .map(Job::Segment)
            .chain((0..self.snapshots.len()).map(Job::Snapshot))
            .chain((0..self.batch_files.len()).map(Job::Batches))
    }

    /// Removes the findings that a writer may have caused. Returns the most severe one that another check could confirm.
    pub(super) fn remove_doubtful(&self, report: &mut Report) -> Option<super::report::Severity> {
        if report.findings.is_empty() {
            return None;
        }

        let before = &self.directory.snapshot;
        let is_running = dir_lock::is_locked(self.backend.names(), before.root());
        let stamps = FolderStamps::of(self.backend, self.dir);
        let after = self.directory.refreshed().snapshot;
        let change =
            Change { key: self.key.as_ref(), snapshots: [before, &after], stamps: [&self.stamps, &stamps] };

        let count = report.findings.len();
        if is_running {
            report.retain(|finding| !change.is_unfinished(finding));
        }
        // A tool can hold the lock of a stopped broker.
        if is_running
            && !before.stored.manifest.is_store
            && !before.is_closed()
            && let Some(&(active, _)) = self.segments.last()
        {
            report.retain(|finding| !change.is_between_steps(finding, Offset::new(active)));
        }
        let doubtful = report
            .findings
            .iter()
            .filter(|finding| !change.keeps(finding))
            .map(|finding| finding.severity)
            .max();
        report.retain(|finding| change.keeps(finding));

        if report.findings.len() < count {
            report.forget_omitted();
        }
        doubtful
    }

    pub(super) fn add(&self, report: Report) {
        self.state.lock().report.merge(report);
    }

    pub(super) fn take_report(&self) -> Report {
        let mut report = std::mem::take(&mut self.state.lock().report);
        self.directory.mark_newer(&mut report);
        report
    }

    pub(super) fn run(&self, job: Job, deep: bool, expects_writer: bool, progress: &dyn Fn(u64)) -> Report {
        let mut report = Report::default();
        let result = match job {
            Job::Batches(index) => {
                batches_only(self.backend, &self.dir.join(&self.batch_files[index]), deep, &mut report)
            }
            Job::Snapshot(index) => {
                let (end, name) = &self.snapshots[index];
                side_files::snapshot(self.backend, &self.dir.join(name), Offset::new(*end), &mut report)
            }
            Job::Segment(index) => {
                let path = self.path(index);
                let segment = Segment { expects_writer, ..self.segment(index, &path, deep) };
                let summary = segment.check(&mut report, progress);
                let state = &mut *self.state.lock();
                state.waiting.insert(index, report.readable(summary));
                while let Some(summary) = state.waiting.remove(&state.joined) {
                    self.join(state, summary, &mut report);
                    state.joined += 1;
                }
                Ok(())
            }
        };
        report.readable(result);
        report
    }

    /// Checks only the segment at `base`, and those of its indexes that exist.
    pub(super) fn run_one(&self, base: i64, deep: bool, progress: &dyn Fn(u64)) -> Result<Report> {
        let mut report = Report::default();
        let Some(index) = self.segments.iter().position(|segment| segment.0 == base) else {
            report.add(self.missing_log(base));
            return Ok(report);
        };
        let path = self.path(index);
        let summary = Segment { needs_indexes: false, ..self.segment(index, &path, deep) }
            .check(&mut report, progress)?;
        let mut earlier = Transactions::default();
        earlier.interrupt(base);
        earlier.extend(
            summary.transactions,
            base,
            &path.with_extension(FileKind::TxnIndex.extension()),
            self.log_start,
            &mut report,
        );
        Ok(report)
    }

    fn is_metadata(&self) -> bool {
        self.key.as_ref().is_some_and(|id| id.topic == CLUSTER_METADATA_TOPIC)
    }

    fn segment<'s>(&'s self, index: usize, path: &'s Path, deep: bool) -> Segment<'s> {
        let (base, next_base) = (self.segments[index].0, self.base(index + 1));
        // Kafka recovers the metadata log at every start. Since 4.4, a clean shutdown leaves its last indexes unfinished.
        let stays_open = next_base.is_none() && self.is_metadata();
        let flushed = (self.directory.snapshot.is_closed() && !stays_open)
            || (next_base.is_some() && next_base <= self.checkpoint(RECOVERY_POINTS));
        Segment {
            backend: self.backend,
            path,
            base,
            next_base,
            log_start: self.log_start,
            epochs: self.epochs.as_deref(),
            flushed,
            may_have_lagging_indexes: next_base.is_none() && self.directory.snapshot.stored.manifest.is_store,
            expects_writer: true,
            needs_indexes: !self.renamed.contains(&base),
            may_lack_indexes: (self.is_rolling && index == 0)
                || (next_base.is_none() && (self.is_rolling || self.has_state)),
            deep,
        }
    }

    /// Runs the checks that relate the next segment in offset order to the others.
    fn join(&self, state: &mut State, summary: Option<Summary>, report: &mut Report) {
        let (base, path) = (self.segments[state.joined].0, self.path(state.joined));
        let next_base = self.base(state.joined + 1);
        let until = next_base.unwrap_or(i64::MAX);
        let Some(mut summary) = summary else { return state.transactions.interrupt(until) };
        let index = path.with_extension(FileKind::TxnIndex.extension());
        state.transactions.extend(
            std::mem::take(&mut summary.transactions),
            base,
            &index,
            self.log_start,
            report,
        );
        if let Some(finding) =
            summary.epoch_mismatch.take().filter(|finding| finding.line.or(Some(0)) != state.last_epoch_line)
        {
            state.last_epoch_line = finding.line.or(Some(0));
            report.add(finding);
        }
        let explained_to = self.checkpoint(CLEANER_OFFSETS).unwrap_or(0).max(self.log_start);
        let replacing = self.renamed.range(base..until).next().is_some();
        let segment = state.joined;
        let gap = |offsets, bytes, referenced| Some(self.gap(Some(segment), offsets, referenced)?.at(bytes));
        // The summary keeps only the first gap, because several in one segment are marks of compaction.
        let inner = summary.first_gap.clone().filter(|_| summary.gaps == 1);
        let inner = inner.and_then(|(offsets, bytes)| {
            let is_raised = next_base.is_none() && self.has_passed_claim(summary.end);
            let mut finding = gap(offsets, bytes, is_raised)?;
            if is_raised {
                finding.message =
                    "the batch has a damaged base offset: it skips offsets, and this log has no gaps"
                        .to_owned();
            }
            Some(finding)
        });
        let orphaned = self.report_orphans(summary.end.min(until)..until, report);
        let first_orphan = self.orphans.range(summary.end.min(until)..until).next().copied();
        let last = match next_base.map(|next| first_orphan.unwrap_or(next)) {
            _ if summary.open_ended => None,
            None => self
                .check_end(&summary, report)
                .or(self.own_end.or_else(|| self.end_of_whole_claim()).filter(|&end| end > summary.end))
                .filter(|_| !orphaned)
                .and_then(|end| gap(summary.end..end, summary.tail.clone(), true)),
            Some(next) if summary.end < next => {
                // Compaction keeps a marker for as long as the transaction has records.
                // It also rewrites the indexes, so several that overrun the log cannot be its work.
                // One is enough for an empty segment, as in an open. A store has its manifest instead.
                let is_emptied = summary.end == base
                    && next > self.log_start
                    && !replacing
                    && !self.directory.snapshot.stored.manifest.is_store;
                // A manifest implies synced rolls, and compaction leaves no zeros after its batches.
                let is_zeroed = !summary.tail.is_empty() && self.directory.snapshot.stored.manifest.is_store;
                let referenced = summary.overrun_indexes > 0 && (next > explained_to || is_emptied)
                    || !replacing && summary.overrun_indexes > 1
                    || is_zeroed
                    || self.is_claimed(&(summary.end..next))
                    || !replacing && state.transactions.lacks_marker(|| self.snapshot(next));
                gap(summary.end..next, summary.tail.clone(), referenced)
            }
            Some(_) => None,
        };
        if orphaned || summary.open_ended || last.is_some() || (summary.end < until && until > explained_to) {
            state.transactions.interrupt(until);
        } else if summary.end < until {
            state.transactions.dense_from = until;
        }
        inner.into_iter().chain(last).for_each(|finding| report.add(finding));
    }

    /// Returns the finding for a gap that starts in `segment`, or before the first segment.
    fn gap(&self, segment: Option<usize>, offsets: Range<i64>, referenced: bool) -> Option<Finding> {
        let base = segment.and_then(|segment| self.base(segment));
        let checkpoint = |name| self.checkpoint(name).map(Offset::new);
        let (from, end) = (base.unwrap_or(offsets.start), Offset::new(offsets.end));
        // A `.log.swap` file is checked on its own, and replaces the segments around it.
        let mut swaps = self.batch_files.iter().filter_map(|name| parse_file_name(name));
        let swapping = swaps.any(|file| file.offset < end);
        let gap = Gap {
            offsets: Offset::new(offsets.start)..end,
            segment: base.map(Offset::new),
            log_start: Offset::new(self.log_start),
            referenced,
            cleaned: checkpoint(CLEANER_OFFSETS),
            retired: if swapping { Some(from) } else { self.renamed.range(from..).next().copied() }
                .map(Offset::new),
            by_log_start: self.key.as_ref().filter(|_| base.is_none()).and_then(|id| {
                let root = self.directory.snapshot.root();
                gap::judge_start(self.backend, root, id, checkpoint(LOG_STARTS), end, || {
                    self.directory.config()
                })
            }),
        };
        let segment_of = |offset: Offset| {
            let n = self.segments.partition_point(|(base, _)| *base <= offset.get()).checked_sub(1)?;
            Some((Offset::new(self.segments[n].0), self.path(n)))
        };
        let uncompacted =
            || self.is_rolling || self.key.as_ref().is_some_and(|id| self.directory.is_uncompacted(id));
        let status = gap.judge(|| Marks::read(self.backend, &gap.offsets, segment_of), uncompacted);
        let message = match status {
            GapStatus::Explained => return None,
            GapStatus::Unexplained if self.is_left_by_store(segment, end) => return None,
            GapStatus::Unexplained if base.is_none() => {
                "offsets are missing before the first segment, which is expected only after retention"
                    .to_owned()
            }
            GapStatus::Unexplained => {
                "offsets are missing, which is expected only after compaction".to_owned()
            }
            GapStatus::Lost(_) if referenced => {
                "the file ends early: other files refer to the missing offsets".to_owned()
            }
            GapStatus::Lost(evidence) => format!("offsets are skipped, and {evidence}"),
        };
        let path = self.path(segment.unwrap_or(0));
        Some(
            Finding::new(Problem::OffsetGap, &path, message)
                .covering(offsets)
                .error_if(status != GapStatus::Unexplained),
        )
    }

    /// Returns whether a store's manifest explains a gap up to `end`. Kafka's checkpoints can lag behind it for ever.
    fn is_left_by_store(&self, segment: Option<usize>, end: Offset) -> bool {
        let snapshot = &self.directory.snapshot;
        let Some(key) = &self.key else { return false };
        // Retention on a full disk empties the manifest, and cannot update the leader epochs.
        let Some(segment) = segment else { return snapshot.stored.condition == Condition::Cleared };

        let base = Offset::new(self.segments[segment].0);
        let size = self.backend.names().stat(&self.path(segment)).ok().flatten().map(|stat| stat.len);
        let claims = snapshot.recorded_claim(key).and_then(|claim| claim.segments.as_deref());
        // A swap withdraws the claim to its segments.
        let claim = claims.map(|claims| claims.iter().find(|claim| claim.offsets.start == base));
        let is_as_written =
            claim.is_some_and(|own| own.is_none_or(|own| Some(own.size) == size && end <= own.offsets.end));

        // A power loss can undo the claim that follows a swap. The file is then smaller than its claim, or covers several.
        let next = self.segments.get(segment + 1).map(|(next, _)| Offset::new(*next));
        let is_swapped = claims.zip(next).is_some_and(|(claims, next)| {
            let mut covered = claims.iter().filter(|claim| (base..next).contains(&claim.offsets.start));
            end < next && covered.any(|claim| claim.offsets.start > base || size < Some(claim.size))
        });
        (is_as_written || is_swapped || snapshot.stored.condition == Condition::Cleared)
            && !self.directory.is_uncompacted(key)
    }

    /// Reads the synced end of a log without a data directory.
    fn read_own_end(&self) -> Option<Offset> {
        // A broker ignores these files, so they can be outdated.
        let stored = LogState::read_current(self.backend, self.dir).ok()?;
        if self.checkpoint(RECOVERY_POINTS).is_some()
            && stored.is_none_or(|stored| stored.complete_from.is_none())
        {
            return None;
        }
        let Some(state) = stored else {
            return RollingLog::checkpointed_end(self.backend, self.dir).ok()?;
        };

        let Some(last) = self.segments.len().checked_sub(1) else { return Some(state.recovery_point) };

        // A replica's truncation inside a batch leaves the log end above the last record.
        let size = self.backend.names().stat(&self.path(last)).ok()??.len;
        let is_as_closed = state.complete_from.is_none()
            && state.closed_at == Some((Offset::new(self.segments[last].0), size));
        (!is_as_closed).then_some(state.recovery_point)
    }

    fn snapshot(&self, offset: i64) -> Option<Vec<SnapshotEntry>> {
        let path = self.dir.join(file_name(Offset::new(offset), FileKind::Snapshot, Suffix::None));
        decode_snapshot(&self.backend.names().read(&path, SNAPSHOT_MAX).ok()??).ok()
    }

    fn missing_log(&self, base: i64) -> Finding {
        let path = self.dir.join(file_name(Offset::new(base), FileKind::Log, Suffix::None));
        let message = match self.is_rolling {
            true => "the checkpoint or an index refers to a segment that has no .log file",
            false => "the segment has an index but no .log file",
        };
        Finding::new(Problem::MissingLog, &path, message)
    }

    /// Reports the missing segments in `gap` and returns whether there are any.
    fn report_orphans(&self, gap: Range<i64>, report: &mut Report) -> bool {
        let mut bases = self.orphans.range(gap.clone()).copied().peekable();
        let any = bases.peek().is_some();
        while let Some(base) = bases.next() {
            let end = bases.peek().copied().unwrap_or(if gap.end == i64::MAX { base } else { gap.end });
            report.add(self.missing_log(base).covering(base..end));
        }
        any
    }

    /// Reports the files that refer to offsets after the log end. Returns the former log end if several agree that it was later.
    fn check_end(&self, summary: &Summary, report: &mut Report) -> Option<i64> {
        let (end, clean) = (summary.end, self.directory.snapshot.is_closed());
        let mut later = Vec::new();
        for (offset, name) in self.snapshots.iter().filter(|(offset, _)| *offset > end) {
            let message = format!("the snapshot is for offset {offset}, but the log ends at {end}");
            report.add(Finding::new(Problem::SnapshotOffset, &self.dir.join(name), message));
            later.push(*offset);
        }
        for (line, entry) in (FIRST_ENTRY_LINE..)
            .zip(self.epochs.iter().flatten())
            .filter(|(_, entry)| entry.start_offset.get() > end)
        {
            let message = format!(
                "epoch {} starts at offset {}, but the log ends at {end}",
                entry.epoch, entry.start_offset
            );
            report.add(
                Finding::new(Problem::EpochMismatch, &self.dir.join(LEADER_EPOCHS), message)
                    .on_line(line)
                    .error_if(clean),
            );
        }
        for name in CHECKPOINTS {
            let Some((key, offset)) = self.key.as_ref().zip(self.checkpoint(name)) else { continue };
            if !(0..=end).contains(&offset) {
                let message =
                    format!("expected an offset of {key} from 0 to the log end {end}, found {offset}");
                let finding = Finding::new(
                    Problem::CheckpointOffset,
                    &self.directory.snapshot.root().join(name),
                    message,
                )
                .covering(end..offset);
                let line = self.directory.line(name, key);
                // The other two can be ahead of the flushed data after a power failure.
                let is_durable = clean || [RECOVERY_POINTS, LOG_STARTS].contains(&name);
                let entry_topic = Some(key.topic.clone());
                report.add(Finding { line, entry_topic, ..finding }.error_if(is_durable));

                // A store's manifest shows whether such records were ever synced.
                let is_evidence =
                    is_durable || self.directory.snapshot.stored.condition != Condition::Current;
                later.extend((offset > end && is_evidence).then_some(offset));
            }
        }
        later.iter().copied().min().filter(|_| later.len() + summary.overrun_indexes.min(1) > 1)
    }
}
