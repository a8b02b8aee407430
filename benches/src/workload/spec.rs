//! The description of an append workload.

use std::fmt;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use kseg_format::Codec;
use kseg_io_backends::internal::units::parse_duration;

use crate::bench::check_rate;
use crate::error::BenchError;

pub(super) const MAX_BATCH_BYTES: usize = 16 << 20;
const MAX_CONSUMERS: usize = 64;
pub(super) const MAX_SYNC_INTERVAL: Duration = Duration::from_secs(10);

/// A description of an append workload. Start from [`Workload::default`] and set the fields that differ.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    /// The size of a record's value. Default: 1 KiB.
    pub(crate) record_bytes: usize,
    /// The size of a batch before compression, at most 16 MiB. Default: 16 KiB.
    pub(crate) batch_bytes: usize,
    /// The number of producer threads, at most 4,096. Default: 1.
    pub(crate) producers: usize,
    /// The number of partitions that the producers are spread over, at most 4,096. Default: 1.
    pub(crate) partitions: usize,
    /// The compression of the batches. They are compressed before measuring. Default: none.
    pub(crate) codec: Codec,
    /// When producers sync. Default: [`SyncPolicy::AtEnd`].
    pub(crate) sync: SyncPolicy,
    /// Batches per second over all producers. If set, the workload measures latency instead of throughput.
    pub(crate) rate: Option<f64>,
    /// A partition directory to take the batches from. If set, the sizes and the codec are not used.
    pub(crate) replay: Option<PathBuf>,
    /// The percentage of a producer's operations that read one random record, at most 99. Default: 0.
    ///
    /// The other operations each append a batch. A workload with reads always runs through a store.
    pub(crate) read_percent: usize,
    /// The number of reads that a producer starts together, at most 1,024. Default: 1, which is a blocking read.
    pub(crate) read_depth: usize,
    /// Whether the records are evicted from the page cache, so that most reads reach the device. Needs reads. Default: `false`.
    pub(crate) evicts: bool,
    /// The number of consumers, at most 64. Each follows all partitions, those of logs through a loopback socket. Default: 0.
    pub(crate) consumers: usize,
    /// Whether a reader replays the backlog of another topic from the disk. Default: `false`.
    pub(crate) has_catch_up: bool,
    /// Whether it runs through a store, even if nothing in it needs one. Default: `false`.
    pub(crate) wants_store: bool,
}

impl Default for Workload {
    fn default() -> Workload {
        Workload {
            record_bytes: 1 << 10,
            batch_bytes: 16 << 10,
            producers: 1,
            partitions: 1,
            codec: Codec::None,
            sync: SyncPolicy::AtEnd,
            rate: None,
            replay: None,
            read_percent: 0,
            read_depth: 1,
            evicts: false,
            consumers: 0,
            has_catch_up: false,
            wants_store: false,
        }
    }
}

impl Workload {
    pub(crate) fn uses_store(&self) -> bool {
        self.wants_store || self.has_catch_up || self.read_percent > 0
    }

    pub(super) fn validate(&self) -> Result<(), BenchError> {
        let ranges = [
            ("the batch size in bytes", self.batch_bytes, MAX_BATCH_BYTES),
            ("the record size in bytes, which the batch size limits,", self.record_bytes, self.batch_bytes),
            ("the number of producers", self.producers, 4096),
            ("the number of partitions", self.partitions, 4096),
            ("the read depth", self.read_depth, 1024),
        ];
        for (what, value, max) in ranges {
            if !(1..=max).contains(&value) {
                return Err(BenchError::Asked(format!("{what} must be between 1 and {max}, not {value}")));
            }
        }
        if self.read_percent > 99 {
            let message = format!("the share of reads must be between 0 and 99 %, not {}", self.read_percent);
            return Err(BenchError::Asked(message));
        }
        if self.evicts && self.read_percent == 0 {
            return Err(BenchError::Asked("eviction needs a share of reads above 0 %".to_owned()));
        }
        if self.consumers > MAX_CONSUMERS {
            let message = format!(
                "the number of consumers must be between 0 and {MAX_CONSUMERS}, not {}",
                self.consumers
            );
            return Err(BenchError::Asked(message));
        }
        if self.read_depth > 1 && self.read_percent == 0 {
            return Err(BenchError::Asked("a read depth needs a share of reads above 0 %".to_owned()));
        }
        if let SyncPolicy::Interval(interval) = self.sync
            && !(Duration::from_millis(1)..=MAX_SYNC_INTERVAL).contains(&interval)
        {
            let message = format!("the sync interval must be between 1ms and 10s, not {interval:?}");
            return Err(BenchError::Asked(message));
        }
        self.rate.map_or(Ok(()), check_rate)
    }
}

/// Parses a whole number, in which `k` stands for 1,000.
pub(crate) fn parse_count(text: &str) -> Option<usize> {
    let text = text.trim();
    let Some(thousands) = text.strip_suffix(['k', 'K']) else { return text.parse().ok() };
    let count: f64 = format!("{}e3", thousands.trim_end()).parse().ok()?;
    (count >= 0.0 && count.fract() == 0.0).then_some(count as usize)
}

/// The point at which a producer makes its appends durable.
///
/// Parses from `never`, `end`, `always`, a batch count such as `100` or `1k`, or an interval such as `10ms` or `1s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncPolicy {
    /// No sync. The clock stops when the kernel has completed every write.
    Never,
    /// One sync after the last append, included in the time.
    AtEnd,
    /// Each batch is durable before its producer appends the next.
    EveryAppend,
    /// Each producer syncs after this many of its batches.
    EveryBatches(NonZeroU32),
    /// Each producer syncs when this much time has passed since its last sync.
    Interval(Duration),
}

impl SyncPolicy {
    /// Returns whether a producer with `unsynced` batches must sync. Only an interval reads the time `since_sync`.
    #[inline]
    pub(super) fn is_due(self, unsynced: u64, since_sync: impl FnOnce() -> Duration) -> bool {
        match self {
            SyncPolicy::Never | SyncPolicy::AtEnd => false,
            SyncPolicy::EveryAppend => true,
            SyncPolicy::EveryBatches(count) => unsynced >= count.get().into(),
            SyncPolicy::Interval(interval) => since_sync() >= interval,
        }
    }
}

impl FromStr for SyncPolicy {
    type Err = BenchError;

    fn from_str(text: &str) -> Result<SyncPolicy, BenchError> {
        let word = text.trim().to_ascii_lowercase();
        let batches = parse_count(&word).and_then(|count| NonZeroU32::new(count.try_into().ok()?));
        let policy = match word.as_str() {
            "never" => Some(SyncPolicy::Never),
            "end" => Some(SyncPolicy::AtEnd),
            "always" | "1" => Some(SyncPolicy::EveryAppend),
            "0" => None,
            _ => batches
                .map(SyncPolicy::EveryBatches)
                .or_else(|| parse_duration(text).ok().map(SyncPolicy::Interval)),
        };
        policy.ok_or_else(|| {
            BenchError::Asked(format!(
                "unknown sync policy {text:?}; use never, end, always, a batch count (100) or an interval (10ms)"
            ))
        })
    }
}

impl fmt::Display for SyncPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SyncPolicy::Never => f.write_str("never"),
            SyncPolicy::AtEnd => f.write_str("end"),
            SyncPolicy::EveryAppend => f.write_str("always"),
            SyncPolicy::EveryBatches(count) => write!(f, "{count}"),
            SyncPolicy::Interval(interval) => write!(f, "{}ms", interval.as_micros() as f64 / 1e3),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_policies_parse_and_print() {
        for (text, printed) in
            [("Never", "never"), ("end", "end"), ("1", "always"), ("7k", "7000"), ("2 s", "2000ms")]
        {
            assert_eq!(text.parse::<SyncPolicy>().unwrap().to_string(), printed);
        }
        for text in ["", "0", "-1", "ms", "sometimes"] {
            assert!(text.parse::<SyncPolicy>().is_err(), "{text}");
        }
    }

    #[test]
    fn values_out_of_range_are_named() {
        let base = Workload::default;
        let cases = [
            (Workload { producers: 0, ..base() }, "producers"),
            (Workload { read_percent: 100, ..base() }, "share of reads"),
            (Workload { read_depth: 0, ..base() }, "read depth"),
            (Workload { evicts: true, ..base() }, "eviction"),
            (Workload { record_bytes: 1 << 20, ..base() }, "record size"),
            (Workload { rate: Some(f64::NAN), ..base() }, "rate"),
            (Workload { sync: SyncPolicy::Interval(Duration::ZERO), ..base() }, "interval"),
            (Workload { batch_bytes: 16 << 20, producers: 100, ..base() }, "1 GiB"),
        ];
        for (workload, word) in cases {
            let error = workload.scenario("custom").err().expect("an invalid workload").to_string();
            assert!(error.contains(word), "{error}");
        }
    }
}
