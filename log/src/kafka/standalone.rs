//! Opens a log without replicas. Its recovery needs the inspections that a data directory provides otherwise.

use std::path::Path;

use crate::error::Result;
use crate::inspect::opening::damage_inspector;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::partition::Log;
use crate::kafka::partition::open::OpenOptions;

/// # Opening a log without replicas
impl Log {
    /// Opens a log that has the only copy of its records, such as a write-ahead log. It differs from [`open`](Log::open):
    ///
    /// - Durable records are committed: the open and each flush advance the high watermark.
    /// - Recovery truncates only what a crash can explain. For that, a roll waits for a sync.
    /// - Only compaction leaves gaps. An append after one is rejected, and a truncation inside a batch ends the log before it.
    /// - A missing segment fails the open, which reads the end of each segment. If a crash can also explain the evidence, the
    ///   [`load_report`](Log::load_report) names the loss instead.
    ///
    /// # Errors
    /// Those of [`open`](Log::open), [`RecoveryRefused`](crate::Error::RecoveryRefused) for damage, and
    /// [`Lost`](crate::Error::Lost) for missing records.
    pub fn open_unreplicated(dir: &Path, options: OpenOptions) -> Result<Log> {
        let mode = RecoveryMode { inspector: Some(damage_inspector), ..RecoveryMode::PROTECTING };
        let log = Log::open_in_mode(dir, options, mode)?;

        log.flush(false).inspect_err(|_| log.abandon())?;
        log.advance_high_watermark(log.inner.marks().durable);
        Ok(log)
    }
}
