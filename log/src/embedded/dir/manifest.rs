//! Checking a store against its manifest when it is opened, and keeping the claims about its topics up to date.

use std::path::Path;
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::HIGH_WATERMARKS;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Entry;
use kseg_io_backends::{Backend, Kind};
use kseg_journal::Journal;
use kseg_segment::{FileKind, Suffix, file_name};

use super::close::stores_watermarks;
use super::new_topics::sync_new_folders;
use crate::embedded::dir_shared::resume::ClosedLog;
use crate::embedded::journal::claim::After;
use crate::error::{Error, Result};
use crate::files::config::topic_lines::TopicLines;
use crate::files::legacy;
use crate::files::manifest::{Change, Manifest, ManifestWriter, PartitionClaim, Stored, TopicClaim};
use crate::files::parked;
use crate::inspect::read_only::journal::PendingFile;
use crate::inspect::read_only::losses::{self, Loss, LossKind, REMEDY};
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::kafka::config::ConfigResolver;
use crate::kafka::dir::{DirInner, LogDir};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::policy::OnGap;
use crate::kafka::partition::Log;
use crate::own_files::{MANIFEST, OLD_RESUME_POINTS, TOPICS};

impl LogDir {
    /// See [`forget_journal`](crate::embedded::store_api::forget_journal).
    pub(crate) fn forget_journal(backend: &Arc<dyn Backend>, root: &Path) -> Result<()> {
        let stored = DirSnapshot::read(&**backend, root)?.stored;
        // The files show that no journal is lost if the manifest is.
        let needs_files = stored.manifest.is_store && kseg_journal::exists(&**backend, root)?;

        withdraw_journal_claim(backend, root, stored)?;
        kseg_journal::remove(&**backend, root)?;

        if needs_files {
            Journal::create(backend.clone(), root, 0)?;
        }
        Ok(())
    }
}

/// Removes the claim to a journal from the `stored` manifest in `root`.
pub(super) fn withdraw_journal_claim(backend: &Arc<dyn Backend>, root: &Path, stored: Stored) -> Result<()> {
    if stored.manifest.journal.is_some() {
        ManifestWriter::new(backend.clone(), root, stored, false).withdraw(Change::Journal(None))?;
    }
    Ok(())
}

impl DirInner {
    /// Returns the partitions that must exist, with their last durable state.
    pub(crate) fn claimed_logs(&self) -> Vec<(TopicPartition, ClosedLog)> {
        self.shared.store.manifest.read(|manifest| {
            let claims = manifest.partitions.iter();
            claims.map(|(partition, claim)| (partition.clone(), ClosedLog::claimed(claim))).collect()
        })
    }

    pub(crate) fn manifest_warning(&self) -> Option<String> {
        let path = self.path.join(MANIFEST);
        let cause = "the file was missing, damaged or an older copy; rebuilt it from the checkpoints";
        self.store.had_damaged_manifest.then(|| format!("{}: {cause}", path.display()))
    }

    /// Names the topics that have only folders, if the manifest cannot show whether they had an entry.
    pub(crate) fn entry_warnings(&self) -> Vec<String> {
        if !self.store.had_damaged_manifest && !self.store.had_cleared_manifest {
            return Vec::new();
        }

        let config = self.config.lock();
        let mut names = Vec::from_iter(config.partitions().into_iter().map(|partition| partition.topic));
        names.dedup();
        names.retain(|name| config.is_broker_topic(name));

        let describe =
            |name| format!("topic {name} has no entry in {TOPICS}; if it had settings, set them again");
        names.into_iter().map(describe).collect()
    }

    /// Fails if the store has lost the entry of a topic.
    pub(crate) fn check_topics(&self) -> Result<()> {
        let config = self.config.lock();
        let manifest = &self.shared.store.manifest;
        let lost = manifest.read(|manifest| {
            losses::of_topics(&self.path, manifest, &config.topics, self.store.had_altered_topics)
        });
        lost.into_iter().next().map_or(Ok(()), |loss| Err(loss.into()))
    }

    /// Returns the loss of the store's journal, which can affect any partition.
    pub(crate) fn journal_loss(&self) -> Result<Option<Loss>> {
        let backend = &*self.options.backend;
        if self.store.has_spent_journal {
            return Ok(None);
        }
        if self.store.may_have_had_journal {
            return losses::of_unclaimed_journal(backend, &self.path);
        }
        self.shared.store.manifest.read(|manifest| losses::of_journal(backend, &self.path, manifest))
    }

    /// Records what another writer, or an interrupted call, may have changed.
    fn renew_claims(&self, config: &ConfigResolver) -> Result<()> {
        let manifest = &self.shared.store.manifest;
        let stale = |manifest: &Manifest| {
            let is_claimed =
                |name, topic| manifest.topics.get(name).and_then(TopicClaim::exact) == Some(topic);
            let unclaimed = config.topics.0.iter().filter(|&(name, topic)| !is_claimed(name, topic));
            let unknown = manifest.topics.iter().filter(|(_, claim)| claim.exact().is_none());
            Vec::from_iter(unclaimed.map(|(name, _)| name).chain(unknown.map(|(name, _)| name)).cloned())
        };
        if self.store.overview.is_none() {
            claim_topics(self, config, &manifest.read(stale));
        }

        // The replay of a repair needs the offsets that a lost journal had.
        if !self.store.had_journal && self.journal_loss()?.is_none() {
            manifest.record([Change::Journal(None)]);
        }

        let identity = (!self.store.was_live_copy).then_some(Change::Identity(self.store.identity));
        let watermarks = self.store.wants_watermarks.then_some(Change::Watermarks(true));
        manifest.record([Change::Visitor(None)].into_iter().chain(identity).chain(watermarks));
        Ok(())
    }

    /// Writes the manifest's sequence number to `kseg-topics.json`, so that no earlier manifest passes for the current one.
    fn store_sequence(&self, config: &mut ConfigResolver) -> Result<()> {
        /// Below this free space, a full disk needs its reserve more than a new number.
        const SPACE_MIN: u64 = 1 << 20;

        let backend = &*self.options.backend;
        let is_full = || backend.names().available_space(&self.path).is_some_and(|free| free < SPACE_MIN);
        let is_postponed = match config.change_log.has_topics_file() {
            true => config.change_log.manifest_sequence.is_some() && is_full(),
            // A store creates each topic before its logs. Other writers can have logs without any topic.
            false => self.shared.settings.recovery_mode().role == Mode::Store && !self.has_folders()?,
        };

        self.note_sequence(config);
        if is_postponed {
            return Ok(());
        }

        sync_new_folders(self, config)?;
        let ConfigResolver { topics, change_log, saved, .. } = config;
        change_log.rewrite_if_space(backend, &self.path, topics, saved)
    }

    /// Passes the manifest's sequence number to the next write of topics.
    fn note_sequence(&self, config: &mut ConfigResolver) {
        let sequence = &mut config.change_log.manifest_sequence;
        *sequence = self.shared.store.manifest.durable_sequence().max(*sequence);
    }

    /// Removes the checkpoint of high watermarks unless the logs need it, so that a new one shows a broker's visit.
    fn remove_watermarks(&self) -> Result<()> {
        if self.store.wants_watermarks {
            return Ok(());
        }

        // A killed process may have removed the file without a sync.
        let names = self.options.backend.names();
        if names.remove(&self.path.join(HIGH_WATERMARKS))? || stores_watermarks(self) {
            names.sync_dir(&self.path)?;
        }
        self.shared.store.manifest.record([Change::Watermarks(false)]);
        Ok(())
    }

    fn has_folders(&self) -> Result<bool> {
        let entries = self.options.backend.names().list_names(&self.path)?;
        Ok(entries.iter().any(|entry| entry.kind == Kind::Dir))
    }

    pub(super) fn is_claimed(&self, partition: &TopicPartition) -> bool {
        self.shared.store.manifest.read(|manifest| manifest.partitions.contains_key(partition))
    }

    /// Records that a partition of a store cannot be opened, and that journalled records up to `end` wait for it.
    pub(super) fn mark_unresolved(&self, partition: &TopicPartition, end: Offset) {
        let manifest = &self.shared.store.manifest;
        if !manifest.is_store() {
            return;
        }
        if !self.is_claimed(partition) {
            manifest.record([Change::Partition(partition.clone(), PartitionClaim::default())]);
        }
        manifest.record([Change::Unresolved(partition.clone(), end)]);
    }

    /// Fails if a log has lost its first segments before the manifest claimed them, and then claims them.
    ///
    /// The first roll makes the name of its segment durable, so a power loss cannot explain this. Call it before opening the log,
    /// which removes the evidence.
    ///
    /// A truncation inside the batch of the log start withdraws the whole claim. Its pending file then has that start.
    pub(super) fn check_unclaimed_start(
        &self,
        partition: &TopicPartition,
        claim: &PartitionClaim,
        known_start: Offset,
    ) -> Result<()> {
        /// No segment has this size, so a file that is put back is read.
        const UNKNOWN_SIZE: u64 = 1 << 32;

        let backend = &*self.options.backend;
        let manifest = &self.shared.store.manifest;
        if !claim.offsets.is_empty() || !manifest.read(|manifest| manifest.is_gapless(partition, claim)) {
            return Ok(());
        }

        let folder = self.folder(partition);
        let start = match claim.segments {
            Some(_) => Some(claim.offsets.end),
            None => PendingFile::read(backend, &folder)?.map(|pending| pending.coverage.offsets().start),
        };
        let Some(start) = start else { return Ok(()) };
        let lost = losses::before_first_segment(backend, &folder, start.max(known_start))?;
        let Some(lost) = lost else { return Ok(()) };

        let claim = PartitionClaim::of_files(lost.clone(), &[(lost.start, UNKNOWN_SIZE)]);
        manifest.record([
            Change::Partition(partition.clone(), claim),
            Change::Unresolved(partition.clone(), Offset::ZERO),
        ]);
        manifest.sync_if_space()?;

        let path = folder.join(file_name(lost.start, FileKind::Log, Suffix::None));
        Err(Loss { path, offsets: lost, kind: LossKind::Segment }.into())
    }

    /// Replaces the `claim` about a log that has just been opened, unless recovery has removed claimed records.
    pub(super) fn adopt_log(&self, log: &Log, claim: Option<&PartitionClaim>, on_gap: OnGap) -> Result<()> {
        let end = log.log_end_offset();
        let known = match on_gap {
            OnGap::Truncate => claim.map(|claim| claim.offsets.end),
            OnGap::Wait | OnGap::Fill => {
                self.shared.store.manifest.read(|manifest| manifest.known_end(log.partition()))
            }
        };
        if let Some(known) = known.filter(|&known| end < known) {
            log.abandon();
            let report = log.load_report().to_string().replace('\n', "; ");
            let cause = format!("offsets {end} to {} are lost; {report}{REMEDY}", known.get() - 1);
            return Err(Error::Lost { path: log.dir().to_owned(), cause });
        }

        if let Some(claim) = log.inner.recorder.claim() {
            claim.start(&log.inner);
        }
        Ok(())
    }

    /// Records the current offsets of the open logs, without a sync.
    pub(crate) fn catch_up_claims(&self) {
        for (_, log) in self.open_logs() {
            log.inner.recorder.catch_up(&log.inner);
        }
    }
}

/// Marks a store as open, and brings its manifest up to date. Call it before any other file changes.
///
/// This takes no sync if the files are as a close has left them. The [first change](crate::kafka::dir_shared::DirShared::begin_changes) then does.
pub(crate) fn begin_manifest(dir: &DirInner) -> Result<()> {
    let names = dir.options.backend.names();
    let manifest = &dir.shared.store.manifest;
    manifest.reopen()?;

    let old_points =
        if dir.store.was_undisturbed { None } else { legacy::read_resume_file(names, &dir.path)? };
    let has_old_points = old_points.is_some();
    manifest.record(old_points.map(|rows| Change::ResumePoints(rows.into())));

    if let Some(warning) = dir.manifest_warning() {
        dir.warn(warning);
    }

    let mut config = dir.config.lock();
    if manifest.is_store() {
        dir.renew_claims(&config)?;
    }

    let has_sequence = config.change_log.manifest_sequence.is_some();
    let is_intact = dir.store.was_undisturbed && dir.damaged_checkpoints.is_empty() && has_sequence;
    if is_intact && manifest.has_only_extended() && stores_watermarks(dir) == dir.store.wants_watermarks {
        return Ok(());
    }

    if dir.store.was_current && !has_old_points {
        manifest.sync_reopening()?;
    } else if manifest.is_store() || has_old_points {
        // The old claims must not apply again once the signs of a visit are gone.
        manifest.sync_before_removal()?;
    }
    if has_old_points {
        names.remove(&dir.path.join(OLD_RESUME_POINTS))?;
        names.sync_dir(&dir.path)?;
    }

    if manifest.is_store() {
        dir.store_sequence(&mut config)?;
        dir.remove_watermarks()?;
    }
    Ok(())
}

/// Returns the claim about a partition, or fails if its folder lacks claimed records. Changes no segment.
///
/// Forgets the `listed` entries of the folder if it adds one.
pub(crate) fn check_claim(
    dir: &DirInner,
    partition: &TopicPartition,
    listed: &mut Option<Vec<Entry>>,
) -> Result<Option<PartitionClaim>> {
    let manifest = &dir.shared.store.manifest;
    if !manifest.is_store() {
        return Ok(None);
    }
    let backend = &*dir.options.backend;
    let claim = manifest.read(|manifest| manifest.partitions.get(partition).cloned());
    let id = if dir.store.may_have_parked { dir.config.lock().required_id(&partition.topic) } else { None };

    let end = manifest.read(|manifest| manifest.known_end(partition));
    let is_final = dir.clean && dir.store.was_current && !dir.store.compared.lock().contains(partition);
    let losses = losses::of_partition(
        backend,
        &dir.path,
        partition,
        id,
        (claim.as_ref(), is_final),
        end,
        listed.as_deref(),
    )?;
    for loss in losses {
        match (&loss.kind, id) {
            (LossKind::Pending, Some(id)) => {
                *listed = None;
                parked::deliver(backend, &dir.path, partition, id)?;
            }
            _ => {
                dir.mark_unresolved(partition, Offset::ZERO);
                return Err(loss.into());
            }
        }
    }
    Ok(claim)
}

/// Fails if a topic that was never registered has lost a folder. A new topic would reuse its offsets.
pub(crate) fn check_name_is_free(dir: &DirInner, topic: &str) -> Result<()> {
    let claimed = dir.shared.store.manifest.read(|manifest| match manifest.topics.contains_key(topic) {
        true => Vec::new(),
        false => manifest.partitions_of(topic),
    });
    claimed.iter().try_for_each(|partition| check_claim(dir, partition, &mut None).map(drop))
}

/// Durably withdraws the claim to a topic's entry before that entry changes.
pub(crate) fn withdraw_topic(dir: &DirInner, config: &mut ConfigResolver, name: &str) -> Result<()> {
    let manifest = &dir.shared.store.manifest;
    match manifest.read(|manifest| manifest.topics.get(name).map(TopicClaim::id)) {
        Some(id) => manifest.withdraw(Change::Topic(name.to_owned(), TopicClaim::Unknown(id)))?,
        None => dir.shared.begin_changes()?,
    }

    // An older or damaged manifest must not bring back the claim.
    dir.note_sequence(config);
    Ok(())
}

/// Claims the durable entries of the named topics, and records the deletion of the topics that they replace.
///
/// Also records whether the entries depend on `kseg-topics.changes`.
pub(crate) fn claim_topics(dir: &DirInner, config: &ConfigResolver, names: &[String]) {
    let manifest = &dir.shared.store.manifest;
    if !manifest.is_store() {
        return;
    }

    let log = &config.change_log;
    let listed = (!log.is_journalled()).then(|| Change::TopicLines(TopicLines::default()));
    manifest
        .record(listed.into_iter().chain([Change::OutdatedTopics(log.has_lines().then(|| log.checksum()))]));
    for name in names {
        let current = config.topics.0.get(name);
        let claimed = manifest.read(|manifest| manifest.topics.get(name).map(TopicClaim::id));
        if claimed.is_some() && claimed != current.map(|topic| topic.id) {
            manifest.record([Change::DeleteTopic(name.clone())]);
        }
        let claim = current.map(|topic| Change::Topic(name.clone(), TopicClaim::Exact(topic.clone())));
        // The manifest has the line of such a topic.
        if claimed.is_none() && log.created.contains(name) {
            manifest.record_later(claim)
        } else {
            manifest.record(claim)
        }
    }
}

/// Durably records the deletion of a topic, and removes the pending files of its lost folders.
pub(crate) fn record_deletion(dir: &DirInner, name: &str) -> Result<()> {
    let manifest = &dir.shared.store.manifest;
    if !manifest.is_store() {
        return Ok(());
    }

    let config = dir.config.lock();
    let id = config.required_id(name);
    let mut lost = manifest.read(|manifest| manifest.partitions_of(name));
    lost.retain(|partition| config.folder_id(partition).is_none());
    drop(config);

    manifest.withdraw(Change::DeleteTopic(name.to_owned()))?;
    for path in lost.iter().filter_map(|partition| Some(parked::path(&dir.path, id?, partition.partition))) {
        dir.options.backend.names().remove(&path)?;
    }
    Ok(())
}

/// Records the current offsets of the open logs and of the journal, and syncs the manifest of a store.
pub(crate) fn checkpoint_manifest(dir: &DirInner) -> Result<()> {
    if !dir.shared.store.manifest.is_store() {
        return Ok(());
    }

    dir.catch_up_claims();
    dir.store.journal.claim_progress(After::Checkpoint);
    dir.track_health(dir.shared.store.manifest.move_losses_to_front())?;
    dir.track_health(dir.shared.store.manifest.sync_if_space())
}
