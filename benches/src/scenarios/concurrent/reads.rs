//! Concurrent reads of single records that are not in the page cache.

use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on_stream;
use futures::{StreamExt, stream};
use kseg_io_backends::{Backend, Op, OpenHow, RawFile, write_all};
use kseg_store::{Durability, Partition, Record, Store, TopicConfig};

use super::{Passes, VALUE_BYTES, Values};
use crate::bench::Bench;
use crate::error::BenchError;
use crate::filled::{ScratchDir, evict_all, segment_file};
use crate::payload::Random;

const IN_FLIGHT: usize = 32;
/// A pass reads one record in this many, so that no read finds the pages of an earlier one.
const STRIDE: usize = 8;

/// Returns the number of records: 64 MiB at full scale.
fn records(bench: &Bench) -> u64 {
    bench.scale().file_cap / 8 / VALUE_BYTES as u64
}

/// Estimates the disk use of one candidate, including preallocated space.
pub(super) fn disk_bytes(bench: &Bench) -> u64 {
    records(bench) * VALUE_BYTES as u64 + (20 << 20)
}

/// Returns the offsets of one pass, in random order.
fn offsets(bench: &Bench) -> Vec<u64> {
    let mut offsets: Vec<_> = (0..records(bench)).step_by(STRIDE).collect();
    let mut random = Random::new(1);
    offsets.sort_by_cached_key(|_| random.next());
    offsets
}

/// Moves to the records of the next pass, so that a small cache in the device does not hold them.
fn advance(offsets: &mut [u64]) {
    let stride = STRIDE as u64;
    for offset in offsets {
        // A step of three reaches every record, and skips those that share a page with the last one.
        let first = *offset / stride * stride;
        *offset = first + (*offset + 3) % stride;
    }
}

struct OnStore {
    partition: Partition,
    offsets: Vec<u64>,
    values: Values,
    dir: ScratchDir,
}

pub(super) fn on_store(backend: &Arc<dyn Backend>, bench: &Bench) -> Result<Box<dyn Passes>, BenchError> {
    let dir = ScratchDir::new(backend, bench.dir())?;
    // Each record gets a batch of its own.
    let store =
        Store::builder().custom_backend(Arc::clone(backend)).batch_size(VALUE_BYTES).open(dir.path())?;
    let partition =
        store.topic_with("t", TopicConfig::new().durability(Durability::Buffered))?.partition(0)?;

    let mut values = Values::new(VALUE_BYTES);
    for offset in 0..records(bench) {
        // The flush reports a failure.
        drop(partition.append(Record::new(values.get(offset)))?);
    }
    partition.flush_to_segments()?;
    Ok(Box::new(OnStore { partition, offsets: offsets(bench), values, dir }))
}

impl Passes for OnStore {
    fn is_cold(&self) -> bool {
        true
    }

    fn prepare(&mut self) -> Result<(), BenchError> {
        advance(&mut self.offsets);
        evict_all(&self.dir.join("t-0"))
    }

    fn pass(&mut self) -> Result<u64, BenchError> {
        let partition = &self.partition;
        let get = |&offset: &u64| async move { (offset, partition.get_async(offset).await) };

        for (offset, record) in
            block_on_stream(stream::iter(&self.offsets).map(get).buffer_unordered(IN_FLIGHT))
        {
            let record = record?;
            self.values.check(offset, record.as_ref().and_then(|record| record.value()))?;
        }
        Ok(self.offsets.len() as u64)
    }
}

struct Bare {
    file: Arc<dyn RawFile>,
    offsets: Vec<u64>,
    values: Values,
    dir: ScratchDir,
}

pub(super) fn bare(backend: &Arc<dyn Backend>, bench: &Bench) -> Result<Box<dyn Passes>, BenchError> {
    let dir = ScratchDir::new(backend, bench.dir())?;
    let file = backend.open(&segment_file(dir.path(), 0, "log"), OpenHow::CreateNew)?;

    let mut values = Values::new(VALUE_BYTES);
    for number in 0..records(bench) {
        write_all(&*file, number * VALUE_BYTES as u64, Bytes::copy_from_slice(values.get(number)).into())?;
    }
    file.submit(Op::Flush { metadata: false }).wait().result?;
    Ok(Box::new(Bare { file, offsets: offsets(bench), values, dir }))
}

impl Passes for Bare {
    fn is_cold(&self) -> bool {
        true
    }

    fn prepare(&mut self) -> Result<(), BenchError> {
        advance(&mut self.offsets);
        evict_all(self.dir.path())
    }

    fn pass(&mut self) -> Result<u64, BenchError> {
        let file = &self.file;
        let read = |&number: &u64| async move {
            (number, Arc::clone(file).start_read(number * VALUE_BYTES as u64, VALUE_BYTES).await)
        };

        for (number, done) in
            block_on_stream(stream::iter(&self.offsets).map(read).buffer_unordered(IN_FLIGHT))
        {
            self.values.check(number, Some(&done.into_bytes()?))?;
        }
        Ok(self.offsets.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_record_is_read_again_before_all_others() {
        let mut offsets = [8, 0];
        let mut read = Vec::new();
        for _ in 0..STRIDE {
            advance(&mut offsets);
            read.extend(offsets);
        }

        read.sort_unstable();
        assert_eq!(read, Vec::from_iter(0..16));
    }
}
