//! The raw measurements of a continuous run, and the series, windows and samples that follow from them.

use super::load::Topic;
use super::timeline::{Period, Schedule, Tally, Timeline};
use super::writer::Written;
use crate::contest::{Latency, Slice, Unit};
use crate::device::DeviceWork;
use crate::recorder::{Recorder, per_gib};
use crate::series::{Point, Series};
use crate::usage::Usage;
use crate::workload::source::record_count;

/// The raw measurements of a run. Timelines and results are indexed by lane.
pub(super) struct Recording {
    pub(super) series: Series,
    pub(super) timelines: Vec<Timeline>,
    pub(super) written: Vec<Vec<Written>>,
    /// The delays of each tailing consumer.
    pub(super) delays: Vec<Tally>,
    pub(super) usage: Usage,
    pub(super) device: DeviceWork,
}

impl Recording {
    /// Adds the run to `recorder`, and returns one slice for each window.
    pub(super) fn summarise(
        mut self,
        layout: &[Topic],
        schedule: Schedule,
        recorder: &mut Recorder,
    ) -> Vec<Slice> {
        let topic = &layout[0];
        self.timelines.iter_mut().for_each(Timeline::finish);
        let elapsed = self.elapsed_seconds(schedule);
        self.complete_series(layout, schedule, elapsed);
        let slices = self.slices(topic, schedule, elapsed);

        let steps = || self.timelines.iter().flat_map(|timeline| &timeline.steps);
        let bytes: u64 = steps().map(|step| step.bytes).sum();
        let batches = if topic.lane.job.has_consumers() && layout.len() == 1 {
            steps().map(|step| step.batches).sum()
        } else {
            // The neighbours' bytes count as batches of the measured size.
            bytes / topic.source.largest() as u64
        };
        let cpu = Vec::from_iter(self.windows(schedule).filter_map(cpu_seconds_per_gib));
        recorder.record_usage(units(topic, batches, bytes), bytes, &cpu, self.usage);
        recorder.record_device(bytes, self.device);

        if topic.lane.job.unit() != Unit::Records {
            recorder.record_appends(self.timelines[0].measured.latency_ns.clone());
        }
        self.series.delivery_p99_us = self.delays.iter().map(|one| one.percentile_us(99.0)).reduce(f64::max);
        for delays in self.delays {
            recorder.record_delays(Some(delays.latency_ns));
        }
        recorder.series.push(self.series);
        slices
    }

    /// Returns the length of the run, including the final sync of the measured writers.
    fn elapsed_seconds(&self, schedule: Schedule) -> f64 {
        let elapsed = self.written[0].iter().map(|written| written.elapsed);
        elapsed.fold(schedule.after(schedule.steps), Ord::max).as_secs_f64()
    }

    fn windows(&self, schedule: Schedule) -> impl Iterator<Item = &[Point]> {
        self.series.points[schedule.ramp_steps..].chunks(schedule.window_steps)
    }

    /// Adds the throughput and the latencies to the monitor's series.
    fn complete_series(&mut self, layout: &[Topic], schedule: Schedule, elapsed: f64) {
        let Recording { series, timelines, .. } = self;
        let (measured, neighbours) = (&timelines[0], &timelines[1..]);
        let (step, duration) = (schedule.step.as_secs_f64(), schedule.after(schedule.steps).as_secs_f64());
        for (index, point) in series.points.iter_mut().enumerate() {
            let Period { bytes, latency, .. } = measured.steps[index];
            point.bytes_per_second = bytes as f64 / step;
            point.neighbour_bytes_per_second =
                neighbours.iter().map(|n| n.steps[index].bytes).sum::<u64>() as f64 / step;
            (point.p50_us, point.p99_us) = latency.map(|latency| (latency.p50_us, latency.p99_us)).unzip();
            point.max_us = latency.map(|latency| latency.max_us);
        }

        series.bytes_per_second = measured.steps.iter().map(|step| step.bytes).sum::<u64>() as f64 / elapsed;
        (series.p99_us, series.max_us) = (measured.measured.percentile_us(99.0), measured.measured.max_us());
        let shares = neighbours.iter().zip(&layout[1..]).filter_map(|(timeline, topic)| {
            let batches: u64 = timeline.steps.iter().map(|step| step.batches).sum();
            Some((batches as f64 / (topic.lane.job.workload.rate? * duration)).min(1.0))
        });
        series.neighbour_share = shares.reduce(f64::min);
    }

    fn slices(&self, topic: &Topic, schedule: Schedule, elapsed: f64) -> Vec<Slice> {
        let windows = self.timelines[0].windows.iter().zip(self.windows(schedule));
        let windows = Vec::from_iter(windows);
        let step = schedule.step.as_secs_f64();
        let length = schedule.after(schedule.window_steps).as_secs_f64();
        // Every window pays its share of the final sync. The median would ignore it in the last one alone.
        let share = (elapsed - schedule.after(schedule.steps).as_secs_f64()) / windows.len() as f64;
        // In a window without a completed append, the next one has waited for at least that long.
        let stalled = Latency { p50_us: length * 1e6, p99_us: length * 1e6, max_us: length * 1e6 };

        let slice = |(window, points): (&Period, &[Point])| Slice {
            units: units(topic, window.batches, window.bytes),
            seconds: length + share,
            cpu_seconds: (points.iter().map(|point| point.cpu_cores).sum::<f64>() * step).max(1e-6),
            latency: (topic.lane.job.unit() == Unit::Arrivals).then(|| window.latency.unwrap_or(stalled)),
        };
        windows.into_iter().map(slice).collect()
    }
}

/// Returns an amount of appends in the unit of the topic's workload.
fn units(topic: &Topic, batches: u64, bytes: u64) -> u64 {
    let source = &topic.source;
    match topic.lane.job.unit() {
        Unit::Bytes => bytes,
        Unit::Records => {
            let records: u64 =
                (0..source.len()).map(|index| u64::from(record_count(source.get(index)))).sum();
            batches * records / source.len() as u64
        }
        Unit::Appends | Unit::Arrivals | Unit::Lookups => batches,
    }
}

fn cpu_seconds_per_gib(points: &[Point]) -> Option<f64> {
    let cpu: f64 = points.iter().map(|point| point.cpu_cores).sum();
    let bytes: f64 =
        points.iter().map(|point| point.bytes_per_second + point.neighbour_bytes_per_second).sum();
    (bytes > 0.0).then(|| per_gib(cpu, bytes))
}
