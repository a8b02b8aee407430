//! The implementation of [`Client`] with librdkafka.
//!
//! A connection has up to six of its clients. The producer and the two that look up offsets stay open. An admin client and a
//! reader for each isolation level are opened when needed. A repair also has connections of its own.

mod admin;
mod calls;
mod config;
mod context;
mod inspect;
mod positions;
mod producer;
mod producers;
mod reader;
mod wire;

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use kseg_format::Record;
use rdkafka::Message;

use self::admin::Admin;
use self::calls::{Calls, Handle, Urgency, Warming};
pub(crate) use self::config::validate;
use self::context::{Consumer, Native, Producer};
use self::producer::Session;
use self::reader::Scanned;
use self::wire::Address;
use self::wire::transactions::Brokers;
use crate::client::{
    Answer, BatchHeader, Client, Cluster, Config, Delivery, Described, Fetched, Isolation, Marker, NewTopic,
    ProducerOptions, Producers, Query, Refusal, Visitor,
};
use crate::error::Stop;
use crate::lane::Lane;
use crate::pace::LONG_ROUND_TRIP;
use crate::shared::Shared;
use crate::sync::Instant;

/// The time limit of one request. Event Hubs asks for more than 20 s.
const REQUEST: Duration = Duration::from_secs(30);

pub(crate) struct Kafka {
    shared: Arc<Shared>,
    calls: Calls,
    /// A consumer without a group. Unlike the admin client, it reports why a connection fails.
    inspector: Option<Handle<Consumer>>,
    /// Another one for last stable offsets, because a consumer has one isolation level.
    watcher: Option<Warming<Consumer>>,
    committed_reader: Option<Warming<Consumer>>,
    uncommitted_reader: Option<Warming<Consumer>>,
    admin: Option<Admin>,
    direct: Option<Brokers>,
    expected: Option<(ProducerOptions, Warming<Producer>)>,
    session: Option<Session>,

    /// The brokers at the start of the connection.
    brokers: Vec<Address>,
    round_trip: Duration,
    /// Whether a producer has started. Later connections rarely need the admin client.
    has_produced: bool,
    /// Whether the cluster has refused a producer id to a forwarder without transactions.
    lacks_idempotence: bool,
}

impl Kafka {
    pub(crate) fn new(shared: Arc<Shared>) -> Kafka {
        Kafka {
            calls: Calls::new(shared.clone()),
            shared,
            inspector: None,
            watcher: None,
            committed_reader: None,
            uncommitted_reader: None,
            admin: None,
            direct: None,
            expected: None,
            session: None,
            brokers: Vec::new(),
            round_trip: Duration::ZERO,
            has_produced: false,
            lacks_idempotence: false,
        }
    }

    fn session(&mut self) -> &mut Session {
        self.session.as_mut().expect("the producer has started")
    }

    /// Returns the time limit of a request whose failure affects only some partitions.
    fn short_timeout(&self) -> Duration {
        Duration::from_secs(5) + self.round_trip * 12
    }
}

impl Client for Kafka {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn pause(&mut self, time: Duration) {
        self.calls.serve_events();
        self.shared.pause(time);
    }

    fn connect(&mut self, is_strict: bool) -> Result<Cluster, Stop> {
        self.disconnect();
        let cluster = self.reach(is_strict)?;

        // These connect concurrently, which saves a dozen round trips.
        self.open_reader(Isolation::Committed)?;
        if !self.shared.settings.at_least_once {
            self.open_watcher()?;
        }
        if !self.has_produced {
            self.open_admin()?;
        }
        Ok(cluster)
    }

    fn disconnect(&mut self) {
        if let Some(session) = &self.session {
            self.lacks_idempotence |= session.lacks_idempotence;
        }

        self.expected = None;
        self.session = None;
        self.inspector = None;
        self.watcher = None;
        self.release();
    }

    fn release(&mut self) {
        self.committed_reader = None;
        self.uncommitted_reader = None;
        self.admin = None;
        self.direct = None;
        self.calls.close_unused();
    }

    fn round_trip(&self) -> Duration {
        self.round_trip
    }

    fn is_throttled(&self) -> bool {
        self.session
            .as_ref()
            .is_some_and(|session| session.producer.events().throttled_until.lock().is_some())
    }

    fn describe(&mut self, names: &[&str]) -> Result<Vec<Described>, Stop> {
        self.describe_topics(names)
    }

    fn configs(&mut self, names: &[&str]) -> Result<BTreeMap<String, Config>, Stop> {
        self.describe_configs(names)
    }

    fn create(&mut self, topic: &NewTopic<'_>, is_trial: bool) -> Result<Option<Refusal>, Stop> {
        self.create_topic(topic, is_trial)
    }

    fn offsets(&mut self, queries: &[Query<'_>], isolation: Isolation) -> Result<Vec<Option<u64>>, Stop> {
        self.list_offsets(queries, isolation)
    }

    fn bounds(&mut self, topic: &str, partition: u32, isolation: Isolation) -> Result<Range<u64>, Stop> {
        let consumer = match isolation {
            Isolation::Committed => self.reader(isolation)?,
            Isolation::Uncommitted => self.inspector(),
        };
        reader::bounds(&mut self.calls, &consumer, topic, partition)
    }

    fn read(
        &mut self,
        topic: &str,
        partition: u32,
        offsets: Range<u64>,
        isolation: Isolation,
        each: Visitor<'_>,
    ) -> Result<(), Stop> {
        let consumer = self.reader(isolation)?;
        let end = offsets.end;
        let scanned =
            reader::scan::<()>(&mut self.calls, &consumer, (topic, partition), offsets, &mut |message| {
                let offset = message.offset().cast_unsigned();
                each(Fetched { offset, key: message.key(), value: message.payload() });
                ControlFlow::Continue(())
            })?;
        let Scanned::Stuck(offset) = scanned else { return Ok(()) };

        // A consumer gets no end of the partition if compaction has removed the batches before an open transaction.
        let batches = self.fetch_batches(topic, partition, offset)?.unwrap_or_default();
        match batches.first() {
            Some(next) if next.offsets.start >= end => Ok(()),
            _ => Err(reader::stuck(&consumer, topic, partition, offset)),
        }
    }

    fn open_transactions(&mut self, partitions: &[(String, u32)]) -> Result<Vec<Answer<Producers>>, Stop> {
        self.describe_producers(partitions)
    }

    fn batches(&mut self, topic: &str, partition: u32, from: u64) -> Result<Answer<Vec<BatchHeader>>, Stop> {
        self.fetch_batches(topic, partition, from)
    }

    fn expect_producer(&mut self, options: &ProducerOptions) -> Result<(), Stop> {
        if self.round_trip >= LONG_ROUND_TRIP {
            let config = config::producer(&self.shared.settings, options, !self.lacks_idempotence);
            self.expected = Some((options.clone(), self.calls.warm_up(&config)?));
        }
        Ok(())
    }

    fn start_producer(&mut self, options: &ProducerOptions) -> Result<(), Stop> {
        let expected = self.expected.take().filter(|(expected, _)| expected == options);
        let warming = expected.map(|(_, warming)| warming);
        // The producer of a repair may repeat its records, and idempotence can need another permission.
        let is_repair = !options.has_transactions && !self.shared.settings.at_least_once;
        let is_idempotent = !self.lacks_idempotence && !is_repair;

        self.session = Some(Session::start(&mut self.calls, options, is_idempotent, warming)?);
        self.has_produced = true;
        Ok(())
    }

    fn send(&mut self, topic: &str, partition: u32, record: &Record<'_>) -> Result<Option<String>, Stop> {
        self.session().send(topic, partition, record)
    }

    fn send_entry(&mut self, topic: &str, key: &str, value: &str) -> Result<(), Stop> {
        self.session().send_entry(topic, key, value)
    }

    fn flush(&mut self, patience: Duration) -> Result<Vec<Delivery>, Stop> {
        self.session.as_mut().expect("the producer has started").flush(&mut self.calls, patience)
    }

    fn commit(&mut self, queries: &[Query<'_>]) -> Result<Vec<Option<u64>>, Stop> {
        let lookup = self.start_stable_lookup(queries)?;
        self.session.as_mut().expect("the producer has started").commit(&mut self.calls)?;

        // The commit has succeeded, even if the application cancels the lookup.
        let found = lookup.and_then(|lookup| self.calls.receive(&lookup, None, Urgency::Finishing).ok());
        let mut offsets = vec![None; queries.len()];
        for (index, offset) in found.into_iter().flatten() {
            offsets[index] = Some(offset);
        }
        Ok(offsets)
    }

    fn abort(&mut self) -> Result<(), Stop> {
        let timeout = self.short_timeout();
        self.session.as_mut().map_or(Ok(()), |session| session.abort(&mut self.calls, timeout))
    }

    fn producer_id(&mut self) -> Result<Option<i64>, Stop> {
        let session = self.session.as_ref().expect("the producer has started");
        Ok(session.identity(&mut self.calls)?.map(|identity| identity.producer_id))
    }

    fn write_markers(&mut self, topic: &str, partitions: &[u32], marker: Marker) -> Result<Answer<()>, Stop> {
        self.end_empty_transaction(topic, partitions, marker)
    }

    fn translate(&mut self, group: &str, lanes: &mut [Lane], positions: &[(usize, u64)]) -> Result<(), Stop> {
        positions::translate(&mut self.calls, group, lanes, positions)
    }
}

impl Drop for Kafka {
    fn drop(&mut self) {
        self.disconnect();
    }
}
