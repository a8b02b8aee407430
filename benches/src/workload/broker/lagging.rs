//! A consumer that stays far behind the producer, and so reads old segments.
//!
//! It needs no list of batches: one producer repeats a source of equal batches, so a batch's number gives its offset and contents.

use std::io::Write;
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use procfs_core::FromRead;
use procfs_core::process::Io;

use super::consumers::{connect_error, socket_pair};
use super::feed::Feed;
use super::frame::{BatchInfo, FETCH_BYTES, Header, encode_skip};
use super::receiver::{confirm, receive};
use crate::error::{BenchError, expect};
use crate::reference::offset_count;
use crate::series::LaggingConsumer;
use crate::workload::partition::{Boundary, Fetch, Partition};
use crate::workload::source::Source;
use crate::workload::threads::{join, spawn};
use crate::workload::verify::Totals;

/// The pause after a visit of all partitions without a fetch.
const IDLE: Duration = Duration::from_millis(5);

/// The settings of a lagging consumer.
pub(in crate::workload) struct Lagging<'a> {
    pub(in crate::workload) feed: &'a Feed,
    pub(in crate::workload) partitions: &'a [Box<dyn Partition>],
    pub(in crate::workload) source: &'a Source,
    pub(in crate::workload) retention_bytes: u64,
    pub(in crate::workload) ramp: Duration,
}

/// Running totals of the sender.
#[derive(Clone, Copy, Default)]
struct Progress {
    elapsed: Duration,
    sent_batches: usize,
    skipped_batches: usize,
    /// The integral of the lag over time.
    lag_batch_seconds: f64,
    device_reads: Option<u64>,
}

impl Lagging<'_> {
    /// Runs until `stopped`. Returns the figures, and the bytes that it read from devices including the ramp.
    pub(in crate::workload) fn run(
        &self,
        stopped: &dyn Fn() -> bool,
    ) -> Result<(LaggingConsumer, u64), BenchError> {
        assert_eq!(self.source.smallest(), self.source.largest(), "a batch's number must give its position");
        let (server, client) = socket_pair().map_err(connect_error)?;
        let cursors: Vec<_> = self.feed.ends().iter().map(|end| self.limit(*end)).collect();
        let offsets = cursors.iter().map(|&cursor| self.boundary(cursor).offset).collect();

        let (after_ramp, last) = thread::scope(|scope| {
            let receiver = spawn(scope, move || receive(client, offsets, u64::MAX))?;
            let sent = self.serve(cursors, server, stopped);

            let batches = sent.as_ref().map_or(0, |(_, last)| last.sent_batches);
            let totals = Totals { bytes: self.boundary(batches).position, ..Totals::default() };
            confirm(sent, join(receiver), totals).map(|(progress, _)| progress)
        })?;
        Ok((self.summarise(after_ramp, last), last.device_reads.unwrap_or(0)))
    }

    /// Returns the boundary after the first `batches` of a partition.
    fn boundary(&self, batches: usize) -> Boundary {
        let batch = self.source.get(0);
        Boundary {
            batches,
            offset: batches as u64 * offset_count(batch),
            position: batches as u64 * batch.len() as u64,
        }
    }

    /// Returns the number of batches that it may have read. It stays three quarters of the retention limit behind `end`.
    fn limit(&self, end: Boundary) -> usize {
        let lag = (self.retention_bytes / 4 * 3) as usize / self.source.largest();
        end.batches.saturating_sub(lag)
    }

    /// Fetches from the partitions in turn. Returns the progress at the end of the ramp and at the end of the run.
    fn serve(
        &self,
        mut cursors: Vec<usize>,
        socket: TcpStream,
        stopped: &dyn Fn() -> bool,
    ) -> Result<(Progress, Progress), BenchError> {
        let fetch_bytes = FETCH_BYTES.min(self.retention_bytes / 8) as usize;
        let fetch_batches = (fetch_bytes / self.source.largest()).max(1);
        let start = Instant::now();
        let mut progress = Progress { device_reads: thread_device_reads(), ..Progress::default() };
        let mut after_ramp = progress;

        while !stopped() {
            let ends = self.feed.ends();
            let lag: usize =
                ends.iter().zip(&cursors).map(|(end, cursor)| end.batches.saturating_sub(*cursor)).sum();

            let mut is_idle = true;
            for (partition, cursor) in cursors.iter_mut().enumerate() {
                if *cursor + fetch_batches <= self.limit(ends[partition]) {
                    *cursor = self.fetch(partition, *cursor, fetch_batches, &socket, &mut progress)?;
                    is_idle = false;
                }
            }
            if is_idle {
                thread::sleep(IDLE);
            }

            let elapsed = start.elapsed();
            progress.lag_batch_seconds += lag as f64 * elapsed.saturating_sub(progress.elapsed).as_secs_f64();
            progress.elapsed = elapsed;
            if elapsed <= self.ramp {
                after_ramp = Progress { device_reads: thread_device_reads(), ..progress };
            }
        }
        Ok((after_ramp, Progress { device_reads: thread_device_reads(), ..progress }))
    }

    /// Sends up to `count` batches, or skips the deleted ones. Returns the number of the next batch.
    fn fetch(
        &self,
        partition: usize,
        first: usize,
        count: usize,
        mut socket: &TcpStream,
        progress: &mut Progress,
    ) -> Result<usize, BenchError> {
        let batch = self.boundary(1);

        match self.partitions[partition].fetch(self.boundary(first), count as u64 * batch.position)? {
            Fetch::Found { bytes, transfer } => {
                let count = (bytes / batch.position).max(1) as usize;
                let batches =
                    (first..first + count).map(|index| BatchInfo::of(self.source.get(index))).collect();
                let header = Header { partition, batches };
                expect("the size of a lagging consumer's fetch", header.batch_bytes(), bytes)?;

                socket.write_all(&header.encode()).map_err(BenchError::socket("write to"))?;
                expect("the bytes sent to a lagging consumer", bytes, transfer(socket)?)?;
                progress.sent_batches += count;
                Ok(first + count)
            }
            Fetch::Deleted { oldest_offset } => {
                let oldest = (oldest_offset / batch.offset) as usize;
                assert!(oldest > first, "a retained batch was reported as deleted");

                socket
                    .write_all(&encode_skip(partition, oldest_offset))
                    .map_err(BenchError::socket("write to"))?;
                progress.skipped_batches += oldest - first;
                Ok(oldest)
            }
        }
    }

    fn summarise(&self, first: Progress, last: Progress) -> LaggingConsumer {
        let seconds = last.elapsed.saturating_sub(first.elapsed).as_secs_f64().max(1e-9);
        let sent = self.boundary(last.sent_batches - first.sent_batches);
        let skipped = self.boundary(last.skipped_batches - first.skipped_batches);
        let lag_batches = (last.lag_batch_seconds - first.lag_batch_seconds) / seconds;
        let reads = last.device_reads.zip(first.device_reads).filter(|_| sent.position > 0);

        LaggingConsumer {
            records_per_second: sent.offset as f64 / seconds,
            lag_bytes: lag_batches * self.source.largest() as f64,
            device_reads_per_byte: reads.map(|(last, first)| (last - first) as f64 / sent.position as f64),
            skipped_records: skipped.offset,
        }
    }
}

/// Returns the bytes that the calling thread has read from devices.
fn thread_device_reads() -> Option<u64> {
    Some(Io::from_file("/proc/thread-self/io").ok()?.read_bytes)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use bytes::BytesMut;
    use kseg_log::OpenOptions;

    use super::*;
    use crate::reference::Syncs;
    use crate::workload::Workload;
    use crate::workload::broker::RollingFiles;
    use crate::workload::log::LogPartition;

    /// The size of a segment, and the retention limit. It holds 63 batches.
    const MIB: u64 = 1 << 20;

    #[test]
    fn records_that_retention_deletes_first_are_skipped_and_counted() {
        let backend = kseg_io_backends::open("std").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut options = OpenOptions::new(backend.clone());
        options.config.segment_bytes = MIB as i32;
        options.config.retention_bytes = MIB.cast_signed();
        options.config.retention_ms = -1;
        let log = LogPartition::open(&dir.path().join("topic-0"), options, false).unwrap();
        let bare = RollingFiles::create(backend, dir.path(), Syncs::Rare, MIB, MIB).unwrap();
        let source = Source::generate(&Workload::default()).unwrap();

        for partition in [Box::new(log) as Box<dyn Partition>, Box::new(bare)] {
            let feed = Feed::new(1);
            let partitions = feed.attach(vec![partition]);
            // The consumer calls this before each fetch. The first call appends four segments and deletes two.
            let calls = Cell::new(0);
            let stopped = || {
                if calls.replace(calls.get() + 1) == 0 {
                    for index in 0..4 * 63 {
                        partitions[0].append(BytesMut::from(&source.get(index)[..])).unwrap();
                    }
                    partitions[0].sync().unwrap();
                    partitions[0].maintain().unwrap();
                }
                calls.get() > 15
            };
            let lagging = Lagging {
                feed: &feed,
                partitions: &partitions,
                source: &source,
                retention_bytes: MIB,
                ramp: Duration::ZERO,
            };

            let (figures, _) = lagging.run(&stopped).unwrap();

            assert_eq!(figures.skipped_records, 2 * 63 * 16);
            assert!(figures.records_per_second > 0.0);
            assert!(figures.lag_bytes > 0.7 * MIB as f64);
        }
    }
}
