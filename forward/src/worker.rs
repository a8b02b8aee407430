//! The thread of a forwarder: it connects, sends transactions, and starts again after any failure.
//!
//! The cluster is the only authority on the progress. Each connection first fences the earlier producers, and then reads the
//! progress that their transactions have committed. A kill, an outage and a lost reply therefore need no separate handling.

mod connect;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_format::Uuid;
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::cluster::Config;
use crate::error::{Error, ErrorKind, Result, Stop};
use crate::lane::Lane;
use crate::positions;
use crate::session::{self, Deliveries, Session};
use crate::source::Source;
use crate::status::{PartitionStatus, Problem, Shared};

/// The size of a full transaction in memory.
const TRANSACTION_BYTES: usize = 32 << 20;
/// The size after which the next partition gets its turn.
const TURN_BYTES: usize = 4 << 20;
/// The longest time for which a transaction takes records, and the shortest time between two small ones.
const FILL_TIME: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_millis(50);
/// The number of partitions up to which all of them keep their readers between turns.
const OPEN_READERS: usize = 16;
/// The least time between two listings of the source's topics.
const LISTING: Duration = Duration::from_millis(200);
/// The range of the pauses between connections.
const PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
/// The time between the deletions in a partition with few records, and the time that those may delay a transaction.
const DELETION: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(20));

struct Topic {
    id: String,
    partitions: u32,
    config: Config,
    /// Whether it has been compared with the cluster's topic.
    is_checked: bool,
}

pub(crate) struct Worker {
    shared: Arc<Shared>,
    source: Box<dyn Source>,
    source_id: String,
    /// The id of this forwarder, and whether the cluster has committed it as the source's owner.
    run_id: String,
    has_claimed: bool,
    topics: BTreeMap<String, Topic>,
    next_listing: Instant,
    is_finishing: bool,
    lanes: Vec<Lane>,
    /// The lanes that send and delete next.
    turn: usize,
    deletion: (usize, Instant),
    sent: u64,
    /// The problems of the topics that have been deleted from the source.
    past: Vec<Problem>,
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, source: Box<dyn Source>) -> Result<Worker> {
        let mut worker = Worker {
            source_id: shared
                .settings
                .source_id
                .clone()
                .or(source.id())
                .unwrap_or(connect::UNNAMED.to_owned()),
            run_id: format!("{:032x}", fastrand::u128(..)),
            has_claimed: false,
            topics: BTreeMap::new(),
            next_listing: Instant::now(),
            is_finishing: false,
            lanes: Vec::new(),
            turn: 0,
            deletion: (0, Instant::now()),
            sent: 0,
            past: Vec::new(),
            shared,
            source,
        };
        match worker.update() {
            Err(Stop::Fatal(error)) => Err(error),
            _ => Ok(worker),
        }
    }

    pub(crate) fn run(&mut self) -> Result<()> {
        let mut pause = PAUSE.0;
        loop {
            let sent = self.sent;
            let stop = self.update().and_then(|_| self.connection());
            self.publish();
            match stop {
                Ok(()) => return self.verdict(),
                Err(Stop::Cancelled) => return Ok(()),
                Err(Stop::Fatal(error)) => return Err(error),
                Err(Stop::Replan) => {}
                Err(Stop::Retry(cause)) => {
                    tracing::warn!(cause = self.shared.settings.redact(&cause), "forwarding is interrupted");
                    self.shared.set_error(Some(&cause));
                    pause = if self.sent > sent { PAUSE.0 } else { pause };
                    self.shared.pause(pause);
                    pause = PAUSE.1.min(pause * 2);
                }
            }
        }
    }

    fn problems(&self) -> impl Iterator<Item = &Problem> {
        let lanes = self.lanes.iter();
        self.past
            .iter()
            .chain(lanes.flat_map(|lane| lane.missed.iter().chain(lane.stopped.iter().map(|one| &one.0))))
    }

    fn verdict(&self) -> Result<()> {
        let Some(first) = self.problems().next() else { return Ok(()) };
        let more = Some(self.problems().count() - 1).filter(|&more| more > 0);
        let more = more.map_or(String::new(), |more| format!(" (and {more} more)"));
        Err(Error::new(ErrorKind::Incomplete, format!("{first}{more}")))
    }

    fn publish(&self) {
        let describe = |lane: &Lane| PartitionStatus {
            topic: lane.topic.clone(),
            partition: lane.index,
            next_offset: lane.committed.next,
            end_offset: lane.end,
        };
        let state = &mut *self.shared.state.lock();
        state.live = self.lanes.iter().map(|lane| lane.feed.partition().cloned()).collect();
        state.status.partitions = self.lanes.iter().map(describe).collect();
        state.status.problems = self.problems().cloned().collect();
        state.status.source_id.clone_from(&self.source_id);
        state.status.sent = self.sent;
    }

    /// Follows the application's request and the source's topics. Returns whether there is a new topic.
    fn update(&mut self) -> Result<bool, Stop> {
        let (is_finishing, started) = (self.shared.is_finishing()?, Instant::now());
        if self.is_finishing || (!is_finishing && started < self.next_listing) {
            return Ok(false);
        }
        let (settings, failed) = (&self.shared.settings, |cause| Stop::fatal(ErrorKind::Source, cause));
        let listed = self.source.topics(&|name| settings.wants(name)).map_err(failed)?;
        self.topics.retain(|name, topic| listed.get(name) == Some(&topic.id));
        for mut lane in self.lanes.extract_if(.., |lane| !self.topics.contains_key(&lane.topic)) {
            let end = lane.feed.partition().map_or(lane.end, |partition| partition.end_offset());
            lane.pending = lane.committed;
            lane.pass(end, "the topic was deleted from the source");
            self.past.append(&mut lane.missed);
        }
        let mut has_new = false;
        for (name, id) in listed {
            if self.source_id == connect::UNNAMED && id == Uuid::ZERO.to_string() {
                let message = format!(
                    "neither the source nor its topic {name} has an id; \
                     set a source id (--source-id) that no other source uses, and keep it for later runs"
                );
                return Err(Stop::fatal(ErrorKind::InvalidInput, message));
            }
            if !self.topics.contains_key(&name)
                && let Some(topic) = self.source.open(&name, &id).map_err(failed)?
            {
                topic.warnings.into_iter().for_each(|warning| self.shared.warn(warning));
                self.lanes
                    .extend(topic.feeds.into_iter().map(|(index, feed)| Lane::new(&name, &id, index, feed)));
                self.topics.insert(
                    name,
                    Topic { id, partitions: topic.partitions, config: topic.config, is_checked: false },
                );
                has_new = true;
            }
        }
        if is_finishing {
            if let Some(name) = settings.topics.iter().find(|name| !self.topics.contains_key(*name)) {
                let message = format!("the source has no topic {name:?}, or it is an internal one");
                return Err(Stop::fatal(ErrorKind::InvalidInput, message));
            }
            self.lanes.iter_mut().for_each(Lane::set_goal);
        } else {
            self.lanes.iter_mut().for_each(|lane| _ = lane.refresh_end());
        }
        (self.is_finishing, self.next_listing) =
            (is_finishing, Instant::now() + LISTING.max(10 * started.elapsed()));
        self.publish();
        Ok(has_new)
    }

    /// Connects, and sends until the forwarder has finished or something fails.
    fn connection(&mut self) -> Result<(), Stop> {
        let mut session = self.connect()?;
        let sent = self.send(&mut session);
        if matches!(sent, Err(Stop::Cancelled | Stop::Fatal(_))) {
            session.abort();
        }
        sent?;
        self.delete_sent(|_| true);
        if self.shared.settings.translate_positions { self.translate() } else { Ok(()) }
    }

    fn send(&mut self, session: &mut Session) -> Result<(), Stop> {
        loop {
            if self.update()? {
                return Err(Stop::Replan);
            }
            let started = Instant::now();
            let has_sent = self.transaction(session)?;
            self.delete_due();
            if self.lanes.iter().all(|lane| lane.is_idle || lane.stopped.is_some()) {
                if self.is_finishing {
                    return Ok(());
                }
                // A poll of many directories takes time, so it happens less often.
                let polled = if has_sent { Duration::ZERO } else { started.elapsed() };
                self.shared.pause(INTERVAL.saturating_sub(started.elapsed()).max(4 * polled));
            }
        }
    }

    /// Gives each partition one turn, or as many as fit, and commits. Returns whether there was any progress.
    fn transaction(&mut self, session: &mut Session) -> Result<bool, Stop> {
        // The lane and the offset of each record, by its number.
        let (mut queued, started, count) = (Vec::<(usize, u64)>::new(), Instant::now(), self.lanes.len());
        let turn_bytes = TURN_BYTES.max(TRANSACTION_BYTES / count.max(1));
        let mut turns = 0;
        while turns < count && session.bytes < TRANSACTION_BYTES && started.elapsed() < FILL_TIME {
            let index = (self.turn + turns) % count;
            let (lane, bytes_max) =
                (&mut self.lanes[index], TRANSACTION_BYTES.min(session.bytes + turn_bytes));
            turns += 1;
            if !(self.is_finishing && lane.is_idle) {
                let filled =
                    lane.fill(session, bytes_max, &self.shared, &mut |offset| queued.push((index, offset)));
                if count > OPEN_READERS {
                    lane.feed.release();
                }
                // A send fails once the cluster has rejected an earlier record.
                if let Err(stop @ Stop::Retry(_)) = filled {
                    return self.settle(&queued, session.flush()?, session).and(Err(stop));
                }
                filled?;
            }
        }
        self.turn = (self.turn + turns) % count.max(1);
        self.settle(&queued, session.flush()?, session)?;
        let moved = || self.lanes.iter().filter(|lane| lane.pending != lane.committed);
        let entry = |lane: &Lane| (format!("{}/{}", self.source_id, lane.key), lane.pending.to_string());
        let entries: Vec<_> = moved().map(entry).collect();
        if entries.is_empty() {
            return Ok(false);
        }
        session.commit(&entries)?;
        for lane in &mut self.lanes {
            (lane.committed, self.sent) = (lane.pending, self.sent + std::mem::take(&mut lane.unconfirmed));
        }
        self.shared.set_error(None);
        self.publish();
        Ok(true)
    }

    /// Notes where each partition's last record has arrived, or which records the cluster has rejected.
    fn settle(
        &mut self,
        queued: &[(usize, u64)],
        deliveries: Deliveries,
        session: &Session,
    ) -> Result<(), Stop> {
        let (mut rejected, mut failure) = (BTreeMap::<usize, (u64, u64, Code)>::new(), None);
        for (number, delivery) in deliveries {
            let (index, offset) = queued[number];
            match (delivery, &mut self.lanes[index].pending.last) {
                (Ok(arrived), Some(last)) if last.offset == offset => {
                    last.after = (arrived + 1).max(0).cast_unsigned()
                }
                (Ok(_), _) => {}
                (Err(code), _) if session::is_rejection(code) => {
                    let range = rejected.entry(index).or_insert((offset, offset, code));
                    (range.0, range.1) = (range.0.min(offset), range.1.max(offset));
                }
                (Err(code), _) => _ = failure.get_or_insert((index, code)),
            }
        }
        for (&index, &(first, last, code)) in &rejected {
            self.lanes[index].reject(first, last, format!("the cluster rejects the record: {code}"));
        }
        match failure {
            _ if !rejected.is_empty() => Err(Stop::Replan),
            Some((index, code)) => {
                Err(session.explain(&format_args!("cannot send to {}: {code}", self.lanes[index].name())))
            }
            None => Ok(()),
        }
    }

    /// Deletes the sent records of busy partitions, and those of some others from time to time. Each takes a sync.
    fn delete_due(&mut self) {
        const MANY: u64 = 1000;
        let (started, is_due) = (Instant::now(), self.deletion.1.elapsed() >= DELETION.0);
        if self.delete_sent(|sent| sent >= MANY || (is_due && started.elapsed() < DELETION.1)) && is_due {
            self.deletion.1 = started;
        }
    }

    /// Deletes the committed records of the partitions for whose number `is_due` holds. Returns whether none are left.
    fn delete_sent(&mut self, is_due: impl Fn(u64) -> bool) -> bool {
        let (count, first, mut is_complete) = (self.lanes.len(), self.deletion.0, true);
        for index in (0..count).map(|n| (first + n) % count).filter(|_| self.shared.settings.delete_sent) {
            let lane = &self.lanes[index];
            let (Some(partition), Some(end)) = (lane.feed.partition(), lane.deletable()) else { continue };
            match end.saturating_sub(partition.start_offset()) {
                0 => {}
                sent if is_due(sent) => {
                    if let Err(error) = partition.delete_before(end) {
                        self.shared.warn(format!("{}: cannot delete the sent records: {error}", lane.topic));
                    }
                }
                _ if std::mem::take(&mut is_complete) => self.deletion.0 = index,
                _ => {}
            }
        }
        is_complete
    }

    fn translate(&mut self) -> Result<(), Stop> {
        let saved = self.source.positions().map_err(|cause| Stop::fatal(ErrorKind::Source, cause))?;
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (index, lane) in self.lanes.iter().enumerate() {
            for (group, position) in saved.get(&(lane.topic.clone(), lane.index)).into_iter().flatten() {
                if lane.stopped.is_some() {
                    self.shared
                        .warn(format!("{}: the position of {group:?} was not translated", lane.name()));
                } else {
                    groups.entry(group).or_default().push((index, *position));
                }
            }
        }
        groups
            .iter()
            .try_for_each(|(group, saved)| positions::translate(&self.shared, group, &mut self.lanes, saved))
    }
}
