//! The consumer positions at a cut.
#![allow(clippy::missing_errors_doc, reason = "a hidden interface between pinned crates")]

use std::collections::BTreeMap;

use kseg_format::TopicPartition;
use kseg_log::internal::inspect::DirSnapshot;

use super::{Cut, Failure, Source};
use crate::topics::positions::{Replay, Snapshot, TOPIC};
use crate::{Error, Result};

/// Returns the store's second copy of the positions, unless it was replaced after `cut`.
pub(super) fn snapshot_at(source: &dyn Source, cut: &Cut) -> Result<Option<Snapshot>> {
    let Some(span) = cut.partitions.get(&TopicPartition::new(TOPIC, 0)) else { return Ok(None) };
    let snapshot = Snapshot::read(source.backend(), source.path())?;
    Ok(snapshot.and_then(|snapshot| snapshot.until(span.end.get().unsigned_abs())))
}

impl Replay {
    /// Starts a replay of the records up to `cut`.
    pub fn at_cut(source: &dyn Source, cut: &Cut) -> Result<Replay, Failure> {
        let dir = DirSnapshot::load(source.backend(), source.path()).map_err(Error::from)?;
        let mut replay = Replay::new(snapshot_at(source, cut)?);
        replay.add_losses(dir.accepted_losses(&TopicPartition::new(TOPIC, 0)));
        Ok(replay)
    }

    /// Returns the positions by key, without those of the overflow table.
    pub fn finish(self, cut: &Cut) -> BTreeMap<String, u64> {
        let start_of = |partition: &TopicPartition| {
            let span = cut.partitions.get(partition)?;
            let start = span.offloaded.as_ref().map_or(span.start, |offloaded| offloaded.start);
            Some(start.get().unsigned_abs())
        };
        self.positions(&start_of).table
    }
}
