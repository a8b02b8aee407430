//! One producer and its transactions. After any failure it is replaced, which aborts its open transaction.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_format::{Record, Timestamp};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer, PurgeConfig};

use crate::cluster::{self, Context, REQUEST};
use crate::error::Stop;
use crate::status::Shared;

/// The time that a forwarder which is being stopped gives its last transaction.
const GRACE: Duration = Duration::from_secs(2);
/// The time without an acknowledgement after which the status shows an error.
const SILENCE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(2);
/// The memory that the client takes for a record or a header, in addition to its contents.
const OVERHEAD: usize = 200;
/// The number of records after which the delivery reports are collected.
const RECORDS_PER_POLL: usize = 1024;

/// The reason why the client has not taken a record.
pub(crate) enum Unsent {
    /// The cluster will never accept it.
    Rejected(String),
    Stop(Stop),
}

/// The offset in the cluster or the error of each record, by the number that [`Session::send`] has returned.
pub(crate) type Deliveries = Vec<(usize, Result<i64, Code>)>;

pub(crate) struct Session {
    shared: Arc<Shared>,
    producer: BaseProducer<Context>,
    is_open: bool,
    /// The number of records since the last flush.
    count: usize,
    /// Their approximate size in memory.
    pub(crate) bytes: usize,
}

/// Returns the timestamp with which a record is sent. The client would replace 0 with the current time.
pub(crate) fn timestamp(record: &Record<'_>) -> i64 {
    Some(Timestamp::to_raw(record.timestamp())).filter(|&ms| ms != 0).unwrap_or(1)
}

/// Returns whether `code` is a verdict on the records of a batch, which a retry does not change.
pub(crate) fn is_rejection(code: Code) -> bool {
    matches!(
        code,
        Code::MessageSizeTooLarge
            | Code::MessageBatchTooLarge
            | Code::InvalidRecord
            | Code::InvalidDifferentRecord
            | Code::InvalidTimestamp
            | Code::UnsupportedCompressionType
    )
}

impl Session {
    /// Connects. This fences the earlier producers of the source, and ends their transactions.
    pub(crate) fn start(shared: &Arc<Shared>, source_id: &str, batch_bytes: u64) -> Result<Session, Stop> {
        let producer: BaseProducer<_> =
            cluster::client(shared, &shared.settings.producer(source_id, batch_bytes))?;
        cluster::warm_up(producer.client(), &shared.settings.progress_topic)?;
        if !shared.settings.at_least_once {
            producer.init_transactions(REQUEST).map_err(|error| {
                Stop::Retry(format!("{error}; a service without transactions needs at-least-once delivery"))
            })?;
        }
        Ok(Session { shared: shared.clone(), producer, is_open: false, count: 0, bytes: 0 })
    }

    /// Queues a record of the source, and returns its number.
    pub(crate) fn send(&mut self, topic: &str, partition: u32, record: &Record<'_>) -> Result<usize, Unsent> {
        let mut headers = None;
        for header in record.headers() {
            let key = str::from_utf8(header.key)
                .map_err(|_| Unsent::Rejected("a header's name is not UTF-8".into()))?;
            self.bytes += OVERHEAD + key.len() + header.value.map_or(0, <[u8]>::len);
            let earlier: OwnedHeaders = headers.unwrap_or_default();
            headers = Some(earlier.insert(Header { key, value: header.value }));
        }
        self.queue(BaseRecord {
            topic,
            partition: Some(partition.cast_signed()),
            payload: record.value(),
            key: record.key(),
            timestamp: Some(timestamp(record)),
            headers,
            delivery_opaque: self.count,
        })
    }

    fn queue(&mut self, mut record: BaseRecord<'_, [u8], [u8], usize>) -> Result<usize, Unsent> {
        if !std::mem::replace(&mut self.is_open, true) && !self.shared.settings.at_least_once {
            self.producer.begin_transaction().map_err(|error| Unsent::Stop(error.into()))?;
        }
        self.bytes += OVERHEAD + record.key.map_or(0, <[u8]>::len) + record.payload.map_or(0, <[u8]>::len);
        while let Err((error, returned)) = self.producer.send(record) {
            match error.rdkafka_error_code() {
                Some(Code::QueueFull) if self.producer.in_flight_count() > 0 => self.producer.poll(POLL),
                Some(Code::QueueFull | Code::MessageSizeTooLarge) => {
                    return Err(Unsent::Rejected(
                        "the record is larger than the client's settings allow".into(),
                    ));
                }
                _ => return Err(Unsent::Stop(error.into())),
            }
            self.shared.is_finishing().map_err(Unsent::Stop)?;
            record = returned;
        }
        self.count += 1;
        if self.count.is_multiple_of(RECORDS_PER_POLL) {
            self.producer.poll(Duration::ZERO);
        }
        Ok(self.count - 1)
    }

    /// Waits until the cluster has answered for all queued records, or one of them has failed.
    pub(crate) fn flush(&mut self) -> Result<Deliveries, Stop> {
        let (deliveries, mut cancelled, mut checked) = (&self.producer.context().deliveries, None, 0);
        let mut last_reply = Instant::now();
        // The client's own `flush` polls in steps of 100 ms.
        while self.producer.in_flight_count() > 0 {
            self.producer.poll(POLL);
            if let Err(stop) = self.shared.is_finishing()
                && cancelled.get_or_insert_with(Instant::now).elapsed() > GRACE
            {
                return Err(stop);
            }
            let reports = deliveries.lock();
            if reports.len() > checked {
                last_reply = Instant::now();
            } else if last_reply.elapsed() > SILENCE && self.producer.context().cause.lock().is_none() {
                self.shared.set_error(Some("the cluster does not acknowledge the records"));
            }
            if reports[std::mem::replace(&mut checked, reports.len())..]
                .iter()
                .any(|(_, result)| result.is_err())
            {
                // Later records of the partition must not arrive without the failed one.
                self.producer.purge(PurgeConfig::default().queue().inflight());
            }
        }
        (self.count, self.bytes) = (0, 0);
        Ok(std::mem::take(&mut *deliveries.lock()))
    }

    /// Adds `entries` to the progress topic and commits. Returns the offset of the last one, if the cluster reports it.
    pub(crate) fn commit(&mut self, entries: &[(String, String)]) -> Result<Option<u64>, Stop> {
        let shared = self.shared.clone();
        let topic = &shared.settings.progress_topic;
        for (key, value) in entries {
            let record = BaseRecord::with_opaque_to(topic, self.count).partition(0);
            match self.queue(record.key(key.as_bytes()).payload(value.as_bytes())) {
                Ok(_) => {}
                Err(Unsent::Rejected(cause)) => return Err(Stop::Retry(format!("{topic}: {cause}"))),
                Err(Unsent::Stop(stop)) => return Err(stop),
            }
        }
        let mut last = None;
        for (_, delivery) in self.flush()? {
            let offset = delivery.map_err(|code| Stop::Retry(format!("cannot write to {topic}: {code}")))?;
            last = last.max(u64::try_from(offset).ok());
        }
        if !shared.settings.at_least_once {
            self.producer.commit_transaction(REQUEST).map_err(|error: KafkaError| self.explain(&error))?;
        }
        self.is_open = false;
        Ok(last)
    }

    /// Adds the last error of a connection to a failure.
    pub(crate) fn explain(&self, failure: &dyn std::fmt::Display) -> Stop {
        let cause = self.producer.context().cause.lock().take();
        Stop::Retry(cause.map_or_else(|| failure.to_string(), |(_, cause)| format!("{failure}; {cause}")))
    }

    /// Tries to abort the open transaction, which would hold up other readers of its partitions until it expires.
    pub(crate) fn abort(self) {
        if self.is_open && !self.shared.settings.at_least_once {
            self.producer.purge(PurgeConfig::default().queue().inflight());
            let _ = self.producer.flush(GRACE).and_then(|()| self.producer.abort_transaction(GRACE));
        }
    }
}
