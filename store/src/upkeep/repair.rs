//! The part of maintenance that finds and repairs damage in open partitions.

use std::collections::BTreeMap;

use kseg_log::{Offset, TopicPartition};
use kseg_repair::internal::unattended::Extent;

use crate::error::{Error, Result};
use crate::topics::catalog::Catalog;
use crate::write::queue::Queue;

/// The state of each partition at its last check.
#[derive(Debug, Default)]
pub(super) struct Repairs(BTreeMap<TopicPartition, Checked>);

#[derive(Debug, Default)]
struct Checked {
    end: Offset,
    /// The error that caused the last search, while nothing has been repaired. Another search would find the same.
    searched_for: Option<String>,
}

impl Repairs {
    pub(super) fn forget_deleted(&mut self, catalog: &Catalog) {
        self.0.retain(|partition, _| catalog.get(&partition.topic).is_some());
    }

    /// Reads a whole partition after its maintenance has failed with `error`. Returns whether it did.
    pub(super) fn search(&mut self, queue: &Queue, error: &Error) -> Result<bool> {
        let checked = self.0.entry(queue.log().partition().clone()).or_default();
        let message = Some(error.to_string());
        if checked.searched_for == message {
            return Ok(false);
        }

        queue.damage.search(queue.log())?;
        checked.searched_for = message;
        Ok(true)
    }

    /// Repairs the known damage of a partition, as far as the store's options allow. Returns whether a segment has changed.
    pub(super) fn repair(&mut self, catalog: &Catalog, queue: &Queue) -> Result<bool> {
        let log = queue.log();
        let checked = self.0.entry(log.partition().clone()).or_default();
        let end = log.log_end_offset();
        let is_written = checked.end != end || queue.has_failed_write();
        queue.damage.check_files(log, is_written.then_some(checked.end))?;
        checked.end = end;

        let has_changed = repair_known(catalog, queue)?;
        if has_changed {
            checked.searched_for = None;
        }
        Ok(has_changed)
    }
}

/// Works like [`Repairs::repair`] without a check of the files. The caller must exclude compaction.
pub(crate) fn repair_known(catalog: &Catalog, queue: &Queue) -> Result<bool> {
    let extent = if queue.repairs_itself() { Extent::Damaged } else { Extent::Deleted };
    let reclaiming = queue.reclaiming.lock();
    let repaired = queue.damage.repair(queue.log(), extent);
    drop(reclaiming);

    if !matches!(repaired, Ok(false)) {
        catalog.free_space(queue.log());
        catalog.limit_saved_files();
    }
    Ok(repaired?)
}
