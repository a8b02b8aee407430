//! A partition's turn in a round: it reads records and queues them in the client.

use std::ops::Range;
use std::time::Duration;

use kseg_format::{Record, Timestamp};

use super::{Context, HaltKind, Lane, Trust};
use crate::client::{Client, Config};
use crate::error::Stop;
use crate::pace::MEMORY_MAX;
use crate::plan;
use crate::progress::timestamp;
use crate::retention::Expired;
use crate::source::{Fault, first_record, offset_of};
use crate::sync::Instant;

/// The bytes that a record or a header takes on the link and in the client's memory, in addition to its contents.
const WIRE_OVERHEAD: usize = 12;
const MEMORY_OVERHEAD: usize = 200;
/// The number of records between two checks of the clock.
const RECORDS_PER_CHECK: usize = 64;
/// The number of records that a dry run checks in each partition.
const PROBE_RECORDS: usize = 10_000;
const NO_KEY: &str = "the record has no key, and the cluster's topic is compacted";
const EXPIRED: &str = "the record is older than the topic's retention.ms, so the cluster would delete it at once; \
                       raise that limit in the cluster, or allow it with --send-expired or send_expired";
const OVERDUE: &str = "the oldest records are past retention.ms in both the source and the cluster, which may delete them at once";

/// The records that have been queued since the last flush.
pub(crate) struct Round {
    /// The lane and the offset of each record.
    pub(crate) queued: Vec<(usize, u64)>,
    /// Their size on the link, and the limit.
    pub(crate) bytes: usize,
    pub(crate) budget: usize,
    pub(crate) memory: usize,
    /// Whether a single record may exceed the budget. It needs all the time of a transaction.
    may_exceed: bool,
    /// The time at which the round stops reading.
    deadline: Instant,
    pub(crate) is_full: bool,
}

/// The limits of one lane in one round.
#[derive(Clone, Copy)]
pub(crate) struct Turn {
    pub(crate) bytes: usize,
    /// The time after the first record at which the client closes the batch.
    pub(crate) time: Option<Duration>,
}

/// The reason why a turn takes no further record of a read.
enum Break {
    /// The round or the turn is full.
    Full,
    /// The transaction must end before the record.
    Limit,
    Unsendable(String),
    Stop(Stop),
}

impl Round {
    pub(crate) fn new(budget: usize, may_exceed: bool, deadline: Instant) -> Round {
        Round { queued: Vec::new(), bytes: 0, budget, memory: 0, may_exceed, deadline, is_full: false }
    }

    fn has_room(&self, bytes: usize) -> bool {
        let fits = self.bytes + bytes <= self.budget && self.memory < MEMORY_MAX;
        fits || (self.queued.is_empty() && self.may_exceed)
    }
}

/// Returns the size of a record on the link and in memory.
pub(super) fn sizes(record: &Record<'_>) -> (usize, usize) {
    let len = |part: Option<&[u8]>| part.map_or(0, <[u8]>::len);
    let headers: usize = record.headers().map(|header| header.key.len() + len(header.value)).sum();
    let contents = len(record.key()) + len(record.value()) + headers;

    let parts = 1 + record.header_count();
    (contents + parts * WIRE_OVERHEAD, contents + parts * MEMORY_OVERHEAD)
}

/// Returns the cause if a record cannot be sent, as far as that is known without the cluster.
fn flaw(record: &Record<'_>, needs_key: bool, expired: &Expired) -> Option<&'static str> {
    if expired.stops(timestamp(record)) {
        return Some(EXPIRED);
    }
    if needs_key && record.key().is_none() {
        return Some(NO_KEY);
    }
    record
        .headers()
        .any(|header| str::from_utf8(header.key).is_err())
        .then_some("a header's name is not UTF-8")
}

impl Lane {
    /// Queues records as lane number `number`. Returns whether the transaction could take more of them.
    pub(crate) fn fill(
        &mut self,
        number: usize,
        round: &mut Round,
        turn: Turn,
        client: &mut dyn Client,
        context: Context<'_>,
    ) -> Result<bool, Stop> {
        if self.trust == Trust::Released && self.goal.is_none() && self.end == Some(self.pending.next) {
            self.is_idle = true;
        } else {
            self.is_idle = false;
            if self.pending.next == self.committed.next {
                self.verify(context);
                self.check_backlog();
            }
        }

        let before = self.unconfirmed;
        let has_more = self.queue_records(number, round, turn, client, context)?;
        self.end = self.end.map(|end| end.max(self.pending.next));
        if self.is_idle && self.pending.next == self.committed.next {
            self.halt.succeed();
        }

        if self.unconfirmed > before
            && let Err(fault) = self.feed.sync(self.pending.next)
        {
            self.halt(HaltKind::Unreadable, &fault.describe());
            return Err(Stop::Reconnect);
        }
        Ok(has_more)
    }

    fn queue_records(
        &mut self,
        number: usize,
        round: &mut Round,
        turn: Turn,
        client: &mut dyn Client,
        context: Context<'_>,
    ) -> Result<bool, Stop> {
        let limit = match self.is_waiting() {
            true => 0,
            false => self
                .search
                .limit(self.committed.next)
                .min(self.goal.unwrap_or(u64::MAX))
                .min(self.unchecked_offset()),
        };
        let (bytes_before, count_before) = (round.bytes, round.queued.len());
        let mut deadline = None;
        let expired = self.expired();
        let mut warns_of_overdue = self.retention.needs_kept_record();

        while self.is_active() && !self.is_idle {
            if client.now() > round.deadline {
                round.is_full = true;
                return Ok(true);
            }

            let Lane { feed, topic, index, pending, unconfirmed, search, needs_key, .. } = self;
            let from = pending.next;
            let mut offer = |record: &Record<'_>| {
                let offset = offset_of(record);
                if offset >= limit {
                    return Err(Break::Limit);
                }
                if let Some(cause) = search.cause(offset).or(flaw(record, *needs_key, &expired)) {
                    return Err(Break::Unsendable(cause.to_owned()));
                }

                let (bytes, memory) = sizes(record);
                let count = round.queued.len() - count_before;
                round.is_full = !round.has_room(bytes);
                let is_large = count > 0 && round.bytes - bytes_before + bytes > turn.bytes;
                let is_late = count.is_multiple_of(RECORDS_PER_CHECK)
                    && deadline.is_some_and(|time| client.now() > time);
                if round.is_full || is_large || is_late {
                    return Err(Break::Full);
                }

                if let Some(cause) = client.send(topic, *index, record).map_err(Break::Stop)? {
                    return Err(Break::Unsendable(cause));
                }
                if count == 0 {
                    deadline = turn.time.map(|time| client.now() + time);
                }
                if record.timestamp() == Some(Timestamp::new(0)) {
                    context.shared.warn(format!(
                        "{topic}: the timestamp 0 is sent as 1, because the client reserves it"
                    ));
                }
                if warns_of_overdue && expired.contains(timestamp(record)) {
                    context.shared.warn(format!("{topic}: {OVERDUE}"));
                    warns_of_overdue = false;
                }

                pending.advance(record);
                *unconfirmed += 1;
                round.queued.push((number, offset));
                round.bytes += bytes;
                round.memory += memory;
                Ok(())
            };

            let mut refused = None;
            let read = feed.read(from, &mut |record| {
                if refused.is_none() {
                    refused = offer(record).err().map(|reason| (offset_of(record), reason));
                }
            });

            let Some((offset, reason)) = refused else {
                self.continue_after(read, context)?;
                continue;
            };
            self.pending.next = offset;
            match reason {
                Break::Full => return Ok(true),
                Break::Limit => {
                    self.end = self.end.map(|end| end.max(offset + 1).min(self.goal.unwrap_or(u64::MAX)));
                    self.is_idle = self.goal.is_some_and(|goal| offset >= goal);
                    return Ok(false);
                }
                Break::Unsendable(cause) => self.skip_or_halt(Some(offset + 1), &cause, context),
                Break::Stop(stop) => return Err(stop),
            }
        }
        Ok(false)
    }

    /// Applies the result of a read whose records have all been queued.
    fn continue_after(&mut self, read: Result<Option<u64>, Fault>, context: Context<'_>) -> Result<(), Stop> {
        match read {
            Ok(Some(next)) => self.pending.next = self.pending.next.max(next),
            Ok(None) => {
                self.is_idle = true;
                if self.end.is_some_and(|end| end > self.pending.next) {
                    // The reader may still have the files of a folder that was replaced.
                    self.release();
                }
            }
            Err(fault) => {
                context.shared.is_finishing()?;
                self.handle(fault, context);
            }
        }
        Ok(())
    }

    fn handle(&mut self, fault: Fault, context: Context<'_>) {
        match fault {
            Fault::Deleted { until } => self.pass(until, "the source no longer has the records"),
            Fault::Undecided { .. } if self.goal.is_none() => self.is_idle = true,
            Fault::Undecided { until } => self.skip_or_halt(Some(until), &fault.describe(), context),
            Fault::Damaged { until, cause } => {
                // Try each offset until one is readable.
                let next =
                    Some(self.pending.next + 1).filter(|&next| self.end.is_some_and(|end| next <= end));
                self.skip_or_halt(until.or(next), &cause, context);
            }
            Fault::Unavailable(cause) => {
                self.release();
                self.halt(HaltKind::Unreadable, &cause);
            }
            Fault::Ended(cause) => self.halt(HaltKind::Ended, &cause),
        }
    }

    /// Notes that the cluster has rejected a batch with these offsets. Without a cause, they are offered again.
    pub(crate) fn reject(&mut self, offsets: Range<u64>, cause: Option<String>) {
        self.search.reject(offsets, cause);
    }

    /// Returns whether the source stores the record at `offset` in compressed form.
    pub(crate) fn is_compressed(&mut self, offset: u64) -> bool {
        first_record(&mut *self.feed, offset, |_| ()).is_ok() && self.feed.is_compressed()
    }

    /// Reports the first of the next records that a real run could not send. Sends nothing, and copies nothing.
    pub(crate) fn probe(&mut self, target: Option<&Config>, context: Context<'_>) {
        let limit = |key| plan::limit(target?, key);
        let bytes_max = limit("max.message.bytes");
        let timestamps = target.map(|config| plan::TimestampLimits::new(config, plan::now_ms()));
        let expired = self.expired();
        self.verify(context);

        let mut count = 0;
        while self.is_active() && count < PROBE_RECORDS {
            let needs_key = self.needs_key;
            let mut found = None;
            let mut too_large = None;
            let read = self.feed.read(self.pending.next, &mut |record| {
                count += 1;
                found = found.or(flaw(record, needs_key, &expired).map(|cause| (offset_of(record), cause)));
                if let Some(cause) = timestamps.as_ref().and_then(|limits| limits.flaw(timestamp(record))) {
                    found.get_or_insert((offset_of(record), cause));
                }
                if bytes_max.is_some_and(|limit| sizes(record).0 as u64 > limit) {
                    too_large.get_or_insert(offset_of(record));
                }
            });

            let is_plain = !self.feed.is_compressed()
                && !context.shared.settings.client.contains_key("compression.type");
            let too_large =
                too_large.filter(|_| is_plain).map(|offset| (offset, "the record exceeds max.message.bytes"));
            let unsendable = HaltKind::Unsendable { can_skip: true };
            match (found.or(too_large), read) {
                (Some((offset, cause)), _) => {
                    self.pending.next = offset;
                    self.halt(unsendable, cause);
                }
                (None, Ok(Some(next))) => self.pending.next = next,
                (None, Ok(None)) => break,
                (None, Err(Fault::Damaged { cause, .. })) => self.halt(unsendable, &cause),
                (None, Err(fault @ Fault::Undecided { .. })) => self.halt(unsendable, &fault.describe()),
                (None, Err(fault)) => self.handle(fault, context),
            }
        }
        self.release();
    }
}
