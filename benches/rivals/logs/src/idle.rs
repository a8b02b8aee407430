//! CPU time and memory of an idle store, in a child process that has run no other row.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use kseg_store::{Record, TopicConfig};

use crate::candidates::{Values, store};
use crate::error::expect;
use crate::measure::{cpu_seconds, scratch};
use crate::{Args, Result};

pub(crate) const NAME: &str = "idle";
/// The environment variable that marks the child process and holds its data directory.
pub(crate) const CHILD_DIR: &str = "KSEG_BENCH_LOGS_IDLE_DIR";

const MAX_CPU_PERCENT: f64 = 0.1;
const MAX_RSS_MIB: f64 = 16.0;
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn run(args: &Args) -> Result<String> {
    run_child(CHILD_DIR, scratch(args)?.path().as_os_str())
}

/// Runs this program again with an environment variable, and returns its output.
pub(crate) fn run_child(variable: &str, value: &OsStr) -> Result<String> {
    let mut child = Command::new(env::current_exe()?);
    let output = child.args(env::args_os().skip(1)).env(variable, value).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("the child process failed: {}", output.status).into());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns a number from `/proc/self/status`. Memory is in KiB.
pub(crate) fn status_field(name: &str) -> Result<f64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let value =
        status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
    Ok(value.ok_or_else(|| format!("/proc/self/status has no field {name}"))?)
}

pub(crate) fn child(args: &Args, dir: &Path) -> Result<String> {
    let (records, interval) =
        if args.tiny { (10_000, Duration::from_millis(20)) } else { (200_000_u64, Duration::from_secs(1)) };
    let (keys, window, values) =
        (records / 20, args.seconds.unwrap_or_default().max(4 * interval), Values::new(100));
    // The short interval puts several maintenance runs in the measured window.
    let store = store::builder(args.backend.as_deref()).maintenance_interval(interval).open(dir)?;
    let plain = store.topic("plain")?.partition(0)?;
    let config = TopicConfig::new().compacted(true).segment_bytes(1 << 20);
    let compacted = store.topic_with("compacted", config)?.partition(0)?;
    for partition in [&plain, &compacted] {
        for number in 0..records {
            drop(partition.append(Record::new(values.get(number)).key((number % keys).to_string()))?);
        }
        partition.flush_to_segments()?;
    }
    let start = Instant::now();
    while compacted.get(0)?.is_some() {
        if start.elapsed() > COMPACTION_TIMEOUT {
            return Err(format!("the topic was not compacted within {COMPACTION_TIMEOUT:?}").into());
        }
        thread::sleep(interval / 10);
    }
    for (partition, count) in [(&plain, records), (&compacted, keys)] {
        let mut correct = 0;
        for record in partition.read_from(records - count)? {
            let record = record?;
            correct += u64::from(record.value() == Some(values.get(record.offset())));
        }
        expect("the number of correct records", count, correct)?;
    }
    thread::sleep(interval * 3 / 2);

    let before = cpu_seconds();
    thread::sleep(window);
    let cpu = (cpu_seconds() - before) / window.as_secs_f64() * 100.0;
    let (rss, peak, threads) =
        (status_field("VmRSS:")? / 1024.0, status_field("VmHWM:")? / 1024.0, status_field("Threads:")?);
    store.close()?;
    let [cpu_verdict, rss_verdict] =
        [cpu < MAX_CPU_PERCENT, rss < MAX_RSS_MIB].map(|met| if met { "met" } else { "missed" });
    Ok(format!(
        "\nAn idle process with a plain and a compacted topic uses {cpu:.3} % of a core, \
         {rss:.1} MiB of resident memory and {threads} threads, measured once over {window:?}. \
         Its peak during {records} appends to each topic, compaction and reading was {peak:.1} MiB.\n\
         Target: {MAX_CPU_PERCENT} % of a core, {cpu_verdict}; {MAX_RSS_MIB} MiB, {rss_verdict}.\n"
    ))
}
