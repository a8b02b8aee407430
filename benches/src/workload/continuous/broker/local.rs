//! A broker in this process: `kseg-log` or the bare loop on one backend.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::{slice, thread};

use kseg_io_backends::Backend;
use parking_lot::Mutex;

use super::run::{Broker, Observed, RETENTION_INTERVAL, Turn};
use super::served::Served;
use crate::device::DeviceMeter;
use crate::error::BenchError;
use crate::usage::Meter;
use crate::workload::broker::{Consumers, Lagging};
use crate::workload::continuous::load::Subject;
use crate::workload::continuous::recording::Recording;
use crate::workload::continuous::session::Appended;
use crate::workload::continuous::timeline::Timeline;
use crate::workload::continuous::topics::Topics;
use crate::workload::continuous::writer::Writer;
use crate::workload::continuous::{monitor, verify};
use crate::workload::producer::GRACE;
use crate::workload::threads::{Team, join, spawn};
use crate::workload::verify::Totals;

pub(super) struct Local {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) subject: Subject,
}

impl Broker for Local {
    fn backend(&self) -> &dyn Backend {
        &*self.backend
    }

    fn run(&self, turn: &Turn<'_>) -> Result<Observed, BenchError> {
        let served = Box::new(Served::open(&self.backend, self.subject, turn)?);
        let run = Run { served: &served, turn, team: Team::default() };
        let observed = run.with_retention();

        let closed = served.close();
        let observed = observed?;
        closed?;

        let appended: Appended =
            observed.recording.written[0].iter().flat_map(|written| written.batches.clone()).collect();
        verify::topic(&*self.backend, self.subject, &turn.topic, &appended)?;
        Ok(observed)
    }
}

/// The state that the threads of a turn share.
struct Run<'a> {
    served: &'a Served,
    turn: &'a Turn<'a>,
    team: Team,
}

impl Run<'_> {
    fn is_stopped(&self) -> bool {
        self.team.has_failed() || self.served.feed.has_lost_subscriber() || self.turn.is_stopped()
    }

    /// Fills the logs and measures, while another thread applies retention.
    fn with_retention(&self) -> Result<Observed, BenchError> {
        thread::scope(|scope| {
            let (running, ended) = mpsc::channel::<()>();
            let retention = spawn(scope, move || {
                while ended.recv_timeout(RETENTION_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    self.team.note(self.served.maintain())?;
                }
                Ok::<_, BenchError>(())
            })?;

            let observed = self.fill().and_then(|earlier| self.measure(&earlier));
            drop(running);
            join(retention)?;
            observed
        })
    }

    /// Appends to the partitions in turn until each has its starting size. Returns the batches of each producer.
    fn fill(&self) -> Result<Vec<Appended>, BenchError> {
        let Turn { topic, fill, .. } = self.turn;
        let producers = topic.lane.job.workload.producers;
        let mut appended: Vec<_> =
            (0..producers).map(|producer| topic.prefilled(producer, self.turn.duration())).collect();

        for round in 0..fill.iter().copied().max().unwrap_or(0) {
            if self.is_stopped() {
                return Err(BenchError::Stopped);
            }
            for partition in (0..fill.len()).filter(|&partition| round < fill[partition]) {
                let (own, range) = &mut appended[partition % producers][partition / producers];
                debug_assert_eq!(*own, partition, "the producers take the partitions in turn");

                self.served.append(0, partition, range.end..range.end + 1, false)?;
                range.end += 1;
            }
        }
        Ok(appended)
    }

    /// Runs the producers and the consumers, while this thread observes them.
    fn measure(&self, earlier: &[Appended]) -> Result<Observed, BenchError> {
        let Run { served, turn, .. } = *self;
        let Served { feed, partitions, .. } = served;
        let (topic, job) = (&turn.topic, &turn.topic.lane.job);
        let (ramp, duration) = (turn.ramp(), turn.duration());
        let filled_bytes = served.appended_bytes();
        let timeline = Mutex::new(Timeline::new(turn.schedule));
        let stopped = || self.is_stopped();
        let lagging =
            Lagging { feed, partitions, source: &topic.source, retention_bytes: topic.retention_bytes, ramp };

        let device = DeviceMeter::start(&turn.root);
        let meter = Meter::start();
        let (mut series, written, delivery, lagged) = thread::scope(|scope| {
            let consumers = Consumers::start(scope, feed, partitions, job.workload.consumers, ramp)?;
            let start = self.team.start();

            let start_writer = |(producer, earlier)| {
                let writer = Writer {
                    topics: served,
                    topic,
                    lane: 0,
                    producer,
                    earlier,
                    is_last: true,
                    timeline: &timeline,
                    start,
                    duration,
                    grace: GRACE,
                    stopped: &stopped,
                };
                self.team.spawn(scope, move |_| writer.run())
            };
            let writers = earlier.iter().enumerate().map(start_writer).collect::<Result<Vec<_>, _>>()?;

            let lagging = &lagging;
            let lag = move |_| lagging.run(&|| start.elapsed() >= duration || self.is_stopped());
            let lagged = job.has_lagging_consumer.then(|| self.team.spawn(scope, lag)).transpose()?;

            // Retention has its own timer, because the monitor reports only the rolls of the first partition.
            let (rolled, _) = mpsc::sync_channel(0);
            let series = monitor::observe(slice::from_ref(topic), turn.schedule, start, &rolled, &stopped);

            let written = writers.into_iter().map(join).collect::<Result<Vec<_>, _>>()?;
            let bytes = served.appended_bytes() - filled_bytes;
            let delivery = consumers.finish(Totals { bytes, ..Totals::default() })?;
            Ok::<_, BenchError>((series, written, delivery, lagged.map(join).transpose()?))
        })?;
        let mut usage = meter.stop();
        let device = device.stop();

        if let Some((figures, device_reads)) = lagged {
            series.lagging_consumer = Some(figures);
            usage.device_reads = usage.device_reads.map(|all| all.saturating_sub(device_reads));
        }
        let timelines = vec![timeline.into_inner()];
        Ok(Observed {
            recording: Recording {
                series,
                timelines,
                written: vec![written],
                delays: Vec::new(),
                usage,
                device,
            },
            delivery,
        })
    }
}
