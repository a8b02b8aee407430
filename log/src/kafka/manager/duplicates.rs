//! Resolving partitions left in two data directories by a crash between the final renames of a move.
//!
//! If a partition is in two directories, a redundant copy is deleted. If the copies diverge, only that partition fails to
//! open. Kafka refuses to start, although a crash during a move can cause this state.

use std::collections::BTreeMap;

use kseg_format::{Batches, Offset, TopicPartition};
use tracing::{error, info};

use super::LogManager;
use crate::error::{Error, Result};
use crate::kafka::dir::LogDir;
use crate::kafka::partition::Log;
use crate::kafka::partition::read::Isolation;

impl LogManager {
    /// Deletes redundant copies, and blocks access to partitions whose copies have diverged. A directory that
    /// cannot be listed goes offline.
    pub(super) fn resolve_duplicates(&self) -> Result<()> {
        let mut seen: BTreeMap<TopicPartition, &LogDir> = BTreeMap::new();
        for dir in self.live() {
            let partitions = match dir.partitions() {
                Ok(partitions) => partitions,
                Err(Error::Io(error)) if error.is_resource_limit() => return Err(error.into()),
                Err(error) => {
                    dir.inner.shared.health.fail(error.to_string());
                    continue;
                }
            };
            for partition in partitions {
                let Some(&other) = seen.get(&partition) else {
                    seen.insert(partition, dir);
                    continue;
                };
                match settle(&partition, [other, dir]) {
                    Ok(Some(kept)) => {
                        seen.insert(partition, kept);
                    }
                    undecided => {
                        let why = match undecided {
                            Err(error) => error.to_string(),
                            Ok(_) => "the copies have diverged".to_owned(),
                        };
                        let dirs = [other.path().display(), dir.path().display()];
                        error!(%partition, one = %dirs[0], other = %dirs[1], why, "partition exists in two data directories");
                        other.inner.mark_duplicate(&partition, dir.path());
                        dir.inner.mark_duplicate(&partition, other.path());
                    }
                }
            }
        }
        Ok(())
    }
}

/// Deletes one copy if the other contains all its data. Returns the directory of the remaining copy.
fn settle<'d>(partition: &TopicPartition, dirs: [&'d LogDir; 2]) -> Result<Option<&'d LogDir>> {
    let [one, other] = dirs;
    if one.topic_id(partition)? != other.topic_id(partition)? {
        return Ok(None);
    }
    let (Some(first), Some(second)) = (one.get(partition)?, other.get(partition)?) else { return Ok(None) };
    // Equal local data does not show which copy has the epochs of the remote segments.
    first.inner.check_not_tiered().and(second.inner.check_not_tiered())?;
    let (kept, log, spare, lost) = if holds(&first, &second)? {
        (one, first, other, second)
    } else if holds(&second, &first)? {
        (other, second, one, first)
    } else {
        return Ok(None);
    };
    log.flush(true)?;
    log.update_high_watermark(log.high_watermark().max(lost.high_watermark()).max(lost.log_start_offset()));
    log.increment_log_start_offset(lost.log_start_offset())?;
    kept.checkpoint()?;
    spare.inner.delete(partition, false)?;
    let dirs = [kept.path().display(), spare.path().display()];
    info!(%partition, kept = %dirs[0], deleted = %dirs[1], "resolved an interrupted partition move");
    Ok(Some(kept))
}

/// Returns whether `log` contains every readable batch of `other`, byte for byte.
///
/// Offsets below either log start are ignored, because a raised log start may have reached only one
/// checkpoint.
fn holds(log: &Log, other: &Log) -> Result<bool> {
    let (start, end) = (other.log_start_offset(), other.log_end_offset());
    let mut next = start.max(log.log_start_offset());
    if log.log_end_offset() < end || (next >= end && start < end) {
        return Ok(false);
    }
    let bytes = |log: &Log, from: Offset| -> Result<_> {
        let region = log.read(from, 1 << 20, Isolation::LogEnd, true)?.region;
        region.map(|region| region.to_bytes().map_err(Error::Io)).transpose()
    };
    while next < end {
        let Some(theirs) = bytes(other, next)? else { break };
        let Some(ours) = bytes(log, next)? else { return Ok(false) };
        let from = next;
        for (ours, theirs) in Batches::new(&ours).zip(Batches::new(&theirs)) {
            // The last batch of a read may be incomplete, but the first never is.
            let (Ok(ours), Ok(theirs)) = (ours, theirs) else { break };
            if ours.as_bytes() != theirs.as_bytes() {
                return Ok(false);
            }
            next = theirs.header().next_offset();
        }
        if next == from {
            return Ok(false);
        }
    }
    Ok(true)
}
