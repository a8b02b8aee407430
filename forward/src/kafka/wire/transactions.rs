//! The requests that show producer ids and markers, and those for a transaction without records. librdkafka offers neither.
//!
//! Kafka has all of them since 2.8.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_format::{Batch, Batches, ControlKey, ControlType};
use rdkafka::error::RDKafkaErrorCode as Code;

use super::codec::{Api, Reply, Request};
use super::{Address, Connection, check, code_from};
use crate::client::{Answer, BatchHeader, BatchKind, Marker, NoAnswer, OpenTransaction, Producers};
use crate::kafka::context::Identity;
use crate::shared::Shared;
use crate::sync::{Mutex, sleep};

/// The last version in which only the leader answers.
const FETCH: Api = Api::new(1, 10);
const LIST_OFFSETS: Api = Api::new(2, 1);
const FIND_COORDINATOR: Api = Api::new(10, 1);
const DESCRIBE_PRODUCERS: Api = Api::flexible(61, 0);
/// These versions leave the epoch as it is, like those that librdkafka uses.
const ADD_PARTITIONS_TO_TXN: Api = Api::new(24, 1);
const END_TXN: Api = Api::new(26, 1);

const CONSUMER: i32 = -1;
const EARLIEST: i64 = -2;
const TRANSACTION_KEY: i8 = 1;
/// The pause after the coordinator has answered that it is still writing the markers of the last transaction.
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// The size of a fetch, unless its first batch is larger. It takes 32 s at 64 kbit/s.
const FETCH_BYTES: i32 = 256 << 10;

/// The indexes of some partitions, by topic.
pub(in crate::kafka) type Partitions = BTreeMap<String, Vec<u32>>;
type Answers<T> = BTreeMap<(String, u32), Answer<T>>;

pub(in crate::kafka) struct Producer {
    pub(in crate::kafka) transactional_id: String,
    pub(in crate::kafka) identity: Identity,
}

/// Connections to brokers, each opened by its first request.
#[derive(Clone)]
pub(in crate::kafka) struct Brokers {
    shared: Arc<Shared>,
    timeout: Duration,
    connections: Arc<Mutex<BTreeMap<Address, Connection>>>,
}

impl Brokers {
    pub(in crate::kafka) fn new(shared: Arc<Shared>, timeout: Duration) -> Brokers {
        Brokers { shared, timeout, connections: Arc::default() }
    }

    /// Adds the partitions to a new transaction, and ends it. Any of the `brokers` can name the coordinator.
    ///
    /// The outer error means that the transaction may be open, and the inner one that it has not started.
    pub(in crate::kafka) fn write_markers(
        &self,
        brokers: &[Address],
        producer: &Producer,
        partitions: &Partitions,
        marker: Marker,
    ) -> Answer<Answer<()>> {
        let mut coordinator = Err(NoAnswer::Failed("the cluster lists no broker".to_owned()));
        for broker in brokers {
            coordinator = coordinator
                .or_else(|_| self.call(broker, |own| own.find_coordinator(&producer.transactional_id)));
        }
        let coordinator = match coordinator {
            Ok(coordinator) => coordinator,
            Err(cause) => return Ok(Err(cause)),
        };

        let started = Instant::now();
        loop {
            match self.call(&coordinator, |own| own.add_partitions(producer, partitions))? {
                Code::NoError => break,
                Code::ConcurrentTransactions if started.elapsed() < self.timeout => sleep(BUSY_PAUSE),
                code @ (Code::ConcurrentTransactions
                | Code::TopicAuthorizationFailed
                | Code::UnknownTopicOrPartition) => {
                    return Ok(Err(NoAnswer::Failed(code.to_string())));
                }
                code => return Err(NoAnswer::Failed(code.to_string())),
            }
        }
        self.call(&coordinator, |own| own.end_transaction(producer, marker)).map(Ok)
    }

    pub(in crate::kafka) fn producers(
        &self,
        leader: &Address,
        partitions: &Partitions,
    ) -> Answer<Answers<Producers>> {
        // Any replica describes its producers, but only the leader reports its log start offset.
        let log_starts = self.call(leader, |own| own.log_starts(partitions))?;
        let mut transactions = self.call(leader, |own| own.open_transactions(partitions))?;

        let mut answers = BTreeMap::new();
        for (partition, log_start) in log_starts {
            if let Some(open) = transactions.remove(&partition) {
                answers.insert(
                    partition,
                    log_start.and_then(|log_start| Ok(Producers { log_start, open: open? })),
                );
            }
        }
        Ok(answers)
    }

    pub(in crate::kafka) fn batches(
        &self,
        leader: &Address,
        topic: &str,
        partition: u32,
        from: u64,
    ) -> Answer<Vec<BatchHeader>> {
        self.call(leader, |own| own.fetch(topic, partition, from))?
    }

    /// Uses the connection to a broker. After a failure, that connection is closed.
    fn call<T>(&self, address: &Address, call: impl FnOnce(&mut Connection) -> io::Result<T>) -> Answer<T> {
        let (host, port) = address;
        let failed =
            |error| NoAnswer::Failed(self.shared.settings.redact(&format!("{host}:{port}: {error}")));

        let known = self.connections.lock().remove(address);
        let opened = known.map_or_else(|| Connection::open(&self.shared.settings, address, self.timeout), Ok);
        let mut connection = opened.map_err(failed)?;
        let value = call(&mut connection).map_err(failed)?;

        self.connections.lock().insert(address.clone(), connection);
        Ok(value)
    }
}

impl Connection {
    fn request(&self, api: Api) -> io::Result<Request> {
        if !self.supports(api) {
            return Err(io::Error::other("the broker cannot describe transactions, as Kafka can since 2.8"));
        }
        Ok(Request::new(api))
    }

    fn find_coordinator(&mut self, id: &str) -> io::Result<Address> {
        let mut request = self.request(FIND_COORDINATOR)?;
        request.string(id)?;
        request.i8(TRANSACTION_KEY);

        let mut reply = self.call(request)?;
        let _throttle_ms = reply.i32()?;
        check(reply.i16()?, reply.string()?)?;
        let _node_id = reply.i32()?;
        let host = reply.string()?.unwrap_or_default();
        Ok((host, reply.i32()?.try_into().map_err(io::Error::other)?))
    }

    fn request_of(&self, api: Api, producer: &Producer) -> io::Result<Request> {
        let mut request = self.request(api)?;
        request.string(&producer.transactional_id)?;
        request.i64(producer.identity.producer_id);
        request.i16(producer.identity.epoch);
        Ok(request)
    }

    /// Returns the cause if the coordinator refuses any partition. It then adds none.
    fn add_partitions(&mut self, producer: &Producer, partitions: &Partitions) -> io::Result<Code> {
        let mut request = self.request_of(ADD_PARTITIONS_TO_TXN, producer)?;
        write_partitions(&mut request, partitions, |_| {})?;

        let mut reply = self.call(request)?;
        let _throttle_ms = reply.i32()?;
        let mut cause = Code::NoError;
        for _ in 0..reply.count()? {
            let _topic = reply.string()?;
            for _ in 0..reply.count()? {
                let _index = reply.i32()?;
                let code = code_from(reply.i16()?);
                if matches!(cause, Code::NoError | Code::OperationNotAttempted) && code != Code::NoError {
                    cause = code;
                }
            }
        }
        Ok(cause)
    }

    fn end_transaction(&mut self, producer: &Producer, marker: Marker) -> io::Result<()> {
        let mut request = self.request_of(END_TXN, producer)?;
        request.i8((marker == Marker::Commit).into());

        let mut reply = self.call(request)?;
        let _throttle_ms = reply.i32()?;
        check(reply.i16()?, None)
    }

    fn log_starts(&mut self, partitions: &Partitions) -> io::Result<Answers<u64>> {
        let mut request = self.request(LIST_OFFSETS)?;
        request.i32(CONSUMER);
        write_partitions(&mut request, partitions, |request| request.i64(EARLIEST))?;

        read_partitions(&mut self.call(request)?, |reply| {
            let _timestamp = reply.i64()?;
            Ok(reply.i64()?.max(0).cast_unsigned())
        })
    }

    fn open_transactions(&mut self, partitions: &Partitions) -> io::Result<Answers<Vec<OpenTransaction>>> {
        let mut request = self.request(DESCRIBE_PRODUCERS)?;
        write_partitions(&mut request, partitions, |_| {})?;

        parse_producers(self.call(request)?)
    }

    fn fetch(&mut self, topic: &str, partition: u32, from: u64) -> io::Result<Answer<Vec<BatchHeader>>> {
        let mut request = self.request(FETCH)?;
        request.i32(CONSUMER);
        // No wait, and no least size.
        request.i32(0);
        request.i32(0);
        request.i32(FETCH_BYTES);
        // Uncommitted records count. There is no session.
        request.i8(0);
        request.i32(0);
        request.i32(-1);

        write_partitions(
            &mut request,
            &Partitions::from([(topic.to_owned(), vec![partition])]),
            |request| {
                // Any leader epoch.
                request.i32(-1);
                request.i64(from.cast_signed());
                // Only a follower has a log start offset.
                request.i64(-1);
                request.i32(FETCH_BYTES);
            },
        )?;
        // No topics to forget.
        request.count(0)?;

        let mut answers = parse_fetch(self.call(request)?)?;
        // A broker that throttles a fetch leaves out its partitions.
        let mut answer = answers.pop_first().ok_or_else(|| io::Error::other("the fetch was throttled"))?.1;
        if let Ok(batches) = &mut answer {
            batches.retain(|batch| batch.offsets.end > from);
        }
        Ok(answer)
    }
}

/// Writes a list of topics with their partitions. `fields` writes what follows each index.
fn write_partitions(
    request: &mut Request,
    partitions: &Partitions,
    fields: impl Fn(&mut Request),
) -> io::Result<()> {
    request.count(partitions.len())?;
    for (topic, indexes) in partitions {
        request.string(topic)?;
        request.count(indexes.len())?;
        for index in indexes {
            request.i32(index.cast_signed());
            fields(request);
        }
        request.end_structure();
    }
    Ok(())
}

/// Reads a list of topics with their partitions. `fields` reads what follows each index and error code.
fn read_partitions<T>(
    reply: &mut Reply,
    fields: impl Fn(&mut Reply) -> io::Result<T>,
) -> io::Result<Answers<T>> {
    let mut answers = BTreeMap::new();
    for _ in 0..reply.count()? {
        let topic = reply.string()?.unwrap_or_default();
        for _ in 0..reply.count()? {
            let index = reply.i32()?.cast_unsigned();
            let code = code_from(reply.i16()?);
            let value = fields(reply)?;
            reply.end_structure()?;

            let answer = match code {
                Code::NoError => Ok(value),
                Code::TopicAuthorizationFailed => Err(NoAnswer::Forbidden),
                Code::OffsetOutOfRange => Err(NoAnswer::OutOfRange),
                code => Err(NoAnswer::Failed(code.to_string())),
            };
            answers.insert((topic.clone(), index), answer);
        }
        reply.end_structure()?;
    }
    Ok(answers)
}

fn parse_producers(mut reply: Reply) -> io::Result<Answers<Vec<OpenTransaction>>> {
    let _throttle_ms = reply.i32()?;

    read_partitions(&mut reply, |reply| {
        let _message = reply.string()?;
        let mut open = Vec::new();
        for _ in 0..reply.count()? {
            let producer_id = reply.i64()?;
            let _epoch = reply.i32()?;
            let _last_sequence = reply.i32()?;
            let _last_timestamp = reply.i64()?;
            let _coordinator_epoch = reply.i32()?;
            // The start is -1 without an open transaction.
            if let Ok(start) = reply.i64()?.try_into() {
                open.push(OpenTransaction { producer_id, start });
            }
            reply.end_structure()?;
        }
        Ok(open)
    })
}

fn parse_fetch(mut reply: Reply) -> io::Result<Answers<Vec<BatchHeader>>> {
    let _throttle_ms = reply.i32()?;
    check(reply.i16()?, None)?;
    let _session_id = reply.i32()?;

    read_partitions(&mut reply, |reply| {
        let _high_watermark = reply.i64()?;
        let _last_stable_offset = reply.i64()?;
        let _log_start_offset = reply.i64()?;
        for _ in 0..reply.count()? {
            let _aborted_transaction = (reply.i64()?, reply.i64()?);
        }

        let batches = Batches::partial(reply.bytes()?);
        batches.map(|batch| header_of(batch?)).collect::<Result<_, _>>().map_err(io::Error::other)
    })
}

fn header_of(batch: Batch<'_>) -> Result<BatchHeader, kseg_format::DecodeError> {
    let batch = batch.verify()?;
    let header = batch.header();
    let start = header.base_offset().unwrap_or(header.last_offset());
    let offsets = start.get().cast_unsigned()..header.next_offset().get().cast_unsigned();
    let producer_id = if header.is_transactional() { header.producer_id().map(|id| id.get()) } else { None };
    if !header.is_control() {
        return Ok(BatchHeader { offsets, producer_id, kind: BatchKind::Records });
    }

    let mut scratch = Vec::new();
    let record = batch.records(&mut scratch, FETCH_BYTES as usize)?.next().transpose()?;
    let key = record.map(|record| ControlKey::parse(record.key().unwrap_or_default())).transpose()?;
    let kind = match key.map(|key| key.kind) {
        Some(ControlType::Commit) => BatchKind::Marker(Marker::Commit),
        Some(ControlType::Abort) => BatchKind::Marker(Marker::Abort),
        _ => BatchKind::EmptyMarker,
    };
    Ok(BatchHeader { offsets, producer_id, kind })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tagged_fields_are_skipped_and_a_changed_reply_causes_no_panic() {
        let producer = |id: i64, start: i64| {
            [&id.to_be_bytes()[..], &[0; 20], &start.to_be_bytes(), &[1, 5, 1, 9]].concat()
        };
        let (head, forbidden) = (b"\0\0\0\0\0\0\0\0\0\x02\x02t\x03", b"\0\0\0\x01\0\x1d\0\x01\0");
        let reply =
            [&head[..], forbidden, b"\0\0\0\0\0\0\0\x03", &producer(7, -1), &producer(8, 40), &[0, 0]]
                .concat();
        let parse = |bytes: &[u8]| parse_producers(Reply::new(DESCRIBE_PRODUCERS, bytes.to_vec())?);

        let answers = Vec::from_iter(parse(&reply).unwrap().into_values());
        assert_eq!(
            answers,
            [Ok(vec![OpenTransaction { producer_id: 8, start: 40 }]), Err(NoAnswer::Forbidden)]
        );

        for index in 0..reply.len() {
            assert!(parse(&reply[..index]).is_err(), "{index}");
            for byte in [0x7f, 0x80, 0xff] {
                let mut changed = reply.clone();
                changed[index] = byte;
                assert!(parse(&changed).map_or(true, |answers| answers.len() <= 2), "{index}");
            }
        }
    }
}
