//! The progress topic: a compacted topic in the cluster, of which only partition 0 is used.
//!
//! | Key | Value |
//! |---|---|
//! | `SOURCE` | The id of the forwarder that has connected last |
//! | `SOURCE/TOPIC/TOPIC_ID/PARTITION` | `NEXT`, and then `LAST CHECKSUM AFTER` once a record has been sent |
//!
//! Group offsets cannot hold the progress, because they expire during a long outage.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_format::crc32c_append;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::BorrowedMessage;
use rdkafka::{Message, Offset, TopicPartitionList};

use crate::cluster::{self, Consumer};
use crate::error::{ErrorKind, Stop};
use crate::status::Shared;

/// The longest wait for a record. The open transaction of a killed producer blocks readers for a minute.
const SILENCE: Duration = Duration::from_secs(90);

/// How far a partition has been forwarded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The first offset of the source that is neither sent nor reported as missing.
    pub(crate) next: u64,
    pub(crate) last: Option<Sent>,
}

/// The last record that was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    /// Its offset in the source.
    pub(crate) offset: u64,
    /// Its [`checksum`], which detects a source that has reused the offset.
    pub(crate) checksum: u32,
    /// The offset after it in the cluster, or 0 if the cluster has not reported that.
    pub(crate) after: u64,
}

impl Progress {
    fn parse(value: &[u8]) -> Option<Progress> {
        let mut numbers = str::from_utf8(value).ok()?.split(' ').map(|number| number.parse::<u64>().ok());
        let next = numbers.next()?.filter(|&next| i64::try_from(next).is_ok())?;
        let Some(offset) = numbers.next() else { return Some(Progress { next, last: None }) };
        let (checksum, after) = (numbers.next()??.try_into().ok()?, numbers.next()??);
        Some(Progress {
            next,
            last: Some(Sent { offset: offset.filter(|&last| last < next)?, checksum, after }),
        })
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.next)?;
        self.last.map_or(Ok(()), |Sent { offset, checksum, after }| write!(f, " {offset} {checksum} {after}"))
    }
}

/// Returns the checksum of a record's timestamp, key and value, as they are sent.
pub(crate) fn checksum(timestamp: i64, key: Option<&[u8]>, value: Option<&[u8]>) -> u32 {
    let len = |part: Option<&[u8]>| part.map_or(-1, |bytes| bytes.len() as i64);
    let head = [timestamp, len(key), len(value)].map(i64::to_be_bytes);
    [Some(head.as_flattened()), key, value].into_iter().flatten().fold(0, crc32c_append)
}

/// The contents of the topic that concern one forwarder.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    pub(crate) owner: Option<String>,
    /// The progress of each source, by `TOPIC/TOPIC_ID/PARTITION`.
    pub(crate) partitions: BTreeMap<String, BTreeMap<String, Progress>>,
}

impl Stored {
    /// Reads the topic up to the record at `until`, or else to its end. Keeps the `wanted` partitions.
    pub(crate) fn read(
        shared: &Arc<Shared>,
        (source_id, isolation): (&str, &str),
        until: Option<u64>,
        wanted: &dyn Fn(&str) -> bool,
    ) -> Result<Stored, Stop> {
        let topic = &shared.settings.progress_topic;
        let config = shared.settings.consumer(&format!("kseg-forward-{source_id}"), isolation);
        let (consumer, mut stored) = (cluster::client(shared, &config)?, Stored::default());
        let invalid = scan(shared, &consumer, (topic, 0), 0, until, &mut |message| {
            let key = message.key().and_then(|key| str::from_utf8(key).ok()).unwrap_or_default();
            match (key.split_once('/'), message.payload()) {
                (None, value) if key == source_id => {
                    stored.owner = value.map(|id| String::from_utf8_lossy(id).into())
                }
                (Some((source, partition)), None) => {
                    stored.partitions.get_mut(partition).map(|sources| sources.remove(source));
                }
                (Some((source, partition)), Some(value)) if wanted(partition) => {
                    let Some(progress) = Progress::parse(value) else {
                        return ControlFlow::Break(message.offset());
                    };
                    stored
                        .partitions
                        .entry(partition.to_owned())
                        .or_default()
                        .insert(source.to_owned(), progress);
                }
                _ => {}
            }
            ControlFlow::Continue(())
        })?;
        shared.retire(consumer);
        invalid.map_or(Ok(stored), |offset| {
            let message =
                format!("{topic}: the progress at offset {offset} is invalid or from a later version");
            Err(Stop::fatal(ErrorKind::Refused, message))
        })
    }
}

/// Passes a partition's records to `each`, from offset `from` up to the record at `until` or else to the end.
pub(crate) fn scan<T>(
    shared: &Shared,
    consumer: &Consumer,
    (topic, partition): (&str, u32),
    from: u64,
    until: Option<u64>,
    each: &mut dyn FnMut(&BorrowedMessage<'_>) -> ControlFlow<T>,
) -> Result<Option<T>, Stop> {
    cluster::warm_up(consumer.client(), topic)?;
    let mut assignment = TopicPartitionList::new();
    let from = if from == 0 { Offset::Beginning } else { Offset::Offset(from.cast_signed()) };
    assignment.add_partition_offset(topic, partition.cast_signed(), from)?;
    consumer.assign(&assignment)?;
    let mut last_event = Instant::now();
    while last_event.elapsed() < SILENCE {
        shared.is_finishing()?;
        match consumer.poll(Duration::from_millis(100)) {
            Some(Ok(message)) => {
                last_event = Instant::now();
                let found = each(&message).break_value();
                if found.is_some() || until.is_some_and(|until| message.offset().cast_unsigned() >= until) {
                    return Ok(found);
                }
            }
            Some(Err(KafkaError::PartitionEOF(_))) if until.is_none() => return Ok(None),
            // The consumer needs no group, and the partition may end at another producer's open transaction.
            Some(Err(
                KafkaError::PartitionEOF(_) | KafkaError::MessageConsumption(Code::GroupAuthorizationFailed),
            ))
            | None => {}
            Some(Err(error)) => return Err(Stop::Retry(format!("cannot read {topic}-{partition}: {error}"))),
        }
    }
    Err(Stop::Retry(format!("cannot read {topic}-{partition}: no response, or a transaction stays open")))
}
