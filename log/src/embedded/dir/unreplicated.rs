//! The last step of opening a directory that has no replicas.

use crate::error::Result;
use crate::kafka::config::BrokerConfig;
use crate::kafka::dir::{LoadOptions, LogDir};

impl LogDir {
    /// Recovers every log, commits its records, and starts the periodic tasks.
    pub(crate) fn start_serving(&self) -> Result<()> {
        let options = &self.inner.options;
        let threads = options.shutdown_threads;
        let loaded = self.load_all(LoadOptions { threads, ..LoadOptions::default() })?;
        if let Some((_, error)) = loaded.failed.into_iter().next() {
            return Err(error);
        }
        for (partition, _) in self.inner.claimed_logs() {
            // This fails for a lost folder.
            self.get(&partition)?;
        }

        for (_, log) in self.inner.open_logs() {
            // After a kill, the last records may be only in the page cache.
            match log.flush(false) {
                // The journal keeps the records that do not fit, until the next append or flush writes them.
                Err(error) if error.is_disk_full() => log.inner.flush_for(log.log_end_offset())?,
                flushed => flushed?,
            }
            log.advance_high_watermark(log.log_end_offset());
        }

        let topic_defaults = options.config.clone();
        self.start_background(&BrokerConfig { topic_defaults, ..options.background.clone() });
        Ok(())
    }
}
