//! The simulated client. Its link takes time, and can lose a request or a reply.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use kseg_format::Record;

use super::cluster::{Message, Session, SharedCluster};
use crate::client::{
    self, Client, Config, Delivery, Described, Isolation, Layout, NO_RECORD, NewTopic, ProducerOptions,
    Query, Refusal, Visitor,
};
use crate::error::Stop;
use crate::lane::Lane;
use crate::sync::Instant;
use crate::{plan, progress};

/// The conditions of one device's link, and its counters.
pub(super) struct Link {
    pub(super) bytes_per_second: f64,
    pub(super) round_trip: Duration,
    pub(super) is_down: bool,
    /// The chances that a request or a reply is lost, and that the process is killed there.
    pub(super) loss: f64,
    pub(super) kills: f64,
    /// Whether the process is killed before its next commit.
    pub(super) dies_at_commit: bool,
    /// Runs during the next attempt to connect.
    pub(super) on_connect: Option<Box<dyn FnOnce()>>,
    pub(super) random: fastrand::Rng,
    pub(super) downloaded: usize,
}

/// The payload with which a killed forwarder unwinds.
pub(super) struct Killed;

impl Default for Link {
    fn default() -> Link {
        Link {
            bytes_per_second: 1e8,
            round_trip: Duration::from_millis(1),
            is_down: false,
            loss: 0.0,
            kills: 0.0,
            dies_at_commit: false,
            on_connect: None,
            random: fastrand::Rng::with_seed(0),
            downloaded: 0,
        }
    }
}

pub(super) struct Simulated {
    cluster: SharedCluster,
    link: Rc<RefCell<Link>>,
    has_transactions: bool,
    session: Option<Session>,
    batch_bytes: usize,
    queue: Vec<(String, u32, Message)>,
}

impl Simulated {
    pub(super) fn new(cluster: SharedCluster, link: Rc<RefCell<Link>>, has_transactions: bool) -> Simulated {
        Simulated { cluster, link, has_transactions, session: None, batch_bytes: 0, queue: Vec::new() }
    }

    /// Carries a request or a reply.
    fn carry(&mut self, bytes: usize) -> Result<(), Stop> {
        let mut link = self.link.borrow_mut();
        let time = link.round_trip / 2 + Duration::from_secs_f64(bytes as f64 / link.bytes_per_second);
        self.cluster.borrow_mut().pass(time);

        if link.random.f64() < link.kills {
            std::panic::resume_unwind(Box::new(Killed));
        }
        if link.is_down || link.random.f64() < link.loss {
            return Err(Stop::Retry("the link has failed".to_owned()));
        }
        Ok(())
    }

    fn exchange(&mut self) -> Result<(), Stop> {
        self.carry(100)?;
        self.carry(0)
    }

    fn check_epoch(&self) -> Result<(), Stop> {
        match &self.session {
            Some(session) if !self.cluster.borrow().is_current(session) => {
                Err(Stop::Retry("fenced".to_owned()))
            }
            _ => Ok(()),
        }
    }

    /// Returns the reason why the cluster does not take a batch.
    fn refusal(&self, batch: &[(String, u32, Message)]) -> Option<Delivery> {
        let cluster = self.cluster.borrow();
        let (topic, partition, _) = &batch[0];
        if cluster.read_only.contains(topic) {
            return Some(Delivery::Forbidden);
        }
        if cluster.log(topic, *partition).is_none() || cluster.stalled.contains(&(topic.clone(), *partition))
        {
            return Some(Delivery::Stalled("no answer".to_owned()));
        }

        let size = batch.iter().map(|(_, _, message)| message.size() as u64).sum::<u64>();
        let is_too_large =
            plan::limit(&cluster.topics[topic].config, "max.message.bytes").is_some_and(|limit| size > limit);
        is_too_large.then(|| Delivery::Rejected { is_too_large, cause: "too large".to_owned() })
    }

    /// Returns the number of records at the start of `records` that form one batch.
    fn batch_len(&self, records: &[(String, u32, Message)]) -> usize {
        let mut size = 0;
        let same = records.iter().take_while(|(topic, partition, message)| {
            size += message.size();
            (topic, partition) == (&records[0].0, &records[0].1) && size <= self.batch_bytes
        });
        same.count().max(1)
    }

    fn end_transaction(&mut self, commits: bool) -> Result<(), Stop> {
        self.carry(100)?;
        self.check_epoch()?;
        if let Some(session) = &self.session {
            self.cluster.borrow_mut().finish(session, commits);
        }
        self.carry(0)
    }
}

impl Client for Simulated {
    fn now(&self) -> Instant {
        self.cluster.borrow().now
    }

    fn pause(&mut self, time: Duration) {
        self.cluster.borrow_mut().pass(time);
    }

    fn connect(&mut self, _: bool) -> Result<client::Cluster, Stop> {
        let on_connect = self.link.borrow_mut().on_connect.take();
        if let Some(on_connect) = on_connect {
            on_connect();
        }

        self.exchange()?;
        Ok(client::Cluster { id: self.cluster.borrow().id.clone(), brokers: 1 })
    }

    fn disconnect(&mut self) {
        self.session = None;
        self.queue.clear();
    }

    fn release(&mut self) {}

    fn round_trip(&self) -> Duration {
        self.link.borrow().round_trip
    }

    fn describe(&mut self, names: &[&str]) -> Result<Vec<Described>, Stop> {
        self.exchange()?;

        let cluster = self.cluster.borrow();
        let layout = |count: usize| {
            Described::Found(Layout {
                partitions: count as u32,
                replicas: 1,
                leaderless: Vec::new(),
                lagging: BTreeMap::new(),
            })
        };
        Ok(names
            .iter()
            .map(|&name| {
                cluster.topics.get(name).map_or(Described::Missing, |topic| layout(topic.partitions.len()))
            })
            .collect())
    }

    fn configs(&mut self, names: &[&str]) -> Result<BTreeMap<String, Config>, Stop> {
        if !names.is_empty() {
            self.exchange()?;
        }

        let cluster = self.cluster.borrow();
        Ok(names
            .iter()
            .filter_map(|&name| Some((name.to_owned(), cluster.topics.get(name)?.config.clone())))
            .collect())
    }

    fn create(&mut self, topic: &NewTopic<'_>, is_trial: bool) -> Result<Option<Refusal>, Stop> {
        self.carry(100)?;
        {
            let mut cluster = self.cluster.borrow_mut();
            let is_about_settings = topic.config.keys().any(|key| cluster.refused_settings.contains(key));
            if is_about_settings || !cluster.allows_creation {
                return Ok(Some(Refusal { is_about_settings, cause: "refused".to_owned() }));
            }
            if cluster.topics.contains_key(topic.name) {
                return Err(Stop::Retry("the topic exists".to_owned()));
            }

            let config =
                Vec::from_iter(topic.config.iter().map(|(key, value)| (key.as_str(), value.as_str())));
            if !is_trial {
                cluster.create(topic.name, topic.partitions, &config);
            }
        }
        self.carry(0).map(|()| None)
    }

    fn offsets(&mut self, queries: &[Query<'_>]) -> Result<Vec<Option<u64>>, Stop> {
        self.exchange()?;

        let cluster = self.cluster.borrow();
        let answer = |query: &Query<'_>| {
            let is_stalled = cluster.stalled.contains(&(query.topic.to_owned(), query.partition));
            let log = cluster.log(query.topic, query.partition).filter(|_| !is_stalled)?;
            let Some(time_ms) = query.time_ms else { return Some(log.len() as u64) };

            let found = log
                .iter()
                .position(|entry| entry.record.as_ref().is_some_and(|record| record.time_ms >= time_ms));
            Some(found.map_or(NO_RECORD, |offset| offset as u64))
        };
        Ok(queries.iter().map(answer).collect())
    }

    fn bounds(&mut self, topic: &str, isolation: Isolation) -> Result<Range<u64>, Stop> {
        self.exchange()?;

        let cluster = self.cluster.borrow();
        let log = cluster.log(topic, 0).ok_or(Stop::Retry("no such topic".to_owned()))?;
        Ok(0..cluster.visible_end(log, isolation) as u64)
    }

    fn read(
        &mut self,
        topic: &str,
        offsets: Range<u64>,
        isolation: Isolation,
        each: Visitor<'_>,
    ) -> Result<(), Stop> {
        self.carry(100)?;

        let mut bytes = 0;
        {
            let cluster = self.cluster.borrow();
            let log = cluster.log(topic, 0).unwrap();
            assert!(offsets.end <= cluster.visible_end(log, isolation) as u64, "a read would wait");
            for (offset, entry) in offsets.clone().zip(&log[offsets.start as usize..]) {
                bytes += entry.record.as_ref().map_or(78, Message::size);
                if let Some(record) = entry
                    .record
                    .as_ref()
                    .filter(|_| isolation == Isolation::Uncommitted || cluster.is_committed(entry))
                {
                    each(offset, &record.key, record.value.as_deref());
                }
            }
        }

        self.link.borrow_mut().downloaded += bytes;
        self.carry(bytes)
    }

    fn start_producer(&mut self, options: &ProducerOptions) -> Result<(), Stop> {
        self.carry(100)?;
        self.batch_bytes = options.batch_bytes;
        self.session = self
            .has_transactions
            .then(|| self.cluster.borrow_mut().start_producer(&options.id, options.timeout));
        self.carry(0)
    }

    fn send(&mut self, topic: &str, partition: u32, record: &Record<'_>) -> Result<Option<String>, Stop> {
        let key = record.key().unwrap_or_default().to_vec();
        let message =
            Message { key, value: record.value().map(<[u8]>::to_vec), time_ms: progress::timestamp(record) };
        self.queue.push((topic.to_owned(), partition, message));
        Ok(None)
    }

    fn send_entry(&mut self, topic: &str, key: &str, value: &str) -> Result<(), Stop> {
        self.queue.push((
            topic.to_owned(),
            0,
            Message { key: key.into(), value: Some(value.into()), time_ms: 1 },
        ));
        Ok(())
    }

    fn flush(&mut self, patience: Duration) -> Result<Vec<Delivery>, Stop> {
        let queue = std::mem::take(&mut self.queue);
        self.check_epoch()?;
        if let Some((session, (topic, partition, _))) = self.session.clone().zip(queue.first()) {
            // The time limit starts before the records are on the link.
            self.cluster.borrow_mut().enlist(&session, topic, *partition);
            self.exchange()?;
        }

        let started = self.now();
        self.carry(queue.iter().map(|(_, _, message)| message.size()).sum())?;
        self.check_epoch()?;
        if self.now() - started > patience {
            return Ok(vec![Delivery::Stalled("no answer in time".to_owned()); queue.len()]);
        }

        let mut deliveries = Vec::new();
        let mut has_failed = false;
        while deliveries.len() < queue.len() {
            let rest = &queue[deliveries.len()..];
            let batch = &rest[..self.batch_len(rest)];
            let refusal = if has_failed { Some(Delivery::Dropped) } else { self.refusal(batch) };
            has_failed |= refusal.as_ref().is_some_and(|refusal| !matches!(refusal, Delivery::Stalled(_)));

            for (topic, partition, message) in batch {
                let append = || {
                    self.cluster.borrow_mut().append(
                        self.session.as_ref(),
                        topic,
                        *partition,
                        message.clone(),
                    )
                };
                deliveries.push(refusal.clone().unwrap_or_else(|| Delivery::Arrived(Some(append()))));
            }
        }

        if deliveries.iter().any(|delivery| matches!(delivery, Delivery::Stalled(_))) {
            self.pause(patience);
        }
        self.carry(0).map(|()| deliveries)
    }

    fn commit(&mut self) -> Result<(), Stop> {
        assert!(self.queue.is_empty(), "records are committed without their outcome");
        if self.link.borrow().dies_at_commit {
            std::panic::resume_unwind(Box::new(Killed));
        }
        if self.has_transactions { self.end_transaction(true) } else { Ok(()) }
    }

    fn abort(&mut self) -> Result<(), Stop> {
        self.queue.clear();
        if self.has_transactions { self.end_transaction(false) } else { Err(Stop::Reconnect) }
    }

    fn translate(&mut self, _: &str, _: &mut [Lane], _: &[(usize, u64)]) -> Result<(), Stop> {
        unreachable!("only the tests with a broker translate positions")
    }
}
