//! Options for opening a data directory.

use std::sync::Arc;

use kseg_io_backends::Backend;

use crate::config::{BrokerConfig, LogConfig};
use crate::partition::open::OpenOptions;
use crate::runtime::clock::Clock;
use crate::runtime::scheduler::{InlineScheduler, Scheduler};

/// How a data directory is opened.
#[derive(Clone, Debug)]
pub struct LogDirOptions {
    /// The I/O backend.
    pub backend: Arc<dyn Backend>,
    /// Defaults for all topics. They never enable cleanup of a broker's topic whose own settings are unknown.
    ///
    /// In a standalone directory, values that keep data longer than Kafka's defaults are saved. They apply until another
    /// non-default value is passed or [`LogDir::clear_saved_config`] is called.
    pub config: LogConfig,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// Takes background work. Default: [`InlineScheduler`].
    pub scheduler: Arc<dyn Scheduler>,
    /// How long an idle producer is remembered, in milliseconds; see [`OpenOptions`].
    pub producer_expiration_ms: i64,
    /// How often idle producers are looked for, in milliseconds; see [`OpenOptions`].
    pub producer_expiration_check_ms: u64,
    /// Whether a client's transaction may begin only once it has been verified; see [`OpenOptions`].
    pub verify_transactions: bool,
    /// Threads that close the logs of a directory at an orderly stop (`num.recovery.threads.per.data.dir`). Default: 2; 0 is
    /// taken for 1.
    pub shutdown_threads: usize,
}

impl LogDirOptions {
    /// The defaults, on `backend`; those of [`OpenOptions`], but for the scheduler.
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        let OpenOptions {
            backend,
            config,
            clock,
            producer_expiration_ms,
            producer_expiration_check_ms,
            verify_transactions,
            ..
        } = OpenOptions::new(backend);
        LogDirOptions {
            backend,
            config,
            clock,
            scheduler: Arc::new(InlineScheduler::default()),
            producer_expiration_ms,
            producer_expiration_check_ms,
            verify_transactions,
            shutdown_threads: 2,
        }
    }

    /// The same, with what a broker's configuration says of topics, of producers and of the threads of an orderly stop:
    /// transactions are then verified unless it says otherwise.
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
