//! The workloads and their targets.

use std::time::Duration;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Workload {
    /// One thread appends single records without syncing.
    Buffered { batch_bytes: usize },
    /// Each producer waits until its record is durable before it appends the next.
    Durable { producers: u64 },
    /// Whole passes over a cached log, with checksums verified.
    Scan,
}

pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    pub(crate) workload: Workload,
    pub(crate) value_len: usize,
    /// The minimum ratio of the store's rate to each other candidate's.
    pub(crate) target: f64,
    /// The default time per candidate and round.
    pub(crate) time: Duration,
}

pub(crate) const ROWS: &[Row] = &[
    Row {
        name: "buffered-100b",
        about: "One thread appends single 100-byte records, which are written in 64 KiB batches without a sync.",
        workload: Workload::Buffered { batch_bytes: 64 << 10 },
        value_len: 100,
        target: 0.7,
        time: Duration::from_millis(40),
    },
    Row {
        name: "durable-100b",
        about: "1,000 tasks each await one durable 100-byte record at a time, compared with a single writer.",
        workload: Workload::Durable { producers: 1000 },
        value_len: 100,
        target: 100.0,
        time: Duration::from_millis(150),
    },
    Row {
        name: "scan-100b",
        about: "One thread reads a cached log of 100-byte records and verifies the checksums.",
        workload: Workload::Scan,
        value_len: 100,
        target: 0.9,
        time: Duration::from_millis(80),
    },
];
