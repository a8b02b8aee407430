//! The simulated client. Its link takes time, and can lose a request or a reply.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use kseg_format::Record;

use super::cluster::{Entry, Message, Session, SharedCluster, log_start, open_transactions};
use crate::client::{
    self, Answer, BatchHeader, Client, Config, Delivery, Described, Fetched, Isolation, Layout, Marker,
    NO_RECORD, NewTopic, NoAnswer, Position, ProducerOptions, Producers, Query, Refusal, Visitor,
};
use crate::error::Stop;
use crate::lane::Lane;
use crate::sync::Instant;
use crate::watch::lookup_delay;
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
    /// Whether the process is killed between the two requests that write markers.
    pub(super) dies_in_repair: bool,
    /// The number of further requests and replies after which the process is killed.
    pub(super) dies_after: Option<usize>,
    /// The number of further requests and replies after which the link is down, and for how long.
    pub(super) outage: Option<(usize, Duration)>,
    /// The number of uploaded bytes after which the connection breaks, each time.
    pub(super) breaks_every: Option<usize>,
    pub(super) quota: Option<Quota>,
    /// Runs during the next attempt to connect.
    pub(super) on_connect: Option<Box<dyn FnOnce()>>,
    pub(super) random: fastrand::Rng,
    pub(super) downloaded: usize,
    pub(super) uploaded: usize,
    /// The number of requests for open transactions.
    pub(super) inspections: usize,
}

/// Kafka's `producer_byte_rate`. The broker takes each batch at once, and then ignores the connection for a while.
pub(super) struct Quota {
    bytes_per_second: f64,
    /// The time and the size of the batches in the broker's window.
    batches: VecDeque<(Instant, usize)>,
    muted_until: Option<Instant>,
}

impl Quota {
    const WINDOW: Duration = Duration::from_secs(10);

    pub(super) fn new(bytes_per_second: f64) -> Quota {
        Quota { bytes_per_second, batches: VecDeque::new(), muted_until: None }
    }

    fn charge(&mut self, bytes: usize, now: Instant) {
        self.batches.retain(|&(time, _)| now - time <= Quota::WINDOW);
        self.batches.push_back((now, bytes));

        let total: usize = self.batches.iter().map(|(_, bytes)| bytes).sum();
        let needed = Duration::from_secs_f64(total as f64 / self.bytes_per_second);
        if needed > Quota::WINDOW {
            self.muted_until = Some(now + (needed - Quota::WINDOW));
        }
    }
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
            dies_in_repair: false,
            dies_after: None,
            outage: None,
            breaks_every: None,
            quota: None,
            on_connect: None,
            random: fastrand::Rng::with_seed(0),
            downloaded: 0,
            uploaded: 0,
            inspections: 0,
        }
    }
}

pub(super) struct Simulated {
    cluster: SharedCluster,
    link: Rc<RefCell<Link>>,
    session: Option<Session>,
    batch_bytes: usize,
    queue: Vec<(String, u32, Message)>,
}

impl Simulated {
    pub(super) fn new(cluster: SharedCluster, link: Rc<RefCell<Link>>) -> Simulated {
        Simulated { cluster, link, session: None, batch_bytes: 0, queue: Vec::new() }
    }

    /// Carries a request or a reply.
    fn carry(&mut self, bytes: usize) -> Result<(), Stop> {
        let mut link = self.link.borrow_mut();
        let time = link.round_trip / 2 + Duration::from_secs_f64(bytes as f64 / link.bytes_per_second);
        self.cluster.borrow_mut().pass(time);

        link.dies_after = link.dies_after.map(|count| count.saturating_sub(1));
        if link.random.f64() < link.kills || link.dies_after.take_if(|count| *count == 0).is_some() {
            std::panic::resume_unwind(Box::new(Killed));
        }
        link.outage = link.outage.map(|(count, time)| (count.saturating_sub(1), time));
        let outage = link.outage.take_if(|(count, _)| *count == 0);
        outage.inspect(|(_, time)| self.cluster.borrow_mut().pass(*time));
        if link.is_down || outage.is_some() || link.random.f64() < link.loss {
            return Err(Stop::Retry("the link has failed".to_owned()));
        }
        Ok(())
    }

    fn exchange(&mut self) -> Result<(), Stop> {
        self.carry(100)?;
        self.carry(0)
    }

    /// Carries records, as far as the connection lasts.
    fn upload(&mut self, bytes: usize) -> Result<(), Stop> {
        let mut link = self.link.borrow_mut();
        let room = link.breaks_every.map_or(usize::MAX, |period| period - link.uploaded % period);
        link.uploaded += bytes.min(room);
        drop(link);

        self.carry(bytes.min(room))?;
        if bytes >= room { Err(Stop::Retry("the connection is broken".to_owned())) } else { Ok(()) }
    }

    /// Waits until the quota lets the broker take a batch.
    fn await_quota(&mut self, bytes: usize) {
        let mut link = self.link.borrow_mut();
        let Some(quota) = &mut link.quota else { return };
        let mut cluster = self.cluster.borrow_mut();

        let now = cluster.now;
        cluster.pass(quota.muted_until.map_or(now, |until| until.max(now)) - now);
        quota.charge(bytes, cluster.now);
    }

    fn look_up(&self, query: &Query<'_>, isolation: Isolation) -> Option<u64> {
        let cluster = self.cluster.borrow();
        if !cluster.answers(query.topic, query.partition) {
            return None;
        }

        let log = cluster.log(query.topic, query.partition)?;
        let (start, end) = (log_start(log), cluster.visible_end(log, isolation));
        let time_ms = match query.position {
            Position::Start => return Some(start as u64),
            Position::End => return Some(end as u64),
            Position::Time(_) if cluster.unsearchable.contains(query.topic) => return Some(NO_RECORD),
            Position::Time(time_ms) => time_ms,
        };
        let found = (start..end).find(|&offset| log[offset].time_ms() >= Some(time_ms));
        Some(found.map_or(NO_RECORD, |offset| offset as u64))
    }

    /// Answers a request that needs the permission to read the topic.
    fn inspect<T>(&self, topic: &str, partition: u32, read: impl FnOnce(&[Entry]) -> Answer<T>) -> Answer<T> {
        let cluster = self.cluster.borrow();
        if cluster.write_only.contains(topic) {
            return Err(NoAnswer::Forbidden);
        }
        if !cluster.answers(topic, partition) {
            return Err(NoAnswer::Failed("the partition does not answer".to_owned()));
        }
        read(cluster.log(topic, partition).unwrap())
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
        if !cluster.answers(topic, *partition) {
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

    /// Carries the request that ends the transaction, but not its reply.
    fn end_transaction(&mut self, session: &Session, commits: bool) -> Result<(), Stop> {
        self.carry(100)?;
        self.check_epoch()?;
        self.cluster.borrow_mut().finish(session, commits);
        Ok(())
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
        self.link.borrow_mut().quota.iter_mut().for_each(|quota| quota.muted_until = None);
    }

    fn release(&mut self) {}

    fn round_trip(&self) -> Duration {
        self.link.borrow().round_trip
    }

    fn is_throttled(&self) -> bool {
        self.link.borrow().quota.as_ref().is_some_and(|quota| quota.muted_until.is_some())
    }

    fn describe(&mut self, names: &[&str]) -> Result<Vec<Described>, Stop> {
        self.exchange()?;

        let cluster = self.cluster.borrow();
        let layout = |name: &str, count: usize| {
            let leaderless = cluster.leaderless.iter().filter(|(topic, _)| topic == name);
            Described::Found(Layout {
                partitions: count as u32,
                replicas: 1,
                leaderless: leaderless.map(|(_, index)| *index).collect(),
                lagging: BTreeMap::new(),
            })
        };
        Ok(names
            .iter()
            .map(|&name| {
                cluster
                    .topics
                    .get(name)
                    .map_or(Described::Missing, |topic| layout(name, topic.partitions.len()))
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

    fn offsets(&mut self, queries: &[Query<'_>], isolation: Isolation) -> Result<Vec<Option<u64>>, Stop> {
        self.carry(100)?;
        let offsets = queries.iter().map(|query| self.look_up(query, isolation)).collect();
        self.carry(0).map(|()| offsets)
    }

    fn bounds(&mut self, topic: &str, partition: u32, isolation: Isolation) -> Result<Range<u64>, Stop> {
        let queries = [Position::Start, Position::End].map(|position| Query { topic, partition, position });
        match self.offsets(&queries, isolation)?[..] {
            [Some(start), Some(end)] => Ok(start.min(end)..end),
            _ => Err(Stop::Retry("the partition does not answer".to_owned())),
        }
    }

    fn read(
        &mut self,
        topic: &str,
        partition: u32,
        offsets: Range<u64>,
        isolation: Isolation,
        each: Visitor<'_>,
    ) -> Result<(), Stop> {
        self.carry(100)?;

        let mut bytes = 0;
        {
            let cluster = self.cluster.borrow();
            if cluster.write_only.contains(topic) {
                return Err(Stop::Denied(format!("{topic}: the client needs permission to read this topic")));
            }
            if !cluster.answers(topic, partition) {
                return Err(Stop::Retry("the partition does not answer".to_owned()));
            }

            let log = cluster.log(topic, partition).unwrap();
            assert!(offsets.end <= cluster.visible_end(log, isolation) as u64, "a read would wait");
            if offsets.start < log_start(log) as u64 {
                return Err(Stop::Retry("the offset is out of range".to_owned()));
            }
            for (offset, entry) in offsets.clone().zip(&log[offsets.start as usize..]) {
                bytes += entry.record.as_ref().map_or(78, Message::size);
                if let Some(record) = entry
                    .record
                    .as_ref()
                    .filter(|_| isolation == Isolation::Uncommitted || cluster.is_committed(entry))
                {
                    let key = Some(&record.key[..]).filter(|key| !key.is_empty());
                    each(Fetched { offset, key, value: record.value.as_deref() });
                }
            }
        }

        self.link.borrow_mut().downloaded += bytes;
        self.carry(bytes)
    }

    fn open_transactions(&mut self, partitions: &[(String, u32)]) -> Result<Vec<Answer<Producers>>, Stop> {
        self.link.borrow_mut().inspections += 1;
        self.carry(100)?;
        let describe =
            |log: &[Entry]| Ok(Producers { log_start: log_start(log) as u64, open: open_transactions(log) });
        let answers =
            partitions.iter().map(|(topic, partition)| self.inspect(topic, *partition, describe)).collect();
        self.carry(0).map(|()| answers)
    }

    fn batches(&mut self, topic: &str, partition: u32, from: u64) -> Result<Answer<Vec<BatchHeader>>, Stop> {
        self.carry(100)?;
        let answer = self.inspect(topic, partition, |log| {
            if !(log_start(log)..=log.len()).contains(&(from as usize)) {
                return Err(NoAnswer::OutOfRange);
            }
            let headers =
                (from..).zip(&log[from as usize..]).filter_map(|(offset, entry)| entry.header(offset));
            Ok(headers.take(3).collect())
        });
        self.carry(0).map(|()| answer)
    }

    fn start_producer(&mut self, options: &ProducerOptions) -> Result<(), Stop> {
        self.carry(100)?;
        self.batch_bytes = options.batch_bytes;
        self.session = options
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
        self.upload(queue.iter().map(|(_, _, message)| message.size()).sum())?;
        self.check_epoch()?;
        if self.now() - started > patience {
            return Ok(vec![Delivery::Stalled("no answer in time".to_owned()); queue.len()]);
        }

        let mut deliveries = Vec::new();
        let mut has_failed = false;
        while deliveries.len() < queue.len() {
            let rest = &queue[deliveries.len()..];
            let batch = &rest[..self.batch_len(rest)];
            self.await_quota(batch.iter().map(|(_, _, message)| message.size()).sum());
            self.check_epoch()?;

            // The client adds the partition to the transaction before it sends.
            if let (Some(session), false) = (&self.session, has_failed) {
                self.cluster.borrow_mut().enlist(session, &batch[0].0, batch[0].1);
            }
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

    fn commit(&mut self, queries: &[Query<'_>]) -> Result<Vec<Option<u64>>, Stop> {
        assert!(self.queue.is_empty(), "records are committed without their outcome");
        if self.link.borrow().dies_at_commit {
            std::panic::resume_unwind(Box::new(Killed));
        }
        let Some(session) = self.session.clone() else { return Ok(Vec::new()) };
        self.end_transaction(&session, true)?;

        let mut offsets = vec![None; queries.len()];
        if let Some(delay) = lookup_delay(self.round_trip()) {
            self.pause(delay);
            offsets = queries.iter().map(|query| self.look_up(query, Isolation::Committed)).collect();
        }
        self.carry(0).map(|()| offsets)
    }

    fn abort(&mut self) -> Result<(), Stop> {
        self.queue.clear();
        let session = self.session.clone().ok_or(Stop::Reconnect)?;
        self.end_transaction(&session, false)?;
        self.carry(0)
    }

    fn producer_id(&mut self) -> Result<Option<i64>, Stop> {
        Ok(self.session.as_ref().and_then(|(id, _)| self.cluster.borrow().producer_id(id)))
    }

    fn write_markers(&mut self, topic: &str, partitions: &[u32], marker: Marker) -> Result<Answer<()>, Stop> {
        let session = self.session.clone().expect("the producer has transactions");
        self.carry(100)?;
        self.check_epoch()?;
        if self.cluster.borrow().read_only.contains(topic) {
            return Ok(Err(NoAnswer::Failed("forbidden".to_owned())));
        }

        for &partition in partitions {
            self.cluster.borrow_mut().enlist(&session, topic, partition);
        }
        self.carry(0)?;
        if std::mem::take(&mut self.link.borrow_mut().dies_in_repair) {
            std::panic::resume_unwind(Box::new(Killed));
        }

        self.end_transaction(&session, marker == Marker::Commit)?;
        self.carry(0).map(Ok)
    }

    fn translate(&mut self, _: &str, _: &mut [Lane], _: &[(usize, u64)]) -> Result<(), Stop> {
        unreachable!("only the tests with a broker translate positions")
    }
}
