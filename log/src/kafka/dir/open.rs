//! Opening a data directory: taking its lock and reading its checkpoints and clean shutdown marker.
//!
//! Opening a node handles these leftovers and conflicts:
//!
//! | Condition | Action |
//! |---|---|
//! | A `…-delete` directory | Deleted after `file.delete.delay.ms` |
//! | A `kseg-removing-…` file | The directory that it names is deleted, unless it now has another topic ID. This happens even if startup is then rejected |
//! | A `kseg-deleting-…` file | The topic that it names is deleted from all directories, unless it now has another topic ID |
//! | A `…-future` directory | Left for a broker to resume. kseg deletes it when the partition is deleted or moved again; a move starts a new copy |
//! | A [standalone log](super::standalone) with a partition's name | Left alone and reported. A new data directory is refused |
//! | The files of [another moment](crate::inspect::read_only::left_over), after a copy over the directory | Renamed and reported |
//! | A non-canonical partition number (`t-007`, `t-+7`) | Renamed to `t-7`. If that name exists, it is left in place and reported |
//! | A partition is in two data directories, and one copy contains all records of the other | The redundant copy is renamed to `…-delete` |
//! | A partition is in two data directories, with diverging records or different topic IDs | The partition cannot be opened until you remove one copy or delete the partition. Other partitions open normally |
//! | `__cluster_metadata-0` | Never opened or listed as a partition, and never modified |
//! | `partition.metadata` is unreadable | The partition fails to open, with the file name and parse error. Other partitions open normally |
//! | `partition.metadata` and `kseg-topics.json` have different topic IDs | The partition fails to open |
//! | `partition.metadata` is missing and `kseg-topics.json` has the topic ID | The file is recreated |
//! | Two `kseg-topics.json` files have different IDs for a topic | Startup fails with both paths and IDs |
//! | Two `kseg-topics.json` files disagree on a topic's configuration or partition count, as after a crash during a change | The first directory's configuration and the larger count are written to all directories. The conflict is logged |
//!
//! # Order of the steps
//!
//! All data directories of a node are locked and read before any is modified, so a rejected startup keeps their clean shutdown markers.
//! A standalone log runs only the steps for a partition.
//!
//! ```text
//! lock the directory; read the format version, the manifest and the checkpoints
//!   |
//! remove the clean shutdown marker, or the manifest's record of a close
//!   |
//! replay the journal --------------+
//!   |                              |      for each partition:
//! open the other partitions -------+--->  1. compare its files with the manifest
//!   |                                     2. resolve leftover files
//! store: sync the recovered records       3. check the last segment, or after a crash scan from the recovery point
//!   |                                     4. load the leader epochs and the producer state
//! store: read the consumer positions      5. append the records of its pending file
//!   |
//! store: start the background tasks
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use kseg_format::TopicPartition;
use kseg_format::metadata_files::{CleanShutdown, MetaProperties};
use kseg_io_backends::internal::DirAnchor;
use kseg_io_backends::internal::persist::finish_evictions;
use kseg_io_backends::{Backend, Entry, Held, IoError, Kind, Namespace};
use tracing::{info, warn};

use super::checkpoints::Checkpoints;
use super::folders::{has_partitions, unknown_names};
use super::remove_in_place::{finish_removals, markers};
use super::standalone::StandaloneLogs;
use super::{DirContents, DirInner, LogDir, LogDirOptions, topic_deletion};
use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::files::dir_lock;
use crate::inspect::read_only::remains::Inspector;
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::inspect::read_only::snapshot::KeptFiles;
use crate::kafka::config::ConfigResolver;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::dir_shared::settings::{DirSettings, Phase};
use crate::kafka::topic_name::DirKind;
use crate::own_files::CONFIG;
use crate::runtime::active_calls::ActiveCalls;
use crate::runtime::background_error::BackgroundErrors;
use crate::runtime::removals::Removals;
use crate::runtime::scheduler::DiskScheduler;
use crate::sync::{AtomicU64, Mutex};

/// A function that locks the data directory at a path.
type Lock = fn(&dyn Namespace, &Path) -> Result<Box<dyn Held>, IoError>;

/// The choices of an open that are not among its options.
#[derive(Clone, Copy)]
pub(crate) struct Opening {
    pub(crate) recovery: RecoveryMode,
    /// Whether a directory that is not a broker's gets a manifest of its topics and segments.
    pub(crate) keeps_manifest: bool,
    /// Whether standalone logs with the names of partitions can be opened, as the tool does on request.
    pub(crate) visits_standalone_logs: bool,
    /// Whether a replica's open gives a store a checkpoint of high watermarks. The tool only continues one.
    pub(crate) starts_watermarks: bool,
    /// Whether the folders of topics that only the journal has are completed. A running writer may be deleting them.
    pub(crate) restores_folders: bool,
}

impl Opening {
    /// Returns the choices for `mode`, and completes the `options`.
    pub(crate) fn new(mode: Mode, options: &mut LogDirOptions) -> Opening {
        Opening {
            recovery: options.resolve(mode),
            keeps_manifest: mode.is_only_copy(),
            visits_standalone_logs: false,
            starts_watermarks: true,
            restores_folders: true,
        }
    }
}

/// # Opening a replica's directory
impl LogDir {
    /// Opens and locks a data directory whose logs a leader can fill again, creating it if necessary.
    ///
    /// The logs follow the rules of [`Log::open_replica`](crate::Log::open_replica), and are opened on demand or by
    /// [`load_all`](Self::load_all). [`start_background`](Self::start_background) starts retention and checkpoints.
    ///
    /// A malformed checkpoint is treated as empty, so recovery starts at offset 0 and each log starts at its
    /// first segment. The file is listed in [`damaged_checkpoints`](Self::damaged_checkpoints) and saved as
    /// `<name>.damaged` before it is overwritten.
    ///
    /// If another directory later takes the path, its files are not accessed. See [`DirAnchor`].
    ///
    /// # Errors
    /// - [`Error::Locked`] if the directory is already open in any process.
    /// - [`Error::NotADirectory`] or [`Error::PartitionFolder`] if `path` is a file or a partition directory.
    /// - [`Error::Topics`] if `kseg-topics.json` is malformed.
    /// - [`Error::SharedTopicId`] if two topics have the same id, as after a partition directory was copied.
    /// - [`Error::Metadata`] if the journal is damaged. `kseg repair` replays the rest of it.
    /// - [`Error::Lost`] if a store has lost its journal or the entry of a topic.
    /// - [`Error::InvalidArgument`] if the directory has a later format version.
    /// - [`Error::Newer`] if a checkpoint has the format of a newer Kafka.
    /// - [`Error::Io`] on an I/O failure.
    /// - Those of [`ConfigResolver::read`].
    ///
    /// A failed open leaves the clean shutdown marker in place, unless it failed while removing the marker.
    pub fn open_replica(path: impl AsRef<Path>, options: LogDirOptions) -> Result<LogDir> {
        LogDir::prepare(path.as_ref(), options, Mode::Replica)?.begin()
    }

    /// Runs the first phase of opening: creates, locks and reads the directory without changing its data.
    pub(crate) fn prepare(path: &Path, mut options: LogDirOptions, mode: Mode) -> Result<LockedDir> {
        if mode == Mode::Unreplicated {
            refuse_cluster(&*options.backend, path)?;
        }

        let opening = Opening::new(mode, &mut options);
        LogDir::prepare_with(path, options, opening, dir_lock::lock)
    }

    /// Works like [`prepare`](Self::prepare), and calls `lock` to lock the directory.
    pub(crate) fn prepare_with(
        path: &Path,
        options: LogDirOptions,
        opening: Opening,
        lock: Lock,
    ) -> Result<LockedDir> {
        options.config.validate()?;
        check_or_create(&*options.backend, path)?;
        let seized = Seized::new(path, options, lock)?;
        let snapshot = DirSnapshot::read(&*seized.options.backend, path)?;
        seized.prepare(snapshot, None, opening)
    }
}

/// A directory that is locked.
pub(crate) struct Seized {
    pub(crate) options: LogDirOptions,
    anchor: DirAnchor,
    removals: Arc<Removals>,
    lock: Box<dyn Held>,
}

impl Seized {
    /// Changes nothing, except that `lock` may create its file.
    pub(crate) fn new(path: &Path, mut options: LogDirOptions, lock: Lock) -> Result<Seized> {
        let locked = DirAnchor::lock(&options.backend, path, |backend| lock(backend.names(), path));
        let (anchor, lock) = locked.map_err(Error::of_lock)?;
        options.backend = anchor.wrap(options.backend);
        options.scheduler = DiskScheduler::wrap(options.scheduler, &anchor);
        let removals = Removals::new(&options.backend, &options.scheduler, path, &anchor);
        options.backend = removals.relieve(options.backend);
        Ok(Seized { options, anchor, removals, lock })
    }

    /// Sets aside what does not belong to the directory, and builds its state. A `snapshot` with `kept` files has no checkpoints.
    pub(crate) fn prepare(
        self,
        mut snapshot: DirSnapshot,
        kept: Option<KeptFiles>,
        opening: Opening,
    ) -> Result<LockedDir> {
        let Seized { options, anchor, removals, lock } = self;
        let path = &snapshot.root().to_owned();
        let names = options.backend.names();
        snapshot.check_not_journaled()?;
        if !snapshot.is_closed() {
            finish_evictions(&*options.backend, path)?;
        }
        if snapshot.has_unreadable_journal() {
            snapshot = DirSnapshot::read(&*options.backend, path)?;
        }
        let entries = snapshot.entries()?;
        let unfinished_removals = finish_removals(names, &snapshot)?;
        if markers(entries).next().is_some() {
            snapshot = DirSnapshot::read(&*options.backend, path)?;
        }
        let left_over = hooks::set_aside_if_copied(&*options.backend, &snapshot)?;
        let has_restored =
            opening.restores_folders && hooks::restore_new_folders(&*options.backend, &snapshot)?;
        if has_restored || !left_over.is_empty() {
            snapshot = DirSnapshot::read(&*options.backend, path)?;
        }
        let standalone = StandaloneLogs::find(&*options.backend, &snapshot, opening.visits_standalone_logs)?;
        let (is_closed, broker_epoch) = (snapshot.is_closed(), snapshot.broker_epoch());
        let clean = is_closed || !has_partitions(snapshot.entries()?);
        if !is_closed {
            names.sync_ancestors(path)?;
        }
        let found_deletions = topic_deletion::markers(snapshot.entries()?);
        let (mut checkpoints, mut marks) = Checkpoints::of(&snapshot)?;
        let lacks_checkpoints = kept.is_some();

        let store = hooks::StoreFiles::read(&*options.backend, path, snapshot, kept, opening)?;
        store.complete(&mut marks);
        if lacks_checkpoints {
            checkpoints.assume(&marks);
        }
        let known_id = |partition: &TopicPartition| store.known_id(partition);
        let files = store.snapshot().config_files()?;
        let (sources, defaults) = (&options.sources, &options.config);
        let mut config =
            ConfigResolver::of_files(&*options.backend, path, &files, sources, defaults, known_id)?;
        for partition in standalone.hidden_partitions() {
            config.remove_folder(&partition);
        }

        let entries = store.snapshot().entries()?.to_vec();
        let background_errors = BackgroundErrors::new(options.clock.clone());
        let inspector = Inspector::new(options.backend.clone(), path);
        let settings = DirSettings::new(opening.recovery);
        let (store, shared) =
            store.into_state(&options, path, (anchor, removals), inspector, settings, &background_errors);
        let dir = DirInner {
            damaged_checkpoints: checkpoints.damaged(),
            store,
            compaction: Mutex::new(None),
            marks: Mutex::new(marks),
            config: Mutex::new(config),
            is_broker_dir: false,
            background_run: AtomicU64::new(0),
            found_futures: false,
            warnings: Mutex::new(BTreeSet::new()),
            shared,
            background_errors,
            calls: ActiveCalls::default(),
            stopped: Mutex::new(None),
            path: path.to_path_buf(),
            clean,
            broker_epoch,
            logs: Mutex::new(BTreeMap::new()),
            futures: Mutex::new(BTreeMap::new()),
            opening: Mutex::new(BTreeMap::new()),
            unknown: Vec::new(),
            standalone,
            options,
            duplicates: Mutex::new(BTreeMap::new()),
            unfinished_removals: Mutex::new(unfinished_removals),
            found_deletions,
            unfinished_deletions: Mutex::new(BTreeMap::new()),
            lock: Mutex::new(Some(Arc::new(lock))),
            checkpoints: Mutex::new(checkpoints),
        };
        hooks::after_setting_aside(&dir, &left_over);
        Ok(LockedDir(dir, entries))
    }
}

impl DirInner {
    /// Writes `kseg-config.json` even without settings, so that a copy of the directory replaces any later settings.
    fn ensure_config_file(&self, entries: &[Entry]) -> Result<()> {
        let is_listed = entries.iter().any(|entry| entry.name == CONFIG);
        if is_listed
            || !self.is_only_copy()
            || self.options.backend.names().stat(&self.path.join(CONFIG))?.is_some()
        {
            return Ok(());
        }
        self.config.lock().saved.write(&*self.options.backend, &self.path)
    }
}

/// Fails for a directory of a Kafka cluster, whose newest records may not be committed.
fn refuse_cluster(backend: &dyn Backend, path: &Path) -> Result<()> {
    let is_dir = backend.names().stat(path)?.is_some_and(|stat| stat.kind == Kind::Dir);
    if !is_dir || backend.names().stat(&path.join(MetaProperties::FILE_NAME))?.is_none() {
        return Ok(());
    }

    let cause = "belongs to a Kafka cluster, because it has meta.properties; open it with `open_replica`";
    Err(Error::InvalidArgument { what: format!("{} {cause}", path.display()) })
}

/// Fails unless `path` can be a data directory, and creates it if it is missing.
fn check_or_create(backend: &dyn Backend, path: &Path) -> Result<()> {
    let names = backend.names();
    let stat = names.stat(path)?;
    match stat {
        Some(stat) if stat.kind != Kind::Dir => {
            return Err(Error::NotADirectory { path: path.to_path_buf(), found: "a file" });
        }
        Some(_) if LogDir::inspect(backend, path)? == DirContents::Partition => {
            return Err(Error::PartitionFolder { path: path.to_path_buf() });
        }
        Some(_) => {
            super::inspect::refuse_foreign_files(backend, path)?;
            hooks::check_version(backend, path)?;
        }
        None => {}
    }
    backend.check_dir(path)?;
    if stat.is_none() {
        DirAnchor::create(names, path, || names.create_dir_all(path))?;
    }
    Ok(())
}

/// A directory that is locked and has been read; nothing in it has been changed. The second field has its entries.
pub(crate) struct LockedDir(pub(crate) DirInner, pub(crate) Vec<Entry>);

impl LockedDir {
    pub(crate) fn config(&self) -> &Mutex<ConfigResolver> {
        &self.0.config
    }

    /// Fails if a standalone log with a partition's name is open. From now on, the directory's lock excludes it.
    pub(crate) fn check_standalone_logs_are_closed(&self) -> Result<()> {
        let dir = &self.0;
        for name in &dir.standalone.names {
            drop(dir.options.backend.names().lock_dir(&dir.path.join(name)).map_err(Error::of_lock)?);
        }
        Ok(())
    }

    /// Finishes opening: removes the clean shutdown marker, replays the journal and resumes pending deletions.
    pub(crate) fn begin(self) -> Result<LogDir> {
        let dir = self.begin_with(None)?;
        topic_deletion::resume(&[&dir.inner])?;
        Ok(dir)
    }

    /// Works like [`begin`](Self::begin), but leaves the deletions of topics to the caller. With `repair`, the replay accepts
    /// losses instead of leaving them to a later repair.
    pub(crate) fn begin_with(self, repair: Option<hooks::ReplayRepair<'_>>) -> Result<LogDir> {
        let LockedDir(mut dir, mut entries) = self;
        let (is_broker_dir, warnings) = {
            let config = dir.config.lock();
            (config.is_broker_dir(), config.warnings().to_vec())
        };
        dir.is_broker_dir = is_broker_dir;
        hooks::check_dir(&dir, repair)?;
        if !hooks::has_plain_topics(&dir) {
            dir.config.lock().check_unique_ids(&dir.path)?;
        }
        warnings.into_iter().for_each(|warning| dir.warn(warning));
        hooks::before_changing_dir(&dir)?;
        let had_marker = entries.iter().any(|entry| entry.name == CleanShutdown::FILE_NAME);
        if !is_broker_dir {
            dir.normalize_folder_names(&mut entries)?;
        }
        dir.merge_topic_changes()?;
        if !is_broker_dir {
            match dir
                .save_config(ConfigResolver::save_defaults)
                .and_then(|()| dir.ensure_config_file(&entries))
            {
                // The defaults apply all the same, and a lower retention may be the way to free space.
                Err(error) if error.is_disk_full() => {
                    dir.warn(format!("the default settings are not saved: {error}"))
                }
                saved => saved?,
            }
        }
        dir.unknown = unknown_names(&entries);
        dir.unknown.extend(dir.standalone.hidden_partitions().map(|partition| partition.to_string()));
        let folders = dir.canonical_folders(&entries);
        drop(entries);
        dir.found_futures = folders.iter().any(|(.., kind)| *kind == DirKind::Future);
        if dir.is_only_copy() && !hooks::has_plain_topics(&dir) {
            // A crash can leave the offsets of deleted topics.
            let config = dir.config.lock();
            let exists = |topic: &str| {
                config.topics.0.contains_key(topic) || config.partitions_of(topic).next().is_some()
            };
            dir.marks.lock().retain(|partition| exists(&partition.topic));
        }
        // From here on, the next open recovers unless a clean shutdown happens first.
        if had_marker {
            dir.options.backend.names().remove(&dir.path.join(CleanShutdown::FILE_NAME))?;
        }
        // A killed process may have removed the marker or replaced a checkpoint without a sync.
        if had_marker || !dir.clean {
            dir.options.backend.names().sync_dir(&dir.path)?;
        }
        let path = dir.path.display();
        if dir.clean {
            info!(dir = %path, "previous shutdown was clean: skipping recovery");
        } else {
            info!(dir = %path, "unclean shutdown detected: logs will be recovered when opened");
        }
        for name in &dir.unknown {
            warn!(dir = %path, name, "ignoring unrecognized entry in the data directory");
        }
        dir.shared.settings.advance_to(Phase::Replaying { is_broker_dir });
        hooks::replay_journal(&mut dir, repair)?;
        dir.shared.settings.advance_to(Phase::Serving);
        let dir = Arc::new(dir);
        for (name, _, kind) in folders {
            match kind {
                DirKind::Deleted if !is_broker_dir => dir.remove_later(name),
                DirKind::Future => {
                    let dir = dir.path.display();
                    info!(%dir, name, "found a copy from an interrupted move; moving or deleting the partition removes it");
                }
                DirKind::Current | DirKind::Stray | DirKind::Deleted => {}
            }
        }
        *dir.shared.checkpoints.lock() = Some(Arc::<DirInner>::downgrade(&dir));
        hooks::after_opening(&dir);
        Ok(LogDir { inner: dir })
    }
}
