//! A consumer that follows all partitions of a store's topic.
//!
//! The last record of each batch has a header with the time at which the batch was due, so producers and consumers share no state.

use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::executor::block_on;
use futures::future::{Either, select};
use futures::stream::BoxStream;
use kseg_store::{Error, StoredRecord, Topic};

use crate::error::BenchError;
use crate::workload::continuous::timeline::Tally;
use crate::workload::continuous::topics::{Follower, WritersDone};
use crate::workload::producer::GRACE;

pub(super) const DUE_HEADER: &str = "due";

/// Returns the value of [`DUE_HEADER`] for a batch that was due this long after the epoch of its topic.
pub(super) fn due_header(due: Duration) -> [u8; 8] {
    (due.as_nanos() as u64).to_be_bytes()
}

pub(super) struct StoreFollower {
    topic: Topic,
    epoch: Instant,
    /// The offset at which each partition continues.
    next: Vec<u64>,
    stream: BoxStream<'static, Result<(u32, StoredRecord), Error>>,
}

impl StoreFollower {
    /// Starts at the current end of each partition.
    pub(super) fn new(topic: Topic, epoch: Instant) -> Result<StoreFollower, BenchError> {
        let next = end_offsets(&topic);
        let stream = topic.stream_from((0..).zip(next.clone()))?.boxed();
        Ok(StoreFollower { topic, epoch, next, stream })
    }

    fn receive(
        &mut self,
        delivery: Option<Result<(u32, StoredRecord), Error>>,
        delays: &mut Tally,
    ) -> Result<(), BenchError> {
        let (partition, record) = match delivery.expect("a stream of an open store ends only after an error")
        {
            // Retention has overtaken the consumer. Its latest delays already show how far behind it was.
            Err(Error::OffsetOutOfRange { .. }) => {
                *self = StoreFollower::new(self.topic.clone(), self.epoch)?;
                return Ok(());
            }
            delivery => delivery?,
        };

        self.next[partition as usize] = record.offset() + 1;
        if let Some(due) = record.header(DUE_HEADER).and_then(<[u8]>::first_chunk) {
            let due = Duration::from_nanos(u64::from_be_bytes(*due));
            delays.record(self.epoch.elapsed().saturating_sub(due), 0);
        }
        Ok(())
    }
}

impl Follower for StoreFollower {
    fn follow(&mut self, mut done: WritersDone) -> Result<Option<Tally>, BenchError> {
        let mut delays = Tally::new();
        while done.peek().is_none() {
            if let Either::Left((delivery, _)) = block_on(select(self.stream.next(), &mut done)) {
                self.receive(delivery, &mut delays)?;
            } else {
                break;
            }
        }

        let ends = end_offsets(&self.topic);
        let writers_ended = Instant::now();
        while self.next.iter().zip(&ends).any(|(next, end)| next < end) && writers_ended.elapsed() < GRACE {
            let delivery = block_on(self.stream.next());
            self.receive(delivery, &mut delays)?;
        }
        Ok(Some(delays))
    }
}

fn end_offsets(topic: &Topic) -> Vec<u64> {
    topic.partitions().iter().map(|partition| partition.end_offset()).collect()
}
