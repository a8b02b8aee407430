//! Committing appended records by advancing the high watermark.

use std::time::{Duration, Instant};

use kseg_format::Offset;
use kseg_log::Log;

use crate::data_dir::DataDir;
use crate::error::Result;

/// Kafka's default for `replica.high.watermark.checkpoint.interval.ms`.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// The commit state of one `kseg append`.
pub(super) struct Commits<'a> {
    data: &'a DataDir,
    log: &'a Log,
    end: Offset,
    checkpointed: Instant,
}

impl<'a> Commits<'a> {
    pub(super) fn new(data: &'a DataDir, log: &'a Log) -> Self {
        Commits { data, log, end: log.log_end_offset(), checkpointed: Instant::now() }
    }

    /// Commits the records appended since the last call. Returns whether the high watermark moved.
    pub(super) fn commit(&mut self) -> bool {
        let previous = std::mem::replace(&mut self.end, self.log.log_end_offset());
        self.end > previous && self.data.commit(self.log)
    }

    /// Commits and writes the checkpoints if they are due, so that a killed process keeps its earlier commits.
    pub(super) fn tick(&mut self) -> Result<()> {
        if self.checkpointed.elapsed() >= CHECKPOINT_INTERVAL && self.commit() {
            self.data.dir.checkpoint()?;
            self.checkpointed = Instant::now();
        }
        Ok(())
    }
}
