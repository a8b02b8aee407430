//! Store options and opening.
//!
//! A store refuses to open a broker's directory for writing. It would commit unreplicated records and add topics that the
//! cluster does not know.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::{BackendSpec, Engine, Entry, Kind, StdBackend};
use kseg_log::config::{ConfigOrigin, ConfigResolver, ConfigSources};
use kseg_log::directory::{DirContents, parse_dir_name};
use kseg_log::internal::files::{Condition, SavedConfig};
use kseg_log::internal::inspect::{DirSnapshot, DirState, check_version};
use kseg_log::internal::own_files::{BACKUP_MANIFEST, RESTORE_STAGING, STORE_ID};
use kseg_log::internal::store::StoreDir;
use kseg_log::runtime::{Scheduler, ThreadScheduler};
use kseg_log::{LogConfig, LogDir, LogDirOptions};
use kseg_repair::internal::unattended::{Accept, SURVEYOR, repair_store};

use crate::handles::store::Shared;
use crate::open::{import, recovery};
use crate::space::removals::DirScheduler;
use crate::space::reserve::{Reserve, ReserveBackend};
use crate::sync::Mutex;
use crate::topics::catalog::Catalog;
use crate::topics::config::{base_config, millis};
use crate::topics::positions::{Overflow, Positions, Replay};
use crate::topics::repair::describe;
use crate::upkeep::maintenance::Maintenance;
use crate::write::queue::Limits;
use crate::{ArchiveHook, Backend, Error, ErrorKind, ReadOnlyStore, Result, Store, backup};

/// The facts about a directory that decide whether a failed open is followed by a repair.
#[derive(Default)]
struct Findings {
    /// Whether it is a plain copy of a store that was open.
    is_live_copy: bool,
    /// Whether it was refused because `kseg-topics.json` is missing.
    lacks_topics_file: bool,
    /// The damage that the open has accepted before it failed. No later open finds it again.
    warnings: Vec<String>,
}

/// Options for opening a [`Store`]. Unlike topic settings, they are not persisted.
#[derive(Clone, Debug)]
#[must_use]
pub struct StoreBuilder {
    backend: BackendChoice,
    limits: Limits,
    maintenance_interval: Duration,
    recovery_bytes: u64,
    create: bool,
    archive: Option<Arc<dyn ArchiveHook>>,
}

#[derive(Clone, Debug)]
enum BackendChoice {
    Named(String),
    Custom(Arc<dyn Backend>),
}

/// The reason why a store is opened.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    Serve,
    /// Topics or positions are added. The directory keeps its defaults and its lack of an id, and no maintenance runs.
    Import,
}

impl Default for StoreBuilder {
    fn default() -> Self {
        StoreBuilder {
            backend: BackendChoice::Named(Self::DEFAULT_BACKEND.to_owned()),
            limits: Limits::default(),
            maintenance_interval: Duration::from_secs(10),
            recovery_bytes: 256 << 20,
            create: true,
            archive: None,
        }
    }
}

impl Store {
    /// Creates or opens the store at `path` with default options. See [`StoreBuilder::open`].
    ///
    /// # Errors
    /// The same as [`StoreBuilder::open`](StoreBuilder::open).
    pub fn open(path: impl AsRef<Path>) -> Result<Store> {
        Store::builder().open(path)
    }

    /// Opens a store without locking or modifying it. Another process may be writing to it.
    ///
    /// # Errors
    /// Fails if the backend is invalid, or `path` is not a data directory that can be read.
    pub fn open_read_only(path: impl AsRef<Path>) -> Result<ReadOnlyStore> {
        Store::builder().open_read_only(path)
    }

    /// Returns a builder with the default options.
    pub fn builder() -> StoreBuilder {
        StoreBuilder::default()
    }
}

impl StoreBuilder {
    /// The backend that a store uses unless another one is selected.
    ///
    /// `zeroed=auto` speeds up small durable appends and streams by writing up to 260 KiB of zeros after the end of an active
    /// segment. `dirty` bounds the store's unwritten data, so that a stream, a roll or compaction cannot stall
    /// other writers.
    pub const DEFAULT_BACKEND: &str = "std,zeroed=auto,dirty=32m";

    /// Selects the I/O backend, such as `uring+direct` or `memory`. Default: [`DEFAULT_BACKEND`](Self::DEFAULT_BACKEND).
    ///
    /// The string replaces all of the default's options. Plain `std` leaves writeback to the kernel, as Kafka does.
    /// `auto` probes the store's file system.
    pub fn backend(mut self, spec: &str) -> Self {
        self.backend = BackendChoice::Named(spec.to_owned());
        self
    }

    /// Uses an existing backend, such as one that injects faults.
    pub fn custom_backend(mut self, backend: Arc<dyn Backend>) -> Self {
        self.backend = BackendChoice::Custom(backend);
        self
    }

    /// Sets the size in bytes up to which records are combined into one batch. A lookup reads a whole batch.
    ///
    /// By default, an uncompressed batch ends once it exceeds the topic's `index.interval.bytes`, which is 1 KiB, and 64 KiB of
    /// them share a write, or 256 KiB after a large durable commit. A compressed batch takes up to 64 KiB of records.
    /// An atomic append is never divided.
    pub fn batch_size(mut self, bytes: usize) -> Self {
        self.limits.batch_bytes = bytes;
        self.limits.splits_batches = false;
        self
    }

    /// Sets the number of queued bytes per partition above which appends wait. Default: 1 MiB.
    ///
    /// As many bytes again may be in the process of being written.
    pub fn queue_size(mut self, bytes: usize) -> Self {
        self.limits.queue_bytes = bytes;
        self
    }

    /// Sets the size in bytes up to which the journal grows, or disables it with 0. Default: 128 MiB.
    ///
    /// Small durable appends to all partitions share one sync of the journal, and reach their segments later in larger
    /// batches. It takes at most an eighth of the free disk space, and at most 1 MiB once the store is closed. Without
    /// it, each partition writes and syncs its own segment, and the journal's files only show whether the store is open.
    pub fn journal_size(mut self, bytes: u64) -> Self {
        self.limits.journal_bytes = bytes;
        self
    }

    /// Sets the memory in bytes for records that are in the journal and not yet in their segments. Default: 32 MiB.
    ///
    /// The limit is for the whole store. More memory gives larger writes on many partitions. One transaction can exceed
    /// the limit while it commits.
    pub fn write_buffer_size(mut self, bytes: usize) -> Self {
        self.limits.tail_bytes = bytes;
        self
    }

    /// Sets the most bytes of segments that a restart after a crash must check, or 0 for no limit. Default: 256 MiB.
    ///
    /// The store syncs its segments and their indexes after a quarter of this size, or after all of it if many partitions
    /// are written, and at least every 30 seconds. Each partition may add 1/4096 of the size. A restart also replays the
    /// [journal](Self::journal_size).
    pub fn recovery_size(mut self, bytes: u64) -> Self {
        self.recovery_bytes = bytes;
        self
    }

    /// Sets the interval between checks for retention, compaction and checkpoints. Default: 10 seconds.
    ///
    /// The first check runs after a tenth of the interval. If the store is closed before that, and the interval is at most a
    /// minute, the shutdown applies retention and compaction instead. In a store with more than 64 partitions, it checks an
    /// unused topic once per quarter of its time limit, and at least hourly. With such an interval, a check also runs early
    /// once half of the free disk space has been used.
    pub fn maintenance_interval(mut self, interval: Duration) -> Self {
        self.maintenance_interval = interval;
        self
    }

    /// Repairs damage as `kseg repair --write` would, for a store that has no operator. Default: `false`.
    ///
    /// Only the damaged batches are lost, and their offsets are not used again. [`Store::losses`] lists them. Without the option, a
    /// corrupt record makes opening fail, and a lost file makes its topic unavailable. An incomplete write from a crash is always truncated.
    ///
    /// | Damage is found by | Response |
    /// |---|---|
    /// | `open`, or the first use of a partition | The partition is repaired. After damage to a shared file, all partitions are read. |
    /// | A reader | It records the loss and continues. The next maintenance check rewrites the segment. |
    /// | Compaction or retention | The segment is rewritten, and the work continues. |
    ///
    /// Up to 2 MiB of a segment's damaged bytes are saved in a `.cut` file. The store then removes older `.cut` files beyond 64 MiB
    /// or an eighth of the free space. A repair waits until the disk has room for a copy of the segment. An I/O error or a newer
    /// format never causes a repair.
    ///
    /// Lost saves of positions are restored from a second copy. [`Store::recovery`] names each consumer that may have moved back.
    pub fn self_repair(mut self, repair: bool) -> Self {
        self.limits.self_repair = repair;
        self
    }

    /// Sets whether [`open`](Self::open) creates a store that does not exist. Default: `true`.
    ///
    /// With `false`, a wrong path or a disk that is not mounted is an [`Error::InvalidInput`], and nothing is changed.
    pub fn create(mut self, create: bool) -> Self {
        self.create = create;
        self
    }

    /// Continuously uploads the store to a `kseg_archive::Archive`. Default: no archive.
    ///
    /// Topics with [local retention](crate::TopicConfig::local_retention_bytes) then keep their older records only there.
    /// No retention limit deletes a record before it is uploaded, except in a topic without an id, which only other
    /// tools create. Such a topic is uploaded, but never offloaded.
    pub fn archive(mut self, archive: impl ArchiveHook) -> Self {
        self.archive = Some(Arc::new(archive));
        self
    }

    /// Creates the directory if necessary, locks it, recovers it and starts background tasks.
    ///
    /// In a store with more than 8 partitions, a partition whose files have not changed since a clean shutdown is opened
    /// when it is first used. Damage in its folder may be reported only then. In a [backup](Store::backup),
    /// background retention and compaction start only after the first append, change of a topic or change of a position.
    ///
    /// A topic that has lost a file is unavailable until the file is back or the loss is accepted. A topic whose files
    /// are not writable is unavailable until they are. The other topics work.
    ///
    /// A plain copy of a store that was open or had crashed can have files from different moments. If it lacks only the newest
    /// records of its partitions, its first open reports their offsets and does not use them again. Any other loss is an error.
    ///
    /// [`Store::recovery`] reports anything that recovery removed. If the directory is renamed later, the store continues
    /// in it on Linux and fails elsewhere. It does not access another directory that takes the path.
    ///
    /// # Errors
    /// - [`Error::Locked`] if the store is already open.
    /// - [`Error::InvalidInput`] if an option is invalid, or `path` is a file, a partition, an unfinished backup
    ///   or a Kafka broker's directory. Nothing is changed.
    /// - [`Error::Storage`] if a partition cannot be opened for another reason, such as a corrupt record, if a copied
    ///   folder has another topic's id, or if the archive belongs to another store or has records that this one lacks.
    ///   An unreachable archive delays opening by a few seconds and is not an error.
    pub fn open(self, path: impl AsRef<Path>) -> Result<Store> {
        let path = &absolute(path.as_ref())?;
        let mut found = Findings::default();
        let loss = match self.clone().open_once(path, Purpose::Serve, &mut found) {
            Err(error)
                if (found.is_live_copy || self.limits.self_repair) && error.kind() == ErrorKind::Corrupt =>
            {
                error
            }
            Err(error) if self.limits.self_repair && found.lacks_topics_file => error,
            opened => return opened,
        };

        let reason = if found.is_live_copy { " in a copy of a store that was open" } else { "" };
        let mut warnings = vec![format!("accepted this loss{reason}: {loss}")];
        warnings.extend(found.warnings);
        self.repair_and_open(path, warnings)
    }

    /// Repairs the store and opens it. Its warnings start with these `warnings` and the steps of the repair.
    fn repair_and_open(self, path: &Path, mut warnings: Vec<String>) -> Result<Store> {
        let backend = match &self.backend {
            BackendChoice::Custom(backend) => backend.clone(),
            BackendChoice::Named(_) => Arc::new(StdBackend::new()),
        };
        let reserve = Reserve::new(Arc::clone(&backend), backend, path);
        reserve.find();
        let backend = Arc::new(ReserveBackend::new(&reserve));

        let mut steps = Vec::new();
        let accept = if self.limits.self_repair { Accept::Unattended } else { Accept::NewestOnly };
        let repaired = repair_store(backend, path, accept, &mut steps).map_err(Error::from);

        warnings.extend(describe(&steps));
        if let Err(error) = &repaired {
            warnings.push(format!("the repair stopped early, so its steps may be unfinished: {error}"));
            tracing::warn!(dir = %path.display(), ?warnings, "cannot finish the repair of the store");
        } else {
            tracing::warn!(dir = %path.display(), ?warnings, "repaired the store");
        }

        let mut store = match repaired {
            Ok(()) => self.open_for(path, Purpose::Serve)?,
            // A repair must write all journalled records. An open can leave them in the journal.
            Err(shortage) if self.limits.self_repair && shortage.is_disk_full() => {
                let mut found = Findings::default();
                self.open_once(path, Purpose::Serve, &mut found).map_err(|error| {
                    tracing::warn!(dir = %path.display(), %error, "cannot open the partly repaired store");
                    // With free space, the repair would remove the damage.
                    if error.kind() == ErrorKind::Corrupt || found.lacks_topics_file {
                        shortage
                    } else {
                        error
                    }
                })?
            }
            Err(error) => return Err(error),
        };

        warnings.extend(store.shared.catalog.limit_saved_files());
        Arc::make_mut(&mut store.recovery).warnings.splice(..0, warnings);
        Ok(store)
    }

    /// Opens an existing store for a tool. No retention or compaction runs, and the directory keeps its defaults and its id.
    #[doc(hidden)]
    pub fn open_without_maintenance(self, path: &Path) -> Result<Store> {
        self.create(false).open_for(path, Purpose::Import)
    }

    pub(super) fn open_for(self, path: &Path, purpose: Purpose) -> Result<Store> {
        self.open_once(path, purpose, &mut Findings::default())
    }

    /// Opens the store without a repair. Fills in `found` even if it fails.
    fn open_once(self, path: &Path, purpose: Purpose, found: &mut Findings) -> Result<Store> {
        let path = &absolute(path)?;
        for (name, is_zero) in [
            ("batch_size", self.limits.batch_bytes == 0),
            ("queue_size", self.limits.queue_bytes == 0),
            ("maintenance_interval", self.maintenance_interval.is_zero()),
        ] {
            if is_zero {
                return Err(Error::invalid(format!("{name} must be greater than zero")));
            }
        }

        let backend = self.open_backend(|spec| {
            // The probe writes a temporary file, so it must not run in a directory that is refused.
            backup::finish_interrupted(&StdBackend::new(), path)?;
            refuse_nested(&StdBackend::new(), path)?;
            inspect(&StdBackend::new(), path, self.create, found)?;
            Ok(spec.open_in(path).map_err(Error::invalid)?.backend)
        })?;
        let outside = match self.backend {
            BackendChoice::Named(_) if backend.name() != "memory" => Arc::new(StdBackend::new()),
            _ => backend.clone(),
        };
        let reserve = Reserve::new(backend, outside, path);
        let backend: Arc<dyn Backend> = Arc::new(ReserveBackend::new(&reserve));
        let (timer, scheduler) = (start_scheduler()?, backup::Standby::new(start_scheduler()?));

        let (dir, entries) = self.open_dir(path, &backend, &reserve, purpose, found)?;
        found.warnings = dir.journal_losses().to_vec();
        found.warnings.extend(dir.file_warnings());

        let backend = dir.anchor().wrap_relieved(backend);
        reserve.anchor(dir.anchor());
        let entries = entries.map_or_else(|| backend.names().list_names(path), Ok).map_err(Error::storage)?;
        reserve.holds.remove_leftovers(&*backend, &entries).map_err(Error::storage)?;
        if entries.iter().any(|entry| entry.name == RESTORE_STAGING) {
            import::remove_staging(&*backend, path)?;
        }
        let overflow = Overflow::load(backend.clone(), path)?;
        let archive = self.archive.map(|archive| archive.connect());
        let catalog = Arc::new(Catalog::new(
            dir,
            backend.clone(),
            reserve,
            timer,
            self.limits,
            archive.clone().map(|archive| archive as _),
        ));
        let positions = Positions::new(overflow.clone(), Replay::read_queue);
        let shared = Arc::new(Shared {
            maintenance: Maintenance::new(catalog.clone(), positions.clone(), backend.clone())?,
            catalog,
            scheduler: scheduler.clone(),
            positions,
            overflow,
            closed: Mutex::new(None),
        });
        let repairs_losses = found.is_live_copy && purpose == Purpose::Serve;
        let recovery = Arc::new(recovery::recover(&shared, &*backend, &entries, repairs_losses)?);
        shared.catalog.dir.note_identity()?;
        if purpose == Purpose::Import {
            return Ok(Store { shared, recovery });
        }

        let is_undisturbed = shared.catalog.dir.trusts_folders();
        let has = |name: &str| entries.iter().any(|entry| entry.name == name);

        let stored = shared.catalog.dir.upkeep().map(|upkeep| upkeep.partitions_with_spares as usize);
        shared.catalog.reserve.start(stored.unwrap_or_else(|| shared.catalog.partitions_with_spares()));
        shared.positions.try_restore(&shared.catalog);
        shared.positions.drain_if_space(&shared.catalog)?;
        let source = backup::OpenStore::new(&shared);
        // Another process that uploads the store cannot assign the id.
        if !(is_undisturbed && has(STORE_ID)) {
            backup::Source::ensure_id(&source)?;
        }
        if let Some(archive) = archive {
            archive.start(source)?;
        }
        shared.catalog.dir.start_resume_points(self.recovery_bytes);
        if !is_undisturbed || has(BACKUP_MANIFEST) {
            scheduler.watch(&shared.catalog, &shared.positions);
        }
        let standby = Arc::downgrade(&scheduler);
        let is_postponed = move || standby.upgrade().is_none_or(|standby| standby.is_postponing());
        shared.maintenance.start(
            &shared.scheduler,
            millis(self.maintenance_interval).unsigned_abs(),
            Box::new(is_postponed),
        );
        Ok(Store { shared, recovery })
    }

    /// Locks the directory, and replays its journal. Also returns its entries, if it was closed and they are still known.
    fn open_dir(
        &self,
        path: &Path,
        backend: &Arc<dyn Backend>,
        reserve: &Arc<Reserve>,
        purpose: Purpose,
        found: &mut Findings,
    ) -> Result<(StoreDir, Option<Vec<Entry>>)> {
        let mut options = LogDirOptions {
            config: base_config(),
            scheduler: Arc::new(DirScheduler(start_scheduler()?)),
            shutdown_threads: 4,
            journal_bytes: Some(self.limits.journal_bytes),
            ..LogDirOptions::new(backend.clone())
        };
        let convert = |error: kseg_log::Error| match error {
            kseg_log::Error::Topics { .. } => explain(&**backend, path, error.into()),
            other => other.into(),
        };

        let mut entries = None;
        let on_lock = |listed: &[Entry]| reserve.adopt(entries.insert(listed.to_vec()));
        if let Some(dir) = StoreDir::open_closed(path, options.clone(), SURVEYOR, on_lock) {
            return Ok((dir.map_err(convert)?, entries));
        }

        refuse_nested(&**backend, path)?;
        check_version(&*reserve.outside, path)?;
        backup::finish_interrupted(&*reserve.outside, path)?;
        reserve.find();
        let defaults = inspect(&**backend, path, self.create, found)
            .map_err(|error| explain(&**backend, path, error))?;
        if purpose == Purpose::Serve {
            options.config = defaults;
        }

        let repair_backend =
            self.limits.self_repair.then(|| Arc::new(ReserveBackend::buffered(reserve)) as _);
        let dir = StoreDir::open(path, options, Some(SURVEYOR), repair_backend.as_ref());
        Ok((dir.map_err(convert)?, None))
    }

    /// Opens a store or a broker's directory without locking or modifying it. Only the backend option applies.
    ///
    /// # Errors
    /// Fails if the backend is invalid, or `path` is not a data directory that can be read.
    pub fn open_read_only(self, path: impl AsRef<Path>) -> Result<ReadOnlyStore> {
        // The backends that `auto` selects from differ only in how they write.
        ReadOnlyStore::open(
            &absolute(path.as_ref())?,
            self.open_backend(|_| Ok(Arc::new(StdBackend::new())))?,
        )
    }

    /// Opens the selected backend. `auto` is called if the selection depends on the file system.
    fn open_backend(
        &self,
        auto: impl FnOnce(BackendSpec) -> Result<Arc<dyn Backend>>,
    ) -> Result<Arc<dyn Backend>> {
        match &self.backend {
            BackendChoice::Named(spec) => match spec.parse::<BackendSpec>().map_err(Error::invalid)? {
                spec if spec.engine == Engine::Auto => auto(spec),
                spec => Ok(spec.open().map_err(Error::invalid)?.backend),
            },
            BackendChoice::Custom(backend) => Ok(backend.clone()),
        }
    }
}

/// Starts a scheduler thread.
fn start_scheduler() -> Result<Arc<dyn Scheduler>> {
    Ok(ThreadScheduler::start()
        .map_err(|error| Error::with_context("failed to start a background thread", &error))?)
}

/// Resolves `path` once, so that the store is not affected if the working directory changes.
fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(|error| Error::invalid(format!("invalid store path {path:?}: {error}")))
}

/// Returns the lost entry of a topic in place of `error`, which such a loss causes.
fn explain(backend: &dyn Backend, path: &Path, error: Error) -> Error {
    let losses = DirSnapshot::load(backend, path).and_then(|snapshot| snapshot.topic_losses(backend));
    match losses.unwrap_or_default().pop() {
        Some(loss) => kseg_log::Error::from(loss).into(),
        None => error,
    }
}

fn refuse_nested(backend: &dyn Backend, path: &Path) -> Result<()> {
    let is_store = |dir: &Path| matches!(backend.names().stat(&dir.join(LogDir::TOPICS_FILE)), Ok(Some(_)));
    if !path.parent().is_some_and(is_store) {
        return Ok(());
    }

    let reason = "the path is inside another store; open its parent or use a separate directory";
    Err(Error::invalid(format!("{}: {reason}", path.display())))
}

/// Checks that it is safe to write to `path`, and returns the directory defaults to open it with.
fn inspect(backend: &dyn Backend, path: &Path, may_create: bool, found: &mut Findings) -> Result<LogConfig> {
    let refuse = |reason: &str| Err(Error::invalid(format!("{}: {reason}", path.display())));
    let has = |dir: &Path, file| matches!(backend.names().stat(&dir.join(file)), Ok(Some(_)));

    match LogDir::inspect(backend, path)? {
        DirContents::Missing | DirContents::Empty | DirContents::Other if !may_create => {
            return refuse("there is no store here, and the options do not allow creating one");
        }
        DirContents::DataDir => {
            let snapshot = DirSnapshot::read(backend, path)?;
            found.is_live_copy = snapshot.state == DirState::CopyOfOpen;

            // In a copy, a folder can belong to a topic that the other files do not list.
            if snapshot.state == DirState::CopyOverOpen {
                return Ok(base_config());
            }
            // The open checks the rest under its lock.
            let is_closed = snapshot.has_spent_journal && snapshot.stored.condition == Condition::Current;
            let has_defaults = |saved: SavedConfig| saved.defaults.contains_key("retention.ms");
            if is_closed
                && has(path, LogDir::TOPICS_FILE)
                && SavedConfig::read(backend, path).is_ok_and(has_defaults)
            {
                return Ok(base_config());
            }

            let resolver = ConfigResolver::read(backend, path, &ConfigSources::default())?;
            resolver.check_unique_ids(path)?;
            if resolver.is_broker_dir() {
                if has(path, "kseg-config.json")
                    && !has(path, LogDir::TOPICS_FILE)
                    && !has(path, "meta.properties")
                {
                    found.lacks_topics_file = true;
                    return refuse("kseg-topics.json is missing; restore it, or run `kseg repair`");
                }
                return refuse("the directory belongs to a Kafka broker; use Store::open_read_only");
            }
            // No topic has an empty name, so this resolves the saved directory default.
            if let Some((_, ConfigOrigin::Directory)) = resolver.topic("").get("retention.ms") {
                return Ok(base_config());
            }
        }
        DirContents::Other => {
            for entry in backend.names().list(path).map_err(Error::storage)? {
                let name = entry.name.to_string_lossy();
                if entry.kind == Kind::Dir && parse_dir_name(&name).is_ok() {
                    return refuse(&format!(
                        "{name:?} would be mistaken for a partition; use a new directory"
                    ));
                }
            }
        }
        _ => {}
    }
    // The directory saves this, so that its topics list it among their settings.
    Ok(LogConfig { retention_ms: -1, ..base_config() })
}
