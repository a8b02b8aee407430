//! The state of one partition: its progress, the reason why it has halted, and the records that it has not sent.

mod fill;
mod halt;
mod outcome;
mod repair;
mod retention;
mod search;
mod visibility;

use std::ops::Range;

pub(crate) use self::fill::{Round, Turn};
use self::halt::Halt;
pub(crate) use self::halt::HaltKind;
pub(crate) use self::repair::{ABORT_ORPHAN, Remedy};
use self::retention::Backlog;
use self::search::Search;
use crate::lineage::{self, Lineage};
use crate::progress::{Progress, Undo};
use crate::retention::Retention;
use crate::shared::Shared;
use crate::skipped::{self, SKIPPED_TOPIC};
use crate::source::{Fault, Feed, Source, first_record};
use crate::status::Problem;
use crate::watch::Watch;

/// The most ranges of unsent records that a partition lists. The last one then covers all further ones.
const PROBLEMS_MAX: usize = 100;
const LOST: &str = "the cluster has deleted or truncated the topic, and with it records that were sent";
const DIVERGED: &str = "the cluster has other records from this source, which may be an older copy or a clone; \
                        forward it under a new source id to send all of its records";
const UNVERIFIED: &str = "the last record that was sent is unreadable or missing, so the source may be an older copy; \
                          set a new source id to send all records, or skip unsendable ones to continue";

pub(crate) struct Lane {
    pub(crate) topic: String,
    pub(crate) index: u32,
    /// `TOPIC/TOPIC_ID/PARTITION`.
    pub(crate) key: String,
    pub(crate) feed: Box<dyn Feed>,
    /// The start offset when the partition was found.
    pub(crate) first: u64,
    /// The end offset at the last check, unless it was unreadable.
    pub(crate) end: Option<u64>,
    /// The offset at which a forwarder that is finishing stops.
    goal: Option<u64>,

    pub(crate) stage: Stage,
    pub(crate) committed: Progress,
    /// The progress with the open transaction, and the number of records between the two.
    pub(crate) pending: Progress,
    pub(crate) unconfirmed: u64,
    /// The number of committed records that a committed reader is not known to see.
    hidden: u64,
    /// Present while a transaction may be open in the cluster's partition. The lane then sends nothing.
    pub(crate) watch: Option<Watch>,
    trust: Trust,
    /// The lowest offset in the cluster at which the next record can arrive. `None` after a reported loss.
    floor: Option<u64>,

    /// Whether the last turn ended because there was nothing more to send.
    pub(crate) is_idle: bool,
    /// Whether the cluster's topic is compacted.
    pub(crate) needs_key: bool,
    /// The largest batch that it accepts.
    pub(crate) batch_bytes: usize,
    /// The limits beyond which it would delete records at once.
    pub(crate) retention: Retention,
    backlog: Backlog,
    search: Search,
    halt: Halt,
    pub(crate) missed: Vec<Problem>,
}

/// The relation between a lane and the progress topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Its progress has not been read.
    Unread,
    /// Its topic was created while the forwarder ran, so no other can have sent it.
    Fresh,
    /// Its progress is known, and the next commit must store it.
    Unstored,
    /// Like `Unstored`, after the cluster has lost progress that this forwarder had committed.
    Rewound,
    Stored,
}

/// The extent to which the source is known to match the committed progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trust {
    Unverified,
    Verified,
    /// It matched, but its files were closed, and another process may have replaced them.
    Released,
}

/// The surroundings of a lane.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) source: &'a dyn Source,
}

impl Lane {
    pub(crate) fn new(topic: &str, id: &str, index: u32, mut feed: Box<dyn Feed>, stage: Stage) -> Lane {
        // The first read reports a failure.
        let (first, end) = feed.bounds().unwrap_or_default();
        feed.release();

        Lane {
            topic: topic.to_owned(),
            index,
            key: format!("{topic}/{id}/{index}"),
            feed,
            first,
            end,
            goal: None,
            stage,
            committed: Progress::at(first),
            pending: Progress::at(first),
            unconfirmed: 0,
            hidden: 0,
            // An earlier run may have used the partition, even for a topic that was deleted since.
            watch: Some(Watch::default()),
            trust: Trust::Unverified,
            floor: Some(0),
            is_idle: false,
            needs_key: false,
            batch_bytes: usize::MAX,
            retention: Retention::default(),
            backlog: Backlog::default(),
            search: Search::default(),
            halt: Halt::default(),
            missed: Vec::new(),
        }
    }

    pub(crate) fn name(&self) -> String {
        format!("{}-{}", self.topic, self.index)
    }

    /// Continues at the progress that the cluster has.
    pub(crate) fn resume(&mut self, mut progress: Progress) {
        if progress.last == self.committed.last && self.is_known_visible() {
            // The records have become visible since the entry was stored.
            progress.undo = None;
        }
        if progress != self.committed {
            self.trust = Trust::Unverified;
            self.committed = progress;
        }
        self.roll_back();
    }

    /// Forgets the open transaction.
    pub(crate) fn roll_back(&mut self) {
        if self.unconfirmed > 0 {
            self.watch.get_or_insert_default().restart(false);
        }
        self.pending = self.committed.clone();
        self.unconfirmed = 0;
        self.floor = self.floor.map(|_| self.committed.after());
        self.is_idle = false;
    }

    /// Returns whether the next commit must store this lane's progress.
    pub(crate) fn is_dirty(&self) -> bool {
        self.pending != self.committed || matches!(self.stage, Stage::Unstored | Stage::Rewound)
    }

    /// Notes that the pending progress has been committed.
    pub(crate) fn confirm(&mut self) {
        debug_assert!(self.pending.next >= self.committed.next, "the progress moves backward");
        if self.pending.next > self.committed.next {
            self.halt.succeed();
        }
        if self.unconfirmed > 0 {
            self.floor = Some(self.pending.after());
            self.watch = Some(Watch::until(self.pending.after()));
        }

        self.committed = self.pending.clone();
        self.stage = Stage::Stored;
        self.hidden += std::mem::take(&mut self.unconfirmed);
    }

    /// Notes the offset in the cluster of the record at `offset`. Returns whether it follows all earlier records.
    pub(crate) fn arrive(&mut self, offset: u64, arrived: u64, has_transactions: bool) -> bool {
        if has_transactions && self.pending.undo.is_none() {
            self.pending.undo = Some(Undo::new(Some(arrived), &self.committed));
        }
        if let Some(last) = self.pending.last.as_mut().filter(|last| last.offset == offset) {
            last.after = arrived + 1;
        }
        self.floor.is_none_or(|floor| arrived >= floor)
    }

    /// Closes the source's files until the next read.
    pub(crate) fn release(&mut self) {
        self.feed.release();
        if self.trust == Trust::Verified && self.feed.partition().is_none() {
            self.trust = Trust::Released;
        }
    }

    pub(crate) fn refresh_end(&mut self) {
        self.end = self.feed.bounds().ok().and_then(|(_, end)| end);
        if self.end.is_some_and(|end| end < self.committed.next) {
            self.feed.release();
            self.trust = Trust::Unverified;
        }
    }

    pub(crate) fn has_records(&self) -> bool {
        self.end.is_none_or(|end| end > self.committed.next)
    }

    /// Makes the partition stop at its current end. A halted one gets a last attempt.
    pub(crate) fn set_goal(&mut self) {
        if let Some(partition) = self.feed.partition() {
            partition.commit_queued();
        }
        self.release();
        self.refresh_end();

        self.goal = Some(self.end.unwrap_or(u64::MAX));
        self.is_idle = false;
        self.search.try_again();
        self.halt.hasten();
    }

    /// Returns the timestamp of the first unsent record.
    pub(crate) fn oldest_ms(&mut self) -> Option<u64> {
        let found = first_record(&mut *self.feed, self.committed.next, |record| record.timestamp());
        self.release();
        found.ok()??.and_then(|time| time.get().try_into().ok())
    }

    /// Compares the source with `progress`, as far as the settings care.
    pub(crate) fn compare(&mut self, progress: &Progress, context: Context<'_>) -> Result<Lineage, Fault> {
        Ok(match lineage::compare(&mut *self.feed, progress)? {
            Lineage::Disjoint if context.source.is_replica() && self.end == Some(0) => Lineage::Behind,
            Lineage::Behind if !context.source.is_replica() => Lineage::Diverged,
            lineage => lineage,
        })
    }

    /// Halts unless the source is the one that was sent.
    pub(crate) fn verify(&mut self, context: Context<'_>) {
        if self.trust == Trust::Verified || !self.is_active() {
            return;
        }

        self.trust = Trust::Unverified;
        match self.compare(&self.committed.clone(), context) {
            Ok(Lineage::Same) => self.trust = Trust::Verified,
            Ok(Lineage::Behind) => {
                let cause = "the cluster already has later offsets from another replica or from the original";
                context.shared.warn(format!("{}: nothing is sent, because {cause}", self.name()));
                self.halt(HaltKind::Behind, cause);
            }
            Ok(Lineage::Unverified) if context.shared.settings.skip_unsendable => {
                let last = self.pending.last.as_mut().expect("the last record was missing");
                last.key = None;
                let offsets = last.offset..last.offset + 1;
                self.report_earlier(
                    offsets,
                    "the record is unreadable or missing, so the source may be an older copy",
                );
                self.trust = Trust::Verified;
            }
            Ok(Lineage::Unverified) => self.halt(HaltKind::InDoubt { can_skip: true }, UNVERIFIED),
            Ok(Lineage::Diverged | Lineage::Disjoint) => {
                self.halt(HaltKind::InDoubt { can_skip: false }, DIVERGED)
            }
            Err(Fault::Ended(cause)) => self.halt(HaltKind::Ended, &cause),
            Err(fault) => self.halt(HaltKind::Unreadable, &fault.describe()),
        }
    }

    /// Returns whether the cluster must still have the records that were sent.
    pub(crate) fn expects_records(&self) -> bool {
        self.committed.last.is_some() && self.floor.is_some() && !self.is_in_doubt()
    }

    /// Reports that the cluster no longer has the records that were sent.
    ///
    /// Halts if the user can send them again, because new records would hide the loss from later runs.
    pub(crate) fn lose_sent(&mut self, context: Context<'_>) {
        debug_assert_eq!(self.unconfirmed, 0, "a transaction is open");
        let settings = &context.shared.settings;
        let start = self.feed.bounds().map_or(self.first, |(start, _)| start);
        let remaining = start..self.committed.next;

        let in_doubt = HaltKind::InDoubt { can_skip: false };
        if !remaining.is_empty() && !settings.delete_sent && !settings.skip_unsendable {
            return self.halt(in_doubt, &format!("{LOST}; set a new source id to send them again"));
        }
        if !remaining.is_empty()
            && settings.delete_sent
            && let Some(Err(cause)) = self.copy(remaining, LOST, context)
        {
            return self.halt(in_doubt, &format!("{LOST}; {cause}"));
        }

        self.report_earlier(0..self.committed.next, LOST);
        self.floor = None;
        self.reveal();
        if let Some(watch) = &mut self.watch {
            watch.restart(watch.is_fenced);
        }

        // The next commit stores that the loss has been reported.
        self.pending.landmark = None;
        if let Some(last) = &mut self.pending.last {
            last.after = 0;
        }
    }

    /// Copies records to the store's topic for skipped ones. Returns `None` if the source is not writable.
    fn copy(&self, offsets: Range<u64>, cause: &str, context: Context<'_>) -> Option<Result<(), String>> {
        let copied =
            skipped::keep(context.source.store()?, self.feed.partition()?, &self.name(), offsets, cause);
        Some(copied.map_err(|error| format!("cannot keep a copy in {SKIPPED_TOPIC}: {error}")))
    }

    /// Continues at `until` if the user allows it, and halts otherwise. Never leaves a record without a copy.
    fn skip_or_halt(&mut self, until: Option<u64>, cause: &str, context: Context<'_>) {
        let until = until.filter(|&until| until > self.pending.next);
        let Some(until) = until.filter(|_| context.shared.settings.skip_unsendable) else {
            return self.halt(HaltKind::Unsendable { can_skip: until.is_some() }, cause);
        };

        let unreported = self.unreported(until);
        if context.source.store().is_none() {
            let start = self.pending.kept.as_ref().map_or(self.pending.next, |kept| kept.start);
            self.pending.kept = Some(start..until);
        } else if !unreported.is_empty() {
            if let Some(Err(failure)) = self.copy(unreported, cause, context) {
                return self.halt(HaltKind::Unsendable { can_skip: false }, &format!("{cause}; {failure}"));
            }
            context
                .shared
                .warn(format!("the topic {SKIPPED_TOPIC} of the store has copies of the skipped records"));
        }
        self.pass(until, cause);
    }

    /// Returns the offsets from the pending one to `until` that an aborted transaction has not passed already.
    fn unreported(&self, until: u64) -> Range<u64> {
        self.pending.next.max(self.missed.last().map_or(0, |last| last.offsets.end))..until
    }

    /// Reports the records below `until` as not sent, and continues after them.
    pub(crate) fn pass(&mut self, until: u64, cause: &str) {
        let problem = self.problem(self.unreported(until), cause);
        let is_full = self.missed.len() >= PROBLEMS_MAX;
        match self.missed.last_mut() {
            _ if problem.offsets.is_empty() => {}
            Some(last) if last.offsets.end == problem.offsets.start && last.cause == cause => {
                last.offsets.end = until
            }
            Some(last) if is_full => {
                tracing::warn!("{problem}");
                last.offsets.end = until;
                "some of these records were skipped or deleted".clone_into(&mut last.cause);
            }
            _ => {
                tracing::warn!("{problem}");
                self.missed.push(problem);
            }
        }

        if until > self.pending.next {
            self.pending.next = until;
            // The timestamps of the passed records are unknown.
            self.pending.newest = None;
        }
    }

    /// Reports all records that are not known to have arrived, because the topic was deleted from the source.
    pub(crate) fn abandon(&mut self) {
        let end = self.feed.partition().map_or(self.end.unwrap_or(0), |partition| partition.end_offset());
        self.roll_back();
        if !self.is_known_visible() {
            let cause =
                "the topic was deleted from the source before the cluster showed these records as committed";
            self.report_earlier(self.visible_next()..self.committed.next, cause);
        }
        self.pass(end, "the topic was deleted from the source");
    }

    /// Reports records below the committed offset.
    fn report_earlier(&mut self, offsets: Range<u64>, cause: &str) {
        let problem = self.problem(offsets, cause);
        if !self.missed.contains(&problem) {
            tracing::warn!("{problem}");
            self.missed.insert(0, problem);
        }
    }

    fn problem(&self, offsets: Range<u64>, cause: &str) -> Problem {
        Problem {
            topic: self.topic.clone(),
            partition: self.index,
            offsets,
            has_stopped: false,
            can_skip: false,
            cause: cause.to_owned(),
        }
    }

    /// Returns the offset below which each record is visible in the cluster or has been copied, unless that is in doubt.
    pub(crate) fn safe_offset(&self) -> Option<u64> {
        if self.stage != Stage::Stored || self.trust != Trust::Verified || self.is_in_doubt() {
            return None;
        }

        let start = self.feed.partition()?.start_offset();
        let kept = self.committed.kept.as_ref().filter(|kept| kept.end > start);
        let next = self.visible_next();
        Some(kept.map_or(next, |kept| kept.start.min(next)))
    }
}
