//! The last step of opening a directory that has no replicas.
//!
//! A partition that lacks the space to open is postponed, because only the others can free that space. Each use and each
//! retention check tries it again.

use std::collections::BTreeSet;

use crate::error::Result;
use crate::kafka::config::BrokerConfig;
use crate::kafka::dir::{DirInner, LoadOptions, LogDir};
use crate::kafka::partition::Log;

impl LogDir {
    /// Recovers every log, commits its records, and starts the periodic tasks.
    pub(crate) fn start_serving(&self) -> Result<()> {
        let options = &self.inner.options;
        let threads = options.shutdown_threads;
        let loaded = self.load_all(LoadOptions { threads, ..LoadOptions::default() })?;

        let mut postponed = BTreeSet::new();
        for (partition, error) in loaded.failed {
            if !error.is_disk_full() {
                return Err(error);
            }
            self.inner.warn(format!("{partition} stays closed until the disk has space for it: {error}"));
            postponed.insert(partition);
        }
        for (partition, _) in self.inner.claimed_logs() {
            if !postponed.contains(&partition) {
                // This fails for a lost folder.
                self.get(&partition)?;
            }
        }
        *self.inner.store.postponed.lock() = postponed;

        for (_, log) in self.inner.open_logs() {
            commit_recovered(&log)?;
        }

        let topic_defaults = options.config.clone();
        self.start_background(&BrokerConfig { topic_defaults, ..options.background.clone() });
        Ok(())
    }
}

/// Makes the records of a log durable and visible. After a kill, the last ones may be only in the page cache.
fn commit_recovered(log: &Log) -> Result<()> {
    match log.flush(false) {
        // The journal keeps the records that do not fit, until the next append or flush writes them.
        Err(error) if error.is_disk_full() => log.inner.flush_for(log.inner.log_end())?,
        flushed => flushed?,
    }
    log.advance_high_watermark(log.log_end_offset());
    Ok(())
}

/// Tries to open the postponed partitions.
pub(crate) fn open_postponed(dir: &DirInner) {
    let postponed = dir.store.postponed.lock().clone();
    for partition in postponed {
        match dir.get(&partition) {
            Ok(_) => _ = dir.store.postponed.lock().remove(&partition),
            Err(error) => dir.background_errors.note("open-log", Err::<(), _>(error)),
        }
    }
}

/// Commits the records of a log that has just been opened, if it was postponed.
pub(crate) fn commit_if_postponed(dir: &DirInner, log: &Log) -> Result<()> {
    let is_postponed = dir.store.postponed.lock().contains(log.partition());
    if is_postponed {
        commit_recovered(log)?;
        dir.store.postponed.lock().remove(log.partition());
    }
    Ok(())
}
