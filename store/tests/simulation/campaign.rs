//! Running many seeds, and shortening the plan of one that fails.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::coverage::{RARE_PATHS, RarePath};
use crate::driver::execute;
use crate::excuses::{Excuse, Tally};
use crate::expected::Expected;
use crate::plan::Plan;
use crate::run::{Outcome, Violation};

/// The most runs that are spent on shortening a plan.
const SHRINK_RUNS: u32 = 200;

pub(crate) struct Summary {
    pub(crate) failed: Vec<u64>,
    passed: u64,
    /// The seeds that have met each known failure.
    expected: BTreeMap<Expected, Vec<u64>>,
    /// The number of seeds that reached each path.
    paths: BTreeMap<RarePath, u64>,
    excuses: Tally,
    time: Duration,
}

/// Runs the seeds on all cores. Prints the history of the first that fails, or of the only one.
///
/// With `KSEG_FAIL_FAST`, it stops at the first failure and prints no history.
pub(crate) fn run(seeds: Range<u64>) -> Summary {
    let started = Instant::now();
    let is_brief = std::env::var_os("KSEG_FAIL_FAST").is_some();
    let is_traced = std::env::var_os("KSEG_TRACE").is_some();
    let summary = Mutex::new(Summary::new());

    for_each_seed(seeds.clone(), &|seed| {
        let plan = Plan { is_traced, ..Plan::new(seed) };
        let outcome = execute(&plan);
        summary.lock().add(&plan, &outcome);
        outcome.violation.is_none() || outcome.expected.is_some()
    });

    let mut summary = summary.into_inner();
    summary.time = started.elapsed();
    summary.failed.sort_unstable();

    let only = (seeds.end - seeds.start == 1).then_some(seeds.start);
    if let Some(seed) = only
        .or(summary.failed.first().copied())
        .filter(|_| !is_brief && std::env::var_os("KSEG_HISTORIES").is_none())
    {
        print_history(&Plan { is_traced, ..shrink(Plan::new(seed)) });
    }
    summary
}

/// Calls `passes` with each seed, on all cores. With `KSEG_FAIL_FAST`, it stops at the first that fails.
pub(crate) fn for_each_seed(seeds: Range<u64>, passes: &(dyn Fn(u64) -> bool + Sync)) {
    let stops_early = std::env::var_os("KSEG_FAIL_FAST").is_some();
    let remaining = Mutex::new(seeds);

    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    kseg_io_backends::internal::env::on_threads(threads, &|| {
        for seed in std::iter::from_fn(|| remaining.lock().next()) {
            if !passes(seed) && stops_early {
                *remaining.lock() = 0..0;
            }
        }
    });
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> &str {
    panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied()).unwrap_or_default()
}

fn print_history(plan: &Plan) {
    let outcome = execute(plan);

    println!("\nseed {}, with {} of {} steps", plan.seed, plan.steps.len(), Plan::new(plan.seed).steps.len());
    println!("{:?}\n{}", plan.config, outcome.history.join("\n"));
    if let Some(Violation { rule, message, .. }) = outcome.violation {
        println!("violation of {rule:?}: {message}");
        println!("to repeat it: cargo xtask simulate {}\n", plan.seed);
    }
}

/// Removes steps for as long as the plan fails in the same way.
fn shrink(mut plan: Plan) -> Plan {
    let failure = |plan: &Plan| {
        let outcome = execute(plan);

        let Violation { rule, message, .. } = outcome.violation?;
        let words = message.split(' ').filter(|word| word.chars().all(char::is_alphabetic));
        Some((rule, words.take(8).collect::<String>()))
    };
    let Some(original) = failure(&plan) else { return plan };

    let mut size = plan.steps.len().div_ceil(2);
    let mut end = plan.steps.len();
    for _ in 0..SHRINK_RUNS {
        let start = end.saturating_sub(size);
        let mut shorter = plan.clone();
        shorter.steps.drain(start..end);
        if failure(&shorter).as_ref() == Some(&original) {
            plan = shorter;
        }

        (size, end) = match start {
            0 if size == 1 => break,
            0 => (size.div_ceil(2), plan.steps.len()),
            _ => (size, start),
        };
    }
    plan
}

impl Summary {
    fn new() -> Summary {
        Summary {
            failed: Vec::new(),
            passed: 0,
            expected: BTreeMap::new(),
            paths: BTreeMap::new(),
            excuses: Tally::new(Excuse::OF_CALLS),
            time: Duration::ZERO,
        }
    }

    fn add(&mut self, plan: &Plan, outcome: &Outcome) {
        outcome.paths.iter().for_each(|&path| *self.paths.entry(path).or_default() += 1);
        self.excuses.add(&outcome.excused);

        match (&outcome.violation, outcome.expected) {
            (None, _) => self.passed += 1,
            (Some(_), Some(expected)) => self.expected.entry(expected).or_default().push(plan.seed),
            (Some(Violation { rule, message, .. }), None) => {
                let damage: Vec<_> = outcome.damage.iter().map(|damage| damage.target).collect();
                println!(
                    "seed {} violates {rule:?} with damage {damage:?}: {}",
                    plan.seed,
                    message.replace('\n', " ")
                );
                self.failed.push(plan.seed);
                if let Some(dir) = std::env::var_os("KSEG_HISTORIES") {
                    let history = format!("{:?}\n{}\n{message}\n", plan.config, outcome.history.join("\n"));
                    std::fs::write(Path::new(&dir).join(plan.seed.to_string()), history).unwrap();
                }
            }
        }
    }

    pub(crate) fn unreached(&self) -> Vec<&'static str> {
        RARE_PATHS.iter().filter(|(path, _)| !self.paths.contains_key(path)).map(|(_, text)| *text).collect()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, " seeds  rare path")?;
        for (path, description) in RARE_PATHS {
            writeln!(f, "{:6}  {description}", self.paths.get(path).unwrap_or(&0))?;
        }

        write!(f, "{}", self.excuses)?;
        for (failure, seeds) in &self.expected {
            writeln!(f, "expected failure {failure:?} in the seeds {seeds:?}")?;
        }

        let (passed, failed) = (self.passed as usize, self.failed.len());
        let expected: usize = self.expected.values().map(Vec::len).sum();
        let rate = (passed + expected + failed) as f64 * 60.0 / self.time.as_secs_f64();
        write!(
            f,
            "{passed} passed, {expected} failed as expected, {failed} failed; {rate:.0} seeds per minute"
        )
    }
}
