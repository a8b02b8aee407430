//! Differential testing with random scenarios.
//!
//! A generator sends random operations to Kafka, choosing each from the responses so far. The resulting scenario
//! is replayed on kseg. A failing scenario is shrunk and saved.

mod compaction;
mod recorder;
mod shrink;
mod single_log;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::compare::View;
use super::golden::{self, temp_dir};
use super::oracle::{Oracle, kafka};
use super::scenario::Scenario;
use crate::{Outcome, shell, workspace};
use recorder::Recorder;

/// The name prefix of random scenarios.
pub(crate) const PREFIX: &str = "random-";

/// The default number of steps per scenario.
pub(crate) const STEPS: u32 = 200;

/// The time limit for shrinking one scenario.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(120);

/// The random scenarios to run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Seeds {
    pub(crate) first: u64,
    pub(crate) count: u64,
    pub(crate) steps: u32,
    /// The number of concurrent scenarios, each with its own Kafka process.
    pub(crate) jobs: usize,
}

impl Seeds {
    /// Parses a non-empty range `FIRST..END` or a single number.
    pub(crate) fn parse(text: &str) -> Result<Seeds, String> {
        let number = |n: &str| {
            n.parse::<u64>().map_err(|_| format!("invalid seeds {text}: use FIRST..END or one number"))
        };
        let (first, end) = match text.split_once("..") {
            Some((first, end)) => (number(first)?, number(end)?),
            None => (number(text)?, number(text)?.saturating_add(1)),
        };
        if end <= first {
            return Err(format!("the seed range {text} is empty"));
        }
        Ok(Seeds { first, count: end - first, steps: STEPS, jobs: 2 })
    }
}

/// Generates and replays one scenario per seed. Prints each failing seed and a summary.
pub(crate) fn run(seeds: &Seeds) -> Outcome {
    each(seeds, "random scenarios", scenario)
}

/// Creates one log per seed with Kafka, and compares how Kafka and kseg clean it.
pub(crate) fn run_same_folder(seeds: &Seeds) -> Outcome {
    each(seeds, "folders cleaned by both", same_folder)
}

/// A function that runs one seed and returns the number of operations and the differences.
type Work = fn(u64, u32, &mut Oracle) -> Result<(usize, Vec<String>), String>;

fn each(seeds: &Seeds, what: &str, scenario: Work) -> Outcome {
    shell::output(&mut kafka(["build"]))?;
    let (next, lines) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let failed: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let note = |what: Vec<String>| failed.lock().unwrap_or_else(PoisonError::into_inner).extend(what);
    let work = || -> Result<(), String> {
        let mut oracle = Oracle::start(&["replay"])?;
        loop {
            let n = next.fetch_add(1, Ordering::Relaxed) as u64;
            if n >= seeds.count {
                return Ok(());
            }
            let seed = seeds.first + n;
            let (made, found) =
                scenario(seed, seeds.steps, &mut oracle).map_err(|e| format!("seed {seed}: {e}"))?;
            lines.fetch_add(made, Ordering::Relaxed);
            if !found.is_empty() {
                println!("live   {PREFIX}{seed:<27} DIFFERS");
                note(found);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..seeds.jobs.max(1) {
            scope.spawn(|| note(work().err().into_iter().collect()));
        }
    });
    let failed = failed.into_inner().unwrap_or_else(PoisonError::into_inner);
    println!(
        "live   {what} {}..{}: {} lines; {}",
        seeds.first,
        seeds.first + seeds.count,
        lines.into_inner(),
        if failed.is_empty() { "all match" } else { "some differ" }
    );
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n  ")) }
}

/// Generates and replays the scenario of `seed`.
fn scenario(seed: u64, steps: u32, oracle: &mut Oracle) -> Result<(usize, Vec<String>), String> {
    let folder = temp_dir()?;
    let place = folder.path().to_string_lossy().into_owned();
    let recorder = Recorder::new(format!("{PREFIX}{seed}"), seed, place, oracle)?;
    let (scenario, answers) = match seed % 4 {
        0 => single_log::generate(recorder, steps, single_log::Kind::Plain)?,
        1 => single_log::generate(recorder, steps, single_log::Kind::Producers)?,
        2 => single_log::generate(recorder, steps, single_log::Kind::Damage)?,
        _ => compaction::generate(recorder, steps)?,
    };
    let found = differences(&scenario, &answers, folder.path())?;
    let lines = scenario.lines.len();
    if found.is_empty() {
        return Ok((lines, found));
    }
    Ok((lines, shrink_and_save(&scenario, found, oracle)?))
}

fn same_folder(seed: u64, steps: u32, oracle: &mut Oracle) -> Result<(usize, Vec<String>), String> {
    let folder = temp_dir()?;
    let place = folder.path().to_string_lossy().into_owned();
    let recorder = Recorder::new(format!("{PREFIX}folder-{seed}"), seed, place, oracle)?;
    compaction::same_folder(recorder, steps, folder.path())
}

/// Replays a scenario on kseg and compares its responses and files with Kafka's.
fn differences(scenario: &Scenario, answers: &[Value], left: &Path) -> Result<Vec<String>, String> {
    golden::differences(scenario, answers, left, View::Whole)
}

/// Replays a scenario on both Kafka and kseg, and returns the differences.
fn replay_on_both(scenario: &Scenario, oracle: &mut Oracle) -> Result<Vec<String>, String> {
    let folder = temp_dir()?;
    let place = folder.path().to_string_lossy().into_owned();
    oracle.ask(&json!({"op": "reset"}).to_string())?;
    let answers: Vec<Value> = scenario
        .lines
        .iter()
        .map(|line| oracle.ask(&line.replace("$DIR", &place)))
        .collect::<Result<_, _>>()?;
    differences(scenario, &answers, folder.path())
}

/// Returns the signatures of the differences in the first failing operation.
fn signature(found: &[String]) -> BTreeSet<String> {
    let line = |f: &String| f.split_once(" line ").and_then(|(_, l)| l.split(' ').next().map(str::to_owned));
    let first = found.first().and_then(line);
    found.iter().filter(|f| line(f) == first).map(|f| shrink::signature(f)).collect()
}

/// Shrinks a failing scenario and saves it. Returns its first differences and the paths of the saved files.
fn shrink_and_save(
    scenario: &Scenario,
    found: Vec<String>,
    oracle: &mut Oracle,
) -> Result<Vec<String>, String> {
    let target = workspace::load()?.target;
    let whole = write(&target, scenario, "whole", &found)?;
    let end = Instant::now() + SHRINK_TIMEOUT;
    let wanted = signature(&found);
    let mut last = found;
    let lines = shrink::shrink(
        &scenario.lines,
        |lines| {
            let shorter = Scenario { name: scenario.name.clone(), lines: lines.to_vec() };
            let found = replay_on_both(&shorter, oracle)?;
            let same = signature(&found).iter().any(|a| wanted.contains(a));
            if same {
                last = found;
            }
            Ok::<_, String>(same)
        },
        || Instant::now() < end,
    )?;
    let short = Scenario { name: scenario.name.clone(), lines };
    let place = write(&target, &short, "", &last)?;
    last.truncate(5);
    last.push(format!(
        "{}: shrunk to {} of {} lines and saved as {} (full scenario: {})",
        scenario.name,
        short.lines.len(),
        scenario.lines.len(),
        place.display(),
        whole.display()
    ));
    Ok(last)
}

/// Writes a scenario in the replay format.
fn write(target: &Path, scenario: &Scenario, suffix: &str, found: &[String]) -> Result<PathBuf, String> {
    let dash = if suffix.is_empty() { "" } else { "-" };
    let path = target.join(format!("{}{dash}{suffix}.jsonl", scenario.name));
    let remarks: String = found.iter().take(5).map(|f| format!("# {}\n", f.replace('\n', " "))).collect();
    let text = format!(
        "# a random scenario in which kseg and Kafka differ\n{remarks}{}\n",
        scenario.lines.join("\n")
    );
    fs::write(&path, text).map_err(|e| format!("{}: {e}", path.display()))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::{Seeds, signature};

    #[test]
    fn seeds_are_a_range_or_one_number() {
        let range = Seeds::parse("10..14").expect("a range");
        assert_eq!((range.first, range.count), (10, 4));
        let one = Seeds::parse("7").expect("a number");
        assert_eq!((one.first, one.count), (7, 1));
        for wrong in ["", "a", "4..4", "5..4", "1..x"] {
            assert!(Seeds::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_first_line_that_differs_counts() {
        let found = [
            "random-1 line 3 read: .bytes: Kafka 1, kseg 2".to_owned(),
            "random-1 line 3 read: .segment: Kafka 1, kseg 2".to_owned(),
            "random-1 line 9 state: .size: Kafka 1, kseg 2".to_owned(),
        ];
        assert_eq!(signature(&found).into_iter().collect::<Vec<_>>(), ["read: .bytes", "read: .segment"]);
    }
}
