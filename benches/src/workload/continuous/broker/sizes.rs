//! The segment size and the retention limit of a broker's load.
//!
//! Segments are as large as a short run allows. Small ones would overstate the cost of a roll, and their flushes would keep the
//! dirty data below the threshold of the kernel's writeback.

use std::time::Duration;

use crate::bench::{Bench, Scale};
use crate::workload::job::Job;

/// The minimum and the default of `segment.bytes`.
const MIN_SEGMENT: u64 = 1 << 20;
const MAX_SEGMENT: u64 = 1 << 30;
/// Coarse steps give most runs on one machine the same segments.
const SEGMENT_STEP: u64 = 8 << 20;
/// The limits for one segment of each partition together.
const MIN_CYCLE: u64 = 1 << 30;
const MAX_CYCLE: u64 = 16 << 30;
/// The most bytes that are written before a turn, per second of the turn.
const FILL_RATE: f64 = (1 << 30) as f64;
/// The unsent bytes of all partitions at which producers wait for a tailing consumer.
const BACKLOG_BYTES: u64 = 128 << 20;
/// The most space that a partition preallocates.
const PREALLOCATED_BYTES: u64 = 17 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sizes {
    partitions: u64,
    pub(super) segment_bytes: u64,
    /// The retention limit of each partition.
    pub(super) retention_bytes: u64,
}

/// The limits of a machine and a turn, in bytes.
#[derive(Clone, Copy)]
struct Room {
    memory: u64,
    disk: u64,
    fill: u64,
}

impl Sizes {
    pub(super) fn smallest(job: &Job) -> Sizes {
        let batches = 4 * job.largest_batch() as u64;
        Sizes {
            partitions: job.workload.partitions as u64,
            segment_bytes: MIN_SEGMENT.max(batches),
            retention_bytes: (MIN_SEGMENT / 8).max(batches),
        }
    }

    /// Returns the sizes for turns of `duration`. All partitions together retain at least `retained_bytes`, if there is room.
    pub(super) fn of(job: &Job, bench: &Bench, duration: Duration, retained_bytes: u64) -> Sizes {
        let smallest = Sizes::smallest(job);
        if bench.scale() == Scale::TINY {
            return smallest;
        }

        let free =
            rustix::fs::statvfs(bench.dir()).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        let fill = (FILL_RATE * duration.as_secs_f64()) as u64;
        smallest.grown(Room { memory: bench.memory_available, disk: free / 2, fill }, retained_bytes)
    }

    fn grown(self, room: Room, retained_bytes: u64) -> Sizes {
        // The active segments are half full on average, and by default the kernel's writeback starts at a tenth of the memory.
        let cycle = (room.memory / 5).clamp(MIN_CYCLE, MAX_CYCLE);
        let mut segment_bytes = (cycle / self.partitions).next_multiple_of(SEGMENT_STEP).min(MAX_SEGMENT);
        let mut retention_bytes =
            (retained_bytes / self.partitions).next_power_of_two().max(segment_bytes / 8);

        loop {
            let sizes = Sizes {
                segment_bytes: segment_bytes.max(self.segment_bytes),
                retention_bytes: retention_bytes.max(self.retention_bytes),
                ..self
            };
            if sizes == self || (sizes.disk_bytes() <= room.disk && sizes.stored_bytes() <= room.fill) {
                return sizes;
            }
            segment_bytes /= 2;
            retention_bytes /= 2;
        }
    }

    /// Returns the mean size of all partitions together.
    pub(super) fn stored_bytes(self) -> u64 {
        self.partitions * (self.retention_bytes + self.segment_bytes / 2)
    }

    /// Estimates the peak disk use. It allows for a segment of each partition that waits for its flush or its deletion.
    pub(super) fn disk_bytes(self) -> u64 {
        let preallocated = PREALLOCATED_BYTES.min(self.segment_bytes);
        self.stored_bytes() + self.partitions * (self.segment_bytes + preallocated)
    }

    /// Returns the unsent bytes of a partition at which its producers wait. Retention cannot reach them.
    pub(super) fn backlog_bytes(self) -> u64 {
        (BACKLOG_BYTES / self.partitions).min(self.retention_bytes / 2)
    }

    /// Returns the size of a partition at the start of a turn. The partitions then roll one after another, from the first on.
    pub(super) fn fill_bytes(self, partition: usize) -> u64 {
        let active = self.segment_bytes * (self.partitions - partition as u64) / (self.partitions + 1);
        let sealed = self.retention_bytes.saturating_sub(active).next_multiple_of(self.segment_bytes);
        sealed + active
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Workload;

    fn sizes(memory_gib: u64, disk_gib: u64, retained_gib: u64) -> Sizes {
        let smallest = Sizes::smallest(&Job::new(Workload { partitions: 100, ..Workload::default() }));
        smallest.grown(
            Room { memory: memory_gib << 30, disk: disk_gib << 30, fill: u64::MAX },
            retained_gib << 30,
        )
    }

    #[test]
    fn segments_follow_the_memory_and_shrink_to_fit_the_disk() {
        for (sizes, segment_mib, retention_kib) in [
            (sizes(22, 35, 0), 48, 6 << 10),
            (sizes(22, 35, 4), 48, 64 << 10),
            (sizes(2, 35, 4), 16, 64 << 10),
            (sizes(2, 3, 4), 4, 16 << 10),
            (sizes(2, 0, 4), 1, 128),
        ] {
            assert_eq!(
                (sizes.segment_bytes >> 20, sizes.retention_bytes >> 10),
                (segment_mib, retention_kib)
            );
        }
    }

    #[test]
    fn filled_partitions_are_spread_over_the_cycle_of_a_segment() {
        for sizes in [sizes(22, 35, 0), sizes(2, 35, 4)] {
            let Sizes { segment_bytes, retention_bytes, .. } = sizes;
            let filled: Vec<_> = (0..100).map(|partition| sizes.fill_bytes(partition)).collect();

            assert!(
                filled.iter().all(|bytes| (retention_bytes..retention_bytes + segment_bytes).contains(bytes))
            );
            assert!(filled.is_sorted_by(|a, b| a % segment_bytes > b % segment_bytes));
        }
    }
}
