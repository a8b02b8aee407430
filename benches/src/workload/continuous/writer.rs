//! The loop of one producer thread in a continuous run.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use parking_lot::Mutex;

use super::load::Topic;
use super::reads::Reads;
use super::session::Appended;
use super::timeline::Timeline;
use super::topics::Topics;
use crate::error::BenchError;
use crate::workload::producer::{COMMIT_BYTES_MAX, GRACE, SPIN, wait_until};
use crate::workload::spec::{SyncPolicy, Workload};

pub(super) struct Writer<'a> {
    pub(super) topics: &'a dyn Topics,
    pub(super) topic: &'a Topic,
    pub(super) lane: usize,
    pub(super) producer: usize,
    /// The producer's batches before this run.
    pub(super) earlier: &'a Appended,
    /// Whether the topics are closed after this run.
    pub(super) is_last: bool,
    pub(super) timeline: &'a Mutex<Timeline>,
    pub(super) start: Instant,
    pub(super) duration: Duration,
    /// The time after `duration` in which it still appends overdue batches.
    pub(super) grace: Duration,
    pub(super) stopped: &'a (dyn Fn() -> bool + Sync),
}

/// The result of a [`Writer`].
pub(super) struct Written {
    /// For each of its partitions, the indexes of the batches appended.
    pub(super) batches: Appended,
    /// The time from the start until its final sync had completed.
    pub(super) elapsed: Duration,
    /// The latencies of its reads.
    pub(super) read_ns: Option<Histogram<u64>>,
}

impl Writer<'_> {
    /// Appends to the producer's partitions in turn until the run ends, then syncs them.
    pub(super) fn run(self) -> Result<Written, BenchError> {
        let sync = self.topic.lane.job.workload.sync;
        let source = &self.topic.source;
        let mut batches = self.earlier.clone();
        let (mut done, mut synced, mut last_sync) = (0, 0, Duration::ZERO);
        let mut reads = Reads::of(self.topic, self.producer);
        let mut queued = Vec::new();
        let durable = sync == SyncPolicy::EveryAppend;
        let commit_max = if durable { COMMIT_BYTES_MAX / source.largest() } else { 0 };
        let is_left_to_topics = matches!(sync, SyncPolicy::Interval(_)) && self.topics.syncs_at_intervals();
        let syncs_itself = !durable && !is_left_to_topics;

        while let Some(begin) = self.wait_for(done) {
            // One sync serves all batches that have queued.
            let count = self.overdue(done, self.start.elapsed()).take(commit_max).count().max(1) as u64;
            let turn = (done % batches.len() as u64) as usize;
            queued.clear();
            for number in done..done + count {
                let own = (number % batches.len() as u64) as usize;
                let (partition, range) = &mut batches[own];
                queued.push((*partition, range.end));
                range.end += 1;
            }

            let due = |nth| Some(self.start + self.due(done + nth)?);
            if count > 1 && batches.len() > 1 {
                self.topics.commit(self.lane, &queued, &due)?;
            } else {
                let (partition, first) = queued[0];
                self.topics.append_planned(
                    self.lane,
                    partition,
                    first..first + queued.len(),
                    durable,
                    &due,
                )?;
            }

            if syncs_itself && sync.is_due(done + count - synced, || self.start.elapsed() - last_sync) {
                let written = (synced..done + count).take(batches.len());
                self.sync(written.map(|number| batches[(number % batches.len() as u64) as usize].0))?;
                (synced, last_sync) = (done + count, self.start.elapsed());
            }
            let now = self.start.elapsed();
            let mut timeline = self.timeline.lock();
            for (number, &(_, index)) in (done..).zip(&queued) {
                let latency = now.saturating_sub(self.due(number).unwrap_or(begin));
                timeline.record(now, latency, source.get(index).len() as u64);
            }
            drop(timeline);
            done += count;

            if let Some(reads) = &mut reads {
                reads.catch_up(self.topics, self.lane, batches[turn].0, done, false)?;
            }
        }
        if let Some(reads) = &mut reads {
            reads.catch_up(self.topics, self.lane, batches[0].0, done, true)?;
        }

        self.record_backlog(done);
        // In a store that stays open, checkpoints move the durable records to their segments during the slices.
        let is_durable_already = durable && !self.is_last;
        if sync != SyncPolicy::Never && !is_durable_already {
            self.sync(batches.iter().map(|(partition, _)| *partition))?;
        }
        Ok(Written { batches, elapsed: self.start.elapsed(), read_ns: reads.map(|reads| reads.latency_ns) })
    }

    fn sync(&self, mut partitions: impl Iterator<Item = usize>) -> Result<(), BenchError> {
        partitions.try_for_each(|partition| self.topics.sync(self.lane, partition))
    }

    /// Returns the time at which this producer's batch `number` is due, if batches arrive at a fixed rate.
    pub(super) fn due(&self, number: u64) -> Option<Duration> {
        let Workload { producers, rate, .. } = self.topic.lane.job.workload;
        Some(Duration::from_secs_f64((number as f64 * producers as f64 + self.producer as f64) / rate?))
    }

    /// Returns the times of the batches from `next` on that are due at `now` and before the end of the run.
    fn overdue(&self, next: u64, now: Duration) -> impl Iterator<Item = Duration> {
        (next..).map_while(move |number| self.due(number).filter(|&due| due <= now && due < self.duration))
    }

    /// Waits until batch `number` is due and returns the current time, or `None` at the end of the run.
    fn wait_for(&self, number: u64) -> Option<Duration> {
        let (now, is_measured) = (self.start.elapsed(), self.lane == 0);
        let Some(due) = self.due(number) else {
            return (number == 0 || (now < self.duration && !(self.stopped)())).then_some(now);
        };
        // A measured producer appends at least one batch, however late it starts.
        let is_too_late = now >= self.duration + self.grace && (number > 0 || !is_measured);
        if due >= self.duration || is_too_late {
            return None;
        }
        while !(self.stopped)() {
            let now = self.start.elapsed();
            if now >= due {
                return Some(now);
            }
            let spins = is_measured && self.topic.lane.job.workload.producers == 1 && due - now < GRACE;
            wait_until(self.start + due.min(now + GRACE), if spins { SPIN } else { Duration::ZERO });
        }
        None
    }

    /// Records the time that unserved batches have waited, so that an overloaded candidate does not look fast.
    fn record_backlog(&self, next: u64) {
        if self.lane == 0 && !(self.stopped)() {
            let now = self.start.elapsed();
            let mut timeline = self.timeline.lock();
            for due in self.overdue(next, now) {
                timeline.record(now, now.saturating_sub(due), 0);
            }
        }
    }
}
