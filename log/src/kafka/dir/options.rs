//! Options for opening a data directory.

use std::sync::Arc;

use kseg_io_backends::Backend;

use crate::extensible::Extensible;
use crate::kafka::config::{BrokerConfig, ConfigSources, LogConfig};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::partition::open::OpenOptions;
use crate::runtime::clock::Clock;
use crate::runtime::scheduler::Scheduler;

/// The default limits of a directory without replicas.
const JOURNAL_BYTES: u64 = 64 << 20;
const DECOMPRESSED_BYTES: usize = 32 << 20;

/// Options for [`LogDir::open_unreplicated`](crate::LogDir::open_unreplicated) and [`LogDir::open_replica`](crate::LogDir::open_replica).
#[derive(Clone, Debug)]
pub struct LogDirOptions {
    /// The I/O backend.
    pub backend: Arc<dyn Backend>,
    /// Defaults for all topics. They never enable cleanup of a broker's topic whose own settings are unknown.
    ///
    /// A standalone directory saves the values that protect records, and a retention time of a week or more. They apply until the key is
    /// [set](LogConfig#keys-that-are-set) again or [`LogDir::clear_saved_config`](crate::LogDir::clear_saved_config) is
    /// called.
    pub config: LogConfig,
    /// The source of the current time.
    pub clock: Arc<dyn Clock>,
    /// The scheduler for background tasks. The default is that of [`OpenOptions::scheduler`], on which a long task delays no other.
    pub scheduler: Arc<dyn Scheduler>,
    /// The idle time after which a producer's state expires, in milliseconds. See [`OpenOptions`].
    pub producer_expiration_ms: i64,
    /// The interval between checks for expired producers, in milliseconds. See [`OpenOptions`].
    pub producer_expiration_check_ms: u64,
    /// Whether a client's transaction must be verified before its first append. See [`OpenOptions`].
    pub verify_transactions: bool,
    /// The number of threads that close logs during shutdown (`num.recovery.threads.per.data.dir`). Default:
    /// 2. 0 is treated as 1. More than two are used only with 32 descriptors of `ulimit -n` for each.
    pub shutdown_threads: usize,
    /// Further sources of topic configuration. A broker's topics get no retention and no compaction until their
    /// configuration is known. Default: none.
    pub sources: ConfigSources,
    /// The size limit of the journal, through which [`LogDir::commit`](crate::LogDir::commit) syncs many logs at once. The
    /// journal also takes at most an eighth of the free disk space. 0 turns it off.
    ///
    /// The first commit creates the journal, and a replica's clean shutdown removes it. Without replicas, its files stay, even if
    /// it is off. After a crash, every open replays it. A journal implies `sync_before_roll`.
    /// Default: `None`, which is 64 MiB without replicas, and 0 for a replica.
    pub journal_bytes: Option<u64>,
    /// The approximate limit on the bytes that a recovery of the whole directory checks, whatever the size of the segments.
    ///
    /// A background task then [saves resume points](crate::LogDir::save_resume_points) after at most that many bytes of appends or
    /// 30 seconds, and so does the shutdown. Each partition may stay 1/4096 of the limit behind in addition. Partitions without
    /// a topic id get no points. Default: 0, with which recovery scans each active segment from its start, as in Kafka.
    pub recovery_bytes: u64,
    /// See [`OpenOptions::decompressed_bytes_max`]. Default: `None`, which is 32 MiB without replicas, and 2 GiB for a replica.
    pub decompressed_bytes_max: Option<usize>,
    /// Whether a replica's log fails to open with [`Error::DurableRecordsCorrupt`](crate::Error::DurableRecordsCorrupt), instead of
    /// being truncated at damage that no crash can explain. A directory without replicas always does. Default: `false`.
    pub protect_durable_records: bool,
    /// Whether a replica's log syncs a segment before it creates the next one. A directory without replicas always does.
    ///
    /// Default: `false`. As in Kafka, the sync then follows the roll. A power loss in between can shorten the sealed segment, and
    /// recovery removes the later ones.
    pub sync_before_roll: bool,
    /// The intervals of the periodic tasks, which a directory without replicas starts when it is opened. Its topic defaults
    /// are ignored in favour of `config`. Default: Kafka's intervals.
    pub background: BrokerConfig,
    /// Keeps a literal without `..` from compiling, so that releases can add fields.
    #[doc(hidden)]
    pub extensible: Extensible,
}

/// Uses the backend of [`OpenOptions::default`].
impl Default for LogDirOptions {
    fn default() -> Self {
        LogDirOptions::new(OpenOptions::default().backend)
    }
}

impl LogDirOptions {
    /// Returns the default options for `backend`. They match those of [`OpenOptions`].
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        let log = OpenOptions::new(backend);
        LogDirOptions {
            backend: log.backend,
            config: log.config,
            clock: log.clock,
            scheduler: log.scheduler,
            producer_expiration_ms: log.producer_expiration_ms,
            producer_expiration_check_ms: log.producer_expiration_check_ms,
            verify_transactions: log.verify_transactions,
            shutdown_threads: 2,
            sources: ConfigSources::default(),
            journal_bytes: None,
            recovery_bytes: 0,
            decompressed_bytes_max: None,
            protect_durable_records: false,
            sync_before_roll: false,
            background: BrokerConfig::default(),
            extensible: Extensible::default(),
        }
    }

    /// Applies a broker's topic defaults, task intervals, producer expiration settings and shutdown thread count. Also
    /// enables transaction verification, unless `config` disables it.
    pub fn for_broker(self, config: &BrokerConfig) -> Self {
        LogDirOptions {
            config: config.topic_defaults.clone(),
            producer_expiration_ms: config.producer_id_expiration_ms.into(),
            producer_expiration_check_ms: config
                .producer_id_expiration_check_interval_ms
                .try_into()
                .unwrap_or(1),
            verify_transactions: config.transaction_partition_verification_enable,
            shutdown_threads: config.num_recovery_threads_per_data_dir.try_into().unwrap_or(1),
            background: config.clone(),
            ..self
        }
    }

    /// Fills in the defaults that depend on the mode, and returns the choices for recovery.
    pub(crate) fn resolve(&mut self, mode: Mode) -> RecoveryMode {
        if mode == Mode::Unreplicated {
            self.journal_bytes.get_or_insert(JOURNAL_BYTES);
            self.decompressed_bytes_max.get_or_insert(DECOMPRESSED_BYTES);
        }

        let has_journal = self.journal_bytes.is_some_and(|bytes| bytes > 0);
        RecoveryMode {
            role: mode,
            protect_durable: self.protect_durable_records || mode.is_only_copy(),
            sync_before_roll: self.sync_before_roll || has_journal || mode.is_only_copy(),
            ..RecoveryMode::default()
        }
    }
}
