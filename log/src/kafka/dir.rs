//! A data directory: partition logs with a shared lock, checkpoints and clean shutdown marker.
//!
//! | File | Purpose |
//! |---|---|
//! | `.lock` | Locked while the directory is open |
//! | `.kafka_cleanshutdown` | Written by a replica's clean shutdown and removed on open. A store records that in its manifest |
//! | `recovery-point-offset-checkpoint` | The first offset of each partition that is not known to be durable |
//! | `log-start-offset-checkpoint` | Log start offsets that are above the first segment's base offset |
//! | `replication-offset-checkpoint` | The high watermark of each partition of a replica |
//! | `kseg-manifest` | The resume points, and the topics, segments and journal that a store must have |
//! | `kseg-topics.json` | The topics of a standalone directory and their configuration |
//! | `kseg-topics.changes` | Recent changes to the topics and configuration of a large directory. Merged on open and shutdown |
//! | `kseg-config.json` | Saved directory defaults and partition configurations |
//! | `kseg-journal.0`, `kseg-journal.1` | Recent commits to several logs. Replayed after a crash. Only a store keeps them after a shutdown |
//!
//! Logs are opened on demand, or all at once by [`LogDir::load_all`]. Checkpoint entries of unopened logs are
//! preserved.
//!
//! The first device error takes the whole directory offline. Calls then fail with [`Error::Offline`] until it
//! is reopened.
//!
//! Lock order: the locks of partitions in ascending order, the configuration, then the maps. A map's lock is never held
//! across I/O. The table of resume points and then the manifest are, after a log's mutex.
//!
//! Source: Kafka `LogManager`.

// The API documentation lists the methods of `LogDir` in the order of these modules.
pub(crate) mod open;

mod load;
mod logs;
mod shutdown;
mod standalone;
mod topic_admin;

mod background;
pub(crate) mod checkpoints;
mod compaction;
mod configure;
mod folders;
mod future_logs;
mod import;
mod inspect;
mod metrics;
pub(crate) mod move_folder;
mod options;
mod remove;
pub(crate) mod remove_in_place;
pub(crate) mod topic_deletion;
mod truncate;

pub use compaction::Compaction;
pub use inspect::DirContents;
pub use load::{LoadOptions, LoadProgress, LoadSummary};
pub use metrics::{DirMetrics, LogMetrics, Metrics};
pub use options::LogDirOptions;
pub use shutdown::ShutdownReport;
pub use topic_admin::TopicSurvey;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::TopicPartition;
use kseg_format::checkpoint::CheckpointError;
use kseg_io_backends::internal::DirAnchor;

use self::checkpoints::{CheckpointedOffsets, Checkpoints};
pub(crate) use self::compaction::paused;
pub(crate) use self::open::LockedDir;
use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::kafka::config::ConfigResolver;
use crate::kafka::dir_shared::DirShared;
use crate::kafka::partition::{DirLock, Log};
use crate::runtime::active_calls::ActiveCalls;
pub(crate) use crate::runtime::active_calls::CallGuard;
use crate::runtime::background_error::BackgroundErrors;
use crate::sync::{AtomicU64, Mutex, note_drop};

/// An open data directory, locked against brokers and other processes.
///
/// All methods, including [`shutdown`](Self::shutdown), take `&self`, so it can be shared in an `Arc`.
/// Dropping it without a shutdown is equivalent to a crash: the next open runs recovery.
///
/// # Choosing a call
///
/// | To | Call |
/// |---|---|
/// | Open a directory that has the only copy of its records | [`open`](Self::open), or [`open_unreplicated`](Self::open_unreplicated) with options |
/// | Open the directory of a replica or of a Kafka broker | [`open_replica`](Self::open_replica) |
/// | Append | A [call of the log](Log#choosing-a-call) from [`get_or_create`](Self::get_or_create) |
/// | Make appends to many logs durable with one sync | [`commit`](Self::commit) or [`commit_async`](Self::commit_async) |
/// | Append to many logs, all or nothing | [`commit_atomically`](Self::commit_atomically) |
/// | Remove the records from an offset on | [`truncate_to`](Self::truncate_to), or [`truncate_exactly_to`](Self::truncate_exactly_to) for a replica |
/// | Remove everything, and continue at any offset | [`truncate_fully_and_start_at`](Self::truncate_fully_and_start_at) |
/// | Delete the records before an offset, and free their space | [`purge_before`](Self::purge_before) |
///
/// The truncations of a [`Log`] are safe here too. Those of the directory also stop a running compaction at once.
///
/// # Examples
///
/// ```rust
/// use kseg_log::directory::TopicPartition;
/// use kseg_log::{LogDir, LogDirOptions};
///
/// fn main() -> Result<(), Box<dyn std::error::Error>> {
///     // This recovers the logs, and starts retention and checkpoints. `LogDir::open("data")` does so on real files.
///     let dir = LogDir::open_unreplicated("/data", LogDirOptions::new(kseg_io_backends::open("memory")?))?;
///     if !dir.topics()?.contains_key("orders") {
///         dir.create_topic("orders", 3, [("retention.ms", "86400000")])?;
///     }
///
///     let log = dir.get_or_create(&TopicPartition::new("orders", 0), None)?;
///     log.append_record(Some(b"key"), Some(b"value"))?;
///     log.sync()?; // the record is durable and committed
///     dir.shutdown()?; // flushes, and records the clean shutdown
///     Ok(())
/// }
/// ```
pub struct LogDir {
    pub(crate) inner: Arc<DirInner>,
}

/// The state shared between a [`LogDir`] and its background tasks.
pub(crate) struct DirInner {
    pub(crate) path: PathBuf,
    pub(crate) options: LogDirOptions,
    pub(crate) clean: bool,
    /// The epoch that the last clean shutdown has stored.
    broker_epoch: Option<i64>,
    pub(crate) damaged_checkpoints: Vec<CheckpointError>,
    /// The store's state of this directory. Only [`hooks`] may look inside.
    pub(crate) store: hooks::DirStore,
    /// The attached cleaner.
    compaction: Mutex<Option<Arc<dyn Compaction>>>,
    /// The checkpointed offsets, used for logs that are not open.
    pub(crate) marks: Mutex<CheckpointedOffsets>,
    pub(crate) config: Mutex<ConfigResolver>,
    /// Whether the directory belonged to a broker when it was opened. Housekeeping is then left to the broker.
    pub(crate) is_broker_dir: bool,
    /// Counts the starts of the periodic tasks, each of which ends the earlier ones. Relaxed: the scheduler orders it.
    background_run: AtomicU64,
    /// Whether the directory had a copy from an interrupted move when it was opened.
    found_futures: bool,
    warnings: Mutex<BTreeSet<String>>,
    pub(crate) shared: Arc<DirShared>,
    pub(crate) background_errors: BackgroundErrors,
    /// The calls that a shutdown must wait for.
    calls: ActiveCalls,
    /// After a shutdown, whether the marker was written. Locked during the shutdown.
    stopped: Mutex<Option<bool>>,
    /// The logs that are open. Held for a lookup, never across I/O.
    pub(crate) logs: Mutex<BTreeMap<TopicPartition, Arc<Log>>>,
    /// Future logs: copies of partitions being moved into this directory.
    pub(crate) futures: Mutex<BTreeMap<TopicPartition, Arc<Log>>>,
    /// Per-partition locks, so that a slow recovery does not block other partitions.
    opening: Mutex<BTreeMap<TopicPartition, Arc<Mutex<()>>>>,
    /// Partitions with a conflicting copy in another data directory, and that directory's path.
    duplicates: Mutex<BTreeMap<TopicPartition, PathBuf>>,
    /// Partitions whose folder may be partly removed.
    unfinished_removals: Mutex<BTreeSet<TopicPartition>>,
    /// The names of the deletion markers that the open has found.
    pub(crate) found_deletions: Vec<String>,
    /// The topics whose deletion has failed, with the paths of their markers.
    unfinished_deletions: Mutex<BTreeMap<String, PathBuf>>,
    /// Released once this has been shut down or dropped, and every log in it closed or dropped.
    lock: Mutex<Option<DirLock>>,
    /// Held while the checkpoints are written.
    checkpoints: Mutex<Checkpoints>,
    /// Unrecognized entries found when the directory was opened.
    pub(crate) unknown: Vec<String>,
    standalone: standalone::StandaloneLogs,
}

impl LogDir {
    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Returns the identity of the directory. A caller that keeps its own files there should [wrap](DirAnchor::wrap) its
    /// backend.
    #[doc(hidden)]
    pub fn anchor(&self) -> &DirAnchor {
        &self.inner.shared.anchor
    }

    /// Returns an error, with file and line, for each checkpoint that was malformed when the directory was
    /// opened.
    #[doc(hidden)]
    pub fn damaged_checkpoints(&self) -> &[CheckpointError] {
        &self.inner.damaged_checkpoints
    }

    /// Returns the broker epoch from the clean shutdown marker found on open, if any. The next clean shutdown
    /// writes the same epoch.
    pub fn broker_epoch(&self) -> Option<i64> {
        self.inner.broker_epoch
    }

    /// Returns whether the directory was new or had been shut down cleanly when it was opened.
    pub fn was_clean(&self) -> bool {
        self.inner.clean
    }

    /// Returns the reason the directory is offline, or `None` if it is online.
    pub fn offline(&self) -> Option<String> {
        self.inner.shared.health.cause()
    }

    /// Returns the names of unrecognized files and directories found on open. They are never modified.
    #[doc(hidden)]
    pub fn unknown(&self) -> &[String] {
        &self.inner.unknown
    }
}

impl Drop for LogDir {
    fn drop(&mut self) {
        note_drop();
        // The cleaner's references to the logs would keep the directory locked.
        self.set_compaction(None);

        // So would those of a background task.
        let dir = &self.inner;
        let is_in_task = dir.calls.includes_caller();
        if !is_in_task {
            dir.calls.end();
        }
        hooks::close_journal(dir);
        if !is_in_task {
            for logs in [&dir.logs, &dir.futures] {
                let logs = std::mem::take(&mut *logs.lock());
                drop(logs);
            }
            *dir.lock.lock() = None;
        }
    }
}

impl DirInner {
    /// Returns whether the directory has the only copy of its records. It may then have thousands of topics.
    pub(crate) fn is_only_copy(&self) -> bool {
        self.shared.settings.mode.is_only_copy()
    }

    /// Registers a call that a shutdown must wait for. Fails once a shutdown has started, unless the call is
    /// nested.
    pub(crate) fn enter(&self) -> Result<CallGuard<'_>> {
        self.calls.enter().ok_or_else(|| Error::ShutDown { dir: self.path.clone() })
    }

    /// Registers a call like `enter`, but also fails if the directory is offline.
    pub(crate) fn serve(&self) -> Result<CallGuard<'_>> {
        self.shared.health.check()?;
        self.enter()
    }

    /// Returns `result`, first taking the directory offline if it is a device failure.
    pub(crate) fn track_health<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(e) = &result {
            self.shared.health.note(e);
        }
        result
    }
}

impl fmt::Debug for LogDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogDir")
            .field("path", &self.inner.path)
            .field("clean", &self.inner.clean)
            .finish_non_exhaustive()
    }
}
