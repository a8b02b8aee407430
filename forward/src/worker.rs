//! The thread of a forwarder: it connects, sends transactions, and connects again after a failure.
//!
//! The cluster is the authority on the progress. Each connection first fences the earlier producers, and then reads the
//! progress that their transactions have committed. A kill, an outage and a lost reply therefore need no separate handling.
//! A commit counts only once the partitions show it, which `watch` explains.
//!
//! This thread makes all decisions, and reaches the cluster only through the trait `Client`. The library does not poll files.
//! Each poll of the tool's `--follow` lists the topics, and an idle partition costs two `stat` calls and is opened once a
//! minute. With an archive, a poll checks every partition.

mod book;
mod checks;
mod connect;
mod deletion;
mod listing;
mod progress_repair;
mod repair;
mod resume;
mod stored;
mod topics;
mod transaction;
mod visibility;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use self::book::Book;
use self::deletion::Deletion;
use self::listing::Listing;
use self::topics::Topic;
use crate::client::{Client, Cluster};
use crate::error::{Error, ErrorKind, Result, Stop};
use crate::lane::{HaltKind, Lane, Stage};
use crate::ledger::Membership;
use crate::pace::Pace;
use crate::progress::Owner;
use crate::progress_log::UNNAMED;
use crate::shared::Shared;
use crate::source::Source;
use crate::status::{PartitionStatus, Problem};
use crate::sync::{Instant, rng};

/// The shortest time between two small transactions.
const INTERVAL: Duration = Duration::from_millis(50);
/// The range of the pauses between connections. Each is shortened by up to a half, so that a fleet spreads out.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(10);

pub(crate) struct Worker {
    shared: Arc<Shared>,
    client: Box<dyn Client>,
    source: Box<dyn Source>,
    ledger: Membership,
    source_id: String,
    run_id: String,

    listing: Listing,
    topics: BTreeMap<String, Topic>,
    lanes: Vec<Lane>,
    /// The problems of the topics that have been deleted from the source.
    past: Vec<Problem>,
    sent: u64,

    /// The cluster of the first connection.
    cluster: Option<Cluster>,
    /// This forwarder's claim, once the cluster has committed it.
    owner: Option<Owner>,
    connection: Connection,
    /// The pause after the next failure.
    pause: Duration,
    next_check: Instant,
    lessons: Lessons,

    pace: Pace,
    /// The lane that has the next turn, and whether the last transaction was that of lanes on trial.
    turn: usize,
    was_trial: bool,
    deletion: Deletion,
}

enum Connection {
    Closed,
    /// The last attempt has not reached the cluster.
    Unreachable,
    /// The source is a copy with nothing to send, so it leaves the claim to the original.
    Waiting,
    Claimed(Box<Book>),
}

/// The facts about the cluster that later connections need.
#[derive(Default)]
struct Lessons {
    /// A record has fitted into the source only because it is compressed.
    needs_compression: bool,
    /// The source's own progress topic cannot be created or written.
    shuns_own_topic: bool,
    /// The progress topics whose settings have been checked, and whether they are known to be compacted.
    progress_topics: BTreeMap<String, bool>,
    /// The number of connections that have ended to wait for markers, since the cluster last wrote one quickly.
    fences: u32,
    /// The next connection must read the shared topic, because a transaction of this source stays open there.
    reads_shared_topic: bool,
    /// The offset of the last hanging transaction of each progress topic whose entries have been saved.
    saved: BTreeMap<String, u64>,
}

impl Worker {
    pub(crate) fn new(
        shared: Arc<Shared>,
        client: Box<dyn Client>,
        source: Box<dyn Source>,
        ledger: Membership,
    ) -> Result<Worker> {
        if let Some(cause) = &ledger.damage {
            shared.warn(format!(
                "kseg-forwarded is ignored, because {cause}; records are not kept for other clusters"
            ));
        }

        let now = client.now();
        let mut worker = Worker {
            source_id: shared.settings.source_id.clone().or(source.id()).unwrap_or(UNNAMED.to_owned()),
            run_id: format!("{:032x}", rng().u128(..)),
            listing: Listing::new(now),
            topics: BTreeMap::new(),
            lanes: Vec::new(),
            past: Vec::new(),
            sent: 0,
            cluster: None,
            owner: None,
            connection: Connection::Closed,
            pause: PAUSE_MIN,
            next_check: now,
            lessons: Lessons::default(),
            pace: Pace::new(shared.settings.timeout()),
            turn: 0,
            was_trial: false,
            deletion: Deletion::new(now),
            shared,
            client,
            source,
            ledger,
        };
        match worker.list() {
            Err(Stop::Fatal(error)) => Err(error),
            _ => Ok(worker),
        }
    }

    /// Releases the source, and returns the client, which can take a moment to close.
    pub(crate) fn into_client(self) -> Box<dyn Client> {
        self.client
    }

    pub(crate) fn run(&mut self) -> Result<()> {
        loop {
            if let Some(result) = self.step() {
                return result;
            }
        }
    }

    /// Connects if necessary, and sends at most one transaction. Returns the result once the forwarder has ended.
    pub(crate) fn step(&mut self) -> Option<Result<()>> {
        let stop = match self.advance() {
            Ok(false) => return None,
            Ok(true) => return Some(self.end(self.verdict())),
            Err(stop) => stop,
        };

        match stop {
            Stop::Cancelled => return Some(self.end(Ok(()))),
            Stop::Fatal(error) => return Some(self.end(Err(error))),
            Stop::Denied(cause) if self.is_strict() => {
                return Some(self.end(Err(Error::new(ErrorKind::Refused, cause))));
            }
            Stop::Reconnect => self.disconnect(),
            Stop::Retry(cause) | Stop::Denied(cause) => {
                tracing::warn!(cause = self.shared.settings.redact(&cause), "forwarding is interrupted");
                self.disconnect();
                // A stalled partition can keep the cluster from ending the last transaction.
                let stall = self
                    .lanes
                    .iter()
                    .find_map(Lane::stall)
                    .filter(|_| !matches!(self.connection, Connection::Unreachable));
                self.shared
                    .set_error(Some(&stall.map_or(cause.clone(), |stall| format!("{cause}; {stall}"))));

                self.client.pause(self.pause.mul_f64(1.0 - rng().f64() / 2.0));
                self.pause = PAUSE_MAX.min(self.pause * 2);
            }
        }
        None
    }

    /// Returns whether the forwarder has finished.
    fn advance(&mut self) -> Result<bool, Stop> {
        self.list()?;
        match self.connection {
            Connection::Closed | Connection::Unreachable => return self.connect().map(|()| false),
            Connection::Waiting => return self.wait_for_records(),
            Connection::Claimed(_) => {}
        }

        // The records that have become visible must not take up room during the next transaction or an outage.
        let is_clear = self.check_visibility();
        self.tend_store();

        let is_ready = is_clear? && self.admit()?;
        self.check_if_due()?;
        let started = self.client.now();
        let has_sent = is_ready && self.transaction()?;

        let is_done = self.listing.is_finishing && self.lanes.iter().all(Lane::is_done);
        if is_done && self.connection.book().is_settled() {
            return self.finish();
        }

        let is_waiting = self.connection.book().is_waiting();
        if is_waiting || self.lanes.iter().all(|lane| lane.is_idle || !lane.takes_turn()) {
            // A poll of many directories takes time, so it happens less often.
            let elapsed = self.client.now() - started;
            let polled = if has_sent { Duration::ZERO } else { elapsed };
            let mut pause = INTERVAL.saturating_sub(elapsed).max(4 * polled);

            let has_backlog = self.lanes.iter().any(|lane| lane.is_active() && !lane.is_idle);
            if has_backlog || self.listing.is_finishing {
                pause = pause.min(self.time_to_check().unwrap_or(pause));
            }
            self.client.pause(pause);
        }
        Ok(false)
    }

    /// Prepares the lanes that are new, and those whose pause has ended. Returns whether a transaction may start.
    fn admit(&mut self) -> Result<bool, Stop> {
        if self.lanes.iter().any(|lane| lane.stage == Stage::Unread && !lane.is_in_doubt()) {
            return Err(Stop::Reconnect);
        }

        let now = self.client.now();
        let mut names = BTreeSet::new();
        for lane in &mut self.lanes {
            let is_woken =
                lane.wake(now).is_some_and(|kind| !matches!(kind, HaltKind::Unreadable | HaltKind::Behind));
            if is_woken || lane.stage == Stage::Fresh {
                names.insert(lane.topic.clone());
            }
        }
        if names.is_empty() {
            return Ok(true);
        }

        // The operator may have changed the topics since they failed.
        self.survey(&names, true)?;

        self.start_fresh_lanes();
        self.commit()?;
        self.prepare(&names)?;
        Ok(!self.connection.book().is_waiting())
    }

    /// Does the last work of a forwarder that has caught up. Returns whether it can end.
    fn finish(&mut self) -> Result<bool, Stop> {
        if self.lanes.iter().any(checks::needs_landmark) {
            self.check_targets(&self.all_topics())?;
            if self.commit()? {
                return Ok(false);
            }
        }

        self.delete_all();
        self.translate()?;
        Ok(true)
    }

    fn end(&mut self, result: Result<()>) -> Result<()> {
        if matches!(self.connection, Connection::Claimed(_)) {
            // An open transaction would hold up the readers of its partitions until it expires.
            self.client.abort().ok();
        }
        self.disconnect();
        self.save_ledger();
        result
    }

    fn disconnect(&mut self) {
        self.client.disconnect();
        if !matches!(self.connection, Connection::Unreachable) {
            self.connection = Connection::Closed;
        }
        self.publish();
    }

    /// Returns whether a denial ends the forwarder. One that follows its source, or has already worked, waits instead.
    fn is_strict(&self) -> bool {
        self.listing.is_finishing && self.owner.is_none()
    }

    fn all_topics(&self) -> BTreeSet<String> {
        self.topics.keys().cloned().collect()
    }

    fn problems(&self) -> impl Iterator<Item = &Problem> {
        let of_lanes = self.lanes.iter().flat_map(|lane| lane.missed.iter().chain(lane.stopped()));
        self.past.iter().chain(self.listing.unreadable.values()).chain(of_lanes)
    }

    fn verdict(&self) -> Result<()> {
        self.check_selection()?;
        let Some(first) = self.problems().next() else { return Ok(()) };
        let more = Some(self.problems().count() - 1).filter(|&more| more > 0);
        let more = more.map_or(String::new(), |more| format!(" (and {more} more)"));
        Err(Error::new(ErrorKind::Incomplete, format!("{first}{more}")))
    }

    fn publish(&self) {
        let describe = |lane: &Lane| PartitionStatus {
            topic: lane.topic.clone(),
            partition: lane.index,
            next_offset: lane.visible_next(),
            end_offset: lane.end.unwrap_or(lane.committed.next),
        };

        let state = &mut *self.shared.state.lock();
        state.live = self.lanes.iter().map(|lane| lane.feed.partition().cloned()).collect();
        state.status.partitions = self.lanes.iter().map(describe).collect();
        state.status.problems = self.problems().cloned().collect();
        state.status.source_id.clone_from(&self.source_id);
        state.status.sent = self.sent;
    }

    /// Publishes the status after the cluster has answered.
    fn publish_health(&self) {
        let mut stall = self.lanes.iter().find_map(Lane::stall);
        if let Connection::Claimed(book) = &self.connection {
            stall = stall.or_else(|| book.stall());
        }
        self.shared.set_error(stall.as_deref());
        self.publish();
    }

    fn translate(&mut self) -> Result<(), Stop> {
        if !self.shared.settings.translate_positions {
            return Ok(());
        }

        let saved = self.source.positions().map_err(|cause| Stop::fatal(ErrorKind::Source, cause))?;
        let lanes: BTreeMap<_, _> = self
            .lanes
            .iter()
            .enumerate()
            .map(|(number, lane)| ((lane.topic.clone(), lane.index), number))
            .collect();
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (partition, positions) in saved.iter().filter(|((topic, _), _)| self.shared.settings.wants(topic))
        {
            for (group, position) in positions {
                let cause = match lanes.get(partition) {
                    Some(&number) if self.lanes[number].stopped().is_none() => {
                        groups.entry(group).or_default().push((number, *position));
                        continue;
                    }
                    Some(_) => "the partition has stopped",
                    None => {
                        "the partition is not in this source; forward its directory with this one as --groups-dir"
                    }
                };
                let (topic, index) = partition;
                self.shared
                    .warn(format!("{topic}-{index}: the position of {group:?} was not translated: {cause}"));
            }
        }

        groups
            .iter()
            .try_for_each(|(group, positions)| self.client.translate(group, &mut self.lanes, positions))
    }
}

impl Connection {
    fn book(&mut self) -> &mut Book {
        let Connection::Claimed(book) = self else { unreachable!("only the owner of a source sends") };
        book
    }
}
