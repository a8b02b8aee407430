//! Options for opening a data directory.

use std::sync::Arc;

use kseg_io_backends::Backend;

use crate::kafka::config::{BrokerConfig, LogConfig};
use crate::kafka::partition::open::OpenOptions;
use crate::runtime::clock::Clock;
use crate::runtime::scheduler::Scheduler;

/// Options for [`LogDir::open_replica`](crate::LogDir::open_replica).
#[derive(Clone, Debug)]
pub struct LogDirOptions {
    /// The I/O backend.
    pub backend: Arc<dyn Backend>,
    /// Defaults for all topics. They never enable cleanup of a broker's topic whose own settings are unknown.
    ///
    /// In a standalone directory, values that keep data longer than Kafka's defaults are saved. They apply until another
    /// non-default value is passed or [`LogDir::clear_saved_config`](crate::LogDir::clear_saved_config) is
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
}

impl LogDirOptions {
    /// Returns the default options for `backend`. They match those of [`OpenOptions`].
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        let OpenOptions {
            backend,
            config,
            clock,
            scheduler,
            producer_expiration_ms,
            producer_expiration_check_ms,
            verify_transactions,
            ..
        } = OpenOptions::new(backend);
        LogDirOptions {
            backend,
            config,
            clock,
            scheduler,
            producer_expiration_ms,
            producer_expiration_check_ms,
            verify_transactions,
            shutdown_threads: 2,
        }
    }

    /// Applies a broker's topic defaults, producer expiration settings and shutdown thread count. Also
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
            ..self
        }
    }
}
