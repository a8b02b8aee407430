//! How the time to create, open, close and delete topics grows with their number.
//!
//! `cargo bench --bench topics` compares 10,000 topics with 1,000 in paired rounds. Each store runs in its own process, so
//! that its peak memory can be measured. Without `--bench`, as under `cargo test`, it checks the steps with a few topics.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `KSEG_BENCH_ROUNDS` | the number of rounds; an interval needs six | 6 |
//! | `TMPDIR` | the parent of the stores | the system's |

#[path = "support/comparison.rs"]
mod comparison;

use std::error::Error;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;
use std::{env, fs};

use kseg_bench::Summary;
use kseg_store::{Record, Store, TopicConfig};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The number of topics. Setting it makes the program measure one store and print the results as JSON.
const CHILD: &str = "KSEG_BENCH_TOPICS";
/// The measurements of one store, in seconds unless stated.
const COLUMNS: [&str; 9] = [
    "create",
    "append one record to each",
    "close after the appends",
    "open",
    "close",
    "delete",
    "create as partitions of one topic",
    "delete that topic",
    "peak memory, MiB",
];

fn timed<T>(times: &mut Vec<f64>, step: impl FnOnce() -> kseg_store::Result<T>) -> Result<T> {
    let start = Instant::now();
    let value = step()?;
    times.push(start.elapsed().as_secs_f64());
    Ok(value)
}

/// Returns the values of [`COLUMNS`].
fn measure(path: &Path, count: u32) -> Result<Vec<f64>> {
    let names: Vec<_> = (0..count).map(|index| format!("tenant-{index}")).collect();
    let mut values = Vec::new();
    let store = Store::open(path)?;
    timed(&mut values, || names.iter().try_for_each(|name| store.topic(name).map(drop)))?;
    let append = |name: &String| store.topic(name)?.partition(0)?.append(Record::new(vec![7; 100]))?.wait();
    timed(&mut values, || names.iter().try_for_each(|name| append(name).map(drop)))?;
    timed(&mut values, || store.close())?;
    drop(store);

    let store = timed(&mut values, || Store::open(path))?;
    assert!(store.recovery().clean_shutdown);
    for name in &names {
        assert_eq!(store.topic(name)?.partition(0)?.end_offset(), 1);
    }
    timed(&mut values, || store.close())?;
    drop(store);

    let store = Store::open(path)?;
    timed(&mut values, || names.iter().try_for_each(|name| store.delete_topic(name)))?;
    timed(&mut values, || store.topic_with("wide", TopicConfig::new().partitions(count)).map(drop))?;
    timed(&mut values, || store.delete_topic("wide"))?;
    assert!(store.topics().is_empty());
    store.close()?;
    values.extend(peak_memory_mib());
    Ok(values)
}

/// Returns the largest resident size of this process so far. Only Linux reports it.
fn peak_memory_mib() -> Option<f64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"))?;
    Some(kib.parse::<f64>().ok()? / 1024.0)
}

fn measure_in_child(count: u32) -> Result<Vec<f64>> {
    let mut command = Command::new(env::current_exe()?);
    let output = command.env(CHILD, count.to_string()).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err(format!("the run with {count} topics failed: {}", output.status).into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn main() -> Result<()> {
    if let Ok(count) = env::var(CHILD) {
        println!("{}", serde_json::to_string(&measure(tempfile::tempdir()?.path(), count.parse()?)?)?);
        return Ok(());
    }
    let counts = if comparison::is_full() { [1_000, 10_000] } else { [2, 20] };
    let rounds = comparison::round_count()?;
    let results = comparison::paired(2, 0, |done| done < rounds, |size, _| measure_in_child(counts[size]))?;
    println!("| Seconds | {} topics | {} topics | Growth |\n|---|--:|--:|--:|", counts[0], counts[1]);
    for (index, name) in COLUMNS.into_iter().enumerate() {
        let [few, many] =
            [0, 1].map(|size| Vec::from_iter(results[size].iter().filter_map(|run| run.get(index).copied())));
        if let Some(growth) = Summary::of_ratios(many.clone(), few.clone()) {
            println!(
                "| {name} | {} | {} | {growth:.1} |",
                comparison::median(&few),
                comparison::median(&many)
            );
        }
    }
    Ok(())
}
