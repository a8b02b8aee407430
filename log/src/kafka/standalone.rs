//! Opens a log without replicas. Its recovery needs the inspections that a data directory provides otherwise.

use std::path::Path;

use crate::error::Result;
use crate::inspect::opening::damage_inspector;
use crate::kafka::dir_shared::policy::RecoveryMode;
use crate::kafka::partition::Log;
use crate::kafka::partition::open::OpenOptions;

/// Implements [`Log::open_unreplicated`].
pub(crate) fn open(dir: &Path, options: OpenOptions) -> Result<Log> {
    let mode = RecoveryMode { inspector: Some(damage_inspector), ..RecoveryMode::PROTECTING };
    let log = Log::open_in_mode(dir, options, mode)?;

    log.flush(false).inspect_err(|_| log.abandon())?;
    log.advance_high_watermark(log.inner.marks().durable);
    Ok(log)
}
