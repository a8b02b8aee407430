//! Committing appended records by advancing the high watermark.
//!
//! Outside a broker's directory, the high watermark advances every 5 seconds and on exit.

use std::time::{Duration, Instant};

use kseg_format::Offset;
use kseg_log::Log;

use crate::data_dir::DataDir;
use crate::error::Result;

/// Kafka's default for `replica.high.watermark.checkpoint.interval.ms`.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// The commit state of one `kseg append`.
pub(super) struct Commits<'a> {
    /// `None` for a standalone log, which commits its records when it syncs them.
    data: Option<&'a DataDir>,
    log: &'a Log,
    /// Whether each batch needs a sync. A standalone log would remember the setting `flush.messages`.
    syncs_batches: bool,
    end: Offset,
    checkpointed: Instant,
}

impl<'a> Commits<'a> {
    pub(super) fn new(data: Option<&'a DataDir>, log: &'a Log, is_durable: bool) -> Self {
        let syncs_batches = is_durable && data.is_none();
        Commits { data, log, syncs_batches, end: log.log_end_offset(), checkpointed: Instant::now() }
    }

    /// Commits the records appended since the last call. Returns whether a checkpoint or a sync must store that.
    pub(super) fn commit(&mut self) -> bool {
        let previous = std::mem::replace(&mut self.end, self.log.log_end_offset());
        self.end > previous && self.data.is_none_or(|data| data.commit(self.log))
    }

    /// Syncs a new batch of a standalone log, if `--durable` requires that.
    pub(super) fn sync_batch(&mut self) -> Result<()> {
        if self.syncs_batches && self.commit() {
            self.log.sync()?;
        }
        Ok(())
    }

    /// Commits and writes the checkpoints if they are due, so that a killed process keeps its earlier commits.
    pub(super) fn tick(&mut self) -> Result<()> {
        self.sync_batch()?;
        if self.checkpointed.elapsed() >= CHECKPOINT_INTERVAL && self.commit() {
            match self.data {
                Some(data) => {
                    // A store has no checkpoint of high watermarks. Its durable records are committed.
                    self.log.flush(false)?;
                    data.dir.checkpoint()?;
                }
                None => self.log.sync()?,
            }
            self.checkpointed = Instant::now();
        }
        Ok(())
    }
}
