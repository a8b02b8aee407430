//! Plans a repair: selects the damaged partitions, and fixes the checkpoints and topic ids that they share.
//!
//! A repair changes only the files that have a finding, the files derived from a segment that it rewrites, and the segment after a loss.
//!
//! A topic id is copied from the topic's other partitions only if they agree in all directories and no other topic has that id. A KRaft
//! node also needs two such partitions, or its `server.properties`. A tiered partition's invalid log start offset is set to the start
//! of its first leader epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::checkpoint::print_offsets;
use kseg_format::metadata_files::{MetaProperties, PartitionMetadata};
use kseg_format::{NewerFormat, Offset, TopicPartition, Uuid};
use kseg_io_backends::internal::persist::finish_evictions;
use kseg_io_backends::{Backend, Overlay};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::directory::{CLUSTER_METADATA_TOPIC, DirKind, parse_dir_name};
use kseg_log::internal::cluster::{ClusterMetadata, NodeAssignment};
use kseg_log::internal::files::CHECKPOINTS;
use kseg_log::internal::inspect::journal::PendingFile;
use kseg_log::internal::inspect::{DirSnapshot, Offloaded, deleted_before, stored_deletion};
use kseg_log::internal::own_files;
use kseg_log::internal::own_files::REPAIR_UNFINISHED;
use kseg_log::{Error, Result};
use kseg_segment::FileKind;

use super::action::Action;
use super::files::{Files, ROLLING_TOPIC, SIDE_FILE_MAX, Scope, parent};
use super::journal::{JournalReplay, log_end};
use super::manifest::{self, Update};
use super::partition::{Partition, Repaired, Room};
use super::plan::{Draft, Plan, Step, StepKind, refuse};
use super::unattended::check_space;
use super::{boundary, overlap, restored, rotated};
use crate::folder_stamps::FolderStamps;
use crate::verify::side_files::{lacks_count, partition_metadata};
use crate::verify::walk::leader_epochs;
use crate::verify::{Problem, Report, Severity, Verifier};

const REPLICATE: &str = "if another broker has an in-sync replica, re-replicating is the better fix and loses nothing: move this folder out of the data directory and start the broker. A repaired replica differs from the others";

const RESTORE_METADATA: &str =
    "restore the folder from a backup, or move it away so that the node fetches it from a healthy controller";

/// The most bytes of batches that the repair of one partition takes from a store's reserve.
const FROM_RESERVE_MAX: u64 = 64 << 10;

/// Options for repairing a data directory or a partition folder.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Repair {
    backend: Arc<dyn Backend>,
    /// Whether to drop everything after a partition's first damage, as Kafka does. Default: `false`.
    pub truncate: bool,
    /// Whether to also remove batches whose records cannot be decoded. Default: `false`.
    pub deep: bool,
    /// Whether to plan without the lock. Such a plan cannot be applied. Default: `false`.
    pub dry_run: bool,
    /// Additional sources of topic configuration.
    pub sources: ConfigSources,
    /// The node's other directories, which are read to restore `meta.properties`. Default: none.
    pub other_dirs: Vec<PathBuf>,
    /// Set if no person reviews the plan. It then saves only damaged bytes, and keeps data that may have a later format.
    ///
    /// The value is the real disk, whose free space a preview does not know.
    pub(super) unattended: Option<Arc<dyn Backend>>,
}

/// A partition folder that the verifier has checked.
struct Verified<'a> {
    /// The folder before the check, as the steps planned so far leave it.
    files: Files<'a>,
    report: Report,
    /// Whether an earlier repair was interrupted.
    resumed: bool,
}

/// The state shared by the partitions of one plan.
struct Context<'a> {
    scope: &'a Scope,
    snapshot: &'a DirSnapshot,
    config: Option<ConfigResolver>,
    /// The entries of each checkpoint file, or `None` if it is malformed.
    checkpoints: BTreeMap<&'static str, Option<BTreeMap<TopicPartition, Offset>>>,
    /// The new end offsets of the repaired partitions.
    ends: BTreeMap<TopicPartition, Offset>,
    /// The partitions that wait for a rotated segment or for a second pass.
    postponed: BTreeSet<TopicPartition>,
    replay: JournalReplay,
    /// Whether the partitions are as a clean shutdown has left them.
    is_closed: bool,
}

impl<'a> Context<'a> {
    fn new(
        scope: &'a Scope,
        snapshot: &'a DirSnapshot,
        config: Option<ConfigResolver>,
        replay: JournalReplay,
    ) -> Result<Self> {
        let mut checkpoints = BTreeMap::new();
        for name in CHECKPOINTS {
            let bytes = snapshot.checkpoint_bytes(name)?;
            checkpoints.insert(name, snapshot.checkpoint(name).ok().filter(|_| !lacks_count(bytes)).cloned());
        }
        Ok(Context {
            scope,
            snapshot,
            config,
            checkpoints,
            ends: BTreeMap::new(),
            postponed: BTreeSet::new(),
            replay,
            is_closed: snapshot.is_closed(),
        })
    }
}

impl Repair {
    /// Creates the default options. The backend must use buffered I/O.
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Repair {
            backend,
            truncate: false,
            deep: false,
            dry_run: false,
            sources: ConfigSources::default(),
            other_dirs: Vec::new(),
            unattended: None,
        }
    }

    /// Locks and verifies `path`, and returns the changes that repair it.
    ///
    /// # Errors
    /// Fails if `path` is unreadable or locked. A partition that cannot be repaired becomes a [`StepKind::Refused`] step.
    pub fn plan(&self, path: &Path) -> Result<Plan> {
        self.plan_with_progress(path, |_, _| {})
    }

    /// Plans like [`plan`](Self::plan), and reports the numbers of finished and selected partitions.
    pub fn plan_with_progress(&self, path: &Path, progress: impl FnMut(usize, usize)) -> Result<Plan> {
        let scope = Scope::open(&*self.backend, path, self.dry_run)?;
        self.plan_scope(path, scope, progress)
    }

    /// Plans a further pass for a caller that holds the lock.
    pub(super) fn plan_while_locked(&self, path: &Path) -> Result<Plan> {
        let scope = Scope::open(&*self.backend, path, true)?;
        self.plan_scope(path, scope, |_, _| {})
    }

    fn plan_scope(&self, path: &Path, mut scope: Scope, progress: impl FnMut(usize, usize)) -> Result<Plan> {
        let snapshot = scope.snapshot.clone();
        if !self.dry_run && snapshot.stored.manifest.is_store {
            for dir in scope.partitions.iter().map(|(dir, ..)| dir).chain([&scope.root]) {
                // The plan reports a file that stays unreadable.
                let _ = finish_evictions(&*self.backend, dir);
            }
        }

        let draft = manifest::plan_directory(&*self.backend, &snapshot, &mut scope)?;

        let plan = self.after(&draft)?.plan_partitions(scope, &snapshot, draft, progress)?;
        let needs_second_pass = plan.draft.needs_second_pass;
        let next_pass = needs_second_pass.then(|| (self.clone(), path.to_owned()));
        Ok(Plan { backend: self.backend.clone(), next_pass, ..plan })
    }

    /// Returns options for the rest of a plan, which sees the directory as the actions of `draft` leave it.
    fn after(&self, draft: &Draft) -> Result<Repair> {
        let mut preview = self.clone();
        if !draft.actions.is_empty() {
            preview.backend = Arc::new(Overlay::new(self.backend.clone()));
        }
        for action in &draft.actions {
            action.clone().apply(&preview.backend)?;
        }
        Ok(preview)
    }

    /// Plans the repair of a partition that the running store in `root` has not opened. The shared files are left to that store.
    pub(super) fn plan_unopened(
        &self,
        root: &Path,
        id: &TopicPartition,
        config: ConfigResolver,
        was_clean: bool,
        awaits_replay: bool,
    ) -> Result<Draft> {
        let snapshot = DirSnapshot::read(&*self.backend, root)?.infer_if_store(&*self.backend)?;
        let folder = root.join(id.to_string());
        let partitions = vec![(folder.clone(), id.clone(), DirKind::Current)];
        let mut scope =
            Scope { root: root.to_owned(), partitions, snapshot: snapshot.clone(), single: true, lock: None };

        let mut draft =
            manifest::plan_folders(&*self.backend, &snapshot, &config.topics, &mut scope, Draft::default())?;
        scope.partitions.dedup();

        let preview = self.after(&draft)?;
        let mut replay = JournalReplay::new(root, &self.sources, false);
        replay.deferred.extend(awaits_replay.then(|| id.clone()));
        let mut context = Context::new(&scope, &snapshot, Some(config), replay)?;
        context.is_closed = was_clean;
        let planned = preview.partition(&mut context, &folder, id, DirKind::Current)?;
        draft.merge(&folder, Ok(planned));
        draft.merge(root, preview.topic_ids(&context));
        Ok(draft)
    }

    fn plan_partitions(
        &self,
        scope: Scope,
        snapshot: &DirSnapshot,
        mut draft: Draft,
        mut progress: impl FnMut(usize, usize),
    ) -> Result<Plan> {
        let mut replay = JournalReplay::new(&scope.root, &self.sources, self.truncate);
        replay.plan_journal(&*self.backend, snapshot, self, &mut draft)?;
        // A dry run also previews the partitions to which the replay adds nothing.
        if replay.journal && !self.dry_run {
            return Ok(self.finish(scope, draft, replay));
        }
        let config = ConfigResolver::read(&*self.backend, &scope.root, &self.sources);
        // If a source is unusable, the directory alone may still show that a topic is tiered.
        let config = config.or_else(|error| {
            draft.merge(&scope.root, Err(error));
            ConfigResolver::read(&*self.backend, &scope.root, &ConfigSources::default())
        });
        let mut context = Context::new(&scope, snapshot, config.ok(), replay)?;
        if !self.keeps_newer(&context, &scope.root.join(MetaProperties::FILE_NAME), &mut draft) {
            draft.merge(&scope.root, super::identity::plan(&*self.backend, self, &scope));
        }
        for (n, (dir, id, kind)) in scope.partitions.iter().enumerate() {
            progress(n, scope.partitions.len());
            if context.replay.incomplete.contains(&scope.root.join(dir.file_name().unwrap_or_default())) {
                continue;
            }
            let listing = || FolderStamps::of(&*self.backend, dir);
            let (before, mut planned) = (listing(), self.partition(&mut context, dir, id, *kind));
            if !planned.as_ref().is_ok_and(|draft| draft.steps.is_empty()) && listing() != before {
                context.ends.remove(id);
                planned = self.changing_partition(dir);
            }
            draft.merge(dir, planned);
        }
        draft.merge(&scope.root, self.topic_ids(&context));
        let missing = self.plan_missing_folders(&context, &mut draft)?;
        for (&name, stored) in &context.checkpoints {
            if stored.is_none() && self.keeps_newer(&context, &scope.root.join(name), &mut draft) {
                continue;
            }
            let mut offsets = stored.clone().unwrap_or_default();
            offsets.retain(|id, offset| *offset >= Offset::ZERO && !missing.contains(id));
            for (id, &end) in &context.ends {
                if offsets.get(id).is_some_and(|&offset| offset > end) {
                    // A log start at the end would delete every record, and a cleaner offset there would skip them.
                    let reset = name == CLEANER_OFFSETS || name == LOG_STARTS && !self.truncate;
                    offsets.insert(id.clone(), if reset { Offset::ZERO } else { end });
                }
            }
            if name == LOG_STARTS {
                self.restore_tiered_starts(&context, stored.as_ref(), &mut offsets);
            }
            let message = match (stored, name) {
                (Some(stored), _) if *stored == offsets => continue,
                (_, LOG_STARTS) => {
                    "reset the invalid entries; records that were deleted from a log's first segment may be readable again"
                }
                _ => "reset the invalid entries; they are recomputed after the next start",
            };
            draft.replace(
                scope.root.join(name),
                print_offsets(offsets.iter().map(|(id, &offset)| (id, offset))),
                message,
            );
        }
        let replay = context.replay;
        Ok(self.finish(scope, draft, replay))
    }

    /// Reports the partitions that have a recovery point but no folder, and returns them so that the checkpoints forget them.
    fn plan_missing_folders(
        &self,
        context: &Context<'_>,
        draft: &mut Draft,
    ) -> Result<BTreeSet<TopicPartition>> {
        let mut missing = BTreeSet::new();
        // A newer Kafka may have given a folder a name that this release does not know.
        if context.scope.single || context.config.as_ref().is_some_and(ConfigResolver::is_newer_node) {
            return Ok(missing);
        }

        for (id, end) in context.snapshot.checkpointed_without_folder(&context.snapshot.folders()?) {
            let name = id.to_string();
            let has_folder =
                |dir: &PathBuf| matches!(self.backend.names().stat(&dir.join(&name)), Ok(Some(_)));
            // The replay of a journal creates a folder that has records in it.
            if has_folder(&context.scope.root) {
                continue;
            }

            if !self.other_dirs.iter().any(has_folder) {
                let starts = context.checkpoints[LOG_STARTS].as_ref();
                let start = starts.and_then(|starts| starts.get(&id)).copied().unwrap_or_default();
                let message =
                    "the folder is missing; put it back first, unless it was moved or deleted on purpose";
                draft.range(StepKind::Lost, &context.scope.root.join(&name), start..end, message);
            }
            missing.insert(id);
        }
        Ok(missing)
    }

    /// Returns whether a side file has a newer format, and notes that in `draft`. Other steps report an unreadable file.
    fn keeps_newer(&self, context: &Context<'_>, path: &Path, draft: &mut Draft) -> bool {
        let Ok(Some(bytes)) = self.backend.names().read(path, SIDE_FILE_MAX) else { return false };
        let is_newer_node = context.config.as_ref().is_some_and(ConfigResolver::is_newer_node);
        let Some(newer) =
            NewerFormat::of_file(path, &bytes).filter(|newer| !newer.is_ambiguous || is_newer_node)
        else {
            return false;
        };

        draft.note(StepKind::Advice, path, format!("{newer}; the file is left unchanged"));
        true
    }

    fn finish(&self, scope: Scope, mut draft: Draft, replay: JournalReplay) -> Plan {
        let backend = self.backend.clone();
        draft.needs_second_pass |= replay.journal;
        let replay = Some(replay).filter(|replay| !replay.is_empty());
        Plan { backend, lock: scope.lock, draft, replay, next_pass: None }
    }

    /// Sets the lost or invalid log start of each tiered partition to the start of its first leader epoch.
    fn restore_tiered_starts(
        &self,
        context: &Context<'_>,
        stored: Option<&BTreeMap<TopicPartition, Offset>>,
        offsets: &mut BTreeMap<TopicPartition, Offset>,
    ) {
        let Some(config) = &context.config else { return };
        for id in config.partitions() {
            if stored.is_none_or(|stored| stored.get(&id) != offsets.get(&id))
                && config.partition(&id).effective().remote_storage_enable
                && let Some(first) =
                    leader_epochs(&*self.backend, &context.scope.root.join(id.to_string())).first()
                && context.ends.get(&id).is_none_or(|&end| first.start_offset <= end)
            {
                offsets.insert(id, first.start_offset);
            }
        }
    }

    /// Replaces the plan of a partition that a writer changed, because that plan mixes old and new files.
    fn changing_partition(&self, dir: &Path) -> Result<Draft> {
        if Verifier::new(&*self.backend).deep(self.deep).partition(dir)?.is_healthy() {
            return Ok(Draft::default());
        }
        refuse(dir, "another process is changing the partition; stop it to get a plan")
    }

    fn partition(
        &self,
        context: &mut Context<'_>,
        dir: &Path,
        id: &TopicPartition,
        kind: DirKind,
    ) -> Result<Draft> {
        let pending = context.replay.waiting(&*self.backend, dir, id)?.filter(|_| kind == DirKind::Current);
        let mut draft = self.segments(context, dir, id, kind, pending.as_ref())?;
        let Some(pending) = pending else { return Ok(draft) };
        if context.postponed.contains(id) {
            return Ok(draft);
        }

        let end = match context.ends.get(id) {
            Some(&end) => end,
            None => log_end(&*self.backend, dir)?,
        };
        if !self.truncate || pending.coverage.last_run().contains(&end) {
            context.ends.insert(id.clone(), end.max(pending.coverage.offsets().end));
        }

        context.replay.plan_pending(&*self.backend, dir, id, pending, end, &mut draft);
        Ok(draft)
    }

    /// Plans the repair of a partition's own files. The `journalled` batches fill its holes, or are appended afterwards.
    fn segments(
        &self,
        context: &mut Context<'_>,
        dir: &Path,
        id: &TopicPartition,
        kind: DirKind,
        journalled: Option<&PendingFile>,
    ) -> Result<Draft> {
        let (mut draft, backend) = self.settle_compaction(context, dir, id)?;
        // A later listing could lack a segment that the report still counts on, and the plan would drop it without a word.
        let files = Files::list(&*backend, dir)?;
        let verifier = Verifier::new(&*backend).config(context.config.as_ref());
        let mut report = verifier.deep(self.deep).for_repair(context.snapshot, dir)?;
        // Only the archive shows where such a log starts, so its marker is neither rebuilt nor removed.
        for marker in report.findings.extract_if(.., |finding| finding.path.ends_with(Offloaded::FILE_NAME)) {
            if marker.severity == Severity::Error {
                draft.note(StepKind::Refused, &marker.path, marker.message);
            }
        }
        if self.unattended.is_none() {
            let mut refusals = Draft::default();
            for finding in &report.findings {
                if (finding.problem, finding.severity) == (Problem::RotatedSegment, Severity::Error) {
                    refusals.note(StepKind::Refused, &finding.path, &finding.message);
                }
            }
            if refusals.is_refused() {
                context.postponed.insert(id.clone());
                return Ok(refusals);
            }
        }

        let has_overlap = report.findings.iter().any(|finding| finding.problem == Problem::SegmentOverlap);
        if has_overlap && !context.snapshot.stored.manifest.is_store {
            let restored = restored::plan(&files)?;
            if !restored.actions.is_empty() {
                context.postponed.insert(id.clone());
                draft.merge(dir, Ok(restored));
                return Ok(draft);
            }
        }

        let is_advice = |problem| matches!(problem, Problem::RotatedSegment | Problem::Limit);
        for advice in report.findings.extract_if(.., |finding| is_advice(finding.problem)) {
            draft.note(StepKind::Advice, &advice.path, advice.message);
        }
        let resumed = backend.names().stat(&dir.join(REPAIR_UNFINISHED))?.is_some();
        if let Some(newer) = report.findings.iter().find(|finding| finding.problem.is_newer()) {
            if !report.is_healthy() || resumed {
                return refuse(
                    &newer.path,
                    format!("{}. Use a newer kseg to repair the partition's other findings", newer.message),
                );
            }
            let mut unchanged = Draft::default();
            unchanged.note(StepKind::Advice, &newer.path, &newer.message);
            return Ok(unchanged);
        }
        if id.topic == CLUSTER_METADATA_TOPIC && report.is_healthy() {
            check_metadata_replay(&*backend, dir, &mut draft)?;
        }
        if report.findings.is_empty() && !resumed {
            return Ok(draft);
        }
        triage(&report, dir, id, &mut draft)?;

        self.plan_findings(context, id, kind, journalled, Verified { files, report, resumed }, draft)
    }

    /// Adds the repair of a partition's findings to `draft`, with the manifest's updates and advice about losses.
    fn plan_findings(
        &self,
        context: &mut Context<'_>,
        id: &TopicPartition,
        kind: DirKind,
        journalled: Option<&PendingFile>,
        verified: Verified<'_>,
        mut draft: Draft,
    ) -> Result<Draft> {
        let Verified { files, report, resumed } = verified;
        let (backend, dir) = (files.backend, files.dir);
        let stored =
            |name| context.checkpoints[name].as_ref()?.get(id).copied().filter(|_| kind == DirKind::Current);
        let config = context.config.as_ref().map(|config| config.partition(id));
        let policy = config.as_ref().and_then(|config| config.get("cleanup.policy"));
        let is_compacted = policy.is_some_and(|(policy, _)| policy.contains("compact"));
        let is_metadata = id.topic == CLUSTER_METADATA_TOPIC;
        let reached = match context.snapshot.claim(id).filter(|_| kind == DirKind::Current) {
            // Unlike Kafka's checkpoints, the manifest has a checksum.
            Some(claim) if claim.segments.is_some() => Vec::from_iter(context.snapshot.durable_end(id)),
            claim => {
                let checkpointed = [RECOVERY_POINTS, HIGH_WATERMARKS].into_iter().filter_map(stored);
                checkpointed.chain(claim.and(context.snapshot.durable_end(id))).collect()
            }
        };
        // A short run leaves the recovery points behind.
        let claim =
            context.snapshot.claim(id).filter(|claim| kind == DirKind::Current && claim.segments.is_some());
        let claimed_end = claim.map(|claim| claim.offsets.end);
        let claimed_start = context.snapshot.claim(id).map(|claim| claim.offsets.start);
        let mut log_start = claimed_start.max(stored(LOG_STARTS)).unwrap_or(Offset::ZERO);
        if journalled.is_some() {
            log_start = log_start.max(stored_deletion(backend, dir)?);
        }

        // A truncation would leave all records to the replay, which cannot append the first of them.
        let must_restore = journalled.is_some_and(|pending| {
            pending.end_of_batch_across(log_start).is_some()
                && pending.coverage.last_run().contains(&log_start)
        });

        let is_closed = context.is_closed && journalled.is_none();
        let mut partition = Partition {
            log_start,
            closed_end: if is_closed { stored(RECOVERY_POINTS).max(claimed_end) } else { None },
            files,
            report: &report,
            reached,
            journalled,
            is_metadata,
            tiered_start: config
                .as_ref()
                .filter(|config| config.effective().remote_storage_enable)
                .map(|_| stored(LOG_STARTS).unwrap_or(Offset::ZERO)),
            is_local: kind == DirKind::Current
                && config.as_ref().is_some_and(|config| !config.effective().remote_storage_enable),
            index_interval: config
                .as_ref()
                .map_or(4096, |config| config.effective().index_interval_bytes.unsigned_abs().into()),
            room: Room::Copies,
            resumed,
            truncate: self.truncate && !must_restore && (!is_metadata || context.scope.single),
            deep: self.deep,
            is_unattended: self.unattended.is_some(),
            is_claimed: context.snapshot.stored.manifest.is_store
                || context.snapshot.claim(id).is_some()
                || backend.names().stat(&dir.join(Offloaded::FILE_NAME))?.is_some(),
        };
        let (mut changes, result) = match &self.unattended {
            Some(disk) => plan_within_space(&**disk, context, id, &mut partition)?,
            None => partition.plan()?,
        };
        let end = result.end;

        if let Some(pending) = journalled.filter(|pending| end < pending.coverage.offsets().end) {
            // The plan of the pending file accounts for these offsets.
            let replayed = end..pending.coverage.offsets().end;
            changes.steps.retain_mut(|step| step.kind != StepKind::Lost || is_lost_despite(step, &replayed));
        }
        draft.merge(dir, Ok(changes));
        if kind == DirKind::Current
            && context.snapshot.claim(id).is_some()
            && !(draft.actions.is_empty() && context.snapshot.partition_losses(backend, id)?.is_empty())
        {
            let update = Update::Repaired { partition: id.clone(), result };
            draft.actions.push(Action::UpdateManifest(context.scope.root.clone(), vec![update]));
        }
        if draft.steps.iter().any(|step| step.kind == StepKind::Lost) {
            if kind == DirKind::Current
                && context.snapshot.stored.manifest.is_store
                && id.topic != ROLLING_TOPIC
            {
                // New records take the offsets of an incomplete write.
                let until = if self.unattended.is_some() && journalled.is_none() {
                    end
                } else {
                    Offset::new(i64::MAX)
                };
                let start = claimed_start.unwrap_or(Offset::ZERO);
                let offsets = draft.lost_within(start.max(deleted_before(backend, dir)?)..until);
                let update = Update::Lost { partition: id.clone(), offsets };
                draft.actions.insert(0, Action::UpdateManifest(context.scope.root.clone(), vec![update]));
            }
            advise_on_loss(context, dir, id, is_compacted, &mut draft);
        }
        self.explain_gaps(context, &partition, policy.map(|(policy, _)| policy), &mut draft);

        // A store that repairs itself cannot wait for an operator.
        let response = if self.unattended.is_some() { StepKind::Advice } else { StepKind::Refused };
        let rotated = rotated::find_lost(&partition, &draft, end, response)?;
        if rotated.is_refused() {
            context.postponed.insert(id.clone());
            return Ok(rotated);
        }
        draft.merge(dir, Ok(rotated));

        if kind == DirKind::Current {
            context.ends.insert(id.clone(), end);
        }
        Ok(draft)
    }

    /// Plans the end of an interrupted replacement of segments. Returns the steps, and a backend that shows their result.
    fn settle_compaction(
        &self,
        context: &Context<'_>,
        dir: &Path,
        id: &TopicPartition,
    ) -> Result<(Draft, Arc<dyn Backend>)> {
        let (mut draft, mut backend) = (Draft::default(), self.backend.clone());
        if Files::list(&*backend, dir)?.has_swap {
            backend = Arc::new(Overlay::new(backend));
            Action::FinishSwap(dir.to_owned()).apply(&backend)?;
            draft.note(StepKind::Rewrite, dir, "finish an interrupted compaction");
            draft.actions.push(Action::FinishSwap(dir.to_owned()));
        }
        let files = Files::list(&*backend, dir)?;
        let mut superseded = plan_superseded(context, &files, id)?;
        if superseded.actions.is_empty() && backend.names().stat(&dir.join(REPAIR_UNFINISHED))?.is_some() {
            superseded = boundary::plan_resumed(&files)?;
        }
        if !superseded.actions.is_empty() {
            backend = Arc::new(Overlay::new(backend));
            superseded.actions.iter().try_for_each(|action| action.clone().apply(&backend))?;
            draft.merge(dir, Ok(superseded));
        }
        Ok((draft, backend))
    }

    /// Reports the gaps that may be losses. `policy` is the topic's `cleanup.policy`, if it is known.
    fn explain_gaps(
        &self,
        context: &Context<'_>,
        partition: &Partition<'_>,
        policy: Option<&str>,
        draft: &mut Draft,
    ) {
        let dir = partition.files.dir;
        let first_log = partition.files.offsets(FileKind::Log).first().copied();
        let is_zookeeper = context.config.as_ref().is_some_and(ConfigResolver::is_zookeeper_dir);
        let unexplained = (partition.report.findings.iter())
            .filter(|finding| (finding.problem, finding.severity) == (Problem::OffsetGap, Severity::Warning));
        let advice = format!("; to decide, {}", self.sources.advice());
        for gap in unexplained.filter_map(|finding| finding.offsets.clone()) {
            let (cause, next) = match (first_log.filter(|first| *first <= gap.start), policy) {
                (None, _) if partition.is_local => {
                    let message =
                        "these records are lost unless retention removed them; the log starts after them";
                    draft.range(StepKind::Rebuild, dir, gap, message);
                    continue;
                }
                (None, _) => ("retention or tiered storage removed them", ""),
                (_, Some(_)) => ("compaction removed them", ""),
                _ if is_zookeeper => (
                    "the topic is compacted",
                    "; to decide, look up its cleanup.policy with kafka-configs.sh",
                ),
                _ => ("the topic is compacted", &*advice),
            };
            let message =
                format!("these records are lost unless {cause}, and the gap is left as it is{next}");
            draft.range(StepKind::Advice, dir, gap, message);
        }
    }

    /// Restores missing or unreadable topic ids. A valid but different id may belong to an older topic, so it is only reported.
    fn topic_ids(&self, context: &Context<'_>) -> Result<Draft> {
        let (names, root) = (self.backend.names(), &context.scope.root);
        let read = |dir: &Path| {
            let bytes = names.read(&dir.join(PartitionMetadata::FILE_NAME), SIDE_FILE_MAX).ok()??;
            Some(partition_metadata(&bytes).map(|metadata| metadata.topic_id))
        };
        let mut ids: BTreeMap<String, BTreeSet<[u8; 16]>> = BTreeMap::new();
        let mut witnesses: BTreeMap<[u8; 16], usize> = BTreeMap::new();
        let others = self.other_dirs.iter().filter_map(|dir| Some((dir, names.list(dir).ok()?)));
        for (dir, entries) in [(root, names.list(root)?)].into_iter().chain(others) {
            for entry in entries {
                if let Some(Ok((partition, DirKind::Current))) = entry.name.to_str().map(parse_dir_name)
                    && let Some(Ok(id)) = read(&dir.join(&entry.name))
                {
                    ids.entry(partition.topic).or_default().insert(id.to_bytes());
                    *witnesses.entry(id.to_bytes()).or_default() += 1;
                }
            }
        }
        // A KRaft node may have other directories that contradict this one.
        let meta = names.read(&root.join(MetaProperties::FILE_NAME), SIDE_FILE_MAX).ok().flatten();
        let is_kraft = meta
            .is_some_and(|bytes| MetaProperties::parse(&bytes).is_ok_and(|meta| meta.directory_id.is_some()));
        let sees_node = !is_kraft || self.sources.server_properties.is_some() || !self.other_dirs.is_empty();
        let cluster = std::cell::LazyCell::new(|| {
            ClusterMetadata::read(&*self.backend, self.sources.metadata_dir.as_ref().unwrap_or(root))
                .ok()
                .flatten()
                .filter(|metadata| metadata.skipped.is_none())
        });
        let mut draft = Draft::default();
        if let Some(Err(shared)) = context.config.as_ref().map(|config| config.check_unique_ids(root)) {
            draft.note(StepKind::Refused, root, shared.to_string());
        }
        for (dir, TopicPartition { topic, .. }, _) in &context.scope.partitions {
            let (path, siblings) = (dir.join(PartitionMetadata::FILE_NAME), ids.get(topic));
            let assigned = || {
                cluster
                    .as_ref()?
                    .topic_id(topic)
                    .filter(|_| context.config.as_ref().is_none_or(|config| config.is_broker_topic(topic)))
            };
            let own = context.config.as_ref().and_then(|config| config.required_id(topic));
            let known = || {
                let agreed = siblings
                    .filter(|ids| ids.len() == 1)
                    .and_then(|ids| ids.first())
                    .filter(|id| sees_node || witnesses[*id] > 1)
                    .filter(|id| ids.values().filter(|of_topic| of_topic.contains(*id)).count() == 1)
                    .map(|id| Uuid::from_bytes(*id));
                own.or_else(|| cluster.as_ref()?.topic_id(topic)).or(agreed)
            };
            match read(dir) {
                None if siblings.is_none() && assigned().is_none() => {}
                Some(Err(_)) if self.keeps_newer(context, &path, &mut draft) => {}
                None | Some(Err(_)) => match known() {
                    Some(id) => draft.replace(path, PartitionMetadata::new(id).to_bytes(), format!("restore the topic id {id}")),
                    None if siblings.is_none() && (topic == CLUSTER_METADATA_TOPIC || context.config.as_ref().is_some_and(|config| !config.is_broker_dir())) => {
                        draft.set_aside(path, "it is damaged and not required");
                    }
                    None if context.config.as_ref().is_some_and(ConfigResolver::is_zookeeper_dir) => {
                        draft.set_aside(path, "it is damaged, and a ZooKeeper broker gets the topic id from its controller");
                    }
                    None => draft.note(StepKind::Refused, &path, format!("the topic id is unknown, and a broker discards a partition without one; {}, or copy this file from another replica", self.sources.advice())),
                },
                Some(Ok(id)) if assigned().is_some_and(|assigned| assigned != id) => {
                    draft.note(StepKind::Refused, &path, "the metadata log has another id for this topic, so a broker sets the folder aside; if it is not from a deleted topic, empty this file and repair again");
                }
                Some(Ok(id)) if own.is_some_and(|own| manifest::is_damaged_copy(id, own)) => {
                    let id = own.unwrap_or(id);
                    draft.replace(path, PartitionMetadata::new(id).to_bytes(), format!("restore the topic id {id}"));
                }
                Some(Ok(id)) if siblings.is_some_and(|ids| ids.len() > 1) && known() != Some(id) => {
                    draft.note(StepKind::Refused, &path, "the topic's partitions have different ids; if this folder is not from a deleted topic, empty this file and repair again");
                }
                _ => {}
            }
        }
        Ok(draft)
    }
}

/// Plans as much of a partition's repair as fits on `disk`, and returns it with its result.
fn plan_within_space(
    disk: &dyn Backend,
    context: &Context<'_>,
    id: &TopicPartition,
    partition: &mut Partition<'_>,
) -> Result<(Draft, Repaired)> {
    let root = &context.scope.root;
    let backend = partition.files.backend;
    let largest = partition.files.sizes.values().copied().max();

    // A log opens with damage, but not without its claimed offsets.
    if check_space(disk, root, largest).is_err()
        && (partition.resumed || !context.snapshot.partition_losses(backend, id)?.is_empty())
    {
        partition.room = Room::Ends;
    }
    let (draft, result) = partition.plan()?;
    check_space(disk, root, draft.copies.iter().copied().max())?;

    let new_bytes: u64 = draft.actions.iter().map(Action::new_bytes).sum();
    let fits = new_bytes <= FROM_RESERVE_MAX
        || disk.names().available_space(root).is_none_or(|free| free > new_bytes);
    if fits || !context.replay.deferred.contains(id) {
        return Ok((draft, result));
    }

    partition.room = Room::EmptyBatches;
    partition.plan()
}

/// Plans to set aside the inputs of a compaction that a plain copy of a store has next to its result.
fn plan_superseded(context: &Context<'_>, files: &Files<'_>, id: &TopicPartition) -> Result<Draft> {
    let mut draft = Draft::default();
    if !context.snapshot.stored.manifest.is_store {
        return Ok(draft);
    }

    let logs = files.sizes.iter().filter(|((_, kind), _)| *kind == FileKind::Log);
    let sizes = Vec::from_iter(logs.map(|(&(base, _), &size)| (base, size)));
    let claims = context.snapshot.claim(id).and_then(|claim| claim.segments.as_deref()).unwrap_or_default();
    let is_compacted =
        context.config.as_ref().is_some_and(|config| config.partition(id).effective().cleanup_policy.compact);

    let folder = overlap::Folder {
        backend: files.backend,
        path: files.dir,
        claims,
        is_compacted,
        skips_claimed: false,
    };
    for base in folder.superseded(&sizes)? {
        // An index without its segment would look like a loss after an interruption.
        let derived = files.sizes.keys().filter(|&&(offset, kind)| offset == base && kind != FileKind::Log);
        draft.actions.push(Action::Delete(derived.map(|&(_, kind)| files.path(base, kind)).collect()));
        draft.set_aside(files.path(base, FileKind::Log), "it was merged into an earlier segment");
    }
    Ok(draft)
}

/// Removes the `replayed` offsets from a loss at the end of a log, and returns whether any of it remains.
fn is_lost_despite(step: &mut Step, replayed: &Range<Offset>) -> bool {
    let Some(offsets) = &mut step.offsets else { return false };
    if replayed.contains(&offsets.start) {
        offsets.start = replayed.end;
    }
    offsets.start < offsets.end
}

/// Refuses a metadata log whose intact files fail to replay.
fn check_metadata_replay(backend: &dyn Backend, dir: &Path, draft: &mut Draft) -> Result<()> {
    if let Err(error) = NodeAssignment::read(backend, parent(dir), -1) {
        let Error::Newer { path, source, .. } = error else {
            return refuse(dir, format!("the metadata log cannot be replayed: {error}; {RESTORE_METADATA}"));
        };
        draft.note(
            StepKind::Advice,
            &path,
            format!("{source}; the replay of the metadata log was not checked"),
        );
    }
    Ok(())
}

/// Refuses the findings that cannot be repaired, and sets aside the files with invalid names.
fn triage(report: &Report, dir: &Path, id: &TopicPartition, draft: &mut Draft) -> Result<()> {
    for finding in &report.findings {
        match finding.problem {
            Problem::Unreadable => return refuse(&finding.path, &finding.message),
            Problem::MissingLog if finding.path == dir && id.topic == CLUSTER_METADATA_TOPIC => {
                return refuse(dir, format!("{}; {RESTORE_METADATA}", finding.message));
            }
            _ if finding.path.extension().is_some_and(|extension| extension == "checkpoint") => {
                return refuse(
                    &finding.path,
                    "a metadata snapshot cannot be rebuilt; restore it, move it away if the log still starts at offset 0, or move the folder away so that the node fetches it from a healthy controller",
                );
            }
            Problem::FileName if finding.severity == Severity::Error && parent(&finding.path) == dir => {
                draft.set_aside(finding.path.clone(), &finding.message);
            }
            Problem::Content if finding.path.ends_with(own_files::SETTINGS) => {
                draft.set_aside(finding.path.clone(), "it is damaged; open the log with its settings again");
            }
            _ => {}
        }
    }
    Ok(())
}

/// Explains the effect of lost records on a compacted or replicated topic.
fn advise_on_loss(
    context: &Context<'_>,
    dir: &Path,
    id: &TopicPartition,
    is_compacted: bool,
    draft: &mut Draft,
) {
    if id.is_internal() || is_compacted {
        draft.note(
            StepKind::Advice,
            dir,
            "the topic is compacted: keys in the lost records revert to older values or disappear",
        );
    }
    if id.topic != CLUSTER_METADATA_TOPIC
        && context.config.as_ref().is_none_or(|config| config.is_broker_topic(&id.topic))
    {
        draft.note(StepKind::Advice, dir, REPLICATE);
    }
}
