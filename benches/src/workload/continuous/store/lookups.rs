//! Verified reads of random records from a topic that is being written.

use std::sync::atomic::{AtomicU64, Ordering};

use kseg_store::{Error, Partition};

use crate::error::{BenchError, expect};
use crate::workload::continuous::topics::Lookup;
use crate::workload::spec::Workload;

pub(super) struct Lookups {
    /// The values in the order of their offsets if `is_ordered` is set, and otherwise sorted.
    values: Vec<Vec<u8>>,
    /// Whether there is one producer, so that the offset determines the value.
    is_ordered: bool,
    /// The index in `values` of the first record of each partition.
    firsts: Vec<usize>,
    /// The end of the acknowledged records of each partition. Release and Acquire order a read after the acknowledgement.
    ends: Vec<AtomicU64>,
}

impl Lookups {
    pub(super) fn new(workload: &Workload, mut values: Vec<Vec<u8>>, firsts: Vec<usize>) -> Lookups {
        let is_ordered = workload.producers == 1;
        if !is_ordered {
            values.sort_unstable();
        }
        Lookups {
            values,
            is_ordered,
            firsts,
            ends: (0..workload.partitions).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    pub(super) fn acknowledge(&self, partition: usize, offset: u64) {
        self.ends[partition].fetch_max(offset + 1, Ordering::Release);
    }

    pub(super) async fn read(&self, partition: &Partition, lookup: Lookup) -> Result<(), BenchError> {
        loop {
            let start = partition.start_offset();
            let end = self.ends[lookup.partition].load(Ordering::Acquire);
            let offset = start + lookup.choice % end.saturating_sub(start).max(1);

            let found = if lookup.blocks { partition.get(offset) } else { partition.get_async(offset).await };
            let is_missing = matches!(found, Ok(None) | Err(Error::OffsetOutOfRange { .. }));
            if is_missing && offset < partition.start_offset() {
                // Retention has deleted the record meanwhile.
                continue;
            }

            let record = found?.filter(|record| record.offset() == offset);
            let value = record.as_ref().and_then(|record| record.value());
            let is_right = value.is_some_and(|value| self.is_expected(lookup.partition, offset, value));
            return expect("the number of wrong records returned by a read", 0, u64::from(!is_right));
        }
    }

    fn is_expected(&self, partition: usize, offset: u64, value: &[u8]) -> bool {
        if self.is_ordered {
            return self.values[(self.firsts[partition] + offset as usize) % self.values.len()] == value;
        }
        self.values.binary_search_by(|known| known[..].cmp(value)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_must_return_a_value_that_can_be_at_its_offset() {
        for (producers, expected) in [(1, [true, false, false]), (2, [true, true, false])] {
            let lookups =
                Lookups::new(&Workload { producers, ..Workload::default() }, vec![vec![2], vec![1]], vec![1]);
            assert_eq!([1, 2, 3].map(|value| lookups.is_expected(0, 2, &[value])), expected);
        }
    }
}
