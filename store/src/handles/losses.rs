//! The reports of records that repairs have given up.

use std::fmt;
use std::ops::Range;

use crate::Store;
use crate::convert::from_offsets;

/// Consecutive offsets whose records were damaged or missing, and have been given up. See [`Store::losses`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Loss {
    /// The name of the topic. It is `__kseg_positions` if saves of consumer positions are lost. A consumer is affected only if
    /// it has a [`PositionLoss`].
    pub topic: String,
    /// The index of the partition.
    pub partition: u32,
    /// The offsets. In a compacted topic, some of them may have had no record.
    pub offsets: Range<u64>,
    /// Whether the topic is compacted, so that a key may have lost its newest value or its tombstone.
    pub keys_may_be_stale: bool,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Range { start, end } = self.offsets;
        write!(f, "{}-{}: lost offsets {start} to {}", self.topic, self.partition, end.saturating_sub(1))?;
        if self.keys_may_be_stale {
            f.write_str("; their keys may have older values, be missing, or return after a deletion")?;
        }
        Ok(())
    }
}

/// A consumer position that a loss may have moved back, so that records can be delivered again. See [`Store::recovery`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct PositionLoss {
    /// The name of the topic that the consumer reads.
    pub topic: String,
    /// The index of the partition.
    pub partition: u32,
    /// The name of the consumer.
    pub consumer: String,
    /// The position that the consumer has now.
    pub position: u64,
}

impl fmt::Display for PositionLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PositionLoss { topic, partition, consumer, position } = self;
        write!(f, "{topic}-{partition}: position {consumer:?} is {position}, but later saves may be lost")
    }
}

impl Store {
    /// Returns the records that [self-repair](crate::StoreBuilder::self_repair) or another repair has given up, sorted by topic,
    /// partition and offset.
    ///
    /// A loss is listed before any reader passes it, and stays listed across restarts until its topic is deleted. Of the losses
    /// below a partition's start offset, the last 100 are kept. The call reads no file, but can wait for a write.
    pub fn losses(&self) -> Vec<Loss> {
        let catalog = &self.shared.catalog;
        let mut losses = Vec::new();

        for (partition, lost) in catalog.dir.accepted_losses() {
            let keys_may_be_stale = catalog.compacts(&partition.topic);
            losses.extend(lost.iter().map(|offsets| Loss {
                topic: partition.topic.clone(),
                partition: partition.partition.unsigned_abs(),
                offsets: from_offsets(offsets),
                keys_may_be_stale,
            }));
        }
        losses
    }
}
