//! Opening the directory of a broker that has no replicas.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::Backend;

use crate::error::{Error, Result};
use crate::kafka::config::BrokerConfig;
use crate::kafka::dir::{LoadOptions, LogDir, LogDirOptions};

const JOURNAL_BYTES: u64 = 64 << 20;
const DECOMPRESSED_BYTES: usize = 32 << 20;

impl LogDir {
    /// Implements [`open_unreplicated`](Self::open_unreplicated).
    pub(crate) fn open_single_node(
        path: &Path,
        backend: Arc<dyn Backend>,
        config: &BrokerConfig,
    ) -> Result<LogDir> {
        if backend.names().stat(&path.join("meta.properties"))?.is_some() {
            let cause = "belongs to a Kafka cluster, because it has meta.properties; use another directory";
            return Err(Error::InvalidArgument { what: format!("{} {cause}", path.display()) });
        }

        let options = LogDirOptions::new(backend).for_broker(config);
        let threads = options.shutdown_threads;
        let dir = LogDir::open_embedded(path, options)?;
        dir.inner.shared.settings.set_single_node();
        dir.protect_durable_records();
        dir.enable_journal(JOURNAL_BYTES);
        dir.limit_decompression(DECOMPRESSED_BYTES);

        let loaded = dir.load_all(LoadOptions { threads, ..LoadOptions::default() })?;
        if let Some((_, error)) = loaded.failed.into_iter().next() {
            return Err(error);
        }
        for (partition, _) in dir.inner.claimed_logs() {
            // This fails for a lost folder.
            dir.get(&partition)?;
        }

        for (_, log) in dir.inner.open_logs() {
            // After a kill, the last records may be only in the page cache.
            match log.flush(false) {
                // The journal keeps the records that do not fit, until the next append or flush writes them.
                Err(error) if error.is_disk_full() => log.inner.flush_for(log.log_end_offset())?,
                flushed => flushed?,
            }
            log.advance_high_watermark(log.log_end_offset());
        }

        dir.start_background(config);
        Ok(dir)
    }
}
