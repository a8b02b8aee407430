//! The disk, the configuration and the load that a seed selects.
//!
//! The choices are:
//!
//! - Disk: The appender of each backend, and the time of a sync. Reads and writes share one queue, which is at least ten times as fast as
//!   the writers.
//! - Size of the disk: The bound on disk use, or the bound without `file.delete.delay.ms`, because a lack of space ends that delay. The disk
//!   also has the space that writers leave for compaction.
//! - Topics: Retention by size or age, compaction with and without retention, and a queue that deletes its records.
//! - Configuration: Rates, the sizes of records, segments and the journal, the dirty ratio, `flush.ms`, the delay of deleted files and the
//!   intervals of checks.
//! - Long work: One compaction or the removal of one topic takes a minute, as for a much larger topic.
//! - Clock: The wall clock is set back by half an hour during the load, unless a topic has retention by age.
//! - Full disk: The process continues, closes or is killed. Another process may take the last blocks. The program deletes records or a
//!   topic.
//! - New files on the full disk: They are free, need 190 KiB of free blocks as on XFS, or find no inode. An append that is refused for lack of
//!   them needs an [excuse](crate::excuses).
//! - Other topics on the full disk: One is unused, was being created at the kill, or is deleted and waits for its delay. A `LogDir` is a
//!   replica or has none, and may commit atomically.
//! - Burst: A writer offers twice the size of the disk at once, to a compacted topic or to one whose retention is close to its cap. A round
//!   may take a minute, and the process may restart.

use std::path::{Path, PathBuf};
use std::time::Duration;

use fastrand::Rng;
use kseg_store::StoreBuilder;

use crate::run::ROOT;

pub(super) const KIB: u64 = 1 << 10;
pub(super) const MIB: u64 = 1 << 20;
/// The time for which the writers run.
pub(super) const LOAD_TIME: Duration = Duration::from_secs(150);
/// The time that a long compaction or removal takes.
pub(super) const LONG_TIME: Duration = Duration::from_secs(60);
/// The most bytes that a key, the record's framing and the header of its batch add to a value.
const RECORD_OVERHEAD: u64 = 100;
/// The topic whose compaction can be long.
pub(super) const TABLE: &str = "table";
/// The topic that is deleted during the load.
pub(super) const OLD: &str = "old";

/// The disk has one write of a file in flight, so the tiny chunks of the other drivers would each wait for its whole queue.
const BACKENDS: [&str; 6] =
    [StoreBuilder::DEFAULT_BACKEND, "std", "mmap", "uring", "std+direct", "uring+direct"];

/// The interface that the program uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Api {
    Store,
    Dir,
    Log,
}

/// Background work that takes [`LONG_TIME`], as it would for a much larger topic. It leaves the disk to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LongWork {
    Compaction,
    Removal,
}

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) api: Api,
    pub(super) backend: &'static str,
    /// The bytes per second that the disk reads or writes.
    pub(super) speed: u64,
    pub(super) sync_time: Duration,
    /// Whether the disk has no room for deleted files during their delay.
    pub(super) is_tight: bool,
    /// The time between two checks for retention and compaction.
    pub(super) interval: Duration,
    /// The time between two checkpoints of a data directory.
    pub(super) checkpoint_interval: Duration,
    /// `file.delete.delay.ms`, which a store ignores.
    pub(super) delete_delay: Duration,
    pub(super) journal_bytes: u64,
    /// Whether the program awaits its calls.
    pub(super) is_async: bool,
    pub(super) long_work: Option<LongWork>,
    /// The time from which the long work can start, and at which [`OLD`] is deleted.
    pub(super) long_work_start: Duration,
    pub(super) topics: Vec<Topic>,
}

/// A topic with one partition, and its writer.
#[derive(Clone, Debug, Default)]
pub(super) struct Topic {
    pub(super) name: &'static str,
    pub(super) segment_bytes: u64,
    pub(super) index_bytes: u64,
    pub(super) retention_bytes: Option<u64>,
    pub(super) retention_time: Option<Duration>,
    /// A store's cap.
    pub(super) max_bytes: Option<u64>,
    /// The number of keys, if the topic is compacted.
    pub(super) keys: Option<u64>,
    pub(super) dirty_ratio: f64,
    /// The number of records that the program keeps, if it deletes the others itself.
    pub(super) backlog: Option<u64>,
    /// `flush.ms`. Without it, the writer waits for a sync.
    pub(super) flush_interval: Option<Duration>,
    pub(super) value_bytes: u64,
    /// The writer appends `burst` records in each `period`.
    pub(super) burst: u64,
    pub(super) period: Duration,
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

fn pick_millis(rng: &mut Rng, choices: &[u64]) -> Duration {
    Duration::from_millis(pick(rng, choices))
}

impl Plan {
    pub(super) fn new(api: Api, seed: u64) -> Plan {
        let rng = &mut Rng::with_seed(seed);

        let mut names = vec!["sized", "aged", "queue", "expiring-table", TABLE];
        rng.shuffle(&mut names);
        names.truncate(if api == Api::Log { 1 } else { rng.usize(1..=2) });

        let long_work = pick(rng, &[None, Some(LongWork::Compaction), Some(LongWork::Removal)]);
        let long_work = long_work.filter(|_| api != Api::Log);
        match long_work {
            Some(LongWork::Compaction) if !names.contains(&TABLE) => names.push(TABLE),
            Some(LongWork::Removal) => names.push(OLD),
            _ => {}
        }
        let topics = Vec::from_iter(names.into_iter().map(|name| Topic::new(rng, api, name)));

        // The journal, zeros and compaction move each byte up to six times.
        let load: u64 = topics.iter().map(Topic::rate).sum();
        let speed = (load * rng.u64(10..40)).max(MIB);

        Plan {
            seed,
            api,
            backend: pick(rng, &BACKENDS),
            speed,
            sync_time: Duration::from_micros(pick(rng, &[100, 1000, 5000])),
            is_tight: rng.u8(..4) == 0,
            interval: pick_millis(rng, &[500, 2000, 10_000]),
            checkpoint_interval: pick_millis(rng, &[5000, 20_000]),
            delete_delay: pick_millis(rng, &[0, 100, 5000, 60_000]),
            journal_bytes: pick(rng, &[0, 256 * KIB, 128 * MIB]),
            is_async: rng.bool(),
            long_work,
            long_work_start: Duration::from_secs(rng.u64(10..60)),
            topics,
        }
    }

    /// Returns the time between two compactions of a standalone log. A round copies the live data, so the program writes as much first.
    pub(super) fn compaction_period(&self, topic: &Topic) -> Duration {
        self.interval.max(Duration::from_secs(topic.live_bytes() / topic.rate()))
    }
}

impl Topic {
    fn new(rng: &mut Rng, api: Api, name: &'static str) -> Topic {
        let period = pick_millis(rng, &[500, 1000, 3000]);
        let burst = rng.u64(1..=3);
        let rate = if name == OLD { 4 * KIB } else { rng.u64(12 * KIB..40 * KIB) };
        let value_bytes = rate * period.as_millis() as u64 / 1000 / burst;

        let segment_sizes: &[u64] =
            if api == Api::Store { &[MIB, 1024 * MIB] } else { &[128 * KIB, 256 * KIB, MIB] };
        let is_aged = matches!(name, "aged" | "expiring-table");
        let is_compacted = matches!(name, "expiring-table" | TABLE);

        Topic {
            name,
            segment_bytes: pick(rng, segment_sizes),
            index_bytes: pick(rng, &[16 * KIB, 16 * KIB, 16 * KIB, 10 * MIB]),
            retention_bytes: (name == "sized").then(|| rng.u64(64 * KIB..512 * KIB)),
            retention_time: is_aged.then(|| Duration::from_secs(rng.u64(2..20))),
            max_bytes: None,
            keys: is_compacted.then(|| rng.u64(32 * KIB..384 * KIB).div_ceil(value_bytes)),
            dirty_ratio: pick(rng, &[0.3, 0.5, 0.5, 0.7]),
            backlog: (name == "queue").then(|| rng.u64(..8)),
            flush_interval: (rng.u8(..3) == 0).then(|| pick_millis(rng, &[200, 4000])),
            value_bytes,
            burst,
            period,
        }
    }

    pub(super) fn dir(&self) -> PathBuf {
        Path::new(ROOT).join(format!("{}-0", self.name))
    }

    /// Returns the most bytes that a record takes in a segment.
    pub(super) fn record_bytes(&self) -> u64 {
        self.value_bytes + RECORD_OVERHEAD
    }

    /// Returns the most bytes per second that the writer adds to the segments.
    pub(super) fn rate(&self) -> u64 {
        (self.record_bytes() * self.burst * 1000).div_ceil(self.period.as_millis() as u64)
    }

    /// Returns the size of the latest records of all keys.
    pub(super) fn live_bytes(&self) -> u64 {
        self.keys.unwrap_or(0) * self.record_bytes()
    }

    /// Returns the topic's configuration in Kafka's keys.
    pub(super) fn settings(&self, plan: &Plan) -> Vec<(&'static str, String)> {
        let limit = |limit: Option<u128>| limit.map_or("-1".to_owned(), |limit| limit.to_string());
        let policy = match (self.keys, self.retention_time) {
            (None, _) => "delete",
            (Some(_), None) => "compact",
            (Some(_), Some(_)) => "compact,delete",
        };
        let segment_key = if self.segment_bytes < MIB { "internal.segment.bytes" } else { "segment.bytes" };

        let mut settings = vec![
            (segment_key, self.segment_bytes.to_string()),
            ("cleanup.policy", policy.to_owned()),
            ("retention.bytes", limit(self.retention_bytes.map(u128::from))),
            ("retention.ms", limit(self.retention_time.map(|time| time.as_millis()))),
            ("min.cleanable.dirty.ratio", self.dirty_ratio.to_string()),
            ("file.delete.delay.ms", plan.delete_delay.as_millis().to_string()),
            ("segment.index.bytes", self.index_bytes.to_string()),
        ];
        settings.extend(self.flush_interval.map(|time| ("flush.ms", time.as_millis().to_string())));
        settings
    }
}
