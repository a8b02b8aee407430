//! The state of one partition: its progress, the records that it cannot send, and the search for a rejected one.

use std::ops::Range;
use std::time::{Duration, Instant};

use kseg_format::{Record, Timestamp};

use crate::error::Stop;
use crate::progress::{self, Progress, Sent};
use crate::session::{self, Session, Unsent};
use crate::source::{Fault, Feed};
use crate::status::{Problem, Shared};

/// The most ranges of unsent records that a partition lists. The last one then covers all further ones.
const PROBLEMS_MAX: usize = 100;
/// The pause after a read that may succeed later.
const RETRY: Duration = Duration::from_secs(1);
/// The number of offsets after a rejected record from which transactions have their full size again.
const GALLOP_MAX: u64 = 4096;
const NO_KEY: &str = "the record has no key, and the cluster's topic is compacted";
const LOST: &str = "the cluster has deleted or truncated the topic, and with it records that were sent; set a new source id to send them again";
const DELETED: &str = "the source no longer has the records";

pub(crate) struct Lane {
    pub(crate) topic: String,
    pub(crate) index: u32,
    /// `TOPIC/TOPIC_ID/PARTITION`.
    pub(crate) key: String,
    pub(crate) feed: Box<dyn Feed>,
    /// The start offset when the partition was found, and the last known end offset.
    first: u64,
    pub(crate) end: u64,
    pub(crate) committed: Progress,
    /// The progress with the open transaction, and the number of records between the two.
    pub(crate) pending: Progress,
    pub(crate) unconfirmed: u64,
    /// The offset at which a forwarder that is finishing stops.
    goal: Option<u64>,
    /// Whether the last turn ended because there was nothing more to send.
    pub(crate) is_idle: bool,
    /// Whether the stored progress is that of other records.
    is_foreign: bool,
    /// Whether the cluster's topic is compacted.
    pub(crate) needs_key: bool,
    /// Offsets among which the cluster rejects a record. They are sent in halves until one is left.
    suspects: Range<u64>,
    rejected: Option<(u64, String)>,
    /// The problem that has stopped the partition, and the time of the next attempt if there is one.
    pub(crate) stopped: Option<(Problem, Option<Instant>)>,
    pub(crate) missed: Vec<Problem>,
}

pub(crate) fn checksum(record: &Record<'_>) -> u32 {
    progress::checksum(session::timestamp(record), record.key(), record.value())
}

impl Lane {
    pub(crate) fn new(topic: &str, id: &str, index: u32, mut feed: Box<dyn Feed>) -> Lane {
        // The first read reports a failure.
        let (first, end) = feed.bounds().unwrap_or_default();
        feed.release();
        let committed = Progress { next: first, last: None };
        Lane {
            topic: topic.to_owned(),
            index,
            key: format!("{topic}/{id}/{index}"),
            feed,
            first,
            end: end.unwrap_or(first),
            committed,
            pending: committed,
            unconfirmed: 0,
            goal: None,
            is_idle: false,
            is_foreign: false,
            needs_key: false,
            suspects: 0..0,
            rejected: None,
            stopped: None,
            missed: Vec::new(),
        }
    }

    /// Continues at the progress that the cluster has. Returns the number of records whose lost commit has succeeded.
    pub(crate) fn resume(&mut self, stored: Option<Progress>, shared: &Shared) -> u64 {
        let is_confirmed = stored.is_some_and(|stored| stored.next == self.pending.next);
        let confirmed = std::mem::take(&mut self.unconfirmed) * u64::from(is_confirmed);
        if stored.is_none() && self.committed.last.is_some() {
            self.stop("the cluster has lost the progress, so it may have lost records too; start again to resend them");
        } else if stored.is_none() && self.first > 0 {
            let (name, first) = (self.name(), self.first);
            shared
                .warn(format!("{name}: starts at offset {first}, because earlier records have been deleted"));
        }
        let is_known = stored.is_none_or(|stored| stored == self.committed && stored.last.is_some());
        self.committed = stored.unwrap_or(Progress { next: self.first, last: None });
        (self.pending, self.is_idle) = (self.committed, false);
        if !is_known && self.has_diverged() {
            self.is_foreign = true;
            self.stop(
                "the cluster has other records from this source, which may be an older copy or a clone; \
                 forward it under a new source id to send all of its records",
            );
        }
        self.feed.release();
        confirmed
    }

    /// Returns whether the source lacks the end of what was sent, or has another record there.
    fn has_diverged(&mut self) -> bool {
        let is_short =
            self.feed.bounds().is_ok_and(|(_, end)| end.is_some_and(|end| end < self.committed.next));
        is_short
            || self.committed.last.is_some_and(|last| {
                let found = self.first_record(last.offset, |record| (offset(record), checksum(record)));
                found.is_ok_and(|found| {
                    found.is_some_and(|(at, sum)| at == last.offset && sum != last.checksum)
                })
            })
    }

    /// Applies `map` to the first record at or after `from`.
    pub(crate) fn first_record<T>(
        &mut self,
        from: u64,
        map: impl Fn(&Record<'_>) -> T,
    ) -> Result<Option<T>, Fault> {
        let (mut next, mut found) = (Some(from), None);
        while let (Some(from), None) = (next, &found) {
            next = self.feed.read(from, &mut |record| _ = found.get_or_insert_with(|| map(record)))?;
        }
        Ok(found)
    }

    /// Returns the timestamp of the first unsent record.
    pub(crate) fn oldest_ms(&mut self) -> Option<u64> {
        let found = self.first_record(self.committed.next, |record| record.timestamp());
        self.feed.release();
        found.ok()??.and_then(|time| time.get().try_into().ok())
    }

    pub(crate) fn name(&self) -> String {
        format!("{}-{}", self.topic, self.index)
    }

    pub(crate) fn refresh_end(&mut self) -> Option<u64> {
        let end = self.feed.bounds().ok()?.1?;
        self.end = end;
        Some(end)
    }

    /// Makes the partition stop at its current end.
    pub(crate) fn set_goal(&mut self) {
        if self.goal.is_none() {
            self.feed.partition().inspect(|partition| partition.commit_queued());
            (self.goal, self.is_idle) = (Some(self.refresh_end().unwrap_or(u64::MAX)), false);
            self.feed.release();
        }
    }

    fn problem(&self, offsets: Range<u64>, has_stopped: bool, cause: &str) -> Problem {
        Problem {
            topic: self.topic.clone(),
            partition: self.index,
            offsets,
            has_stopped,
            can_skip: false,
            cause: cause.to_owned(),
        }
    }

    pub(crate) fn stop(&mut self, cause: &str) {
        let problem = self.problem(self.pending.next..self.pending.next + 1, true, cause);
        tracing::warn!("{problem}");
        self.stopped = Some((problem, None));
    }

    /// Reports the records below `until` as not sent, and continues after them.
    pub(crate) fn pass(&mut self, until: u64, cause: &str) {
        // A transaction that is repeated passes the same offsets again.
        let from = self.pending.next.max(self.missed.last().map_or(0, |last| last.offsets.end));
        let (problem, is_full) = (self.problem(from..until, false, cause), self.missed.len() >= PROBLEMS_MAX);
        match self.missed.last_mut() {
            _ if from >= until => {}
            Some(last) if last.offsets.end == from && last.cause == cause => last.offsets.end = until,
            Some(last) if is_full => {
                tracing::warn!("{problem}");
                (last.offsets.end, last.cause) =
                    (until, "some of these records were skipped or deleted".to_owned());
            }
            _ => {
                tracing::warn!("{problem}");
                self.missed.push(problem);
            }
        }
        self.pending.next = self.pending.next.max(until);
    }

    /// Returns the offset below which the source's records are in the cluster, unless that is in doubt.
    pub(crate) fn deletable(&self) -> Option<u64> {
        let skipped = self
            .missed
            .iter()
            .find(|problem| problem.cause != DELETED && problem.cause != LOST)
            .map(|problem| problem.offsets.start);
        (!self.is_foreign).then(|| self.committed.next.min(skipped.unwrap_or(u64::MAX)))
    }

    /// Notes that the cluster has rejected the batch with the records from `first` to `last`.
    pub(crate) fn reject(&mut self, first: u64, last: u64, cause: String) {
        self.suspects = first..last + 1;
        self.rejected = (first == last).then_some((first, cause));
    }

    /// Returns the offset at which the current transaction must end.
    fn limit(&self) -> u64 {
        let (Range { start, end }, from) = (&self.suspects, self.committed.next);
        let limit = match &self.rejected {
            Some((offset, _)) if from <= *offset => offset + 1,
            // More of them often follow, so the transactions grow gradually.
            Some((offset, _)) if from - offset < GALLOP_MAX => from + (from - offset),
            _ if from < *start => *start,
            _ if from < *end => from + (end - from).div_ceil(2),
            _ => u64::MAX,
        };
        limit.min(self.goal.unwrap_or(u64::MAX))
    }

    /// Queues records until `session` holds `bytes_max`. Adds the offset of each to `queued`, at its number.
    pub(crate) fn fill(
        &mut self,
        session: &mut Session,
        bytes_max: usize,
        shared: &Shared,
        queued: &mut dyn FnMut(u64),
    ) -> Result<(), Stop> {
        if self.goal.is_none() {
            self.stopped.take_if(|(_, retry)| retry.is_some_and(|at| at <= Instant::now()));
        }
        let (limit, before) = (self.limit(), self.unconfirmed);
        while self.stopped.is_none() && session.bytes < bytes_max {
            let (Lane { feed, topic, index, pending, unconfirmed, rejected, needs_key, .. }, mut halt) =
                (&mut *self, None);
            let read = feed.read(pending.next, &mut |record| {
                let at = offset(record);
                let sent = match &rejected {
                    _ if halt.is_some() => return,
                    _ if at >= limit => return halt = Some((at, None)),
                    Some((offset, cause)) if *offset == at => Err(Unsent::Rejected(cause.clone())),
                    _ if *needs_key && record.key().is_none() => Err(Unsent::Rejected(NO_KEY.to_owned())),
                    _ => session.send(topic, *index, record),
                };
                if let Err(unsent) = sent {
                    return halt = Some((at, Some(unsent)));
                }
                if record.timestamp() == Some(Timestamp::new(0)) {
                    shared.warn(format!(
                        "{topic}: the timestamp 0 is sent as 1, because the client reserves it"
                    ));
                }
                let last = Some(Sent { offset: at, checksum: checksum(record), after: 0 });
                (*pending, *unconfirmed) = (Progress { next: at + 1, last }, *unconfirmed + 1);
                queued(at);
            });
            self.is_idle = false;
            match (halt, read) {
                (Some((_, Some(Unsent::Stop(stop)))), _) => return Err(stop),
                (Some((at, Some(Unsent::Rejected(cause)))), _) => {
                    self.pending.next = at;
                    self.skip_or_stop(Some(at + 1), &cause, shared);
                }
                (Some((at, None)), _) => {
                    (self.pending.next, self.is_idle) = (at, self.goal.is_some_and(|goal| at >= goal));
                    break;
                }
                (None, Ok(Some(next))) => self.pending.next = self.pending.next.max(next),
                (None, Ok(None)) => self.is_idle = true,
                (None, Err(fault)) => shared.is_finishing().map(|_| self.handle(fault, shared))?,
            }
            if self.is_idle {
                break;
            }
        }
        self.end = self.end.max(self.pending.next);
        if self.unconfirmed > before
            && let Err(fault) = self.feed.sync(self.pending.next)
        {
            self.pending = self.committed;
            self.handle(Fault::Unavailable(describe(fault)), shared);
            return Err(Stop::Replan);
        }
        Ok(())
    }

    fn handle(&mut self, fault: Fault, shared: &Shared) {
        match fault {
            Fault::Deleted { until } => self.pass(until, DELETED),
            Fault::Undecided { .. } if self.goal.is_none() => self.is_idle = true,
            Fault::Undecided { until } => self.skip_or_stop(Some(until), &describe(fault), shared),
            Fault::Damaged { until, cause } => {
                // Try each offset until one is readable.
                let next = Some(self.pending.next + 1).filter(|&next| next <= self.end);
                self.skip_or_stop(until.or(next), &cause, shared);
            }
            Fault::Unavailable(cause) => {
                self.stop(&cause);
                self.stopped.iter_mut().for_each(|(_, retry)| *retry = Some(Instant::now() + RETRY));
            }
            Fault::Ended(cause) => self.stop(&cause),
        }
    }

    fn skip_or_stop(&mut self, until: Option<u64>, cause: &str, shared: &Shared) {
        let until = until.filter(|&until| until > self.pending.next);
        match until.filter(|_| shared.settings.skip_unsendable) {
            Some(until) => self.pass(until, cause),
            None => {
                self.stop(cause);
                self.stopped.iter_mut().for_each(|(problem, _)| problem.can_skip = until.is_some());
            }
        }
    }

    /// Reports a fault at the next offset, without sending anything.
    pub(crate) fn probe(&mut self, shared: &Shared) {
        if self.stopped.is_none()
            && let Err(fault) = self.first_record(self.committed.next, |_| ())
        {
            self.handle(fault, shared);
        }
        self.feed.release();
    }

    /// Reports that the cluster no longer has the records that were sent.
    ///
    /// Stops if they can be sent again, because new records would hide the loss from later runs.
    pub(crate) fn lose_sent(&mut self, shared: &Shared) {
        if self.committed.last.is_none() || self.stopped.as_ref().is_some_and(|(_, retry)| retry.is_none()) {
            return;
        }
        let problem = self.problem(0..self.committed.next, false, LOST);
        if self.first < self.committed.next
            && !shared.settings.delete_sent
            && !shared.settings.skip_unsendable
        {
            self.stop(LOST);
        } else if !self.missed.contains(&problem) {
            self.missed.insert(0, problem);
        }
    }
}

pub(crate) fn offset(record: &Record<'_>) -> u64 {
    record.offset().get().cast_unsigned()
}

pub(crate) fn describe(fault: Fault) -> String {
    match fault {
        Fault::Deleted { until } => format!("the records below offset {until} have been deleted"),
        Fault::Undecided { .. } => "the transaction was neither committed nor aborted".to_owned(),
        Fault::Damaged { cause, .. } | Fault::Unavailable(cause) | Fault::Ended(cause) => cause,
    }
}
