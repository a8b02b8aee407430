//! What the writer of a log has recorded about its contents, for a reader that meets a gap.

use std::ops::Range;
use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::Backend;
use kseg_segment::RollingLog;

use super::journal::locate;
use super::snapshot::DirSnapshot;
use crate::files::state::LogState;
use crate::inspect::rolling::is_rolling_log;

/// Returns whether the checkpoint of the standalone log in `dir` shows that `gap`, which ends at a segment, had records.
pub fn is_claimed_by_log(backend: &dyn Backend, dir: &Path, gap: &Range<Offset>) -> bool {
    // The caller reports unreadable files itself.
    let stored = LogState::read_current(backend, dir).ok().flatten();
    stored.is_some_and(|stored| matches!(stored.claims(backend, dir, gap), Ok(true)))
}

/// Returns the recorded durable end of the log in `dir`, if its writer makes no gaps. Unreadable files are no evidence.
///
/// A batch that follows a gap and ends after this offset has a damaged base offset.
pub fn gapless_end(backend: &dyn Backend, dir: &Path) -> Option<Offset> {
    let of_log = || {
        let stored = LogState::read_current(backend, dir).ok()??;
        stored.complete_from.map(|_| stored.recovery_point)
    };
    let of_rolling_log = || {
        let end = RollingLog::checkpointed_end(backend, dir).ok()??;
        is_rolling_log(backend, dir).then_some(end)
    };
    let of_data_dir = || {
        let (root, partition) = locate(dir)?;
        let snapshot = DirSnapshot::load(backend, &root).ok()?;
        let claim = snapshot.recorded_claim(&partition)?;
        snapshot.stored.manifest.is_gapless(&partition, claim).then_some(claim.offsets.end)
    };
    of_log().or_else(of_rolling_log).or_else(of_data_dir)
}
