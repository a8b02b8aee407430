//! A data directory: many partition logs, one lock, the marker of a clean stop, and the checkpoints.
//!
//! | file | content |
//! |---|---|
//! | `.lock` | held for as long as the directory is open |
//! | `.kafka_cleanshutdown` | there after an orderly stop; taken away when the directory is opened |
//! | `recovery-point-offset-checkpoint` | the first offset of each partition that is not known to be durable |
//! | `log-start-offset-checkpoint` | the log start offset, of partitions where it is not the first segment's base |
//! | `replication-offset-checkpoint` | the high watermark of each partition |
//! | `kseg-topics.json` | the topics and their configuration, where no cluster keeps them |
//! | `kseg-config.json` | saved directory defaults and partition configurations |
//!
//! A checkpoint that cannot be read is taken for one without entries, and kept aside before it is written anew; see
//! [`OffsetCheckpoint`].
//!
//! Logs are opened when they are asked for, or all at once by [`LogDir::load_all`]. What the checkpoints say of those that are
//! not stays as it is.
//!
//! The first error of the device takes the whole directory out of service: every call then fails with
//! [`Error::Offline`] until it is opened again.
//!
//! Lock order: a partition's turn, then the configuration, then the tables; a table's lock is never held across I/O.
//!
//! Source: Kafka `LogManager`.

mod active_calls;
mod background;
mod checkpoints;
mod compaction;
mod configure;
mod folders;
mod future_logs;
mod inspect;
mod load;
mod logs;
mod metrics;
mod open;
mod options;
mod remove;
mod shutdown;
mod topic_admin;
mod truncate;

pub use compaction::Compaction;
pub use inspect::DirContents;
pub use load::{LoadOptions, LoadSummary, Loaded};
pub use metrics::{DirMetrics, LogMetrics, Metrics};
pub use options::LogDirOptions;
pub use shutdown::ShutdownReport;
pub use topic_admin::TopicSurvey;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{CheckpointError, CleanShutdown, MetaProperties, TopicPartition};

use self::active_calls::ActiveCalls;
pub(crate) use self::active_calls::CallGuard;
use self::checkpoints::{CheckpointedOffsets, Checkpoints};
pub(crate) use self::compaction::paused;
pub(crate) use self::open::LockedDir;
use crate::config::ConfigResolver;
use crate::error::{Error, Result};
use crate::partition::dir_health::DirHealth;
use crate::partition::{DirLock, Log};
use crate::runtime::background_error::BackgroundErrors;
use crate::sync::Mutex;

const LOCK: &str = ".lock";

const MARKER_SIZE_MAX: u64 = 64 * 1024;

/// A data directory that is open: no broker and no other process can open it meanwhile.
///
/// Shared by reference, as in an `Arc`: also [`shutdown`](Self::shutdown) takes no more. Dropping it without one is as if the
/// process had died: the next one to open it recovers.
pub struct LogDir {
    pub(crate) inner: Arc<DirInner>,
}

/// What background tasks share with the handle.
pub(crate) struct DirInner {
    pub(crate) path: PathBuf,
    pub(crate) options: LogDirOptions,
    clean: bool,
    marker: CleanShutdown,
    damaged_checkpoints: Vec<CheckpointError>,
    /// Who compacts the logs.
    compaction: Mutex<Option<Arc<dyn Compaction>>>,
    /// What the checkpoints said, for the logs that are not open.
    marks: Mutex<CheckpointedOffsets>,
    pub(crate) config: Mutex<ConfigResolver>,
    /// Whether the directory belonged to a broker when it was opened. Housekeeping is then left to the broker.
    is_broker_dir: bool,
    warnings: Mutex<BTreeSet<String>>,
    pub(crate) health: Arc<DirHealth>,
    pub(crate) background_errors: BackgroundErrors,
    /// Ended by an orderly stop.
    calls: ActiveCalls,
    /// What came of the orderly stop: whether the marker was written. Held while it is going on.
    stopped: Mutex<Option<bool>>,
    /// The logs that are open. Held for a lookup, never across I/O.
    pub(crate) logs: Mutex<BTreeMap<TopicPartition, Arc<Log>>>,
    /// Copies that are being moved in.
    pub(crate) futures: Mutex<BTreeMap<TopicPartition, Arc<Log>>>,
    /// What is held while one partition's log is opened, which may take as long as a recovery does: others go on.
    opening: Mutex<BTreeMap<TopicPartition, Arc<Mutex<()>>>>,
    /// Partitions that another directory of the node has too, and which: nobody knows which is the right one.
    duplicates: Mutex<BTreeMap<TopicPartition, PathBuf>>,
    /// Released once this has been shut down or dropped, and every log in it closed or dropped.
    lock: Mutex<Option<DirLock>>,
    /// Held while the checkpoints are written.
    checkpoints: Mutex<Checkpoints>,
    /// Names found at opening that are no partition's and none of ours.
    pub(crate) unknown: Vec<String>,
}

impl LogDir {
    /// The directory.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// The checkpoints that could not be read when the directory was opened, each with its file and line.
    pub fn damaged_checkpoints(&self) -> &[CheckpointError] {
        &self.inner.damaged_checkpoints
    }

    /// The broker's epoch in the marker that the directory had when it was opened; `None` without a marker, or where it
    /// tells of none. The next orderly stop writes the same one.
    pub fn broker_epoch(&self) -> Option<i64> {
        self.inner.marker.broker_epoch
    }

    /// Whether the directory had been stopped in an orderly way, or was new.
    pub fn was_clean(&self) -> bool {
        self.inner.clean
    }

    /// Why the directory is out of service; `None` while it serves.
    pub fn offline(&self) -> Option<String> {
        self.inner.health.cause()
    }

    /// Names found when the directory was opened that are neither a partition's nor a file of Kafka's or of this crate.
    /// They are left alone.
    pub fn unknown(&self) -> &[String] {
        &self.inner.unknown
    }

    /// The id of the directory and its node, where it has been formatted for a broker.
    ///
    /// # Errors
    /// [`Error::SmallFile`] for a malformed `meta.properties`; [`Error::Io`].
    pub fn meta_properties(&self) -> Result<Option<MetaProperties>> {
        let _call = self.inner.enter()?;
        let path = self.inner.path.join(MetaProperties::FILE_NAME);
        let Some(bytes) = self.inner.options.backend.names().read(&path, MARKER_SIZE_MAX)? else {
            return Ok(None);
        };
        let parsed = MetaProperties::parse(&bytes);
        parsed.map(Some).map_err(|source| Error::SmallFile { path, source })
    }
}

impl Drop for LogDir {
    fn drop(&mut self) {
        // The cleaner's references to the logs would keep the directory locked.
        self.set_compaction(None);
    }
}

impl DirInner {
    /// Begins a call: it may make others of its own, whatever comes meanwhile.
    ///
    /// # Errors
    /// [`Error::ShutDown`].
    pub(crate) fn enter(&self) -> Result<CallGuard<'_>> {
        self.calls.enter().ok_or_else(|| Error::ShutDown { dir: self.path.clone() })
    }

    /// Begins a call for which the directory must be in service.
    ///
    /// # Errors
    /// [`Error::Offline`], [`Error::ShutDown`].
    pub(crate) fn serve(&self) -> Result<CallGuard<'_>> {
        self.health.check()?;
        self.enter()
    }

    /// The result, of which the directory's health takes note.
    pub(crate) fn track_health<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(e) = &result {
            self.health.note(e);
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
