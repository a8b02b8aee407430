//! The batches that producers append.

use std::sync::Arc;

use bytes::Bytes;
use kseg_format::Codec;

use super::spec::Workload;
use crate::error::BenchError;
use crate::payload::{self, Random};

/// Positions of header fields in a version 2 batch.
pub(super) const LEADER_EPOCH_AT: usize = 12;
pub(super) const CRC_AT: usize = 17;
pub(super) const ATTRIBUTES_AT: usize = 21;
const RECORD_COUNT_AT: usize = 57;

/// A non-empty list of valid version 2 batches that repeats without end.
#[derive(Clone, Debug)]
pub(super) struct Source(Arc<[Bytes]>);

impl Source {
    /// Returns `None` if `batches` is empty.
    pub(super) fn new(batches: Vec<Bytes>) -> Option<Source> {
        (!batches.is_empty()).then(|| Source(batches.into()))
    }

    /// Generates batches of random bytes, or of compressible text if the workload has a codec.
    pub(super) fn generate(workload: &Workload) -> Result<Source, BenchError> {
        let Workload { batch_bytes, record_bytes, codec, .. } = *workload;
        let mut random = Random::new(batch_bytes as u64);
        let value = if codec == Codec::None { Random::noise } else { Random::text };
        let records = records_per_batch(workload);
        let batches = (0..payload::distinct_batches(batch_bytes)).map(|_| {
            let values: Vec<_> = (0..records).map(|_| value(&mut random, record_bytes)).collect();
            payload::batch(&values, codec)
        });
        batches.collect::<Result<_, _>>().map(Source)
    }

    pub(super) fn get(&self, index: usize) -> &Bytes {
        &self.0[index % self.0.len()]
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the hash that the candidates of a row must agree on. Each verifies its files against these batches.
    pub(super) fn hash(&self) -> u64 {
        self.0.iter().map(|batch| stored_crc(batch)).fold(0, u32::wrapping_add).into()
    }

    pub(super) fn mean_bytes(&self) -> usize {
        self.0.iter().map(Bytes::len).sum::<usize>() / self.len()
    }

    pub(super) fn smallest(&self) -> usize {
        self.0.iter().map(Bytes::len).min().unwrap_or(0)
    }

    pub(super) fn largest(&self) -> usize {
        self.0.iter().map(Bytes::len).max().unwrap_or(0)
    }
}

/// Returns the record count that brings a batch closest to the requested size.
pub(super) fn records_per_batch(workload: &Workload) -> usize {
    payload::records_for(workload.batch_bytes + workload.record_bytes / 2, workload.record_bytes)
}

fn field(batch: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([batch[at], batch[at + 1], batch[at + 2], batch[at + 3]])
}

pub(super) fn stored_crc(batch: &[u8]) -> u32 {
    field(batch, CRC_AT)
}

pub(super) fn record_count(batch: &[u8]) -> u32 {
    field(batch, RECORD_COUNT_AT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reference::offset_count;

    #[test]
    fn batches_of_any_size_do_not_repeat_within_a_compressed_extent() {
        for batch_bytes in [1, 100, 1024, 16 << 10, 1 << 20] {
            let workload = Workload { batch_bytes, record_bytes: batch_bytes, ..Workload::default() };
            let source = Source::generate(&workload).unwrap();
            assert!(source.len() * source.mean_bytes() > 128 << 10, "{batch_bytes}");
        }
    }

    #[test]
    fn a_batch_has_the_record_count_closest_to_its_size() {
        for (batch_bytes, record_bytes, records) in [(4096, 1024, 4), (16_384, 1024, 16), (4096, 4096, 1)] {
            let source = Source::generate(&Workload { batch_bytes, record_bytes, ..Workload::default() });
            assert_eq!(offset_count(source.unwrap().get(0)), records);
        }
    }
}
