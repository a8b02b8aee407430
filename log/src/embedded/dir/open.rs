//! Opening a data directory as a store, and building the store's state from its files.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use super::manifest::{claim_topics, withdraw_journal_claim};
use crate::kafka::dir::open::LockedDir;
use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::HIGH_WATERMARKS;
use kseg_format::{TopicPartition, Uuid};
use kseg_io_backends::internal::DirAnchor;
use kseg_io_backends::{Backend, Entry, Kind};

use super::DirStore;
use super::repairer::Repairer;
use super::replay::ReplayRepair;
use crate::embedded::dir_shared::SharedStore;
use crate::embedded::journal::SharedJournal;
use crate::error::Result;
use crate::file_limits;
use crate::files::dir_lock;
use crate::files::manifest::{Condition, ManifestWriter, Stored};
use crate::inspect::read_only::remains::Inspector;
use crate::inspect::read_only::snapshot::KeptFiles;
use crate::inspect::read_only::snapshot::{DirSnapshot, DirState};
use crate::kafka::config::has_broker_files;
use crate::kafka::dir::checkpoints::CheckpointedOffsets;
use crate::kafka::dir::open::{Opening, Seized};
use crate::kafka::dir::{LogDir, LogDirOptions};
use crate::kafka::dir_shared::DirShared;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::settings::DirSettings;
use crate::own_files::PENDING_PREFIX;
use crate::own_files::{BACKUP_STAGING, MANIFEST, STATE, STORE_ID, TOPICS};
use crate::runtime::background_error::BackgroundErrors;
use crate::runtime::removals::Removals;
use crate::sync::Mutex;

impl LogDir {
    /// See [`StoreDir::open`](crate::embedded::store_api::StoreDir::open).
    pub(crate) fn open_for_store(
        path: &Path,
        mut options: LogDirOptions,
        repairer: Option<&'static dyn Repairer>,
        repair_backend: Option<&Arc<dyn Backend>>,
    ) -> Result<LogDir> {
        let mut opening = Opening::new(Mode::Store, &mut options);
        opening.recovery.repairer = repairer;
        let locked = LogDir::prepare_with(path, options, opening, dir_lock::lock)?;

        let repair =
            repairer.zip(repair_backend).map(|(repairer, backend)| ReplayRepair { repairer, backend });
        let lacks_room = repair.is_some() && locked.0.lacks_room_for_replay()?;
        locked.begin_with(repair.filter(|_| lacks_room))
    }

    /// See [`StoreDir::open_closed`](crate::embedded::store_api::StoreDir::open_closed).
    pub(crate) fn open_closed_store(
        path: &Path,
        mut options: LogDirOptions,
        repairer: &'static dyn Repairer,
        on_lock: impl FnOnce(&[Entry]),
    ) -> Option<Result<LogDir>> {
        // The lock must not create its file in another kind of directory.
        options.backend.names().stat(&path.join(STORE_ID)).ok()??;
        options.backend.check_dir(path).ok()?;

        let mut opening = Opening::new(Mode::Store, &mut options);
        opening.recovery.repairer = Some(repairer);
        let seized = Seized::new(path, options, dir_lock::lock).ok()?;
        let LogDirOptions { backend, journal_bytes, .. } = &seized.options;
        let journal_bytes = SharedJournal::resumed_size_max(*journal_bytes);
        let (snapshot, kept) = DirSnapshot::read_closed(backend, path, journal_bytes)?;
        if snapshot.has_file(BACKUP_STAGING) {
            return None;
        }

        on_lock(snapshot.entries().ok()?);
        let locked = seized.prepare(snapshot, Some(kept), opening).ok()?;
        let has_own_defaults = locked.config().lock().saved.defaults.contains_key("retention.ms");
        has_own_defaults.then(|| locked.begin_with(None))
    }

    /// See [`open_for_tool`](crate::embedded::store_api::open_for_tool).
    pub(crate) fn open_protected(path: &Path, options: LogDirOptions) -> Result<LogDir> {
        LogDir::prepare_protected(path, options)?.begin()
    }

    /// See [`open_preview`](crate::embedded::store_api::open_preview).
    pub(crate) fn open_preview(path: &Path, options: LogDirOptions) -> Result<LogDir> {
        // From the next step on, the backend keeps one version of the manifest, while a writer can change the topics.
        let backend = &*options.backend;
        let snapshot = DirSnapshot::read(backend, path)?;
        if snapshot.topics().is_ok()
            && let Some(loss) = snapshot.topic_losses(backend)?.into_iter().next()
        {
            return Err(loss.into());
        }
        let earlier = BTreeSet::from_iter(snapshot.folders()?.into_iter().map(|one| one.partition.topic));
        detach_from_writer(&options.backend, path)?;

        let locked = LogDir::prepare_protected(path, options)?;
        let dir = &locked.0;
        let mut config = dir.config.lock();
        let is_later = |topic: &str| snapshot.stored.manifest.is_store && !earlier.contains(topic);
        config.omit_new_topics(&*dir.options.backend, path, is_later)?;
        let claimed =
            dir.shared.store.manifest.read(|manifest| Vec::from_iter(manifest.topics.keys().cloned()));
        claim_topics(dir, &config, &claimed);
        drop(config);

        locked.begin()
    }

    fn prepare_protected(path: &Path, options: LogDirOptions) -> Result<LockedDir> {
        let mut options = LogDirOptions { protect_durable_records: true, sync_before_roll: true, ..options };
        let mut opening = Opening::new(Mode::Replica, &mut options);
        let has = |name| options.backend.names().stat(&path.join(name)).is_ok_and(|stat| stat.is_some());
        opening.starts_watermarks = false;
        // Only a preview gets the lock although a writer has it.
        opening.restores_folders = !dir_lock::is_locked(options.backend.names(), path);
        opening.visits_standalone_logs = !has(TOPICS) && !has(MANIFEST);
        // A standalone log has its own evidence, and would not update a manifest.
        opening.keeps_manifest = !has_standalone_log(&*options.backend, path)?;

        let locked = LogDir::prepare_with(path, options, opening, dir_lock::lock)?;
        locked.check_standalone_logs_are_closed()?;
        Ok(locked)
    }
}

/// Gives a preview its own manifest and an empty journal. It never opens the journal, which a writer may be replacing.
fn detach_from_writer(backend: &Arc<dyn Backend>, root: &Path) -> Result<()> {
    let names = backend.names();
    if let Some(manifest) = file_limits::MANIFEST.read(names, &root.join(MANIFEST))? {
        names.replace(&root.join(MANIFEST), &manifest)?;
    }

    let stored = DirSnapshot::read(&**backend, root)?.stored;
    for (name, empty) in kseg_journal::internal::empty_files() {
        if stored.manifest.is_store {
            names.replace(&root.join(name), &empty)?;
        } else {
            names.remove(&root.join(name))?;
        }
    }
    withdraw_journal_claim(backend, root, stored)
}

fn has_standalone_log(backend: &dyn Backend, path: &Path) -> Result<bool> {
    let names = backend.names();
    if names.stat(path)?.is_none_or(|stat| stat.kind != Kind::Dir) {
        return Ok(false);
    }

    for entry in names.list_names(path)?.iter().filter(|entry| entry.kind == Kind::Dir) {
        // The open of a log reports a folder that cannot be read.
        if let Ok(Some(_)) = names.stat(&path.join(&entry.name).join(STATE)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The contents of the store's files in a directory that is being opened.
pub(crate) struct StoreFiles {
    snapshot: DirSnapshot,
    /// Set if the snapshot has no checkpoints.
    kept: Option<KeptFiles>,
    wants_watermarks: bool,
    trusts_folders: bool,
}

impl StoreFiles {
    pub(crate) fn read(
        backend: &dyn Backend,
        path: &Path,
        mut snapshot: DirSnapshot,
        kept: Option<KeptFiles>,
        opening: Opening,
    ) -> Result<Self> {
        if snapshot.stored.manifest.is_store || (opening.keeps_manifest && !has_broker_files(backend, path)?)
        {
            snapshot = snapshot.assume_store(backend)?;
        }

        let is_only_copy = opening.recovery.role.is_only_copy();
        Ok(StoreFiles {
            wants_watermarks: !is_only_copy
                && (opening.starts_watermarks || snapshot.has_file(HIGH_WATERMARKS)),
            trusts_folders: is_only_copy && snapshot.is_undisturbed(),
            snapshot,
            kept,
        })
    }

    pub(crate) fn snapshot(&self) -> &DirSnapshot {
        &self.snapshot
    }

    /// Adds the ends of the claims to the `offsets` of Kafka's checkpoints, which a store lets lag or does not write.
    pub(crate) fn complete(&self, offsets: &mut CheckpointedOffsets) {
        let Stored { manifest, condition, .. } = &self.snapshot.stored;
        if self.kept.is_some() {
            let ends = manifest.partitions.derive(|_, claim| Some(claim.offsets.end));
            let log_starts = manifest.partitions.derive(|_, claim| {
                let first =
                    claim.segments.iter().flatten().next().map_or(Offset::ZERO, |first| first.offsets.start);
                (claim.offsets.start > first).then_some(claim.offsets.start)
            });
            *offsets =
                CheckpointedOffsets { recovery_points: ends.clone(), log_starts, high_watermarks: ends };
            return;
        }

        let is_final = self.snapshot.is_closed() && *condition == Condition::Current;
        let lacks_watermarks = !self.snapshot.has_file(HIGH_WATERMARKS);
        for (partition, claim) in &manifest.partitions {
            if is_final && claim.segments.is_some() && !manifest.unresolved.contains_key(partition) {
                let point = offsets.recovery_points.entry(partition.clone()).or_default();
                *point = claim.offsets.end.max(*point);
            }
            if lacks_watermarks {
                offsets.high_watermarks.insert(partition.clone(), claim.offsets.end);
            }
        }
    }

    /// Returns the topic id of a partition whose folder need not be read.
    pub(crate) fn known_id(&self, partition: &TopicPartition) -> Option<Uuid> {
        if self.trusts_folders { self.snapshot.stored.manifest.claimed_id(partition) } else { None }
    }

    /// Returns the store's state of the directory, and the state that its journal and logs share.
    pub(crate) fn into_state(
        self,
        options: &LogDirOptions,
        path: &Path,
        (anchor, removals): (DirAnchor, Arc<Removals>),
        inspector: Inspector,
        settings: DirSettings,
        errors: &BackgroundErrors,
    ) -> (DirStore, Arc<DirShared>) {
        let StoreFiles { snapshot, kept, wants_watermarks, trusts_folders } = self;
        let was_current = snapshot.stored.condition == Condition::Current;
        let had_damaged_manifest = snapshot.manifest_damage().is_some();
        let had_cleared_manifest = snapshot.stored.condition == Condition::Cleared;
        let had_altered_topics = snapshot.has_altered_topics();
        let had_journal = kseg_journal::internal::FILE_NAMES.iter().any(|name| snapshot.has_file(name));
        let was_live_copy = snapshot.state == DirState::CopyOfOpen;
        let (identity, modified) = (snapshot.identity(), snapshot.modified_ns());
        let is_parked = |entry: &Entry| entry.name.as_encoded_bytes().starts_with(PENDING_PREFIX.as_bytes());
        let may_have_parked = (had_journal && !snapshot.has_spent_journal)
            || snapshot.entries().unwrap_or_default().iter().any(is_parked);
        let (manifest_file, kept_journal) = kept.map(|kept| (kept.manifest, kept.journal)).unzip();
        let was_undisturbed = snapshot.is_undisturbed();
        let DirSnapshot { has_spent_journal, may_have_had_journal, overview, .. } = snapshot;
        let is_closed = snapshot.is_closed();
        let manifest = ManifestWriter::new(options.backend.clone(), path, snapshot.into_stored(), is_closed)
            .with_file(manifest_file);
        let manifest = Arc::new(if settings.mode == Mode::Unreplicated {
            manifest.with_spare_space()
        } else {
            manifest
        });
        let is_store = manifest.is_store();
        let files = SharedStore::new(manifest);
        let shared = Arc::new(DirShared::new(path, anchor, removals, inspector, settings, is_store, files));

        let journal = SharedJournal::new(
            options.backend.clone(),
            path,
            options.scheduler.clone(),
            shared.clone(),
            errors.clone(),
        );
        if let Some(kept) = kept_journal {
            journal.continue_with(kept);
        }

        let store = DirStore {
            may_have_parked,
            modified,
            had_damaged_manifest,
            had_cleared_manifest,
            had_altered_topics,
            had_journal,
            may_have_had_journal,
            was_current,
            has_spent_journal,
            was_undisturbed,
            wants_watermarks,
            identity,
            was_live_copy,
            trusts_folders,
            overview,
            upkeep: Mutex::default(),
            journal,
            resume_size: Mutex::new(0),
            untouched: Mutex::default(),
            new_folders: Mutex::default(),
            compared: Mutex::default(),
            left_over: Mutex::default(),
            postponed: Mutex::default(),
            journal_losses: Vec::new(),
        };
        (store, shared)
    }
}
