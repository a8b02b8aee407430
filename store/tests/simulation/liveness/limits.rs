//! The limits of space and time that follow from a plan.
//!
//! A *check* is the interval at which the program looks for background work, and a *round* is one compaction of a log. Each time limit has
//! a margin of one second plus the time that the disk needs for 2 MiB. The rules are:
//!
//! - `DiskUse`, `Errors`: Each partition stays within its bound, and no call fails.
//! - `Latency`: An append, a deletion of records and a save of a position wait for no background work.
//! - `Retention`: A segment that is due leaves its log within one check. Only a round of the same log may delay that.
//! - `Removal`: A deleted file is gone after `file.delete.delay.ms`, and in a store after one check.
//! - `Compaction`: A log above its dirty ratio is compacted within one check, one round of each other log and two of its own. A lack of
//!   inodes delays it by at most two checks after its end.
//! - `Flush`: A record survives a power loss after `flush.ms`.
//! - `Checkpoint`: The checkpoint file of recovery points covers a durable record within that file's interval. In a store, the limit is a
//!   minute plus six checks.
//! - `FullDisk`: The log opens, reads and deletes. It takes appends within one check, whatever the delay of deleted files. It refuses none
//!   while a deleted folder waits. After a burst, cleanup makes room without a deletion. Any other refusal needs an
//!   [excuse](crate::excuses).

use std::time::Duration;

use super::plan::{Api, KIB, LOAD_TIME, LONG_TIME, LongWork, MIB, OLD, Plan, Topic};

/// The space that a partition takes for zeros, the first preallocation, the active indexes and small files.
const PARTITION_BYTES: u64 = 512 * KIB;
/// The space of a store's reserve, positions and shared files.
const SHARED_BYTES: u64 = 2 * MIB;
/// The space that writers leave for the files of a compaction and for tombstones, in addition to the copy of a segment.
const COMPACTION_BYTES: u64 = 384 * KIB;
/// The time after which a store's journalled records are synced in their segments.
const JOURNAL_TIME: Duration = Duration::from_secs(60);
/// A store writes its checkpoints in one of this many checks.
const CHECKS_PER_CHECKPOINT: u32 = 6;

fn written(topic: &Topic, time: Duration) -> u64 {
    (topic.rate() as f64 * time.as_secs_f64()) as u64
}

/// # Time
impl Plan {
    /// Returns the time that any call or short task may take: its syncs, and the buffers that are ahead of it in the disk's queue.
    pub(super) fn slack(&self) -> Duration {
        Duration::from_secs(1) + self.transfer_time(2 * MIB)
    }

    pub(super) fn transfer_time(&self, bytes: u64) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.speed as f64)
    }

    fn time_of(&self, work: LongWork) -> Duration {
        if self.long_work == Some(work) { LONG_TIME } else { Duration::ZERO }
    }

    /// Returns the time after its acknowledgement by which a record is durable.
    pub(super) fn flush_time(&self, topic: &Topic) -> Duration {
        topic.flush_interval.map_or(Duration::ZERO, |interval| interval + self.slack())
    }

    /// Returns the time between two checks for work. A standalone log's program also compacts between them.
    fn check_time(&self, topic: &Topic) -> Duration {
        match self.api {
            // Only a flush commits the records of a standalone log.
            Api::Log => self.interval + self.slack() + self.flush_time(topic),
            Api::Store | Api::Dir => self.interval + self.slack(),
        }
    }

    /// Returns the time by which an expired segment has left its log. Only a compaction of the same log may delay that.
    pub(super) fn retention_time(&self, topic: &Topic) -> Duration {
        self.check_time(topic) + self.round_time(topic)
    }

    /// Returns the time that the disk needs for a round: two reads and a write of the log, at half of its speed.
    fn round_time(&self, topic: &Topic) -> Duration {
        if topic.keys.is_none() {
            return Duration::ZERO;
        }

        let backlog = written(topic, self.interval + self.time_of(LongWork::Compaction));
        self.transfer_time(2 * 3 * (self.compacted_bytes(topic) + topic.segment_bytes.min(MIB) + backlog))
    }

    /// Returns the time by which a log that has become dirty enough is compacted. It may wait for one round of each other log.
    pub(super) fn compaction_time(&self, topic: &Topic) -> Duration {
        let wait = if self.api == Api::Log { self.compaction_period(topic) } else { Duration::ZERO };
        let rounds: Duration = self.topics.iter().map(|topic| self.round_time(topic)).sum();

        wait + self.check_time(topic) + rounds + self.round_time(topic) + self.time_of(LongWork::Compaction)
    }

    /// Returns the time for which a deleted file stays on purpose. A store removes it in its next check.
    fn delay(&self) -> Duration {
        if self.api == Api::Store { Duration::ZERO } else { self.delete_delay }
    }

    /// Returns the time after its rename by which a file of `topic` is removed.
    pub(super) fn removal_time(&self, topic: &Topic) -> Duration {
        let check = if self.api == Api::Store { self.interval } else { Duration::ZERO };
        let own_work = if topic.name == OLD { LONG_TIME } else { Duration::ZERO };

        self.delay() + check + self.slack() + own_work
    }

    /// Returns the time after its acknowledgement by which the checkpoint of recovery points covers a record.
    pub(super) fn checkpoint_time(&self, topic: &Topic) -> Duration {
        let period = match self.api {
            Api::Store => JOURNAL_TIME + self.check_time(topic) * CHECKS_PER_CHECKPOINT,
            Api::Dir | Api::Log => self.checkpoint_interval + self.slack(),
        };
        self.flush_time(topic) + period
    }

    /// Returns the time after the load in which every task becomes due and ends.
    pub(super) fn idle_time(&self) -> Duration {
        let needed = |topic: &Topic| {
            let expiry = topic.retention_time.unwrap_or_default() + self.retention_time(topic);
            let cleanup = expiry.max(self.compaction_time(topic)) + self.removal_time(topic);
            cleanup.max(self.checkpoint_time(topic))
        };
        self.topics.iter().map(needed).max().unwrap_or_default() + self.slack()
    }
}

/// # Space
impl Plan {
    /// Returns the size of the sealed segments above which a compaction is due.
    pub(super) fn compacted_bytes(&self, topic: &Topic) -> u64 {
        // The program of a standalone log compacts at any ratio.
        let ratio = if self.api == Api::Log { 0.0 } else { topic.dirty_ratio };
        (topic.live_bytes() as f64 / (1.0 - ratio)) as u64
    }

    /// Returns the size of the records that the configuration keeps.
    fn kept_bytes(&self, topic: &Topic) -> u64 {
        match topic {
            Topic { keys: Some(_), .. } => self.compacted_bytes(topic),
            Topic { retention_bytes: Some(bytes), .. } => *bytes,
            Topic { retention_time: Some(time), .. } => written(topic, *time),
            Topic { backlog: Some(records), .. } => records * topic.record_bytes(),
            _ => written(topic, LOAD_TIME),
        }
    }

    /// Returns the size of the largest segment. A store's checks roll earlier than `segment.bytes`.
    fn segment_bytes(&self, topic: &Topic) -> u64 {
        if self.api != Api::Store {
            return topic.segment_bytes;
        }

        let kept = self.kept_bytes(topic);
        let has_retention = topic.retention_bytes.is_some() || topic.retention_time.is_some();
        let rolled = if has_retention && topic.keys.is_none() { kept / 4 } else { kept + MIB };
        topic.segment_bytes.min(rolled + written(topic, self.lag(topic)))
    }

    /// Returns the time from the moment at which cleanup is due to its end. The writer can be ahead by one period.
    fn lag(&self, topic: &Topic) -> Duration {
        let cleanup =
            if topic.keys.is_some() { self.compaction_time(topic) } else { self.retention_time(topic) };
        cleanup + topic.period
    }

    /// Returns the most space that the folder of `topic` may take.
    pub(super) fn partition_bytes(&self, topic: &Topic) -> u64 {
        let turnover = self.segment_bytes(topic) + written(topic, self.lag(topic) + self.delay());
        let records = self.kept_bytes(topic) + turnover + self.copied_bytes(topic, turnover);

        // Indexes take up to 20 bytes for each KiB, and each file of a segment ends in a partial block.
        records + records / 20 + self.segment_bytes(topic) / 4 + PARTITION_BYTES
    }

    /// Returns the size of the copies that compaction makes before the replaced files are removed.
    fn copied_bytes(&self, topic: &Topic, turnover: u64) -> u64 {
        let live = topic.live_bytes();
        if live == 0 || self.delay().is_zero() {
            return live;
        }

        match self.api {
            Api::Log => {
                live * (1 + self.delay().div_duration_f64(self.compaction_period(topic)).ceil() as u64)
            }
            // Each further round has at least the dirty ratio of new bytes.
            Api::Store | Api::Dir => live + (turnover as f64 / topic.dirty_ratio) as u64,
        }
    }

    /// Returns the space that writers leave for the compaction of `topic`.
    fn reserved_bytes(&self, topic: &Topic) -> u64 {
        if topic.keys.is_none() {
            return 0;
        }

        let segment = self.segment_bytes(topic);
        segment + segment / 16 + COMPACTION_BYTES
    }

    /// Returns the most space that the writers of a data directory leave for compaction.
    pub(super) fn compaction_space(&self) -> u64 {
        self.topics.iter().map(|topic| self.reserved_bytes(topic)).max().unwrap_or(0)
    }

    /// Returns the size of the disk, which is the most space that all files may take.
    pub(super) fn disk_bytes(&self) -> u64 {
        // A lack of space ends the delay of deleted files.
        if self.is_tight {
            return Plan { is_tight: false, delete_delay: Duration::ZERO, ..self.clone() }.disk_bytes();
        }

        let partitions: u64 = self.topics.iter().map(|topic| self.partition_bytes(topic)).sum();
        if self.api != Api::Store {
            // The bound of a compacted partition already includes one copy of its live records.
            let beyond_copy = |topic: &Topic| self.reserved_bytes(topic).saturating_sub(topic.live_bytes());
            let reserved = self.topics.iter().map(beyond_copy).max().unwrap_or(0);
            return partitions + reserved + 64 * KIB;
        }

        // The journal takes at most an eighth of the disk.
        let others = partitions + SHARED_BYTES;
        others + self.journal_bytes.min(others / 7)
    }
}
