//! The log under test as a target of the driver.

use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use futures::future::LocalBoxFuture;
use kseg_format::{LeaderEpoch, Offset, Origin};
use kseg_io_backends::Backend;
use kseg_log::broker::TransactionVersion;
use kseg_log::runtime::ThreadScheduler;
use kseg_log::{Error, Isolation, Log, OpenOptions};
use parking_lot::Mutex;

use super::job::Job;
use super::partition::{Boundary, Fetch, Opener, Partition};
use super::source::Source;
use crate::error::{BenchError, expect};
use crate::filled;
use crate::reference::{assign_offset, offset_count};

const EPOCH: LeaderEpoch = LeaderEpoch::new(0);

pub(super) struct LogPartition {
    pub(super) log: Log,
    /// The next offset, if batches are appended as a follower. A leader would reject compacted batches in a replay.
    follower: Option<Mutex<u64>>,
}

/// Returns a function that creates an empty log on `backend`.
pub(super) fn opener(backend: Arc<dyn Backend>, job: &Job) -> Opener {
    let (tasks, replay) = (job.tasks, job.replay.is_some());
    Box::new(move |dir: &Path| {
        let mut options = OpenOptions::new(backend.clone());
        if tasks {
            options.scheduler = ThreadScheduler::start().map_err(BenchError::Thread)?;
        }
        Ok(Box::new(LogPartition::open(dir, options, replay)?))
    })
}

impl LogPartition {
    pub(super) fn open(
        dir: &Path,
        mut options: OpenOptions,
        replay: bool,
    ) -> Result<LogPartition, BenchError> {
        options.config.max_message_bytes = i32::MAX;
        options.config.segment_ms = i64::MAX;
        Ok(LogPartition {
            log: Log::open_replica(dir, OpenOptions { caller_stores_offsets: true, ..options })?,
            follower: replay.then(Mutex::default),
        })
    }
}

impl Partition for LogPartition {
    fn append(&self, mut batch: BytesMut) -> Result<(), BenchError> {
        if let Some(next_offset) = &self.follower {
            let mut next_offset = next_offset.lock();
            assign_offset(&mut batch, &mut next_offset);
            self.log.append_as_follower(batch.freeze(), EPOCH)?;
        } else {
            self.log.append_as_leader(batch, EPOCH, Origin::Client)?;
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), BenchError> {
        Ok(self.log.flush(false)?)
    }

    fn append_durable(&self, batch: BytesMut) -> LocalBoxFuture<'_, Result<(), BenchError>> {
        Box::pin(async move {
            let appended =
                self.log.append_as_leader_durable(batch, EPOCH, Origin::Client, TransactionVersion::V0);
            Ok(appended?.1.await?)
        })
    }

    fn read(&self, source: &Source, index: usize, into: &mut Vec<u8>) -> Result<(), BenchError> {
        // Readers only run with generated batches, which all have the same record count.
        let batch = source.get(index);
        let offset = Offset::new((index as u64 * offset_count(batch)).cast_signed());
        if let Some(region) = self.log.read(offset, batch.len(), Isolation::LogEnd, true)?.region {
            region.copy_into(into)?;
        }
        Ok(())
    }

    fn send(&self, start: Boundary, bytes: u64, socket: &TcpStream) -> Result<u64, BenchError> {
        let offset = Offset::new(start.offset.cast_signed());
        let fetch = self.log.read(offset, bytes as usize, Isolation::LogEnd, true)?;
        let Some(region) = fetch.region else { return Ok(0) };
        Ok(region.send_to(socket)? as u64)
    }

    fn fetch(&self, start: Boundary, bytes: u64) -> Result<Fetch, BenchError> {
        let offset = Offset::new(start.offset.cast_signed());
        let region = match self.log.read(offset, bytes as usize, Isolation::LogEnd, true) {
            Ok(fetch) => fetch.region,
            Err(Error::OffsetOutOfRange { log_start, .. }) if offset < log_start => {
                return Ok(Fetch::Deleted { oldest_offset: filled::number(log_start) });
            }
            Err(error) => return Err(error.into()),
        };

        let Some(region) = region else {
            let what = format!("the size of the fetch at offset {}", start.offset);
            return Err(BenchError::Wrong { what, expected: bytes, found: 0 });
        };
        let bytes = region.len() as u64;
        Ok(Fetch::Found { bytes, transfer: Box::new(move |socket| Ok(region.send_to(socket)? as u64)) })
    }

    fn maintain(&self) -> Result<(), BenchError> {
        // Retention stops at the high watermark. Deleting a segment before its flush would save its writes.
        self.log.advance_high_watermark(self.log.recovery_point());
        self.log.delete_old_segments()?;
        Ok(())
    }

    fn close(self: Box<Self>, synced: bool) -> Result<(), BenchError> {
        let [end, durable] = [self.log.log_end_offset(), self.log.recovery_point()].map(filled::number);
        // Dropping an abandoned log waits for its writes and does not sync.
        self.log.abandon();
        if synced { expect("the recovery point", end, durable) } else { Ok(()) }
    }
}
