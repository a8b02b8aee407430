//! Opening a log: finish or roll back interrupted operations, load and recover the segments, and set the
//! offsets.
//!
//! Source: Kafka `LogLoader`. Unlike Kafka, kseg saves the data it truncates and tolerates unrecognized
//! files. `docs/operating.md` describes recovery for users.
//!
//! # Detecting a clean shutdown
//!
//! A store uses its manifest, and a replica's `LogDir` the `.kafka_cleanshutdown` marker.
//! A standalone log uses its `kseg-state` file, provided that the last segment still has
//! the recorded size. Without that file, it recovers from the recovery point in its data directory's checkpoint. Without either, it checks
//! all segments, or only the last one if a producer snapshot within that segment shows that the log was closed before.
//!
//! An unreplicated log leaves that file unchanged at a clean open. Its first append makes the segment longer, which shows a later crash.
//!
//! # After a clean shutdown
//!
//! Sealed segments are not read. In the last segment, only the batch framing after the last index entry is checked.
//!
//! | Condition | Action |
//! |---|---|
//! | The log does not end at its recovery point, or there is no recovery point and the last offsets decrease | The whole last segment is read, because checksums do not cover base offsets. If it is corrupt, or if it has grown in a store's partition whose records were all deleted, it is recovered as after a crash. Otherwise it is unchanged, and the report gives the expected end offset |
//! | A partial batch or garbage at the end | Saved to `<name>.cut` and truncated |
//! | Zeros at the end | Truncated |
//! | A checksum mismatch | Left in place, and reported when the batch is read |
//! | A corrupt offset before the end | Left in place. A read that reaches it fails with the file and position, because it could be the requested batch |
//!
//! # Final steps
//!
//! These steps run on every open:
//!
//! 1. Leader epochs after the log end are removed. If their file is missing or empty, they are found in the batches.
//! 2. The log start offset is set to its checkpointed value or the first segment's base offset, whichever is higher. A
//!    tiered topic keeps its checkpoint entry and its earlier leader epochs.
//! 3. After a clean shutdown, the recovery point is set to the log end. Otherwise it is unchanged until the next flush.
//! 4. Producer snapshots that match no segment's base offset are deleted, except the newest one after the last base offset.
//! 5. Producer state is loaded from the newest usable snapshot and the batches after it, or from all batches without one.

mod checkpoint;
mod decision;
mod facts;
mod gaps;
mod identity;
mod kept_damage;
mod recovery;
mod replacements;
mod report;
mod segments;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::checkpoint::EpochEntry;
use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::checkpoint::parse_epochs;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::internal::{DirAnchor, SlotFile};
use kseg_io_backends::{Backend, Entry, Held, IoError, Kind, Namespace, OpenHow, Verdict};
use kseg_segment::FileKind;
use tracing::info;

use crate::embedded::hooks;
use crate::error::{Error, Result, refuse_newer};
use crate::extensible::Extensible;
use crate::files::config::folder_settings::FolderSettings;
use crate::files::dir_lock::{HeldByCaller, LOCK};
use crate::files::segment_names::list_folder;
use crate::files::start_file::StartFile;
use crate::files::state::LogState;
use crate::inspect::read_only::left_over::has;
use crate::inspect::read_only::lone::{data_dir_of_listed, named_path};
use crate::kafka::config::{ConfigResolver, LogConfig};
use crate::kafka::dir_shared::DirShared;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::leader_epoch::LeaderEpochCache;
use crate::kafka::partition::epochs::EpochFile;
use crate::kafka::partition::epochs::FIRST_EPOCH;
use crate::kafka::partition::fence::Fence;
use crate::kafka::partition::group_commit::GroupCommit;
use crate::kafka::partition::lease::Lease;
use crate::kafka::partition::marks::{LogPosition, Mark, Marks};
use crate::kafka::partition::observer::Observer;
use crate::kafka::partition::producer_tracking::{EXPIRATION_CHECK_MS, EXPIRATION_MS};
use crate::kafka::partition::recorder::Recorder;
use crate::kafka::partition::replay_warnings::ReplayWarnings;
use crate::kafka::partition::segment_list::Segments;
use crate::kafka::partition::versioned::Versioned;
use crate::kafka::partition::waiters::Waiters;
use crate::kafka::partition::{DirLock, FolderLock, Inner, Log, Writer, batch_size_max};
use crate::kafka::producer::ProducerState;
use crate::kafka::topic_name::{DirKind, parse_dir_name};
use crate::own_files::parent_of;
use crate::runtime::background_error::BackgroundErrors;
use crate::runtime::clock::{Clock, SystemClock};
use crate::runtime::removals::Removals;
use crate::runtime::scheduler::{DiskScheduler, Scheduler, SharedScheduler};
use crate::sync::{AtomicBool, AtomicI64, AtomicU64, Mutex, RwLock};
use crate::{file_limits, own_files};

pub(crate) use self::gaps::check_end_of_rolling_log;
use self::identity::{identify, refuse_data_dir};
pub use self::replacements::finish_folder;
use self::replacements::{Folder, SegmentFile};
pub use self::report::LoadReport;

/// The number of logs of a directory that keep the descriptor of their open. A short program uses it at once.
const LOGS_WITH_FILES: usize = 2;

/// Options for opening a log.
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// The I/O backend.
    pub backend: Arc<dyn Backend>,
    /// The topic's configuration.
    ///
    /// The log saves the [keys that are set](LogConfig#keys-that-are-set) in its folder. The other keys have the values from earlier
    /// opens, or those of the topic if the parent folder is a data directory. [`Log::config`] returns the result.
    pub config: LogConfig,
    /// Whether recovery may be skipped. The open only skips it if the log's checkpoint confirms a clean close. Set this to
    /// `false` to check every batch from `recovery_point` on in any case. Default: `true`.
    pub clean: bool,
    /// The first offset that is not known to be durable. Default: 0, which selects the stored value if `clean` is set.
    pub recovery_point: Offset,
    /// A lower bound for the log start offset. Default: 0.
    pub log_start_offset: Offset,
    /// The time source. Default: the system clock.
    pub clock: Arc<dyn Clock>,
    /// The scheduler for background work. With the default, immediate tasks run in the call that causes them, except
    /// those of an append. These and the delayed tasks run on threads that the process shares, with a pool for each disk.
    /// Deleted files are therefore removed, `flush.ms` applies and producers expire even if the log is idle.
    pub scheduler: Arc<dyn Scheduler>,
    /// How long an idle producer is remembered, in milliseconds (`producer.id.expiration.ms`). Default: 86400000, a day.
    pub producer_expiration_ms: i64,
    /// The interval between checks for idle producers, in milliseconds
    /// (`producer.id.expiration.check.interval.ms`). Default: 600000.
    pub producer_expiration_check_ms: u64,
    /// Whether transactions must be verified before they start (`transaction.partition.verification.enable`).
    /// Default: `false`, because verification requires a transaction coordinator.
    pub verify_transactions: bool,
    /// A callback invoked with the high watermark on open and after every change. Default: `None`.
    pub observer: Option<Observer>,
    /// The limit on the decompressed size of a batch in a leader's append. It does not apply to a follower's appends or to stored
    /// records. Default: `None`, which is Kafka's 2 GiB. A batch of a few kilobytes can then take hundreds of megabytes of memory.
    pub decompressed_bytes_max: Option<usize>,
    /// Whether the caller stores the offsets of a replica, as a broker does. Default: `false`.
    ///
    /// The open then trusts `clean`, `recovery_point` and `log_start_offset`, and the log has no `kseg-state` file. Set `clean`
    /// to `false` unless the last [`Log::close`] succeeded. As in Kafka, a close leaves the `.deleted` files to the next open.
    pub caller_stores_offsets: bool,
    /// Keeps a literal without `..` from compiling, so that releases can add fields.
    #[doc(hidden)]
    pub extensible: Extensible,
}

impl OpenOptions {
    /// Creates the default options for `backend`.
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        OpenOptions {
            backend,
            config: LogConfig::default(),
            clean: true,
            recovery_point: Offset::ZERO,
            log_start_offset: Offset::ZERO,
            clock: Arc::new(SystemClock),
            scheduler: Arc::new(SharedScheduler::default()),
            producer_expiration_ms: EXPIRATION_MS,
            producer_expiration_check_ms: EXPIRATION_CHECK_MS,
            verify_transactions: false,
            observer: None,
            decompressed_bytes_max: None,
            caller_stores_offsets: false,
            extensible: Extensible::default(),
        }
    }
}

/// Uses the backend `default`: system calls on real files, with a bound on the data that waits in the page cache.
impl Default for OpenOptions {
    fn default() -> Self {
        OpenOptions::new(kseg_io_backends::open("default").expect("the default backend is always available"))
    }
}

/// The party that stores a log's recovery point, log start offset and shutdown state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Log,
    DataDir,
    Caller,
}

/// # Opening a replica
impl Log {
    /// Opens or creates a log that a leader can fill again, and recovers it unless it was closed cleanly.
    ///
    /// As in Kafka, recovery truncates the log at any damage, reads skip a lost segment, and only the caller moves the high
    /// watermark. For the only copy of the records, use [`open`](Log::open).
    ///
    /// The log excludes other writers of its folder, in any process, until it is closed or dropped. If the folder is a partition
    /// of a data directory, that includes a [`LogDir`](crate::LogDir) or broker. Otherwise the log does not use the parent. If
    /// another folder later takes the path, its files are not accessed: see [`DirAnchor`].
    ///
    /// The log start offset is stored whenever the caller raises it. The recovery point and high watermark are stored at each
    /// roll and on close. [`load_report`](Log::load_report) lists what recovery changed, and the records above the high watermark.
    ///
    /// # Errors
    /// [`Error::AlreadyOpen`] or [`Error::Locked`] if there is another writer. [`Error::DirName`], [`Error::NotADirectory`] or
    /// [`Error::Config`] for invalid arguments. [`Error::Checkpoint`] or [`Error::Metadata`] for a damaged checkpoint file.
    /// [`Error::Segment`] or [`Error::Io`] for an I/O error, which never truncates or removes data.
    ///
    /// Source: Kafka `LogLoader.load`.
    ///
    /// # Examples
    /// ```
    /// use kseg_log::{Log, OpenOptions};
    ///
    /// let mut options = OpenOptions::new(kseg_io_backends::open("memory")?); // "std" for files
    /// options.config.segment_bytes = 64 << 20;
    /// let log = Log::open_replica("/data/orders-0", options)?;
    /// eprint!("{}", log.load_report());
    /// assert_eq!(log.config().segment_bytes, 64 << 20);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn open_replica(dir: impl AsRef<Path>, options: OpenOptions) -> Result<Log> {
        Log::open_in_mode(dir.as_ref(), options, RecoveryMode::default())
    }

    /// Opens a log without a data directory.
    pub(crate) fn open_in_mode(dir: &Path, options: OpenOptions, mode: RecoveryMode) -> Result<Log> {
        Log::open_under(dir, options, mode, None, None, None)
    }

    /// Opens a standalone log whose folder the caller has locked.
    pub(crate) fn open_locked(dir: &Path, options: OpenOptions, mode: RecoveryMode) -> Result<Log> {
        Log::open_under(dir, options, mode, Some(Arc::new(Box::new(HeldByCaller))), None, None)
    }

    /// Opens a log that keeps `lock` until it is closed. `shared` is the state of its data directory, and `listed` are the entries of
    /// its folder, if they are known.
    pub(crate) fn open_under(
        dir: &Path,
        mut options: OpenOptions,
        mode: RecoveryMode,
        lock: Option<DirLock>,
        shared: Option<Arc<DirShared>>,
        listed: Option<Vec<Entry>>,
    ) -> Result<Log> {
        let owner = match (options.caller_stores_offsets, mode.role) {
            _ if shared.is_some() => Owner::DataDir,
            (false, _) => Owner::Log,
            (true, Mode::Replica) => Owner::Caller,
            (true, _) => {
                let cause =
                    "only a replica can leave its offsets to the caller; unset `caller_stores_offsets`";
                return Err(Error::InvalidArgument { what: format!("{}: {cause}", dir.display()) });
            }
        };
        options.config.validate_if_tiered(options.config.remote_storage_enable)?;
        let named = if owner == Owner::DataDir { dir.into() } else { named_path(&*options.backend, dir) };
        let dir = &*named;
        let (partition, kind) = identify(dir, owner, mode.role)?;

        let FolderAccess { claim, lock, removals, data_dir, listed } = match &shared {
            Some(shared) => FolderAccess {
                claim: claim_folder(options.backend.names(), dir, listed.is_some())?,
                lock,
                removals: Arc::clone(&shared.removals),
                data_dir: Some(parent_of(dir).to_owned()),
                listed,
            },
            None if lock.is_some() => {
                let claim = claim_folder(options.backend.names(), dir, false)?;
                let (anchor, _) = DirAnchor::lock(&options.backend, dir, |_| Ok(Box::new(HeldByCaller)))?;
                let removals = anchor_options(&mut options, &anchor, dir);
                FolderAccess { claim, lock, removals, data_dir: None, listed }
            }
            None => lock_folder(dir, owner, &mut options).or_else(|locked| {
                refuse_data_dir(dir, &options.backend.names().list_names(dir).unwrap_or_default())?;
                Err(locked)
            })?,
        };

        let mut report = LoadReport::default();
        let visited = if owner == Owner::DataDir { None } else { data_dir.as_deref() };
        if let Some(root) = visited {
            hooks::before_visit(&*options.backend, root, &mut report)?;
        }
        let mut entries = listed.map_or_else(|| list_folder(&*options.backend, dir), Ok)?;
        if owner != Owner::DataDir {
            refuse_data_dir(dir, &entries)?;
        }
        prepare_folder(&*options.backend, dir, owner, &entries)?;
        let visitor = if owner == Owner::Log { hooks::Visitor::Log } else { hooks::Visitor::Other };
        let takeover = match visited {
            Some(root) => hooks::Takeover::begin(&*options.backend, root, &partition, mode.protect_durable)?,
            None => None,
        };

        let (claims_clean, given_start) = (options.clean, options.log_start_offset);
        let durable_end = takeover.as_ref().map_or(Offset::ZERO, |takeover| takeover.durable_end);
        let place = Place { dir, partition: &partition, data_dir: data_dir.as_deref() };
        let StoredState { checkpoint, state_file, is_contiguous, settings } =
            apply_stored(place, owner, durable_end, &mut entries, &mut options, &mut report)?;

        let start_file = match has(&entries, own_files::LOG_START) {
            true => StartFile::read(&*options.backend, dir)?,
            false => StartFile::missing(),
        };
        let is_start_unsynced = !claims_clean && start_file.offset() > Some(given_start);
        options.log_start_offset = options.log_start_offset.max(start_file.offset().unwrap_or(Offset::ZERO));
        let epochs = read_epochs(&*options.backend, dir, &entries).map_err(|error| match error {
            Error::InvalidArgument { what } if mode.role.is_only_copy() => {
                Error::Metadata { path: dir.to_owned(), cause: what }
            }
            other => other,
        })?;

        let OpenOptions { clean, producer_expiration_check_ms, .. } = options;
        let observer = options.observer.take();
        let folder =
            LockedFolder { partition, data_dir, start_file, checkpoint, state_file, epochs, claim, lock };
        let inner = Inner::new(dir, folder, options, mode, shared, removals);
        let loading = Loading::new(&inner, mode, kind, clean, checkpoint, is_contiguous, &mut report);
        let resumed_at = loading.run(entries, observer)?;

        // The start may come from the start file or from a checkpoint, as it does in a restored directory.
        if inner.segments().first_base().is_some_and(|first| first < inner.marks().log_start) {
            inner.locate_start_or_report();
        }
        if owner == Owner::Log && inner.log_end() == Offset::ZERO {
            // The entries of an earlier log of this name would explain this one's losses, and hide its records.
            inner.reset_cleaner_checkpoint(Offset::ZERO);
            inner.lower_parent_checkpoints(Offset::ZERO).inspect_err(|_| inner.abandon())?;
        }
        let marks = inner.marks();
        if owner == Owner::Log && !clean && mode.role == Mode::Replica {
            report.uncommitted = marks.high_watermark.offset..marks.log_end.offset;
        }
        if clean && report.has_no_changes() {
            // Only kseg's own close has synced the folder.
            let was_own_close = inner.recorder.is_standalone()
                && checkpoint
                    .is_some_and(|stored| stored.complete_from.is_some() && stored.closed_at.is_some())
                || (mode.role.is_only_copy() && hooks::is_claimed_gapless(&inner));
            if owner == Owner::DataDir || was_own_close {
                inner.note_intact(was_own_close, mode.has_closed_folder);
            }
        }
        report.log_events(dir);
        info!(
            dir = %dir.display(),
            segments = inner.segments().as_slice().len(),
            log_start = marks.log_start.get(),
            log_end = marks.log_end.offset.get(),
            clean,
            "log loaded"
        );

        let settings = settings.map(Mutex::new);
        let flush_task = inner.group_commit.task_guard();
        let owner =
            super::Owner { inner: Arc::clone(&inner), report, resumed_at, settings, _flush_task: flush_task };
        let mut log = Log { inner, owner: Arc::new(owner) };
        if is_start_unsynced && let Some(start) = log.inner.recorder.stored_start() {
            log.inner.recorder.store_deletion(&log.inner, start).inspect_err(|_| log.abandon())?;
        }
        hooks::after_load(&mut log, mode).inspect_err(|_| log.abandon())?;
        log.save_settings().inspect_err(|_| log.abandon())?;
        if let Some(takeover) = takeover {
            takeover.finish(&*log.inner.reader_backend, visitor).inspect_err(|_| log.abandon())?;
        }
        if log.inner.shared.as_ref().is_some_and(|dir| dir.health.log_count() >= LOGS_WITH_FILES) {
            log.inner.active()?.suspend();
        }
        log.inner.expire_producers_every(producer_expiration_check_ms);
        log.inner.restart_flush_timer();
        log.reserve_for_compaction();
        Ok(log)
    }
}

/// Creates `dir` unless it `is_listed` or exists, and excludes the other logs of this process from it.
fn claim_folder(names: &dyn Namespace, dir: &Path, is_listed: bool) -> Result<Box<dyn Held>> {
    if !is_listed && names.stat(dir)?.is_none() {
        DirAnchor::create(names, dir, || names.create_dir_durably(dir))?;
    }
    names.claim(dir).map_err(|error| explain_claim(names, dir, error))
}

fn explain_claim(names: &dyn Namespace, dir: &Path, error: IoError) -> Error {
    if error.kind() == std::io::ErrorKind::WouldBlock {
        return Error::AlreadyOpen { dir: dir.to_path_buf() };
    }
    match names.stat(dir) {
        Ok(Some(stat)) if stat.kind != Kind::Dir => {
            Error::NotADirectory { path: dir.to_path_buf(), found: "a file" }
        }
        _ => Error::Io(error),
    }
}

/// The means by which a log accesses its folder.
struct FolderAccess {
    /// Excludes the other logs of this process.
    claim: Box<dyn Held>,
    lock: Option<DirLock>,
    /// The queue for its deleted files.
    removals: Arc<Removals>,
    /// The data directory of which the folder is a partition.
    data_dir: Option<PathBuf>,
    /// The entries, if they were listed under the lock.
    listed: Option<Vec<Entry>>,
}

/// Excludes other processes from a log that no directory has opened, and ties `options` to the folder that was locked.
fn lock_folder(dir: &Path, owner: Owner, options: &mut OpenOptions) -> Result<FolderAccess> {
    // A caller that stores the offsets of partitions manages their parent as a broker does.
    let is_partition = dir.file_name().is_some_and(|name| parse_dir_name(&name.to_string_lossy()).is_ok());
    let mut data_dir = (owner != Owner::Log && is_partition).then(|| parent_of(dir).to_owned());

    if owner != Owner::Log {
        // Only a standalone log syncs its ancestors later.
        drop(claim_folder(options.backend.names(), dir, false)?);
    }

    let backend = Arc::clone(&options.backend);
    let (mut claim, mut listed) = (None, None);
    let locked = DirAnchor::lock(&backend, dir, |anchored| {
        let names = anchored.names();
        claim = Some(names.claim(dir)?);

        // A directory that is opened after the check finds this lock, and leaves the folder alone.
        let own = names.lock_dir(dir)?;
        if data_dir.is_none() {
            data_dir = data_dir_of_listed(&*backend, dir, listed.insert(list_folder(anchored, dir)?))?;
        }
        if data_dir.is_none() {
            return Ok(own);
        }

        listed = None;
        drop(own);
        names.lock_subdir(dir, LOCK)
    });

    let (anchor, lock) = locked.map_err(|error| match claim {
        Some(_) => Error::of_lock(error),
        None => explain_claim(backend.names(), dir, error),
    })?;
    let claim = claim.expect("the claim precedes the lock");
    let removals = anchor_options(options, &anchor, dir);
    Ok(FolderAccess { claim, lock: Some(Arc::new(lock)), removals, data_dir, listed })
}

/// Ties `options` to the folder of `anchor`, and returns the queue for its deleted files.
fn anchor_options(options: &mut OpenOptions, anchor: &DirAnchor, dir: &Path) -> Arc<Removals> {
    options.backend = anchor.wrap(options.backend.clone());
    options.scheduler = DiskScheduler::wrap(options.scheduler.clone(), anchor);

    let removals = Removals::new(&options.backend, &options.scheduler, dir, anchor);
    options.backend = removals.relieve(options.backend.clone());
    removals
}

/// Fails if the log needs a repair first. Makes the path of a new standalone log durable.
fn prepare_folder(backend: &dyn Backend, dir: &Path, owner: Owner, entries: &[Entry]) -> Result<()> {
    if has(entries, own_files::REPAIR_UNFINISHED) {
        let cause = "a repair was interrupted; run `kseg repair --write` again".to_owned();
        return Err(Error::Metadata { path: dir.join(own_files::REPAIR_UNFINISHED), cause });
    }
    if owner == Owner::Log && !has(entries, LEADER_EPOCHS) {
        // This is the first open, and the caller may have created the directories.
        backend.names().sync_ancestors(dir)?;
    }
    Ok(())
}

/// The location of a log.
#[derive(Clone, Copy)]
struct Place<'a> {
    dir: &'a Path,
    partition: &'a TopicPartition,
    data_dir: Option<&'a Path>,
}

/// The state that a log has stored in its own folder.
#[derive(Default)]
struct StoredState {
    checkpoint: Option<LogState>,
    /// The file of `checkpoint`, if it is open.
    state_file: Option<SlotFile>,
    /// Whether each sealed segment is known to end where the next one starts.
    is_contiguous: bool,
    /// The settings that the log must save.
    settings: Option<FolderSettings>,
}

/// Applies the stored settings and offsets to `options`.
fn apply_stored(
    place: Place<'_>,
    owner: Owner,
    durable_end: Offset,
    entries: &mut Vec<Entry>,
    options: &mut OpenOptions,
    report: &mut LoadReport,
) -> Result<StoredState> {
    let Place { dir, partition, data_dir } = place;
    let mut tiered = options.config.remote_storage_enable;
    let stored = match owner {
        Owner::Log => {
            let single = ConfigResolver::for_single_log(
                &*options.backend,
                dir,
                entries,
                data_dir,
                partition,
                &options.config,
            )?;
            options.config = single.config;
            if let Some(root) = data_dir {
                checkpoint::remove_marker(&*options.backend, root, report)?;
            }
            StoredState {
                settings: single.settings,
                ..LogState::load(place, durable_end, entries, options, report)?
            }
        }
        Owner::DataDir if !has(entries, own_files::STATE) => StoredState::default(),
        Owner::DataDir => {
            StoredState { checkpoint: LogState::adopt(dir, options)?, ..StoredState::default() }
        }
        Owner::Caller => {
            tiered = tiered || ConfigResolver::is_tiered_folder(&*options.backend, dir, partition)?;
            LogState::withdraw(&*options.backend, dir)?;
            StoredState::default()
        }
    };
    if tiered {
        options.config.set_tiered();
    }
    Ok(stored)
}

/// The locks of a partition folder, and the contents of its small files.
struct LockedFolder {
    partition: TopicPartition,
    data_dir: Option<PathBuf>,
    start_file: StartFile,
    checkpoint: Option<LogState>,
    state_file: Option<SlotFile>,
    epochs: LeaderEpochCache,
    claim: Box<dyn Held>,
    lock: Option<DirLock>,
}

impl Inner {
    /// Creates the state of a log without segments.
    fn new(
        dir: &Path,
        folder: LockedFolder,
        options: OpenOptions,
        mode: RecoveryMode,
        shared: Option<Arc<DirShared>>,
        removals: Arc<Removals>,
    ) -> Arc<Self> {
        let LockedFolder { partition, data_dir, start_file, checkpoint, state_file, epochs, claim, lock } =
            folder;
        let zero =
            Mark { offset: Offset::ZERO, place: Some(LogPosition { segment: Offset::ZERO, position: 0 }) };
        let is_claimed = shared.as_deref().is_some_and(|dir| hooks::claims_segments(dir, &partition));

        // A removal uses the lease too, so it must not run inside a call of the lease.
        let lease = Lease::new(removals.plain_backend(), dir);
        let backend = removals.relieve(lease.backend());
        let state_file = state_file.map(|file| file.with_backend(backend.clone()));
        let recorder = Recorder::new(checkpoint, state_file, start_file, mode, shared.as_deref(), is_claimed);
        let waiters = Waiters::new(shared.as_deref());
        Arc::new(Inner {
            dir: dir.to_path_buf(),
            data_dir,
            partition,
            backend,
            reader_backend: options.backend,
            background_errors: BackgroundErrors::new(options.clock.clone()),
            clock: options.clock,
            scheduler: options.scheduler,
            producer_expiration_ms: options.producer_expiration_ms,
            batch_size_max: AtomicU64::new(batch_size_max(&options.config)),
            config: Versioned::new(Arc::new(options.config.without_unset())),
            marks: Versioned::new(Marks {
                log_start: options.log_start_offset,
                log_end: zero,
                high_watermark: zero,
                recovery_point: options.recovery_point,
                durable: options.recovery_point,
                ..Marks::default()
            }),
            segments: Versioned::new(Arc::new(Segments::default())),
            epochs: Versioned::new(epochs),
            sealed: Mutex::new(()),
            has_unsettled_swap: AtomicBool::new(false),
            rewrites: Mutex::new(Default::default()),
            truncating: Mutex::new(()),
            buffering: Default::default(),
            append_tasks: super::append_tasks::AppendTasks::new(),
            has_unwritten_epoch: AtomicBool::new(false),
            timed_tasks: Arc::default(),
            removals,
            delayed_removals: AtomicU64::new(0),

            writer: Mutex::new(Writer {
                producers: ProducerState::new(options.producer_expiration_ms),
                ..Writer::default()
            }),
            fence: Fence::new(Arc::clone(&waiters)),
            oldest_retained_ms: AtomicI64::new(i64::MIN),
            group_commit: GroupCommit::default(),
            store: hooks::PartitionStore::new(),
            recorder,
            deleted: Default::default(),
            waiters,
            last_file: Arc::default(),
            truncations: RwLock::new(Default::default()),
            closed: AtomicBool::new(false),
            abandoned: AtomicBool::new(false),
            verify_transactions: options.verify_transactions,
            epoch_file: Mutex::new(EpochFile::Unknown),
            abort_check: Default::default(),
            unsynced_rolls: Default::default(),
            snapshot_syncs: Default::default(),
            file_tasks: RwLock::new(()),
            // Start at 1, because the previous owner may not have synced the directory.
            dir_changes: AtomicU64::new(1),
            intact_end: AtomicI64::new(-1),
            dir_changes_synced: AtomicU64::new(0),
            removal_synced_at: AtomicU64::new(0),
            pressure: shared.as_ref().map_or_else(Arc::default, |shared| shared.pressure.clone()),
            mode: mode.role,
            decompressed_limit: options.decompressed_bytes_max.unwrap_or(usize::MAX).min(i32::MAX as usize),
            headroom: super::headroom::Share::new(shared.as_ref().map(|shared| &shared.space_needs)),
            shared,
            needs: Mutex::default(),
            folder_lock: Mutex::new(Some(FolderLock { _lease: lease, _claim: claim, _lock: lock })),
        })
    }
}

fn read_epochs(backend: &dyn Backend, dir: &Path, entries: &[Entry]) -> Result<LeaderEpochCache> {
    if has_empty_epoch_file(entries) {
        return Ok(LeaderEpochCache::new());
    }
    let path = dir.join(LEADER_EPOCHS);
    let Some(bytes) = file_limits::CHECKPOINT.read(backend.names(), &path)? else {
        check_end_of_rolling_log(backend, dir)?;
        return match backend.open(&path, OpenHow::CreateNew) {
            Err(error) if error.verdict() != Verdict::NoSpace => Err(error.into()),
            _ => Ok(LeaderEpochCache::new()),
        };
    };
    refuse_newer(&path, &bytes)?;
    let entries = parse_epochs(&bytes).map_err(|e| Error::Checkpoint(e.in_file(&path)))?;
    LeaderEpochCache::from_entries(entries)
        .map_err(|e| Error::InvalidArgument { what: format!("{}: {e}", path.display()) })
}

fn has_empty_epoch_file(entries: &[Entry]) -> bool {
    entries.iter().any(|entry| entry.name == LEADER_EPOCHS && entry.kind == Kind::File && entry.len == 0)
}

struct Loading<'l> {
    log: &'l Arc<Inner>,
    mode: RecoveryMode,
    kind: DirKind,
    /// Whether the log was closed cleanly and its tail is intact.
    clean: bool,
    log_start: Offset,
    recovery_point: Offset,
    /// The offset where recovery starts, unless `clean` is set.
    unflushed: Offset,
    report: &'l mut LoadReport,
    doubts: ReplayWarnings,
    /// The segment files in the latest directory listing.
    present: BTreeSet<(Offset, FileKind)>,
    /// Segments with an empty transaction index file.
    emptied: BTreeSet<Offset>,
    /// The last segment's base offset, if recovery split it and the parts are ready to be swapped in.
    overflowed: Option<Offset>,
    /// The base offset of the last part of a segment split by recovery. To match Kafka, its index interval
    /// continues from its last index entry.
    appended_part: Option<Offset>,
    /// Whether the next segment to recover is the first, and may have a resume point.
    may_resume: bool,
    resumed_at: Offset,
    /// Whether recovery found no producer state at the log end, and wrote no snapshot there.
    has_no_producers: bool,
    /// Whether the leader epochs were complete before the recovery.
    has_all_epochs: bool,
    /// Whether the disk had no space for the snapshot after the last recovered segment.
    lacks_snapshot: bool,
    /// The snapshots at the bases of segments that recovery has yet to reach, in a compacted log.
    kept_snapshots: BTreeSet<Offset>,
    /// The log's own checkpoint, as the last writer has left it.
    checkpoint: Option<LogState>,
    /// Whether each sealed segment of a closed log has been found to end where the next one starts.
    is_contiguous: bool,
    /// The offset from which each recovered segment reaches the next one, if the log keeps evidence.
    complete_from: Option<Offset>,
}

impl<'l> Loading<'l> {
    /// Starts from the offsets with which `log` was created.
    fn new(
        log: &'l Arc<Inner>,
        mode: RecoveryMode,
        kind: DirKind,
        clean: bool,
        checkpoint: Option<LogState>,
        is_contiguous: bool,
        report: &'l mut LoadReport,
    ) -> Self {
        let Marks { log_start, recovery_point, .. } = log.marks();
        Loading {
            log,
            mode,
            kind,
            clean,
            log_start,
            recovery_point,
            unflushed: recovery_point,
            report,
            doubts: ReplayWarnings::default(),
            present: BTreeSet::new(),
            emptied: BTreeSet::new(),
            overflowed: None,
            appended_part: None,
            resumed_at: Offset::ZERO,
            has_no_producers: false,
            has_all_epochs: false,
            may_resume: !clean && kind == DirKind::Current,
            lacks_snapshot: false,
            kept_snapshots: BTreeSet::new(),
            checkpoint,
            is_contiguous,
            complete_from: None,
        }
    }

    /// Loads and recovers the segments under the writer lock. Returns the resume point that was used, or 0.
    fn run(mut self, entries: Vec<Entry>, observer: Option<Observer>) -> Result<Offset> {
        let log = self.log;
        if has_empty_epoch_file(&entries) {
            *log.epoch_file.lock() = EpochFile::Empty;
        }

        log.locked(|writer| {
            self.load(writer, entries).inspect_err(|_| log.segments().abandon())?;
            (self.report.doubts, self.report.more_doubts) = self.doubts.into_parts();
            let segments = log.segments().refreshed();
            *log.segments.write() = Arc::new(segments);

            if let Some(observer) = observer {
                observer.notify(log.marks().high_watermark.offset);
                writer.observer = Some(observer);
            }
            Ok(self.resumed_at)
        })
    }

    fn folder(&mut self) -> Folder<'_> {
        Folder {
            backend: &*self.log.backend,
            dir: &self.log.dir,
            report: self.report,
            removes_leftover_indexes: self.log.mode.is_only_copy() && self.log.shared.is_some(),
        }
    }

    /// Resolves interrupted swaps, and returns the remaining files. One may have restarted the log at a lower offset.
    fn finish_swaps(&mut self, entries: Vec<Entry>) -> Result<Vec<SegmentFile>> {
        let (files, start) = self.folder().finish_swaps(entries)?;
        let Some(start) = start else { return Ok(files) };

        self.log_start = start;
        self.recovery_point = start;
        self.unflushed = start;
        self.log.marks.write().log_start = start;

        // This brings the copies in memory up to date.
        self.checkpoint = LogState::read(&*self.log.backend, &self.log.dir)?;
        self.log.recorder.before_truncation(self.log, start)?;
        self.log.recorder.restarted(self.log)?;
        Ok(files)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.log.dir.join(name)
    }

    /// Opens and recovers the segments, then initializes the offsets, leader epochs and producer state.
    fn load(&mut self, writer: &mut Writer, entries: Vec<Entry>) -> Result<()> {
        let kind = self.kind;
        let stored_high_watermark = self.checkpoint.map(|stored| stored.high_watermark);
        let files = &self.finish_swaps(entries)?;

        self.check_listed_segments(files)?;
        self.check_needed_snapshot(files)?;
        self.open_segments(files)?;
        if kind == DirKind::Current {
            self.check_claimed_end()?;
            self.assume_first_epoch()?;
        }
        let had_epochs = !self.log.epochs.read().is_empty();
        if kind != DirKind::Deleted {
            self.set_aside_after_hole()?;
            self.set_aside_superseded()?;
            self.verify_log_tail()?;
        }
        let known_end = self.split_and_recover(writer)?;
        self.check_recovered_segments(known_end)?;
        self.rebuild_unsynced_indexes()?;

        self.ensure_active_segment()?;
        let log = self.log;
        let active = log.active()?;
        active.activate().map_err(|e| log.wrap(e))?;
        // Kafka counts from zero after each start, so the segment of a program that appends a few records in each run gets no entries.
        let continues_interval = log.mode.is_only_copy() && active.size() > 0;
        if continues_interval || self.appended_part == Some(active.base_offset()) {
            active.count_from_last_entry().map_err(|e| log.wrap(e))?;
        }
        let log_end = match (kind, known_end) {
            (DirKind::Deleted, _) => Offset::ZERO,
            (_, Some(end)) => end,
            (_, None) => active.next_offset().map_err(|e| log.wrap(e))?,
        };
        if kind != DirKind::Deleted {
            self.check_aborted(log_end)?;
        }
        let first = log.segments().first_base().unwrap_or(Offset::ZERO);
        let log_start = self.log_start.max(first);
        if kind != DirKind::Deleted && log_end < self.recovery_point && !self.report.emptied {
            self.report.missing_up_to = Some(self.recovery_point);
        }
        if self.clean && self.recovery_point > Offset::ZERO && log_end > self.recovery_point {
            self.report.left_at = Some(self.recovery_point);
        }
        let recovery_point =
            if self.clean && known_end.is_some() { log_end } else { self.recovery_point.min(log_end) };

        self.remove_roll_files()?;
        // A store never truncates.
        if !self.clean && !files.is_empty() && self.mode.repairer.is_none() {
            log.sync_inherited()?;
        }
        let recovered_from = self.report.recovered.first().map_or(log_end, |&base| base.max(self.resumed_at));
        log.abort_check.trust_from(recovered_from);

        // Recovery has found the epochs of its segments, unless the file already had later ones.
        if had_epochs || recovered_from > log_start {
            self.restore_epochs(writer, log_start..log_end)?;
        }
        self.fit_epochs(writer, log_end);
        {
            let mut marks = log.marks.write();
            marks.log_start = log_start;
            let place = LogPosition { segment: active.base_offset(), position: active.size() };
            marks.log_end = Mark { offset: log_end, place: Some(place) };
            marks.high_watermark = Mark::at(log_start);
            marks.recovery_point = recovery_point.max(log_start).min(log_end.max(log_start));
            marks.durable = recovery_point;
            marks.indexed_end = recovery_point;
        }

        self.load_producers(writer, log_start, log_end)?;
        log.need_snapshot_at(writer, log.replay_start(&(log_start..log_end)))?;
        log.high_watermark_moved(writer);

        let Some(high_watermark) = stored_high_watermark else { return Ok(()) };
        log.marks.write().set_high_watermark(high_watermark);
        log.high_watermark_moved(writer);
        let is_as_closed = self.clean && !self.report.has_topic_id && self.report.has_no_changes();
        log.recorder.opened(log, self.complete_from, is_as_closed)
    }

    /// Checks the offsets of the last claimed batch before any index is rebuilt, unless the log ends as expected.
    fn check_claimed_end(&mut self) -> Result<()> {
        let log = self.log;
        if log.shared.is_none() || hooks::claimed_segments(log).is_none() {
            return Ok(());
        }

        let ends_as_expected = match log.segments().active() {
            Some(last) if self.clean => last.ends_at(self.recovery_point).map_err(|error| log.wrap(error))?,
            _ => false,
        };
        if !ends_as_expected {
            self.report.has_suspect_end = hooks::check_last_batch(log, self.mode)?;
        }
        Ok(())
    }

    /// Adds the epoch that an [empty file](super::epochs) stands for. It is trimmed to the log start later.
    fn assume_first_epoch(&self) -> Result<()> {
        let log = self.log;
        let segments = log.segments();
        let Some(last) = segments.as_slice().iter().rfind(|segment| segment.size() > 0) else {
            return Ok(());
        };

        if *log.epoch_file.lock() != EpochFile::Empty || !log.mode.is_only_copy() {
            return Ok(());
        }

        // Only a store never empties the file on a full disk.
        let is_first = (log.mode == Mode::Store && hooks::is_claimed_gapless(log))
            || (self.clean && last.last_epoch().map_err(|error| log.wrap(error))? == Some(FIRST_EPOCH.epoch));
        if is_first {
            *log.epochs.write() =
                LeaderEpochCache::from_entries(vec![FIRST_EPOCH]).expect("one entry is valid");
        }
        Ok(())
    }

    /// Splits overflowing segments and recovers the unflushed ones. Returns the log end offset if that has found it.
    fn split_and_recover(&mut self, writer: &mut Writer) -> Result<Option<Offset>> {
        let stored_start = self.log_start;
        if self.log.is_tiered()
            && let Some(first) = self.log.segments().first_base()
        {
            // Recovery empties a log that ends below its start, which would drop the epochs of the remote segments.
            self.log_start = stored_start.min(first);
        }
        let known_end = loop {
            while let Some(split) = self.split_one()? {
                self.finish_split(split, &mut writer.deferred)?;
            }
            self.rebuild_missing(writer)?;
            let known_end = if self.kind == DirKind::Deleted { None } else { self.recover(writer)? };
            let Some(split) = self.overflowed.take() else { break known_end };
            self.finish_split(split, &mut writer.deferred)?;
            self.report.recovered.clear();
        };
        self.log_start = stored_start;
        let log = self.log;
        if log.is_tiered() && known_end.is_some_and(|end| end < stored_start) {
            let cause =
                format!("the tiered partition ends below its log start {stored_start}; run `kseg repair`");
            return Err(Error::Metadata { path: log.dir.clone(), cause });
        }
        Ok(known_end)
    }

    /// Creates a segment if the log has none.
    fn ensure_active_segment(&self) -> Result<()> {
        let log = self.log;
        if log.segments().active().is_none() {
            let latest_epoch_start = log.epochs.read().latest().map_or(Offset::ZERO, |e| e.start_offset);
            if log.is_tiered() && self.recovery_point.max(latest_epoch_start) > self.log_start {
                // A segment at the log start would reuse the remote offsets and drop their epochs.
                let cause =
                    "the tiered partition has no local segment; copy it from another replica".to_owned();
                return Err(Error::Metadata { path: log.dir.clone(), cause });
            }
            let segment = log.new_segment(self.log_start)?;
            *log.segments.write() = Arc::new(Segments::default().with(segment));
        }
        Ok(())
    }

    /// Finds the leader epochs of the `offsets` before the first known one.
    ///
    /// The epoch file may be lost. It also drops deleted offsets at once, which a crash can bring back.
    fn restore_epochs(&self, writer: &mut Writer, offsets: Range<Offset>) -> Result<()> {
        let log = self.log;
        let known = log.epochs.read().entries().to_vec();
        let unknown =
            offsets.start..known.first().map_or(offsets.end, |first| first.start_offset.min(offsets.end));
        // The epochs of remote segments are unknown.
        if unknown.is_empty() || log.is_tiered() {
            return Ok(());
        }

        match log.search_epochs(unknown) {
            Ok(epochs) if epochs.is_empty() => {}
            Ok(mut epochs) => {
                let found = epochs.latest().map(|entry| entry.epoch);
                for entry in known.iter().filter(|entry| Some(entry.epoch) > found) {
                    // The entries are valid, and start after the found ones.
                    let _ = epochs.assign(entry.epoch, entry.start_offset);
                }
                info!(dir = %log.dir.display(), "rebuilt missing leader epochs from the batches");
                log.set_epochs(writer, epochs);
            }
            Err(error @ kseg_segment::Error::Corrupt { .. }) => {
                log.background_errors.note("rebuild-leader-epochs", Err::<(), _>(log.wrap(error)));
            }
            Err(error) => return Err(log.wrap(error)),
        }
        Ok(())
    }

    /// Removes the leader epochs that are outside the log.
    fn fit_epochs(&self, writer: &mut Writer, log_end: Offset) {
        let log = self.log;
        // Removing the first epoch of an empty log and adding it again would take four syncs.
        let keeps_epoch = log_end == self.log_start
            && log.mode.is_only_copy()
            && log.epochs.read().latest() == Some(EpochEntry { start_offset: log_end, ..FIRST_EPOCH });
        if !keeps_epoch {
            log.truncate_epochs(writer, log_end);
        }
        if !log.is_tiered() {
            log.trim_epochs(writer, self.log_start);
        }
    }

    /// Removes stray snapshots and rebuilds the producer state.
    fn load_producers(&mut self, writer: &mut Writer, log_start: Offset, log_end: Offset) -> Result<()> {
        let log = self.log;
        let mut bases: BTreeSet<Offset> = log.segments().as_slice().iter().map(|s| s.base_offset()).collect();
        if self.has_no_producers {
            // Makes the newest snapshot a stray too. It may be torn, and this recovery has not read it.
            bases.insert(Offset::new(i64::MAX));
        }
        let has_snapshots = self.present.iter().any(|&(_, kind)| kind == FileKind::Snapshot)
            || writer.producers.latest_snapshot().is_some();
        writer.producers = ProducerState::new(log.producer_expiration_ms);
        // Removing the strays lists the snapshots.
        if has_snapshots || !self.clean {
            log.remove_stray_snapshots(writer, &bases)?;
        }
        if self.has_no_producers {
            log.restart_without_producers(writer, log_start, log_end)?;
        } else {
            log.load_producers(writer, log_start..log_end, self.clean, &mut self.doubts)?;
        }
        Ok(())
    }
}
