//! The workloads and their targets.
//!
//! To add a row, extend this module. The store's own rows compare buffered appends with `BatchWriter` loops, 1,000 tokio tasks with one
//! blocking writer, a scan with loops over `pread` or a mapping, and `uring` with `std` on 50 partitions.
//!
//! In `steady-500`, one thread appends at a fixed rate for 60 s, and another waits in order. It needs a disk whose rate of syncs is not
//! throttled.

use std::time::Duration;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Workload {
    /// Each thread passes `batch` records per call.
    Append { threads: u64, batch: u64, ack: Ack },
    /// Verified reads of random records from a cached log with `batch` records per batch, or with the batches of a store for 0.
    Get { batch: u64 },
    /// Verified passes over each candidate's own cached log.
    Replay,
    /// Opening and verifying a cached log that was not closed.
    Recover,
    /// Opening a cached log after a kill, with the default options. kseg has synced all but its last MiB, and compares only that with the device.
    Reopen,
    /// One thread appends single records without syncing.
    Buffered { batch_bytes: usize },
    /// Each task waits until its record is durable before it appends the next.
    Durable { producers: u64 },
    /// One durable task per partition.
    Partitions(u32),
    /// Verified passes over one cached log that all candidates share.
    Scan,
    /// Durable appends to the partitions of one topic, for long enough to include checkpoints.
    Spread { partitions: u32, producers: Producers },
}

/// The source of the records in [`Workload::Spread`].
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Producers {
    /// One thread appends this many records to the partitions in turn, then waits for all of them.
    FanOut(u64),
    /// Each of this many threads waits for one record at a time.
    Threads(u64),
    /// Each of this many tokio tasks waits for one record at a time.
    Tasks(u64),
    /// This many records are due per second, whether or not earlier ones are durable.
    Paced(u64),
}

/// A separately published group of rows.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Section {
    Logs,
    Partitions,
    Steady,
}

impl Section {
    /// Returns the default number of rounds.
    pub(crate) fn rounds(self) -> u16 {
        match self {
            Self::Logs => 12,
            Self::Partitions => 6,
            Self::Steady => 1,
        }
    }
}

impl Workload {
    /// Random reads of records that were appended with default settings.
    pub(crate) const LOOKUP: Workload = Workload::Get { batch: 0 };

    pub(crate) fn section(self) -> Section {
        match self {
            Self::Spread { producers: Producers::Paced(_), .. } => Section::Steady,
            Self::Spread { .. } => Section::Partitions,
            _ => Section::Logs,
        }
    }

    pub(crate) fn reads(self) -> bool {
        matches!(self, Self::Get { .. } | Self::Replay | Self::Recover | Self::Reopen | Self::Scan)
    }

    pub(crate) fn recovers(self) -> bool {
        matches!(self, Self::Recover | Self::Reopen)
    }

    /// Returns whether other logs run this workload.
    pub(crate) fn has_peers(self) -> bool {
        matches!(self, Self::Append { .. } | Self::Get { .. } | Self::Replay | Self::Recover | Self::Reopen)
    }

    /// Returns the number of records per append call in a workload with peers.
    pub(crate) fn batch(self) -> u64 {
        match self {
            Self::Append { batch, .. } | Self::Get { batch } => batch.max(1),
            _ => 16,
        }
    }

    pub(crate) fn ack(self) -> Ack {
        if let Self::Append { ack, .. } = self { ack } else { Ack::Written }
    }
}

/// The minimum guarantee when an append call returns.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Ack {
    /// The record's place in the log is fixed. It is written before the clock stops.
    Ordered,
    /// The record is in the page cache.
    Written,
    /// The record is on disk.
    Synced,
}

/// The minimum ratio of the subject's rate to another candidate's.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    None,
    /// Compared with the fastest peer, or with the fastest reference in a row without peers.
    Best(f64),
    /// Compared with the named candidate.
    Named(f64, &'static str),
    /// Like `Best`, but also met with half the CPU time per record.
    BestOrHalfCpu(f64),
    /// The maximum ratio of the subject's p99 to that of [`ONE_PARTITION`].
    Latency(f64),
}

pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) workload: Workload,
    pub(crate) value_len: usize,
    /// The candidate that the target applies to.
    pub(crate) subject: &'static str,
    pub(crate) target: Target,
    /// The default time per candidate and round.
    pub(crate) time: Duration,
}

pub(crate) const STORE: &str = "store";
pub(crate) const STORE_URING: &str = "store-uring";
/// The row's subject without a journal. It runs only if `--candidates` names it.
pub(crate) const NO_JOURNAL: &str = "store-no-journal";
pub(crate) const ONE_PARTITION: &str = "store-1";
/// kseg-log without the store.
pub(crate) const LOG: &str = "kseg-log";
pub(crate) const PREAD: &str = "pread-crc";

#[rustfmt::skip]
pub(crate) fn all() -> Vec<Row> {
    use {Ack::*, Producers::*, Target::*, Workload::*};
    let append = |threads, batch, ack| Append { threads, batch, ack };
    let spread = |partitions, producers| Spread { partitions, producers };
    let row = |name, about, workload, value_len, subject, target, ms| {
        Row { name, about, workload, value_len, subject, target, time: Duration::from_millis(ms) }
    };
    vec![
        row("durable-1",     "Durable 4 KiB appends, 1 thread",          append(1, 1, Synced),    4096, STORE, Best(1.0), 200),
        row("durable-64",    "Durable 4 KiB appends, 64 threads",        append(64, 1, Synced),   4096, STORE, Best(2.0), 150),
        row("append-16k",    "Unsynced batches of 16 x 1 KiB",           append(1, 16, Written),  1024, LOG,   Best(1.0), 30),
        row("append-128k",   "Unsynced batches of 128 x 1 KiB",          append(1, 128, Written), 1024, LOG,   None, 30),
        row("append-100b",   "One 100-byte record per write",            append(1, 1, Written),   100,  LOG,   Best(0.9), 30),
        row("two-threads",   "1 KiB appends, 2 threads (store and seglog buffer in memory)", append(2, 1, Ordered),   1024, STORE, Best(2.0), 40),
        row("get-1",         "Random 1 KiB reads, 1 record per batch",   Get { batch: 1 },        1024, STORE, Best(0.9), 30),
        row("get-16",        "Random 1 KiB reads, 16 records per batch", Get { batch: 16 },       1024, STORE, Named(0.8, PREAD), 30),
        row("scan-1k",       "Scan of 1 KiB records",                    Replay,                  1024, STORE, None, 40),
        row("recover",       "Crash recovery of 1 KiB records",          Recover,                 1024, LOG,   None, 0),
        row("reopen",        "Opening after a kill, 1 KiB records",      Reopen,                  1024, LOG,   None, 0),
        row("partitions-50", "Durable 4 KiB appends, 50 partitions",     Partitions(50),          4096, STORE_URING, BestOrHalfCpu(1.5), 250),
        row("buffered-100b", "Buffered 100-byte appends",       Buffered { batch_bytes: 64 << 10 }, 100, STORE, Best(0.7), 40),
        row("durable-100b",  "Durable 100-byte appends, 1,000 tasks against 1 writer", Durable { producers: 1000 }, 100, STORE, Best(100.0), 150),
        row("scan-100b",     "Scan of 100-byte records",                 Scan,                    100,  STORE, Best(0.9), 80),
        row("single-1",      "1 thread, 256 bytes, 1 partition",         spread(1, Threads(1)),    256, STORE, Best(1.0), 5000),
        row("fan-out-1",     "500 x 256 bytes per wait, 1 partition",    spread(1, FanOut(500)),   256, STORE, Best(1.0), 5000),
        row("fan-out-50",    "500 x 256 bytes per wait, 50 partitions",  spread(50, FanOut(500)),  256, STORE, Best(0.7), 5000),
        row("fan-out-500",   "500 x 256 bytes per wait, 500 partitions", spread(500, FanOut(500)), 256, STORE, Best(0.45), 5000),
        row("threads-1",     "64 threads, 256 bytes, 1 partition",       spread(1, Threads(64)),   256, STORE, Best(2.0), 5000),
        row("threads-50",    "64 threads, 256 bytes, 50 partitions",     spread(50, Threads(64)),  256, STORE, Best(1.7), 5000),
        row("threads-500",   "64 threads, 256 bytes, 500 partitions",    spread(500, Threads(64)), 256, STORE, Best(1.4), 5000),
        row("tasks-500",     "1,000 tasks, 256 bytes, 500 partitions",   spread(500, Tasks(1000)), 256, STORE, None, 5000),
        row("fan-out-4k",    "500 x 4 KiB per wait, 50 partitions",      spread(50, FanOut(500)),  4096, STORE, None, 5000),
        row("fan-out-128k",  "50 x 128 KiB per wait, 50 partitions",     spread(50, FanOut(50)),   128 << 10, STORE, None, 5000),
        row("steady-500",    "20,000 durable 256-byte records per second, 500 partitions", spread(500, Paced(20_000)), 256, STORE, Latency(5.0), 60_000),
    ]
}
