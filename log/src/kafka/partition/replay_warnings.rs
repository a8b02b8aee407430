//! Warnings from rebuilding producer state.
//!
//! They never cause truncation, but they mean that a producer's state may be incomplete.
//!
//! Each of these items is skipped, and listed in the report's `doubts` with its file, position and offset:
//!
//! - a batch that conflicts with earlier batches from the same producer
//! - a control batch without a readable marker
//! - an unreadable batch in a sealed segment that is being replayed
//! - an unreadable producer snapshot, unless a newer Kafka wrote it

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use kseg_format::{DecodeError, Offset};

use crate::error::ProducerStateError;
use crate::kafka::producer::DiscardedSnapshot;

/// A warning that a batch or snapshot was skipped while rebuilding producer state.
#[derive(Debug)]
pub struct ProducerWarning {
    /// The path of the `.log` file or producer snapshot.
    pub path: PathBuf,
    /// Byte position of the batch in a `.log` file.
    pub position: Option<u64>,
    /// The batch's base offset, a legacy batch's last offset, or the snapshot's offset.
    pub offset: Offset,
    /// The reason the batch or snapshot was skipped.
    pub reason: ProducerWarningReason,
}

/// The reason a batch or snapshot was skipped while rebuilding producer state.
#[derive(Debug)]
#[non_exhaustive]
pub enum ProducerWarningReason {
    /// The batch conflicts with earlier batches from the same producer.
    Producer(ProducerStateError),
    /// The batch is unreadable. [`ProducerWarning::offset`] is the offset after the previous batch.
    Batch(kseg_segment::Error),
    /// The control batch has no valid transaction marker.
    Marker(DecodeError),
    /// The snapshot was corrupt and was deleted. The state was rebuilt from an older snapshot or from the
    /// log.
    Snapshot(DiscardedSnapshot),
}

impl fmt::Display for ProducerWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.path.display())?;
        if let Some(position) = self.position {
            write!(f, "at position {position} (offset {}): ", self.offset)?;
        }
        match &self.reason {
            ProducerWarningReason::Producer(e) => {
                write!(f, "{e}; the batch was kept but ignored for producer state")
            }
            ProducerWarningReason::Batch(e) => {
                write!(f, "{e}; the batch was kept but ignored for producer state")
            }
            ProducerWarningReason::Marker(e) => {
                write!(f, "invalid transaction marker: {e}; the batch was kept but ends no transaction")
            }
            ProducerWarningReason::Snapshot(snapshot) => {
                write!(f, "{}; producer state was rebuilt from the log", snapshot.reason)
            }
        }
    }
}

/// A bounded, deduplicated collection of replay warnings.
#[derive(Debug, Default)]
pub(crate) struct ReplayWarnings {
    /// Keyed by offset and position, because a batch may be replayed more than once.
    first: BTreeMap<(Offset, Option<u64>), ProducerWarning>,
    more: u64,
}

/// The maximum number of stored warnings, which bounds memory use on a badly corrupted log.
const WARNINGS_MAX: usize = 100;

impl ReplayWarnings {
    pub(crate) fn add(
        &mut self,
        path: PathBuf,
        position: Option<u64>,
        offset: Offset,
        reason: ProducerWarningReason,
    ) {
        if self.first.len() < WARNINGS_MAX {
            self.first.entry((offset, position)).or_insert(ProducerWarning {
                path,
                position,
                offset,
                reason,
            });
        } else if !self.first.contains_key(&(offset, position)) {
            self.more += 1;
        }
    }

    /// Returns the stored warnings in offset order, and the number omitted.
    pub(crate) fn into_parts(self) -> (Vec<ProducerWarning>, u64) {
        (self.first.into_values().collect(), self.more)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use kseg_format::ProducerId;

    #[test]
    fn warnings_are_deduplicated_and_capped() {
        let mut warnings = ReplayWarnings::default();
        for round in 0..2 {
            for n in 0..WARNINGS_MAX as i64 + 7 {
                let reason = ProducerWarningReason::Producer(ProducerStateError::UnknownTransaction {
                    producer: ProducerId::new(round),
                    first_offset: Offset::new(n),
                });
                warnings.add("0.log".into(), Some(n as u64), Offset::new(n), reason);
            }
        }
        let (first, more) = warnings.into_parts();
        assert_eq!((first.len(), more), (WARNINGS_MAX, 14));
        assert!(first.iter().all(|warning| warning.to_string().contains("producer 0")));
        assert!(first[3].to_string().starts_with("0.log: at position 3 (offset 3): "));
    }
}
