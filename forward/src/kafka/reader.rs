//! Reads a range of a partition in the cluster.

use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::message::BorrowedMessage;
use rdkafka::{Message, Offset, TopicPartitionList};

use super::calls::{Calls, Handle, Urgency, Warming};
use super::context::{Consumer, Native, code_of};
use super::{Kafka, REQUEST, config};
use crate::client::Isolation;
use crate::error::Stop;

/// The longest wait for a record.
const SILENCE: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);

type Each<'a, T> = &'a mut dyn FnMut(&BorrowedMessage<'_>) -> ControlFlow<T>;

/// The reason why one pass over a partition has ended.
enum End<T> {
    Found(T),
    Complete,
    /// The broker has no further record.
    Exhausted,
    /// No record has come for a long time.
    Silent,
}

/// The result of [`scan`].
pub(super) enum Scanned<T> {
    Found(T),
    Complete,
    /// The consumer does not get past this offset.
    Stuck(u64),
}

/// Returns the error for [`Scanned::Stuck`].
pub(super) fn stuck(consumer: &Consumer, topic: &str, partition: u32, offset: u64) -> Stop {
    Stop::Retry(
        consumer.events().explain(format!("cannot read {topic}-{partition}: no reply at offset {offset}")),
    )
}

impl Kafka {
    pub(super) fn open_reader(&mut self, isolation: Isolation) -> Result<(), Stop> {
        if self.reader_mut(isolation).is_none() {
            let config = config::consumer(
                &self.shared.settings,
                "kseg-forward",
                isolation,
                config::PROGRESS_FETCH_BYTES,
            );
            *self.reader_mut(isolation) = Some(self.calls.warm_up(&config)?);
        }
        Ok(())
    }

    pub(super) fn reader(&mut self, isolation: Isolation) -> Result<Handle<Consumer>, Stop> {
        self.open_reader(isolation)?;
        let mut reader = self.reader_mut(isolation).take().expect("the reader was opened");
        let handle = reader.wait(&mut self.calls)?;

        *self.reader_mut(isolation) = Some(reader);
        Ok(handle)
    }

    fn reader_mut(&mut self, isolation: Isolation) -> &mut Option<Warming<Consumer>> {
        match isolation {
            Isolation::Committed => &mut self.committed_reader,
            Isolation::Uncommitted => &mut self.uncommitted_reader,
        }
    }
}

/// Returns the offsets that `consumer` can read.
pub(super) fn bounds(
    calls: &mut Calls,
    consumer: &Handle<Consumer>,
    topic: &str,
    partition: u32,
) -> Result<Range<u64>, Stop> {
    let name = topic.to_owned();
    let (start, end) =
        calls.request(consumer, &format!("find the end of {topic}-{partition}"), move |own| {
            let query = || own.fetch_watermarks(&name, partition.cast_signed(), REQUEST);
            // The client may remember the topic as missing.
            query().or_else(|_| own.fetch_metadata(Some(&name), REQUEST).and_then(|_| query()))
        })?;

    match (u64::try_from(start), u64::try_from(end)) {
        (Ok(start), Ok(end)) => Ok(start.min(end)..end),
        _ => Err(Stop::Retry(format!("{topic}-{partition}: the cluster reports no offsets"))),
    }
}

/// Passes the records at `offsets` to `each` until it breaks. The offsets must be within the [`bounds`].
pub(super) fn scan<T>(
    calls: &mut Calls,
    consumer: &Handle<Consumer>,
    (topic, partition): (&str, u32),
    mut offsets: Range<u64>,
    each: Each<'_, T>,
) -> Result<Scanned<T>, Stop> {
    let mut end = pass(calls, consumer, (topic, partition), &mut offsets, each)?;

    // Either compaction has removed the last records, or a new leader does not show them yet.
    if matches!(end, End::Exhausted) {
        if bounds(calls, consumer, topic, partition)?.end < offsets.end {
            return Err(Stop::Retry(format!(
                "{topic}-{partition}: its end has moved back while it was read"
            )));
        }
        end = pass(calls, consumer, (topic, partition), &mut offsets, each)?;
    }
    Ok(match end {
        End::Found(found) => Scanned::Found(found),
        End::Complete | End::Exhausted => Scanned::Complete,
        End::Silent => Scanned::Stuck(offsets.start),
    })
}

/// Reads until the end of `offsets` or of the partition, and moves their start past each record.
fn pass<T>(
    calls: &mut Calls,
    consumer: &Handle<Consumer>,
    (topic, partition): (&str, u32),
    offsets: &mut Range<u64>,
    each: Each<'_, T>,
) -> Result<End<T>, Stop> {
    if offsets.is_empty() {
        return Ok(End::Complete);
    }
    let failed = |error: KafkaError| match code_of(&error) {
        Code::TopicAuthorizationFailed => {
            Stop::Denied(format!("{topic}: the client needs permission to read this topic"))
        }
        _ => Stop::Retry(consumer.events().explain(format!("cannot read {topic}-{partition}: {error}"))),
    };

    let mut assignment = TopicPartitionList::new();
    let start = Offset::Offset(offsets.start.cast_signed());
    assignment.add_partition_offset(topic, partition.cast_signed(), start).map_err(failed)?;
    consumer.assign(&assignment).map_err(failed)?;

    let end = receive(calls, consumer, offsets, each)?;
    consumer.unassign().map_err(failed)?;
    end.map_err(failed)
}

fn receive<T>(
    calls: &mut Calls,
    consumer: &Handle<Consumer>,
    offsets: &mut Range<u64>,
    each: Each<'_, T>,
) -> Result<KafkaResult<End<T>>, Stop> {
    let mut last_record = Instant::now();
    while last_record.elapsed() < SILENCE {
        calls.check(Urgency::Cancellable)?;
        let message = match consumer.poll(POLL) {
            Some(Ok(message)) => message,
            Some(Err(KafkaError::PartitionEOF(_))) if position(consumer) >= offsets.end => {
                return Ok(Ok(End::Complete));
            }
            Some(Err(KafkaError::PartitionEOF(_))) => return Ok(Ok(End::Exhausted)),
            // The consumer needs no group, and recovers from the loss of one broker.
            Some(Err(error))
                if !matches!(
                    code_of(&error),
                    Code::GroupAuthorizationFailed | Code::BrokerTransportFailure | Code::Resolve
                ) =>
            {
                return Ok(Err(error));
            }
            Some(Err(_)) | None => {
                calls.serve_other_events(consumer);
                continue;
            }
        };

        last_record = Instant::now();
        let offset = message.offset().cast_unsigned();
        if offsets.contains(&offset)
            && let ControlFlow::Break(found) = each(&message)
        {
            return Ok(Ok(End::Found(found)));
        }

        offsets.start = offsets.start.max(offset.saturating_add(1));
        if offsets.is_empty() {
            return Ok(Ok(End::Complete));
        }
    }

    offsets.start = offsets.start.max(position(consumer));
    Ok(Ok(End::Silent))
}

/// Returns the offset after the last record or marker that the consumer has passed.
fn position(consumer: &Consumer) -> u64 {
    match consumer.position().map(|list| list.elements().first().map(|element| element.offset())) {
        Ok(Some(Offset::Offset(offset))) => offset.cast_unsigned(),
        _ => 0,
    }
}
