//! Compares kseg with a running Kafka. Needs Java.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;

use serde_json::Value;

use super::differences::NOT_RUN;
use super::golden::{Comparison, summary, temp_dir, verdict};
use super::oracle::{Oracle, kafka};
use super::scenario::{self, Scenario};
use super::{
    Selection, broker, broker_archive, broker_clients, broker_doctor, broker_forward, broker_repair,
    broker_store, broker_tiered, dump, random,
};
use crate::{Outcome, shell};

/// The number of concurrent scenarios. One can run while the other waits for Kafka.
const JOBS: usize = 2;

/// The number of random scenarios per `same-folder` comparison.
const SCENARIOS_PER_FOLDER: u64 = 8;

/// The values of `--part`.
pub(crate) const PARTS: &[&str] = &[
    "scenarios",
    "random",
    "same-folder",
    "dump-tool",
    "broker",
    "store",
    "repair",
    "doctor",
    "archive",
    "forward",
    "skipped-markers",
    "tiered",
    "clients",
];

/// Runs the selected live checks and reports all differences.
pub(crate) fn run(selection: &Selection) -> Outcome {
    let only = selection.scenario.as_deref();
    // The tiered check starts a broker three times, which is too slow for every run. The clients need Node.js.
    // The part `forward` includes the skipped markers.
    let only_if_named = ["skipped-markers", "tiered", "clients"];
    let wanted = |part: &str| selection.part.as_deref().map_or(!only_if_named.contains(&part), |p| p == part);
    println!("live: {}", shell::output(&mut kafka(["build"]))?.trim());
    let mut failed = Vec::new();
    let names: Vec<String> = scenario::names()?
        .into_iter()
        .filter(|_| selection.replay_recorded && wanted("scenarios"))
        .filter(|n| only.is_none_or(|o| o == n) && !NOT_RUN.contains(&n.as_str()))
        .collect();
    for (name, verdict) in names.iter().zip(parallel_map(&names, |name| replay_on_both(name))) {
        let verdict = verdict?;
        println!("live   {name:<34} {}{}", summary(&verdict), scenario::substitution_note(name));
        if verdict.failed() {
            failed.extend(verdict.found);
        } else if only.is_some() {
            verdict.found.iter().for_each(|f| println!("  {f}"));
        }
    }
    if only.is_none() {
        type Part<'a> = (&'a str, &'a dyn Fn() -> Outcome);
        let seeds = random::Seeds {
            first: selection.seed,
            count: selection.random,
            steps: random::STEPS,
            jobs: JOBS,
        };
        let folders = random::Seeds { count: selection.random.div_ceil(SCENARIOS_PER_FOLDER), ..seeds };
        let parts: [Part<'_>; 12] = [
            ("random", &|| random::run(&seeds)),
            ("same-folder", &|| random::run_same_folder(&folders)),
            ("dump-tool", &|| dump::run()),
            ("broker", &|| broker::run(selection.lines)),
            ("store", &|| broker_store::run()),
            ("repair", &|| broker_repair::run(selection.seed)),
            ("doctor", &|| broker_doctor::run(selection.seed, selection.cases)),
            ("archive", &|| broker_archive::run()),
            ("forward", &|| broker_forward::run(broker_forward::SHORT)),
            ("skipped-markers", &|| broker_forward::run_skipped_markers()),
            ("tiered", &|| broker_tiered::run()),
            ("clients", &|| broker_clients::run()),
        ];
        for (what, run) in parts.into_iter().filter(|(what, _)| wanted(what)) {
            let outcome = run();
            println!("live   {what:<34} {}", if outcome.is_ok() { "matches" } else { "DIFFERS" });
            failed.extend(outcome.err());
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("live: {} differences\n  {}", failed.len(), failed.join("\n  ")))
    }
}

/// Applies `work` to the items in parallel and returns the results in order.
fn parallel_map<T: Sync, R: Send>(of: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let done: Mutex<Vec<(usize, R)>> = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..JOBS {
            scope.spawn(|| {
                while let Some((n, one)) =
                    Some(next.fetch_add(1, Ordering::Relaxed)).and_then(|n| Some((n, of.get(n)?)))
                {
                    let result = work(one);
                    done.lock().unwrap_or_else(PoisonError::into_inner).push((n, result));
                }
            });
        }
    });
    let mut done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
    done.sort_by_key(|(n, _)| *n);
    done.into_iter().map(|(_, result)| result).collect()
}

/// Replays a scenario on Kafka and then on kseg, in separate directories.
fn replay_on_both(name: &str) -> Result<Comparison, String> {
    let scenario = Scenario::load(name)?;
    let folder = temp_dir()?;
    let place = folder.path().to_string_lossy().into_owned();
    let mut oracle = Oracle::start(&["replay"])?;
    let mut answers: Vec<Value> = Vec::new();
    for line in &scenario.lines {
        answers.push(oracle.ask(&line.replace("$DIR", &place))?);
    }
    drop(oracle);
    let expected = scenario.expected(answers)?;
    let own = scenario.expected_folders() == scenario.golden();
    let left = if own { folder.path().to_path_buf() } else { scenario.expected_folders() };
    verdict(&scenario, &expected, &left)
}
