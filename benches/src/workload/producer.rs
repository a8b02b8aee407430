//! The loops that a producer thread runs.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures::executor::block_on;
use futures::stream::{FuturesUnordered, TryStreamExt};
use rustix::time::ClockId;

use super::partition::Partition;
use super::readers::Tail;
use super::source::Source;
use super::spec::SyncPolicy;
use super::threads::in_parallel;
use super::verify::Totals;
use crate::contest::cpu_time;
use crate::error::BenchError;
use crate::recorder::{DelayTrend, Delivery};

/// The time after the end of a run in which a measured producer may still append overdue batches.
pub(super) const GRACE: Duration = Duration::from_secs(1);
/// The most bytes that share a sync at a fixed rate. An overloaded producer can end its run only between two syncs.
pub(super) const COMMIT_BYTES_MAX: usize = 8 << 20;
/// Sleeps overshoot, so a lone producer spins for this long before a batch is due.
pub(super) const SPIN: Duration = Duration::from_micros(150);

/// The point at which a pass ends, whichever limit comes first.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limit {
    pub(super) time: Duration,
    pub(super) bytes: u64,
}

/// The result of one or more producers.
#[derive(Debug, Default)]
pub(super) struct Produced {
    pub(super) totals: Totals,
    pub(super) latencies: Vec<Duration>,
    pub(super) trend: DelayTrend,
    /// CPU time spent waiting for batches to be due.
    pub(super) pacing_cpu: Duration,
    /// The sum over all consumers.
    pub(super) delivery: Delivery,
}

impl Produced {
    pub(super) fn merge(&mut self, other: Produced) {
        self.totals.merge(other.totals);
        self.latencies.extend(other.latencies);
        self.trend.merge(other.trend);
        self.pacing_cpu += other.pacing_cpu;
        self.delivery.merge(other.delivery);
    }
}

/// One thread that appends to its partitions in turn.
#[derive(Clone)]
pub(super) struct Producer<'a> {
    pub(super) source: &'a Source,
    pub(super) partitions: Vec<&'a dyn Partition>,
    pub(super) tail: Option<&'a Tail>,
    pub(super) sync: SyncPolicy,
    pub(super) overlaps_syncs: bool,
    /// The number of the workload's producers that this thread stands for.
    pub(super) group: usize,
    pub(super) limit: Limit,
    /// The index of the next batch in `source`.
    pub(super) next: usize,
    pub(super) totals: Totals,
    pub(super) unsynced: usize,
}

impl Producer<'_> {
    /// Copies the next batch into a buffer of its own, as receiving a request would.
    fn next_batch(&mut self) -> BytesMut {
        let batch = self.source.get(self.next);
        self.next += 1;
        self.totals.add(batch);
        BytesMut::from(&batch[..])
    }

    fn append(&mut self, due: Option<Instant>) -> Result<(), BenchError> {
        let partition = self.partitions[self.next % self.partitions.len()];
        partition.append_planned(self.next_batch(), due)?;

        if let Some(tail) = self.tail {
            tail.publish(self.next);
        }
        self.unsynced += 1;
        Ok(())
    }

    /// Syncs the partitions written since the last sync. Without a sync policy, only waits for the writes.
    fn sync(&mut self) -> Result<(), BenchError> {
        let count = std::mem::take(&mut self.unsynced).min(self.partitions.len());
        let sync = |index: usize| {
            let partition = self.partitions[(self.next - count + index) % self.partitions.len()];
            if self.sync == SyncPolicy::Never { partition.drain() } else { partition.sync() }
        };
        if self.overlaps_syncs && count > 1 {
            in_parallel(count, sync).map(drop)
        } else {
            (0..count).try_for_each(sync)
        }
    }

    /// Syncs if the policy requires it. Returns `false` in the middle of a sync period, where a pass must not end.
    fn sync_if_due(&mut self, last_sync: &mut Instant) -> Result<bool, BenchError> {
        let due = self.sync.is_due(self.unsynced as u64, || last_sync.elapsed());
        if due {
            self.sync()?;
            *last_sync = Instant::now();
        }
        Ok(due || matches!(self.sync, SyncPolicy::Never | SyncPolicy::AtEnd))
    }

    fn is_done(&self, start: Instant, period_ended: bool) -> bool {
        self.totals.bytes >= self.limit.bytes || (period_ended && start.elapsed() >= self.limit.time)
    }

    /// Appends as fast as possible.
    pub(super) fn run(mut self, start: Instant) -> Result<Produced, BenchError> {
        let mut last_sync = start;
        let mut latencies = Vec::new();
        loop {
            let begin = (self.sync == SyncPolicy::EveryAppend).then(Instant::now);
            for _ in 0..self.group {
                self.append(None)?;
            }
            let period_ended = self.sync_if_due(&mut last_sync)?;
            if let Some(begin) = begin {
                latencies.push(last_sync - begin);
            }

            if self.is_done(start, period_ended) {
                self.sync()?;
                return Ok(Produced { totals: self.totals, latencies, ..Produced::default() });
            }
        }
    }

    /// Runs each producer of the group as a task that awaits the durability of its batch.
    pub(super) fn run_tasks(mut self, start: Instant) -> Result<Produced, BenchError> {
        self.limit.bytes /= self.group as u64;
        let task = async |mut producer: Self| loop {
            producer.partitions[0].append_durable(producer.next_batch()).await?;
            if producer.is_done(start, true) {
                return Ok::<_, BenchError>(producer.totals);
            }
        };
        let tasks: FuturesUnordered<_> = std::iter::repeat_n(self.clone(), self.group).map(task).collect();
        block_on(tasks.try_fold(Produced::default(), async |mut produced, totals| {
            produced.totals.merge(totals);
            Ok(produced)
        }))
    }

    /// Appends one batch per `interval`. Latency counts from the time a batch was due, so it includes queueing.
    pub(super) fn run_paced(
        mut self,
        start: Instant,
        interval: Duration,
        spin: bool,
    ) -> Result<Produced, BenchError> {
        let period = match self.sync {
            SyncPolicy::EveryBatches(count) => {
                interval.saturating_mul(count.get()).min(super::spec::MAX_SYNC_INTERVAL)
            }
            SyncPolicy::Interval(period) => period + 2 * interval,
            _ => Duration::ZERO,
        };
        let by_size = self.limit.bytes as f64 / self.source.mean_bytes() as f64;
        let count =
            self.limit.time.max(period).div_duration_f64(interval).min(by_size).ceil().max(1.0) as u32;
        let mut produced = Produced { latencies: Vec::with_capacity(count as usize), ..Produced::default() };
        let (mut done, mut last_sync) = (0, start);
        let commit_max = (COMMIT_BYTES_MAX / self.source.largest()) as u32;
        while done < count && (done == 0 || start.elapsed() < interval * count + GRACE) {
            produced.pacing_cpu +=
                wait_until(start + interval * done, if spin { SPIN } else { Duration::ZERO });
            // One sync serves all batches that have queued.
            let arrived = match self.sync {
                SyncPolicy::EveryAppend => (start.elapsed().div_duration_f64(interval) + 1.0) as u32,
                _ => 0,
            };
            let arrived = arrived.min(done + commit_max).clamp(done + 1, count);
            for index in done..arrived {
                self.append(Some(start + interval * index))?;
            }
            self.sync_if_due(&mut last_sync)?;
            let now = start.elapsed();
            for due in (done..arrived).map(|index| interval * index) {
                produced.latencies.push(now.saturating_sub(due));
                produced.trend.add(due, now.saturating_sub(due));
            }
            done = arrived;
        }

        // Unserved batches count with the time that they have waited, so that an overloaded candidate does not look fast.
        let now = start.elapsed();
        produced.latencies.extend((done..count).map(|index| now.saturating_sub(interval * index)));
        self.sync()?;
        Ok(Produced { totals: self.totals, ..produced })
    }
}

/// Waits until `due` and returns the CPU time that waiting used.
pub(super) fn wait_until(due: Instant, spin: Duration) -> Duration {
    let before = cpu_time(ClockId::ThreadCPUTime);
    if let Some(sleep) = due.checked_duration_since(Instant::now() + spin) {
        std::thread::sleep(sleep);
    }
    // Reading the CPU clock is a system call, so it must not follow the due time.
    let used = cpu_time(ClockId::ThreadCPUTime).saturating_sub(before);
    let spinning = due.saturating_duration_since(Instant::now());
    while Instant::now() < due {
        std::hint::spin_loop();
    }
    used + spinning
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use parking_lot::Mutex;

    use super::*;
    use crate::workload::Workload;
    use crate::workload::partition::Boundary;

    /// Records appends as `a` and syncs as `S`.
    #[derive(Default)]
    struct Recorder {
        calls: Mutex<String>,
        sync_time: Duration,
    }

    impl Partition for Recorder {
        fn append(&self, _: BytesMut) -> Result<(), BenchError> {
            self.calls.lock().push('a');
            Ok(())
        }
        fn sync(&self) -> Result<(), BenchError> {
            self.calls.lock().push('S');
            std::thread::sleep(self.sync_time);
            Ok(())
        }
        fn read(&self, _: &Source, _: usize, _: &mut Vec<u8>) -> Result<(), BenchError> {
            unreachable!("producers do not read")
        }
        fn send(&self, _: Boundary, _: u64, _: &TcpStream) -> Result<u64, BenchError> {
            unreachable!("producers do not send")
        }
        fn close(self: Box<Self>, _: bool) -> Result<(), BenchError> {
            unreachable!("producers do not close")
        }
    }

    fn producer<'a>(source: &'a Source, recorders: &'a [Recorder], sync: &str, batches: u64) -> Producer<'a> {
        Producer {
            source,
            partitions: recorders.iter().map(|recorder| recorder as &dyn Partition).collect(),
            tail: None,
            sync: sync.parse().unwrap(),
            overlaps_syncs: false,
            group: 1,
            limit: Limit { time: Duration::MAX, bytes: batches * source.mean_bytes() as u64 },
            next: 0,
            totals: Totals::default(),
            unsynced: 0,
        }
    }

    #[test]
    fn each_policy_syncs_the_partitions_that_were_written() {
        let source = Source::generate(&Workload::default()).unwrap();
        let cases = [
            ("never", ["aaa", "aa"]),
            ("end", ["aaaS", "aaS"]),
            ("always", ["aSaSaS", "aSaS"]),
            ("4", ["aaSaS", "aaS"]),
        ];
        for (sync, expected) in cases {
            let recorders = [Recorder::default(), Recorder::default()];
            producer(&source, &recorders, sync, 5).run(Instant::now()).unwrap();
            assert_eq!(recorders.map(|recorder| recorder.calls.into_inner()), expected, "{sync}");
        }
    }

    #[test]
    fn latency_includes_the_time_in_the_queue() {
        let source = Source::generate(&Workload::default()).unwrap();
        let slow = [Recorder { sync_time: Duration::from_millis(20), ..Recorder::default() }];
        let paced =
            producer(&source, &slow, "always", 50).run_paced(Instant::now(), Duration::from_millis(1), false);
        let latencies = paced.unwrap().latencies;
        assert_eq!(latencies.len(), 50);
        // A batch that arrives just after a sync starts waits for that sync and its own.
        assert!(latencies.into_iter().max().unwrap() >= Duration::from_millis(38));
    }
}
