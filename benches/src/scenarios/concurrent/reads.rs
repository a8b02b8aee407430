//! Concurrent reads of single records that are not in the page cache.

use std::cell::OnceCell;
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::executor::block_on_stream;
use futures::{StreamExt, stream};
use hdrhistogram::Histogram;
use kseg_io_backends::internal::{BareReads, bare_ring};
use kseg_io_backends::{Backend, Op, OpenHow, write_all};
use kseg_store::{Durability, Partition, Record, Store, TopicConfig};
use rustix::fs::{Advice, Mode, OFlags};

use super::{Passes, VALUE_BYTES, Values, Variants};
use crate::bench::{Bench, Scale};
use crate::error::{BenchError, expect};
use crate::filled::{ScratchDir, evict_all, segment_file};
use crate::payload::Random;
use crate::recorder::histogram;
use crate::reference::read_on_threads;

/// The time from which a pass is long enough.
const PASS_TIME: Duration = Duration::from_millis(100);
/// A pass reads one record in this many, so that no read finds the pages of an earlier one.
const STRIDE: usize = 8;

/// Returns the number of records: 64 MiB at full scale, or 16 MiB on a slow disk.
fn records(bench: &Bench) -> u64 {
    let parts = if bench.writes_slowly() { 32 } else { 8 };
    bench.scale().file_cap / parts / VALUE_BYTES as u64
}

/// Estimates the disk use of one candidate, including preallocated space.
pub(super) fn disk_bytes(bench: &Bench) -> u64 {
    records(bench) * VALUE_BYTES as u64 + (20 << 20)
}

/// The sizes that all candidates of a row share.
pub(super) struct Sizes {
    in_flight: u8,
    /// The number of reads in a pass, which the first candidate measures.
    pass_reads: OnceCell<usize>,
}

impl Sizes {
    pub(super) fn new(in_flight: u8) -> Sizes {
        Sizes { in_flight, pass_reads: OnceCell::new() }
    }
}

/// One record in each [`STRIDE`], in random order.
struct Order {
    offsets: Vec<u64>,
    /// The indexes of those of the current pass.
    pass: Range<usize>,
    pass_reads: usize,
    in_flight: usize,
}

impl Order {
    fn new(bench: &Bench, sizes: &Sizes) -> Order {
        let mut offsets: Vec<_> = (0..records(bench)).step_by(STRIDE).collect();
        let mut random = Random::new(1);
        offsets.sort_by_cached_key(|_| random.next());

        let count = offsets.len();
        let in_flight = usize::from(sizes.in_flight);
        let pass_reads = sizes.pass_reads.get().copied().unwrap_or(2 * in_flight).min(count);
        Order { offsets, pass: count..count, pass_reads, in_flight }
    }

    /// Selects the records of the next pass, and evicts the segments in `dir`.
    fn next_pass(&mut self, dir: &Path) -> Result<(), BenchError> {
        let mut start = self.pass.end;
        if start + self.pass_reads > self.offsets.len() {
            advance(&mut self.offsets);
            start = 0;
        }
        self.pass = start..start + self.pass_reads;
        evict_all(dir)
    }

    fn current(&self) -> &[u64] {
        &self.offsets[self.pass.clone()]
    }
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
    order: Order,
    values: Values,
    read_ns: Histogram<u64>,
    dir: ScratchDir,
}

pub(super) fn on_store(
    backend: &Arc<dyn Backend>,
    bench: &Bench,
    sizes: &Sizes,
) -> Result<Box<dyn Passes>, BenchError> {
    let dir = ScratchDir::new(backend, bench.dir())?;
    // Each record gets a batch of its own.
    let store =
        Store::builder().custom_backend(Arc::clone(backend)).batch_size(VALUE_BYTES).open(dir.path())?;
    let partition =
        store.topic_with("t", TopicConfig::new().durability(Durability::Buffered))?.partition(0)?;

    let values = Values::new(VALUE_BYTES);
    for offset in 0..records(bench) {
        // The flush reports a failure.
        drop(partition.append(Record::new(values.get(offset)))?);
    }
    partition.flush_to_segments()?;

    let mut reads = OnStore { partition, order: Order::new(bench, sizes), values, read_ns: histogram(), dir };
    if sizes.pass_reads.get().is_none() {
        reads.lengthen_passes(if bench.scale() == Scale::TINY { Duration::MAX } else { PASS_TIME })?;
        sizes.pass_reads.get_or_init(|| reads.order.pass_reads);
    }
    Ok(Box::new(reads))
}

impl OnStore {
    /// Doubles the reads of a pass until two passes in a row take `time`.
    fn lengthen_passes(&mut self, time: Duration) -> Result<(), BenchError> {
        while self.order.pass_reads < self.order.offsets.len() {
            if self.time_pass()?.min(self.time_pass()?) >= time {
                break;
            }
            self.order.pass_reads = (2 * self.order.pass_reads).min(self.order.offsets.len());
        }
        Ok(())
    }

    fn time_pass(&mut self) -> Result<Duration, BenchError> {
        self.prepare()?;
        let start = Instant::now();
        self.pass()?;
        Ok(start.elapsed())
    }
}

impl Passes for OnStore {
    fn is_cold(&self) -> bool {
        true
    }

    fn prepare(&mut self) -> Result<(), BenchError> {
        self.order.next_pass(&self.dir.join("t-0"))
    }

    fn pass(&mut self) -> Result<u64, BenchError> {
        let partition = &self.partition;
        let get = |&offset: &u64| async move {
            let start = Instant::now();
            let record = partition.get_async(offset).await;
            (offset, record, start.elapsed())
        };

        for (offset, record, latency) in block_on_stream(
            stream::iter(self.order.current()).map(get).buffer_unordered(self.order.in_flight),
        ) {
            self.read_ns.saturating_record(latency.as_nanos() as u64);
            let record = record?;
            self.values.check(offset, record.as_ref().and_then(|record| record.value()))?;
        }
        Ok(self.order.pass_reads as u64)
    }

    fn take_read_latencies(&mut self) -> Option<Histogram<u64>> {
        Some(std::mem::replace(&mut self.read_ns, histogram()))
    }
}

enum Interface {
    Ring(Box<dyn BareReads>),
    Threads(File),
}

struct Bare {
    interface: Interface,
    order: Order,
    values: Values,
    dir: Rc<ScratchDir>,
}

/// Writes one file, and returns a loop for each available way to read it.
pub(super) fn bare(backend: &Arc<dyn Backend>, bench: &Bench, sizes: &Sizes) -> Result<Variants, BenchError> {
    let dir = Rc::new(ScratchDir::new(backend, bench.dir())?);
    let path = segment_file(dir.path(), 0, "log");
    let file = backend.open(&path, OpenHow::CreateNew)?;

    let values = Values::new(VALUE_BYTES);
    for number in 0..records(bench) {
        write_all(&*file, number * VALUE_BYTES as u64, Bytes::copy_from_slice(values.get(number)).into())?;
    }
    file.submit(Op::Flush { metadata: false }).wait().result?;

    let direct = rustix::fs::open(&path, OFlags::RDONLY | OFlags::CLOEXEC | OFlags::DIRECT, Mode::empty());
    let buffered = File::open(&path).map_err(BenchError::io("open", &path))?;
    // Without the hint, the loop is only slower.
    let _ = rustix::fs::fadvise(&buffered, 0, None, Advice::Random);
    let files =
        [("direct", direct.ok().map(File::from), &[1, 8, 32][..]), ("buffered", Some(buffered), &[8])];

    let mut variants = Variants::new();
    let mut add = |name, interface| {
        let values = Values::new(VALUE_BYTES);
        variants.push((
            name,
            Box::new(Bare { interface, order: Order::new(bench, sizes), values, dir: Rc::clone(&dir) }),
        ));
    };
    for (cache, file, batches) in files {
        let Some(file) = file else { continue };
        let mut batches = Vec::from_iter(batches.iter().map(|&batch| sizes.in_flight.min(batch)));
        batches.dedup();
        for batch in batches {
            if let Ok(ring) = bare_ring(&file, VALUE_BYTES as u16, sizes.in_flight, batch) {
                add(format!("{cache} io_uring reads, up to {batch} per call"), Interface::Ring(ring));
            }
        }
        add(format!("{cache} pread on {} threads", sizes.in_flight), Interface::Threads(file));
    }
    Ok(variants)
}

impl Passes for Bare {
    fn is_cold(&self) -> bool {
        true
    }

    fn prepare(&mut self) -> Result<(), BenchError> {
        self.order.next_pass(self.dir.path())
    }

    fn pass(&mut self) -> Result<u64, BenchError> {
        let is_right = |number, found: &[u8]| self.values.matches(number, found);
        let right = match &mut self.interface {
            Interface::Threads(file) => {
                read_on_threads(file, VALUE_BYTES, self.order.current(), self.order.in_flight, is_right)
            }
            Interface::Ring(ring) => {
                let mut right = 0;
                let read = ring.read_each(self.order.current(), &mut |number, found| {
                    right += u64::from(is_right(number, found))
                });
                read.map(|()| right)
            }
        };

        let right = right.map_err(BenchError::io("read the file in", self.dir.path()))?;
        expect("the number of correct records", self.order.pass_reads as u64, right)?;
        Ok(right)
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
