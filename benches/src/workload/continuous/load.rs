//! The description of a continuous workload.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::timeline::Schedule;
use crate::bench::{Bench, STREAM_RATE};
use crate::error::BenchError;
use crate::scenario::SYNCS_PER_ROLL;
use crate::workload::job::Job;
use crate::workload::source::Source;
use crate::workload::spec::{SyncPolicy, Workload};

/// The default and the minimum of `segment.bytes`.
const MAX_SEGMENT: u64 = 1 << 30;
const MIN_SEGMENT: u64 = 1 << 20;
/// The bytes per second assumed for sizing the segments of writers without a fixed rate.
const UNPACED_RATE: f64 = (400 << 20) as f64;
/// The number of segments that a short run fills, so that it includes rolls and a deletion.
const SEGMENTS_PER_RUN: f64 = 6.5;
/// The time between the rolls of a default slice on a fast disk.
const ROLL_INTERVAL: Duration = Duration::from_millis(150);
/// The retention limit in segments. With a lower one, a store would make its segments smaller.
const RETAINED_SEGMENTS: u64 = 4;
/// The most space that a partition preallocates.
const PREALLOCATED_BYTES: u64 = 17 << 20;
/// The default limit of a store's journal.
const JOURNAL_BYTES: u64 = 128 << 20;
/// The largest backlog of a consumer that catches up, or of a workload that evicts.
pub(super) const BACKLOG_BYTES: u64 = 48 << 20;
/// The bytes that a workload that evicts writes beforehand, per second of its run.
const PREFILL_RATE: f64 = (1 << 30) as f64;
/// The number of distinct keys in a compacted topic.
pub(super) const KEYS: u64 = 100_000;

/// The layer that the writers call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// `kseg_log::Log`, which takes encoded batches.
    Log,
    /// `kseg_store::Store` with its default options, which takes records.
    Store,
    /// Plain segment files, which take encoded batches.
    Bare,
    /// Plain segment files behind a plain journal.
    BareJournaled,
}

/// The consumer of a topic with one producer and one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// Receives the records as they arrive.
    Tailing,
    /// Takes the place of the producer. It reads a backlog from the disk again and again.
    CatchingUp,
}

/// One topic and its writers.
#[derive(Clone, Debug)]
pub(crate) struct Lane {
    pub(super) job: Job,
    /// Whether the topic is compacted. Requires a store, one producer and one partition.
    pub(crate) compacted: bool,
    /// Whether every partition has the default segment size, however short the run.
    pub(crate) default_segments: bool,
    pub(crate) reader: Option<Reader>,
    /// Whether its rate is given for [`STREAM_RATE`], and changes with the stream rate of the runner.
    pub(super) is_scaled: bool,
}

impl Lane {
    pub(crate) fn of(job: Job) -> Lane {
        Lane { job, compacted: false, default_segments: false, reader: None, is_scaled: false }
    }

    /// Returns a topic whose consumer replays 1 KiB records from the disk.
    pub(crate) fn catching_up() -> Lane {
        let job = Job::new(Workload { batch_bytes: 64 << 10, ..Workload::default() });
        Lane { reader: Some(Reader::CatchingUp), default_segments: true, ..Lane::of(job) }
    }

    pub(super) fn catches_up(&self) -> bool {
        self.reader == Some(Reader::CatchingUp)
    }

    pub(crate) fn scaled(self) -> Lane {
        Lane { is_scaled: true, ..self }
    }

    fn bytes_per_second(&self) -> Option<f64> {
        self.job.workload.rate.map(|rate| rate * self.job.largest_batch() as f64)
    }

    /// Returns the segment size for a run of `duration`. The partitions share one default segment's worth of space.
    fn segment_bytes(&self, load: &Load, duration: Duration) -> u64 {
        if self.default_segments || self.compacted || self.job.workload.evicts {
            return MAX_SEGMENT;
        }
        let lifetime = duration.div_f64(SEGMENTS_PER_RUN).max(load.roll_interval);
        let bytes = self.bytes_per_second().unwrap_or(load.unpaced_rate) * lifetime.as_secs_f64();
        let share = (bytes as u64).min(MAX_SEGMENT) / self.job.workload.partitions as u64;
        share.max(MIN_SEGMENT).max(4 * self.job.largest_batch() as u64)
    }
}

/// The measured writers and their neighbours.
#[derive(Clone, Debug)]
pub(crate) struct Load {
    pub(super) subject: Subject,
    /// The first lane is measured.
    pub(super) lanes: Vec<Lane>,
    /// The part of the run for which segments are sized.
    sized_for: f64,
    /// Whether a candidate keeps its topics between slices.
    pub(super) stays_open: bool,
    /// Whether the bare loop has a journal and all partitions, and each slice starts with new files.
    pub(super) has_journal_reference: bool,
    /// Whether the syncs of an interval policy run on a thread of their own. A store has one, and so its bare loop gets one.
    pub(super) has_sync_thread: bool,
    /// The shortest time between two rolls of topics that stay open.
    roll_interval: Duration,
    /// The expected bytes per second of writers without a fixed rate.
    unpaced_rate: f64,
}

impl Load {
    pub(crate) fn new(subject: Subject, measured: Lane) -> Load {
        Load {
            subject,
            lanes: vec![measured],
            sized_for: 1.0,
            stays_open: false,
            has_journal_reference: false,
            has_sync_thread: false,
            roll_interval: Duration::ZERO,
            unpaced_rate: UNPACED_RATE,
        }
    }

    /// Adds a reader, or writers that have a fixed rate. Their latency is not measured.
    pub(crate) fn next_to(mut self, neighbour: Lane) -> Load {
        self.lanes.push(neighbour);
        self
    }

    /// Compares durable appends with a loop that also writes them twice and syncs every partition.
    pub(crate) fn against_a_journal(self) -> Load {
        assert!(self.lanes.len() == 1 && self.lanes[0].job.is_durable(), "the loop has one durable topic");
        Load { has_journal_reference: true, ..self }
    }

    /// Returns the same writes for the bare loop, which does not compact.
    pub(super) fn bare(&self) -> Load {
        if self.has_journal_reference {
            return Load { subject: Subject::BareJournaled, ..self.clone() };
        }

        let mut load =
            Load { subject: Subject::Bare, has_sync_thread: self.subject == Subject::Store, ..self.clone() };
        for lane in &mut load.lanes {
            lane.compacted = false;
            // Like a store's journal, one file takes the durable appends of all partitions.
            if self.subject == Subject::Store && lane.job.is_durable() {
                lane.job.workload.partitions = 1;
            }
        }
        load
    }

    /// Applies the arrival rate of `bench` to the measured writers, and its stream rate to the scaled ones.
    pub(super) fn at_rate_of(&self, bench: &Bench) -> Load {
        let mut load = self.clone();
        load.lanes[0].job = load.lanes[0].job.at_rate_of(bench);
        for lane in load.lanes.iter_mut().filter(|lane| lane.is_scaled) {
            lane.job.workload.rate =
                lane.job.workload.rate.map(|rate| rate / STREAM_RATE * bench.stream_rate);
        }
        load
    }

    /// Keeps the topics open between the slices of `bench` if the workload allows that, and sizes segments for its disk.
    pub(in crate::workload) fn in_steady_state(&self, bench: &Bench) -> Load {
        let needs_new_files = self.lanes[0].job.has_reads() || self.lanes[0].catches_up();
        // Unsynced data would be written during the slice of another candidate.
        let leaves_writeback = self.lanes[0].job.workload.sync == SyncPolicy::Never;
        // Likewise, a store that stays open would finish its checkpoints between its slices.
        let is_one_stretch = bench.soak.is_some() || self.has_journal_reference;
        if is_one_stretch || leaves_writeback || needs_new_files {
            return self.clone();
        }

        Load {
            stays_open: true,
            roll_interval: (bench.slice / 2).min(ROLL_INTERVAL).max(bench.sync_time * SYNCS_PER_ROLL),
            unpaced_rate: bench.write_rate.unwrap_or(UNPACED_RATE).min(UNPACED_RATE),
            ..self.clone()
        }
    }

    /// Sizes segments so that rolls and retention already occur within this fraction of the run.
    pub(crate) fn cycling_within(self, fraction: f64) -> Load {
        Load { sized_for: fraction, ..self }
    }

    pub(super) fn summary(&self) -> String {
        let lanes = self.lanes.iter().map(|lane| {
            let rate =
                lane.bytes_per_second().map(|rate| rate / f64::from(1 << 20)).filter(|&mib| mib >= 1.0);
            let rate = rate.map_or_else(String::new, |mib| format!(" ({mib:.0} MiB/s)"));
            let tailed = match lane.reader {
                Some(Reader::CatchingUp) => {
                    return "a consumer that reads 1 KiB records from the disk".to_owned();
                }
                Some(Reader::Tailing) => " with a tailing consumer",
                None => "",
            };
            format!(
                "{}{rate}{}{tailed}",
                lane.job.describe(),
                if lane.compacted { ", compacted" } else { "" }
            )
        });
        let subject = if self.subject == Subject::Store { "Store" } else { "Log" };
        let mut text =
            format!("{subject} with rolls and retention: {}", Vec::from_iter(lanes).join("; next to "));

        if self.subject == Subject::Store && self.lanes[0].job.replay.is_some() {
            let codec = self.lanes[0].job.codec().name();
            text +=
                &format!("; only the values and keys are replayed, in new batches with the codec {codec}");
        }
        text
    }

    pub(crate) fn describe(&self, bench: &Bench) -> String {
        self.summary() + &bench.soak.map_or_else(String::new, |soak| format!("; soak of {soak:?}"))
    }

    /// Estimates the peak disk use: the retained segments, the active one, and two that wait for their deletion.
    pub(crate) fn disk_bytes(&self, duration: Duration) -> u64 {
        let lane_bytes = |lane: &Lane| {
            if lane.catches_up() {
                return BACKLOG_BYTES + PREALLOCATED_BYTES;
            }
            let partitions = lane.job.workload.partitions as u64;
            let prefilled = if lane.job.workload.evicts { BACKLOG_BYTES } else { 0 };
            let volume = lane.job.volume(duration) + prefilled;
            let segments =
                volume.min((RETAINED_SEGMENTS + 3) * lane.segment_bytes(self, duration) * partitions);
            let preallocated = PREALLOCATED_BYTES * partitions;
            if !lane.job.is_durable() {
                return segments + preallocated;
            }

            // Small commits are also written to the journal, and preallocate little.
            let journal = volume.min(JOURNAL_BYTES);
            segments + journal + preallocated.min(PREALLOCATED_BYTES + segments + MIN_SEGMENT * partitions)
        };
        self.lanes.iter().map(lane_bytes).sum()
    }

    /// Returns the topics of a run in `root`.
    pub(super) fn layout(&self, root: &Path, schedule: Schedule) -> Result<Vec<Topic>, BenchError> {
        // A window without a roll would hide its stall, so a segment lasts at most 85 % of a window.
        let longest = schedule.after(schedule.window_steps).mul_f64(0.85 * SEGMENTS_PER_RUN);
        let duration = schedule.after(schedule.steps).min(longest);
        let topics = self.lanes.iter().enumerate().map(|(index, lane)| {
            let name = format!("topic{index}");
            let dirs = (0..lane.job.workload.partitions).map(|n| root.join(format!("{name}-{n}"))).collect();
            let segment_bytes = lane.segment_bytes(self, duration.mul_f64(self.sized_for));
            let retention_bytes = RETAINED_SEGMENTS * segment_bytes;
            Ok(Topic {
                lane: lane.clone(),
                name,
                dirs,
                segment_bytes,
                retention_bytes,
                source: lane.job.source()?,
            })
        });
        topics.collect()
    }
}

/// A lane as one run lays it out.
pub(super) struct Topic {
    pub(super) lane: Lane,
    pub(super) name: String,
    pub(super) dirs: Vec<PathBuf>,
    pub(super) segment_bytes: u64,
    /// The retention limit of each partition.
    pub(super) retention_bytes: u64,
    pub(super) source: Source,
}

impl Topic {
    /// Returns each partition of a producer, with the batches that it gets before a run. The producer continues after them.
    pub(super) fn prefilled(&self, producer: usize, duration: Duration) -> Vec<(usize, Range<usize>)> {
        let Workload { producers, partitions, evicts, .. } = self.lane.job.workload;
        let bytes =
            if evicts { BACKLOG_BYTES.min((PREFILL_RATE * duration.as_secs_f64()) as u64) } else { 0 };
        let count = bytes as usize / self.source.mean_bytes() / producers.max(partitions);

        let batches = |partition| {
            let first = self.first_batch(producer, partition);
            (partition, first..first + count)
        };
        (producer % partitions..partitions).step_by(producers).map(batches).collect()
    }

    /// Returns the index in the source at which a producer starts in a partition.
    ///
    /// Durable partitions start at different batches, or a journal would get the same one many times in a row.
    pub(super) fn first_batch(&self, producer: usize, partition: usize) -> usize {
        let Workload { producers, partitions, .. } = self.lane.job.workload;
        let (index, count) = if self.lane.job.is_durable() && partitions > producers {
            (partition, partitions)
        } else {
            (producer, producers)
        };
        index * (self.source.len() / count).max(1)
    }
}
