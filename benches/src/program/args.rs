//! Command-line flags.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use kseg_format::Codec;
use kseg_io_backends::internal::units::{parse_duration, parse_size};

use crate::bench::check_rate;
use crate::contest::Plan;
use crate::program::Result;
use crate::program::quantity::{Rate, RateList, count, mib_per_second, percent, rate, rate_list, seconds};
use crate::workload::{SyncPolicy, Workload};

const DEFAULT: Plan = Plan { rounds: 12, slice: Duration::from_millis(50) };
const QUICK: Plan = Plan { rounds: 6, slice: Duration::from_millis(15) };
const FULL: Plan = Plan { rounds: 15, slice: Duration::from_millis(200) };
const TINY: Plan = Plan { rounds: 2, slice: Duration::from_millis(2) };
/// The plans of `--design` and of `--rates`: by default, with `--quick` and with `--full`.
const DESIGN: [Plan; 3] = [plan(12, 400), plan(6, 200), plan(24, 1000)];
const RATES: [Plan; 3] = [plan(3, 1000), plan(1, 1000), plan(5, 3000)];
const DEFAULT_TIME: Duration = Duration::from_secs(155);
const QUICK_TIME: Duration = Duration::from_secs(60);
const MAX_ROUNDS: usize = 1_000_000;
const SOAK_RANGE: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(86_400);
const MAX_SLICE: Duration = Duration::from_secs(86_400);

/// The flags that take a path. Their values are left out of published figures.
pub(crate) const PATH_FLAGS: [&str; 5] = ["--dir", "--out", "--json", "--baseline", "--replay"];

const EXAMPLES: &str = "Examples:
  kseg-bench --dir /mnt/data
  kseg-bench --batch-size 4k --producers 32 --sync always
  kseg-bench --batch-size 100 --reads 80 --read-depth 16 --evict
  kseg-bench --partitions 200 --consumers 3
  kseg-bench --store --record-size 1k --rate 2000 --sync always --partitions 24 --consumers 2 --catch-up
  kseg-bench --replay /var/lib/kafka/orders-0
  kseg-bench --soak 60s
  kseg-bench --design
  kseg-bench --rates 10MB/s,20MB/s,50MB/s
  kseg-bench --baseline target/report.json

Exit status: 0 on success, 1 if a scenario failed or none could run, 2 for bad flags or a failed setup, 128 + N after signal N.";

/// Compares the I/O backends of an append-only log on this machine and recommends one.
///
/// Backends and bare system-call loops take turns in short slices. Speeds are compared round by round, and a backend is
/// faster only if it gains at least 10 % and the interval excludes 1. A backend gets more rounds until it is decided.
#[derive(Debug, Parser)]
#[command(name = "kseg-bench", version, after_help = EXAMPLES, args_override_self = true)]
pub(crate) struct Args {
    /// Comma-separated backends, each followed by its options, as in std,uring+direct,depth=16. Available: std, std+direct,
    /// std+dontcache, uring, uring+direct, uring+dontcache, mmap, memory, and default for the store's default. Fails if one is unavailable; `auto` fails with the name of
    /// the backend it would select [default: std, the store's default, and every usable one of uring, std+direct
    /// and uring+direct with dirty=32m, and mmap with the store's tuning]
    #[arg(long, value_name = "NAMES")]
    pub(crate) backends: Option<String>,
    /// Comma-separated scenarios: names, `default`, `all`, or a prefix followed by `*`
    #[arg(long, value_name = "NAMES")]
    pub(crate) scenarios: Option<String>,
    /// Directory on the disk to measure [default: target if it exists, else the current directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Appends per second of a custom workload, such as 500 or 2k, or its bytes per second, such as 10MB/s. Its p99 latency is
    /// then measured. An append is one record, unless --batch-size is given. With --scenarios, it sets the appends per second of
    /// those that have a fixed rate
    #[arg(long, value_name = "RATE", value_parser = rate)]
    rate: Option<Rate>,
    /// Comma-separated rates, in appends or bytes per second, each with its own unit. Draws latency against load, and finds the highest rate that each
    /// backend sustains. A custom workload then defaults to --sync always. Without one, a durable writer appends to a store
    #[arg(long, value_name = "RATES", value_parser = rate_list)]
    #[arg(allow_negative_numbers = true, conflicts_with_all = ["rate", "scenarios", "soak", "render"])]
    rates: Vec<RateList>,
    /// Show why Kafka's design is fast on this machine, in about a minute: sequential writes, the page cache, sendfile and
    /// a sparse index, each next to its alternative
    #[arg(long, conflicts_with_all = ["backends", "scenarios", "rate", "rates", "store", "soak", "render", "CustomWorkload"])]
    pub(crate) design: bool,
    /// Rate of the stream in `mixed`, such as 50MB/s, or 50 for 50 MiB/s; `catch-up` has half of it [default: that of the
    /// baseline, or about 40 % of what a store writes to this disk]
    #[arg(long, value_name = "RATE", value_parser = mib_per_second, conflicts_with = "render")]
    pub(crate) stream_rate: Option<f64>,
    /// Append records through kseg-store instead of batches to kseg-log, with rolls and retention. Without it, a
    /// workload with --sync always also runs on a store with the default backend, to compare the two layers
    #[arg(long, conflicts_with = "render")]
    pub(crate) store: bool,
    /// List the scenarios and exit
    #[arg(long)]
    pub(crate) list: bool,

    /// Run fewer and shorter rounds, and leave out `broker` and `steady-writer` unless they are named; expect more undecided rows
    #[arg(long, conflicts_with_all = ["full", "tiny"], help_heading = "Duration")]
    pub(crate) quick: bool,
    /// Run longer rounds. Unless scenarios or a workload are given, run all scenarios and sweep batch size, producers, partitions and reads in flight
    #[arg(long, help_heading = "Duration")]
    pub(crate) full: bool,
    /// Only verify that every candidate produces the right result; compare nothing
    #[arg(long, conflicts_with_all = ["baseline", "check"], help_heading = "Duration")]
    pub(crate) tiny: bool,
    /// Run each candidate continuously for this long, such as 60s, 10m or 1h, and record time series. Runs the `mixed`
    /// scenario unless scenarios or a workload are given
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = "Duration")]
    #[arg(conflicts_with_all = ["quick", "full", "tiny", "seconds", "render"])]
    pub(crate) soak: Option<Duration>,
    /// Override the base length of a slice: the time that one candidate runs in one round. The default scenarios run up to 6
    /// times as long, but are not extended beyond 3 s [default: 0.05, or more on a disk with slow syncs]
    #[arg(long, value_name = "SECONDS", value_parser = seconds, help_heading = "Duration")]
    seconds: Option<Duration>,
    /// Run this many rounds of every scenario and candidate. A verdict needs at least 6, and a soak has 1 by default
    #[arg(long, value_name = "COUNT", value_parser = count, help_heading = "Duration")]
    pub(crate) rounds: Option<usize>,
    /// End within this time, such as 10m: leave out rounds and scenarios that do not fit, and use spare time for
    /// undecided rows [default: 155s, or 1m with --quick; none if other flags select the workloads, backends or duration]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, help_heading = "Duration")]
    #[arg(conflicts_with_all = ["soak", "render"])]
    time_limit: Option<Duration>,

    /// Directory for report.html, report.json and report.csv [default: target if it exists, else the current directory]
    #[arg(long, value_name = "DIR", help_heading = "Reports")]
    pub(crate) out: Option<PathBuf>,
    /// Also write the JSON report to this file. With `-`, it goes to standard output and the tables go to standard error
    #[arg(long, value_name = "FILE", help_heading = "Reports")]
    pub(crate) json: Option<PathBuf>,
    /// Print every figure and note, and not only one screen
    #[arg(long, short, help_heading = "Reports")]
    pub(crate) verbose: bool,
    /// Show the changes since an earlier JSON report. If that is this run's report.json, the run writes report.new.json instead
    #[arg(long, value_name = "FILE", help_heading = "Reports")]
    pub(crate) baseline: Option<PathBuf>,
    /// Show the project's development targets; they do not affect the exit status
    #[arg(long, help_heading = "Reports")]
    pub(crate) check: bool,
    /// Rebuild the reports from a saved run without measuring, and add figures.md, throughput.svg and, if the run has
    /// their data, latency.svg, design.svg and load.svg
    #[arg(long, value_name = "FILE", help_heading = "Reports")]
    #[arg(conflicts_with_all = ["backends", "scenarios", "dir", "rate", "quick", "full", "tiny", "seconds", "rounds"])]
    pub(crate) render: Option<PathBuf>,

    #[command(flatten)]
    custom: Option<CustomWorkload>,
}

#[derive(Debug, Default, clap::Args)]
#[group(conflicts_with_all = ["scenarios", "render"])]
#[command(next_help_heading = "Custom workload (replaces the built-in scenarios)")]
struct CustomWorkload {
    /// Record size, such as 100, 4k or 1MiB; k and KiB are 1024, and kB is 1000 [default: 1k, or the batch size if smaller]
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<usize>)]
    record_size: Option<usize>,
    /// Batch size before compression [default: one record with --rate or --rates; otherwise 16k, or the record size if larger]
    #[arg(long, value_name = "SIZE", value_parser = parse_size::<usize>)]
    batch_size: Option<usize>,
    /// Concurrent producers [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = count)]
    producers: Option<usize>,
    /// Partitions [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = count)]
    partitions: Option<usize>,
    /// Consumers, up to 64. Each follows all partitions, those of kseg-log through a loopback socket [default: 0]
    #[arg(long, value_name = "COUNT", value_parser = count, allow_negative_numbers = true)]
    consumers: Option<usize>,
    /// Add a reader that keeps replaying a backlog of up to 48 MiB from the disk. Implies --store
    #[arg(long)]
    catch_up: bool,
    /// Compression: none, gzip, snappy, lz4 or zstd [default: none]
    #[arg(long)]
    codec: Option<Codec>,
    /// When to sync: never, end, always, a number of batches (100) or an interval (10ms) [default: end]
    #[arg(long, value_name = "POLICY")]
    sync: Option<SyncPolicy>,
    /// Append batches sampled from this Kafka partition, which is only read
    #[arg(long, value_name = "PARTITION_DIR", conflicts_with_all = ["record_size", "batch_size", "codec"])]
    replay: Option<PathBuf>,
    /// Percentage of the operations that read one random record instead of appending a batch, up to 99. Reads imply --store
    /// [default: 0]
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    reads: Option<usize>,
    /// Reads in flight for each producer. 1 is a blocking read, and more are asynchronous [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = count, requires = "reads")]
    read_depth: Option<usize>,
    /// Write up to 48 MiB first, and keep evicting the records from the page cache, so that most reads reach the disk
    #[arg(long, requires = "reads")]
    evict: bool,
}

impl Args {
    pub(crate) fn plan(&self) -> Result<Plan> {
        let [default, quick, full] = match (self.design, self.rates.is_empty()) {
            (true, _) => DESIGN,
            (false, false) => RATES,
            (false, true) => [DEFAULT, QUICK, FULL],
        };
        let presets = [(self.tiny, TINY), (self.quick, quick), (self.full, full)];
        let preset = presets.into_iter().find_map(|(chosen, plan)| chosen.then_some(plan)).unwrap_or(default);
        if let Some(soak) = self.soak.filter(|soak| !SOAK_RANGE.contains(soak)) {
            return Err(format!("a soak must last between 100ms and 24h, not {soak:?}").into());
        }
        let preset = self.soak.map_or(preset, |slice| Plan { rounds: 1, slice });
        let rounds = self.rounds.unwrap_or(preset.rounds);
        if !(1..=MAX_ROUNDS).contains(&rounds) {
            return Err(format!("--rounds must be between 1 and {MAX_ROUNDS}").into());
        }
        let slice = self.seconds.unwrap_or(preset.slice);
        if self.soak.is_none() && (slice.is_zero() || slice > MAX_SLICE) {
            return Err(
                format!("--seconds: the slice length must be above 0 and at most {MAX_SLICE:?}").into()
            );
        }
        Ok(Plan { rounds, slice })
    }

    /// Returns whether the user has chosen the length of a slice.
    pub(crate) fn fixes_slice(&self) -> bool {
        self.seconds.is_some() || self.soak.is_some()
    }

    /// Returns the time limit. Work that the user has chosen has none by default.
    pub(crate) fn time_limit(&self, has_custom_backends: bool) -> Option<Duration> {
        let chooses_backends = has_custom_backends || self.backends.is_some();
        let chooses_work =
            self.scenarios.is_some() || self.workload().is_some() || self.design || self.full || self.tiny;
        let chooses_duration = self.rounds.is_some() || self.seconds.is_some() || self.soak.is_some();

        let is_preset = !(chooses_backends || chooses_work || chooses_duration);
        self.time_limit.or(is_preset.then(|| self.usual_time()))
    }

    /// Returns the time within which the default scenarios end.
    pub(crate) fn usual_time(&self) -> Duration {
        if self.quick { QUICK_TIME } else { DEFAULT_TIME }
    }

    /// Returns whether append workloads run through a store. That of `--rates` does, unless the user describes one.
    pub(crate) fn uses_store(&self) -> bool {
        self.store || (!self.rates.is_empty() && self.custom.is_none())
    }

    /// Returns the rates of `--rates`.
    pub(crate) fn rates(&self) -> Vec<Rate> {
        self.rates.iter().flat_map(|list| list.0.clone()).collect()
    }

    /// Returns the batches per second of `--rate`.
    pub(crate) fn rate(&self) -> Result<Option<f64>> {
        self.rate.map(|rate| self.batches_per_second(rate)).transpose()
    }

    pub(crate) fn batches_per_second(&self, rate: Rate) -> Result<f64> {
        let bytes = match rate {
            Rate::Batches(count) => return Ok(count),
            Rate::Bytes(bytes) => bytes as f64,
        };
        let workload =
            self.workload().ok_or("with --scenarios, --rate counts batches per second, such as 500 or 2k")?;

        let size = workload.mean_batch_bytes()?;
        let batches = (bytes / size as f64).round();
        check_rate(batches)
            .map_err(|error| format!("{bytes} bytes per second in batches of {size} bytes: {error}"))?;
        Ok(batches)
    }

    /// Returns the custom workload without its rate, if any of its flags is present.
    pub(crate) fn workload(&self) -> Option<Workload> {
        let sweeps_rates = !self.rates.is_empty();
        let has_own_rate = sweeps_rates || (self.rate.is_some() && self.scenarios.is_none());
        let defaults = has_own_rate.then(CustomWorkload::default);
        let flags = self.custom.as_ref().or(defaults.as_ref())?;

        let mut workload = Workload::default();
        let record_bytes = flags.record_size.unwrap_or(workload.record_bytes);
        let batch_bytes = if has_own_rate { record_bytes } else { workload.batch_bytes.max(record_bytes) };
        workload.batch_bytes = flags.batch_size.unwrap_or(batch_bytes);
        workload.record_bytes = flags.record_size.unwrap_or(workload.record_bytes.min(workload.batch_bytes));
        workload.producers = flags.producers.unwrap_or(workload.producers);
        workload.partitions = flags.partitions.unwrap_or(workload.partitions);
        workload.consumers = flags.consumers.unwrap_or(workload.consumers);
        workload.codec = flags.codec.unwrap_or(workload.codec);
        workload.sync =
            flags.sync.unwrap_or(if sweeps_rates { SyncPolicy::EveryAppend } else { workload.sync });
        workload.read_percent = flags.reads.unwrap_or(workload.read_percent);
        workload.read_depth = flags.read_depth.unwrap_or(workload.read_depth);
        workload.has_catch_up = flags.catch_up;
        workload.wants_store = self.uses_store();
        workload.evicts = flags.evict;
        workload.replay.clone_from(&flags.replay);
        Some(workload)
    }
}

/// Returns the default for `--dir` and `--out`.
pub(crate) fn default_dir() -> PathBuf {
    PathBuf::from(if Path::new("target").is_dir() { "target" } else { "." })
}

const fn plan(rounds: usize, slice_ms: u64) -> Plan {
    Plan { rounds, slice: Duration::from_millis(slice_ms) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_preset_runs_have_a_time_limit_by_default() {
        let seconds = |flag| Args::parse_from(["", flag]).time_limit(false).map(|limit| limit.as_secs());
        assert_eq!(["--dir=a", "--quick", "--time-limit=5m"].map(seconds), [155, 60, 300].map(Some));
        assert_eq!(["--full", "--rounds=13", "--soak=1h", "--scenarios=all"].map(seconds), [None; 4]);
    }

    #[test]
    fn a_single_size_flag_adjusts_the_other_size() {
        let sizes = |flag| Args::parse_from(["", flag]).workload().map(|w| (w.record_bytes, w.batch_bytes));
        assert_eq!(sizes("--record-size=100"), Some((100, 16_384)));
        assert_eq!(sizes("--record-size=64k"), Some((65_536, 65_536)));
        assert_eq!(sizes("--batch-size=512"), Some((512, 512)));
        assert_eq!(sizes("--batch-size=4k"), Some((1024, 4096)));
        assert_eq!(sizes("--rate=100"), Some((1024, 1024)));
        assert_eq!(sizes("--rates=100"), Some((1024, 1024)));
    }
}
