//! Progress and remaining time: a bar on a terminal, and one line per scenario on standard output.

use std::io;

use crate::{BenchError, Plan, Row, RowResult, Scenario};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::program::{Result, terminal};

/// Bar positions per unit of weight.
const STEPS: f64 = 1000.0;

/// Returns the name that the tables use, followed by the one for `--scenarios` if that differs.
pub(crate) fn label(scenario: &Scenario) -> String {
    let (title, name) = (scenario.title(), &scenario.name);
    if title == name { name.clone() } else { format!("{title} ({name})") }
}

pub(crate) struct Progress {
    bar: ProgressBar,
    /// The relative duration of each scenario.
    weights: Vec<f64>,
    finished: usize,
}

impl Progress {
    pub(crate) fn new(scenarios: &[Scenario], plans: &[Plan]) -> Result<Progress> {
        // A turn takes its slice and the time to set it up and verify it, which is long for many partitions.
        let weight = |(scenario, plan): (&Scenario, &Plan)| {
            let overhead = if scenario.name.contains("partitions") { 0.2 } else { 0.03 };
            plan.rounds as f64 * (plan.slice.as_secs_f64() + overhead)
        };
        let weights: Vec<f64> = scenarios.iter().zip(plans).map(weight).collect();
        let bar = ProgressBar::new((weights.iter().sum::<f64>() * STEPS) as u64)
            .with_style(ProgressStyle::with_template("{bar:24} {percent:>3}% {wide_msg}")?)
            .with_finish(ProgressFinish::AndClear);
        Ok(Progress { bar, weights, finished: 0 })
    }

    /// Redraws the bar. There is no ticker thread, because its CPU time would be measured.
    pub(crate) fn update(&self, title: &str, fraction: f64) {
        let done = self.done(fraction);
        self.bar.set_position((done * STEPS) as u64);
        self.bar.set_message(format!("{title}{}", self.remaining(done)));
    }

    pub(crate) fn finish_scenario(&mut self, scenario: &Scenario, row: &Row) -> io::Result<()> {
        self.finished += 1;
        let status = match &row.result {
            RowResult::Measured(outcome) => {
                let remaining =
                    if self.bar.is_hidden() { self.remaining(self.done(0.0)) } else { String::new() };
                format!("results equal, hash {:08x}{remaining}", outcome.hash)
            }
            RowResult::Failed(reason) if *reason == BenchError::Stopped.to_string() => reason.clone(),
            RowResult::Failed(reason) => format!("FAILED: {reason}"),
            RowResult::Skipped(reason) => format!("skipped: {reason}"),
        };
        self.bar.suspend(|| terminal::print(&format!("{:40} {status}\n", label(scenario))))
    }

    fn done(&self, fraction: f64) -> f64 {
        let (finished, rest) = self.weights.split_at(self.finished);
        finished.iter().sum::<f64>() + rest.first().map_or(0.0, |weight| weight * fraction)
    }

    fn remaining(&self, done: f64) -> String {
        let seconds = self.bar.elapsed().as_secs_f64() * (self.weights.iter().sum::<f64>() / done - 1.0);
        if seconds.is_finite() && seconds >= 1.0 {
            format!(" (about {seconds:.0} s left)")
        } else {
            String::new()
        }
    }
}
