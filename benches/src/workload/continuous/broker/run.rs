//! Runs the turns of one candidate, and summarises them in the same way for every kind of broker.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kseg_io_backends::Backend;

use super::load::BrokerLoad;
use super::sizes::Sizes;
use crate::bench::Bench;
use crate::contest::{Slice, Work};
use crate::error::BenchError;
use crate::recorder::{Delivery, Recorder};
use crate::workload::continuous::load::{Lane, Topic};
use crate::workload::continuous::recording::Recording;
use crate::workload::continuous::timeline::Schedule;
use crate::workload::folder::with_folder;
use crate::workload::job::Job;

/// The time between two applications of retention to all partitions.
pub(super) const RETENTION_INTERVAL: Duration = Duration::from_millis(100);
/// The length of each run of a broker's own warm-up.
const WARM_UP_RUN: Duration = Duration::from_secs(3);

/// An implementation of the logs, the producers and the senders.
pub(super) trait Broker {
    /// Returns the backend that can read and remove its files.
    fn backend(&self) -> &dyn Backend;

    /// Returns the time for which it must run before it has its full speed.
    fn warm_up(&self) -> Duration {
        Duration::ZERO
    }

    /// Creates and fills the logs, runs the turn, and verifies the retained files.
    fn run(&self, turn: &Turn<'_>) -> Result<Observed, BenchError>;
}

/// One run on new logs.
pub(super) struct Turn<'a> {
    pub(super) root: PathBuf,
    pub(super) topic: Topic,
    pub(super) schedule: Schedule,
    /// The number of batches that each partition gets before the clock starts.
    pub(super) fill: Vec<usize>,
    pub(super) backlog_bytes: u64,
    stop: &'a AtomicBool,
}

impl Turn<'_> {
    pub(super) fn is_stopped(&self) -> bool {
        // Relaxed: the flag publishes no other data.
        self.stop.load(Ordering::Relaxed)
    }

    pub(super) fn ramp(&self) -> Duration {
        self.schedule.after(self.schedule.ramp_steps)
    }

    pub(super) fn duration(&self) -> Duration {
        self.schedule.after(self.schedule.steps)
    }
}

/// The raw measurements of a turn. The device reads exclude those of a lagging consumer.
pub(super) struct Observed {
    pub(super) recording: Recording,
    /// The sum over the tailing consumers.
    pub(super) delivery: Delivery,
}

pub(super) struct Steady {
    load: BrokerLoad,
    broker: Box<dyn Broker>,
    dir: PathBuf,
    is_soak: bool,
    stop: Arc<AtomicBool>,
    recorder: Recorder,
}

impl Steady {
    pub(super) fn new(load: BrokerLoad, broker: Box<dyn Broker>, bench: &Bench) -> Steady {
        Steady {
            load,
            broker,
            dir: bench.dir().to_owned(),
            is_soak: bench.soak.is_some(),
            stop: Arc::clone(&bench.stop),
            recorder: Recorder::default(),
        }
    }

    /// Runs one turn and returns its windows. A turn with a ramp starts on filled logs.
    fn run(&mut self, job: Job, sizes: Sizes, schedule: Schedule) -> Result<Vec<Slice>, BenchError> {
        let root = self.dir.join("broker");
        let partitions = 0..job.workload.partitions;
        let source = job.source()?;

        let fill_bytes = |partition| if schedule.ramp_steps > 0 { sizes.fill_bytes(partition) } else { 0 };
        let fill = partitions
            .clone()
            .map(|partition| fill_bytes(partition) as usize / source.mean_bytes())
            .collect();
        let topic = Topic {
            lane: Lane::of(job),
            name: "topic".to_owned(),
            dirs: partitions.map(|partition| root.join(format!("topic-{partition}"))).collect(),
            segment_bytes: sizes.segment_bytes,
            retention_bytes: sizes.retention_bytes,
            source,
        };
        let turn =
            Turn { root, topic, schedule, fill, backlog_bytes: sizes.backlog_bytes(), stop: &self.stop };

        let observed = with_folder(self.broker.backend().names(), &turn.root, || self.broker.run(&turn));
        if turn.is_stopped() {
            return Err(BenchError::Stopped);
        }

        let Observed { mut recording, delivery } = observed?;
        let has_appended = recording.timelines[0].has_bytes();
        self.recorder.record_delivery(delivery, recording.usage.device_reads.filter(|_| has_appended));

        // The growth of the page cache says nothing about logs that were already full.
        recording.usage.page_cache = None;
        Ok(recording.summarise(std::slice::from_ref(&turn.topic), schedule, &mut self.recorder))
    }
}

impl Work for Steady {
    /// Warms up the broker, and returns the hash of the batches.
    fn check(&mut self) -> Result<u64, BenchError> {
        let start = Instant::now();
        while start.elapsed() < self.broker.warm_up() {
            self.slice(WARM_UP_RUN)?;
        }

        Ok(self.load.job.source()?.hash())
    }

    /// Runs a warm-up or a trial of a bare loop, on small and empty logs. Its final sync keeps a trial from timing only the page cache.
    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut job = self.load.job.clone();
        job.has_lagging_consumer = false;

        let sizes = Sizes::smallest(&job);
        Ok(self.run(job, sizes, Schedule::slice(at_least))?[0])
    }

    fn windows(&mut self, at_least: Duration) -> Result<Vec<Slice>, BenchError> {
        let mut schedule = Schedule::soak(at_least);
        if !self.is_soak {
            schedule.window_steps = schedule.steps - schedule.ramp_steps;
        }
        self.run(self.load.steady_job(), self.load.sizes, schedule)
    }

    fn take_samples(&mut self) -> Recorder {
        std::mem::take(&mut self.recorder)
    }
}
