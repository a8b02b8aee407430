//! Reaches the cluster, and looks up topics and offsets. No request lists all topics, of which a cluster can have many.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::metadata::{Metadata, MetadataBroker};
use rdkafka::{Offset, TopicPartitionList};

use super::calls::{Calls, Handle, Urgency, in_parallel};
use super::context::{Consumer, Native, Trouble};
use super::wire::Address;
use super::{Kafka, REQUEST, config};
use crate::client::{Cluster, Described, Isolation, Layout, NO_RECORD, Position, Query};
use crate::error::{ErrorKind, Stop};
use crate::settings::to_name;
use crate::sync::{Receiver, sleep};
use crate::watch::lookup_delay;

/// The time limit of the first attempt to reach the cluster. It is short, so that the status soon shows an outage.
const FIRST_ATTEMPT: Duration = Duration::from_millis(500);

/// The index and the offset of each lookup that has an answer.
type Found = Vec<(usize, u64)>;

/// The cluster's answer about one topic.
struct Answer {
    state: Described,
    /// The broker that leads each partition.
    leaders: BTreeMap<u32, Address>,
    time: Duration,
}

/// A [`Query`] that another thread can own, with its index.
#[derive(Clone)]
struct Lookup {
    index: usize,
    topic: String,
    partition: u32,
    position: Position,
}

impl Kafka {
    pub(super) fn inspector(&self) -> Handle<Consumer> {
        self.inspector.clone().expect("the cluster has been reached")
    }

    pub(super) fn open_watcher(&mut self) -> Result<(), Stop> {
        if self.watcher.is_none() {
            let config = config::inspector(&self.shared.settings, Isolation::Committed);
            self.watcher = Some(self.calls.warm_up(&config)?);
        }
        Ok(())
    }

    /// Returns the consumer that looks up offsets at an isolation level.
    fn inspector_for(&mut self, isolation: Isolation) -> Result<Handle<Consumer>, Stop> {
        if isolation == Isolation::Uncommitted {
            return Ok(self.inspector());
        }

        self.open_watcher()?;
        self.watcher.as_mut().expect("the watcher was opened").wait(&mut self.calls)
    }

    pub(super) fn reach(&mut self, is_strict: bool) -> Result<Cluster, Stop> {
        let config = config::inspector(&self.shared.settings, Isolation::Uncommitted);
        let inspector: Handle<Consumer> = self.calls.open(&config)?;
        inspector.serve_events();
        let started = Instant::now();
        self.brokers = self.await_brokers(&inspector, is_strict)?;
        // The first answer takes at least two round trips.
        self.round_trip = started.elapsed() / 2;
        *inspector.events().trouble.lock() = Trouble::default();

        let id =
            self.calls.run(&inspector, Urgency::Cancellable, |own| own.base().fetch_cluster_id(REQUEST))?;
        let id = id.map(|id| to_name(&id)).filter(|id| !id.is_empty());
        self.inspector = Some(inspector);
        Ok(Cluster { id: id.unwrap_or_else(|| "unknown".to_owned()), brokers: self.brokers.len() })
    }

    /// Returns the addresses of the brokers once a bootstrap server has answered.
    fn await_brokers(&mut self, inspector: &Handle<Consumer>, is_strict: bool) -> Result<Vec<Address>, Stop> {
        let mut timeout = FIRST_ATTEMPT;
        loop {
            let topic = self.shared.settings.shared_topic().to_owned();
            let list = move |own: &Consumer| {
                own.fetch_metadata(Some(&topic), timeout)
                    .map(|found| addresses(&found).into_values().collect())
            };
            let error = match self.calls.run(inspector, Urgency::Cancellable, list)? {
                Ok(brokers) => return Ok(brokers),
                Err(error) => error,
            };

            inspector.serve_events();
            let trouble = inspector.events().trouble.lock().clone();
            match (trouble.denial, trouble.cause) {
                (Some(denial), _) if is_strict => return Err(Stop::fatal(ErrorKind::Refused, denial)),
                (Some(denial), _) => return Err(Stop::Retry(denial)),
                (None, Some(cause)) if trouble.is_down => return Err(Stop::Retry(cause)),
                _ => {}
            }

            let silence = inspector
                .events()
                .explain(format!("{}: no response: {error}", self.shared.settings.bootstrap));
            if timeout >= REQUEST {
                return Err(Stop::Retry(silence));
            }
            if timeout >= REQUEST / 4 {
                self.shared.set_error(Some(&silence));
            }
            timeout = REQUEST.min(timeout * 3);
        }
    }

    pub(super) fn describe_topics(&mut self, names: &[&str]) -> Result<Vec<Described>, Stop> {
        // The producer refuses records for a topic that it last saw as missing or forbidden, so it must get the answer.
        let answers = match &self.session {
            Some(session) => ask(&mut self.calls, &session.producer, names)?,
            None => {
                ask(&mut self.calls, self.inspector.as_ref().expect("the cluster has been reached"), names)?
            }
        };

        self.round_trip = answers.iter().map(|answer| answer.time).fold(self.round_trip, Duration::min);
        Ok(answers.into_iter().map(|answer| answer.state).collect())
    }

    /// Returns the leaders of the partitions of these topics.
    pub(super) fn leaders(&mut self, names: &[&str]) -> Result<BTreeMap<(String, u32), Address>, Stop> {
        let inspector = self.inspector();
        let answers = ask(&mut self.calls, &inspector, names)?;

        let mut leaders = BTreeMap::new();
        for (&name, answer) in names.iter().zip(answers) {
            leaders
                .extend(answer.leaders.into_iter().map(|(index, leader)| ((name.to_owned(), index), leader)));
        }
        Ok(leaders)
    }

    /// Looks up last stable offsets in the background, just after a commit that starts now has reached the cluster.
    pub(super) fn start_stable_lookup(
        &mut self,
        queries: &[Query<'_>],
    ) -> Result<Option<Receiver<Found>>, Stop> {
        let (Some(delay), false) = (lookup_delay(self.round_trip), queries.is_empty()) else {
            return Ok(None);
        };

        let watcher = self.inspector_for(Isolation::Committed)?;
        let lookups = lookups(queries);
        let timeout = self.lookup_timeout(lookups.len());

        let look_up = move || {
            sleep(delay);
            offsets_of(&watcher, &lookups, timeout).unwrap_or_default()
        };
        self.calls.spawn(look_up).map(Some)
    }

    pub(super) fn list_offsets(
        &mut self,
        queries: &[Query<'_>],
        isolation: Isolation,
    ) -> Result<Vec<Option<u64>>, Stop> {
        let inspector = self.inspector_for(isolation)?;
        let lookups = lookups(queries);
        let mut offsets = vec![None; queries.len()];
        self.look_up(&inspector, vec![lookups.clone()], &mut offsets)?;
        if offsets.iter().all(Option::is_some) {
            return Ok(offsets);
        }

        // One missing partition or dead broker fails a whole call.
        let names = Vec::from_iter(BTreeSet::from_iter(queries.iter().map(|query| query.topic)));
        let answers = ask(&mut self.calls, &inspector, &names)?;
        let answers = BTreeMap::from_iter(names.into_iter().zip(answers));

        let mut by_leader = BTreeMap::<&Address, Vec<Lookup>>::new();
        for lookup in lookups.into_iter().filter(|lookup| offsets[lookup.index].is_none()) {
            if let Some(leader) = answers[lookup.topic.as_str()].leaders.get(&lookup.partition) {
                by_leader.entry(leader).or_default().push(lookup);
            }
        }
        self.look_up(&inspector, by_leader.into_values().collect(), &mut offsets)?;
        Ok(offsets)
    }

    /// Returns the time limit for `count` lookups. A request of 100 partitions can take a second on a slow link.
    fn lookup_timeout(&self, count: usize) -> Duration {
        self.short_timeout() + Duration::from_millis(10 * count as u64)
    }

    /// Makes one call for each group, and stores the answers in `offsets`.
    fn look_up(
        &mut self,
        inspector: &Handle<Consumer>,
        groups: Vec<Vec<Lookup>>,
        offsets: &mut [Option<u64>],
    ) -> Result<(), Stop> {
        let timeout = self.lookup_timeout(groups.iter().map(Vec::len).sum());
        let call = move |own: &Consumer| {
            in_parallel(&groups, |group| Ok(offsets_of(own, group, timeout).unwrap_or_default()))
        };
        let found = self.calls.run(inspector, Urgency::Cancellable, call)?.unwrap_or_default();

        for (index, offset) in found.into_iter().flatten() {
            offsets[index] = Some(offset);
            *inspector.events().trouble.lock() = Trouble::default();
        }
        Ok(())
    }
}

fn lookups(queries: &[Query<'_>]) -> Vec<Lookup> {
    let lookup = |(index, query): (usize, &Query<'_>)| Lookup {
        index,
        topic: query.topic.to_owned(),
        partition: query.partition,
        position: query.position,
    };
    queries.iter().enumerate().map(lookup).collect()
}

/// Returns the address of each broker by its id.
fn addresses(metadata: &Metadata) -> BTreeMap<i32, Address> {
    let address = |broker: &MetadataBroker| Some((broker.host().to_owned(), broker.port().try_into().ok()?));
    metadata.brokers().iter().filter_map(|broker| Some((broker.id(), address(broker)?))).collect()
}

fn ask<C: Native>(calls: &mut Calls, client: &Handle<C>, names: &[&str]) -> Result<Vec<Answer>, Stop> {
    if names.is_empty() {
        return Ok(Vec::new());
    }

    let names = Vec::from_iter(names.iter().map(|&name| name.to_owned()));
    calls.request(client, "describe the topics", move |own| {
        in_parallel(&names, |name| {
            let started = Instant::now();
            let metadata = own.base().fetch_metadata(Some(name), REQUEST)?;
            Ok(answer(&metadata, started.elapsed()))
        })
    })
}

fn answer(metadata: &Metadata, time: Duration) -> Answer {
    let topic = metadata.topics().first();
    let partitions = topic.map_or(&[][..], |topic| topic.partitions());
    let addresses = addresses(metadata);
    let led = partitions
        .iter()
        .filter_map(|one| Some((one.id().cast_unsigned(), addresses.get(&one.leader())?.clone())));
    let leaders = BTreeMap::from_iter(led);

    let lagging = partitions.iter().filter(|one| one.leader() >= 0 && one.isr().len() < one.replicas().len());
    let lagging = lagging
        .map(|one| (one.id().cast_unsigned(), one.isr().len().try_into().unwrap_or(u16::MAX)))
        .collect();

    let count = u32::try_from(partitions.len()).unwrap_or(u32::MAX);
    let replicas = partitions.iter().map(|partition| partition.replicas().len()).min();
    let state = match (topic.and_then(|topic| topic.error()).map(Code::from), replicas) {
        (Some(Code::UnknownTopicOrPartition | Code::UnknownTopic), _) => Described::Missing,
        (Some(Code::TopicAuthorizationFailed), _) => Described::Forbidden,
        (Some(code), _) => Described::Unavailable(code.to_string()),
        (None, None) => Described::Unavailable("the cluster reports no partitions".to_owned()),
        (None, Some(replicas)) => Described::Found(Layout {
            partitions: count,
            // Event Hubs reports no replicas.
            replicas: u16::try_from(replicas).unwrap_or(u16::MAX).max(1),
            lagging,
            leaderless: (0..count).filter(|index| !leaders.contains_key(index)).collect(),
        }),
    };
    Answer { state, leaders, time }
}

fn offsets_of(consumer: &Consumer, lookups: &[Lookup], timeout: Duration) -> KafkaResult<Found> {
    let mut list = TopicPartitionList::with_capacity(lookups.len());
    for lookup in lookups {
        let mut element = list.add_partition(&lookup.topic, lookup.partition.cast_signed());
        element.set_offset(match lookup.position {
            Position::Start => Offset::Beginning,
            Position::End => Offset::End,
            Position::Time(time_ms) => Offset::Offset(time_ms),
        })?;
    }
    let list = consumer.offsets_for_times(list, timeout)?;

    let elements = list.elements();
    let answered = elements.iter().filter(|element| element.error().is_ok());
    let found = BTreeMap::from_iter(
        answered.map(|one| ((one.topic(), one.partition().cast_unsigned()), one.offset())),
    );
    let offsets =
        lookups.iter().filter_map(|lookup| match found.get(&(lookup.topic.as_str(), lookup.partition))? {
            Offset::Offset(offset) => Some((lookup.index, offset.cast_unsigned())),
            Offset::End if matches!(lookup.position, Position::Time(_)) => Some((lookup.index, NO_RECORD)),
            _ => None,
        });
    Ok(offsets.collect())
}
