//! The reads that a producer makes between its appends.
//!
//! With `--reads`, each producer reads random retained records between its appends, from the partition that it has just written. The workload
//! runs through a store, and each append waits for its acknowledgement. A producer starts `--read-depth` reads together and waits for all of them.
//! Depth 1 calls `get`. A higher one calls `get_async`, which uses no map.
//!
//! The ranked figure is still that of the appends, which the reads slow down. A read's latency runs from its start until it is verified. Its
//! percentiles pool all rounds, including a soak's ramp. The record must have the requested offset and its value, or with several producers one
//! of the values written. The bare loop knows each batch's position, and reads only one record's share of it without decompressing.
//!
//! The report's line `reads` is per second of the whole slice, including its appends and its final sync.
//! `disk per read` is the growth of `read_bytes` in `/proc/self/io` per read, including read-ahead. It shows `cached`
//! if that is below one byte.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Instant;

use futures::executor::{block_on, block_on_stream};
use futures::stream::FuturesUnordered;
use hdrhistogram::Histogram;

use super::eviction::{READS_PER_EVICTION, evict};
use super::load::Topic;
use super::topics::{Lookup, Topics};
use crate::error::BenchError;
use crate::payload::Random;

pub(super) struct Reads<'a> {
    percent: u64,
    depth: u64,
    random: Random,
    /// The directory of each partition, if the workload evicts.
    evicted_dirs: Option<&'a [PathBuf]>,
    /// The reads of each partition since its last eviction.
    warming: HashMap<usize, u64>,
    /// One value for each completed read.
    pub(super) latency_ns: Histogram<u64>,
}

impl<'a> Reads<'a> {
    /// Returns `None` if the workload has no reads.
    pub(super) fn of(topic: &'a Topic, producer: usize) -> Option<Self> {
        let workload = &topic.lane.job.workload;
        (workload.read_percent > 0).then(|| Reads {
            percent: workload.read_percent as u64,
            depth: workload.read_depth as u64,
            random: Random::new(producer as u64),
            evicted_dirs: workload.evicts.then_some(&topic.dirs),
            warming: HashMap::new(),
            latency_ns: Histogram::new_with_max(u64::MAX, 2).expect("two digits are a valid precision"),
        })
    }

    /// Counts the next group of reads, and first evicts the partition if earlier ones have cached enough of it.
    fn evict_if_due(&mut self, partition: usize) -> Result<(), BenchError> {
        let Some(dirs) = self.evicted_dirs else { return Ok(()) };
        let reads = self.warming.entry(partition).or_default();

        if *reads >= READS_PER_EVICTION {
            evict(&dirs[partition])?;
            *reads = 0;
        }
        *reads += self.depth;
        Ok(())
    }

    /// Makes the reads that are due after a total of `appends`, in groups of the depth. `is_last` also allows a smaller group.
    pub(super) fn catch_up(
        &mut self,
        topics: &dyn Topics,
        lane: usize,
        partition: usize,
        appends: u64,
        is_last: bool,
    ) -> Result<(), BenchError> {
        let due = appends * self.percent / (100 - self.percent);
        let smallest_group = if is_last { 1 } else { self.depth };
        let blocks = self.depth == 1;
        let timed = |choice| async move {
            let start = Instant::now();
            topics.read(Lookup { lane, partition, choice, blocks }).await?;
            Ok::<_, BenchError>(start.elapsed().as_nanos() as u64)
        };

        while self.latency_ns.len() + smallest_group <= due {
            self.evict_if_due(partition)?;
            if blocks {
                let ns = block_on(timed(self.random.next()))?;
                self.latency_ns.saturating_record(ns);
                continue;
            }

            let count = self.depth.min(due - self.latency_ns.len());
            let group: FuturesUnordered<_> = (0..count).map(|_| timed(self.random.next())).collect();
            for ns in block_on_stream(group) {
                self.latency_ns.saturating_record(ns?);
            }
        }
        Ok(())
    }
}
