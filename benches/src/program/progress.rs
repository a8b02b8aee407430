//! Progress and remaining time: a bar on a terminal, and one line per scenario on standard output.

use std::cell::Cell;
use std::io;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::contest::Deadline;
use crate::error::BenchError;
use crate::program::race::Entry;
use crate::program::trial::{Failure, Trial};
use crate::program::{Result, terminal};
use crate::scenario::Scenario;

/// The number of positions of the bar.
const STEPS: f64 = 1000.0;

/// Returns the name that the tables use, followed by the one for `--scenarios` if that differs.
pub(crate) fn label(scenario: &Scenario) -> String {
    let (title, name) = (scenario.title(), &scenario.name);
    if title == name { name.clone() } else { format!("{title} ({name})") }
}

/// Returns the relative duration of a scenario.
fn weight(entry: &Entry) -> f64 {
    // A turn takes its slice and the time to set it up and verify it, which is long for many partitions.
    let overhead = if entry.scenario.title().contains("partitions") { 0.2 } else { 0.03 };
    entry.plan.rounds as f64 * (entry.plan.slice.as_secs_f64() + overhead)
}

pub(crate) struct Progress {
    bar: ProgressBar,
    deadline: Deadline,
    total_weight: f64,
    finished_weight: f64,
    /// The weight of the running scenario.
    weight: f64,
    expected_slices: usize,
    started_slices: Cell<usize>,
}

impl Progress {
    pub(crate) fn new(entries: &[Entry], deadline: Deadline) -> Result<Progress> {
        let bar = ProgressBar::new(STEPS as u64)
            .with_style(ProgressStyle::with_template("{bar:24} {percent:>3}% {wide_msg}")?)
            .with_finish(ProgressFinish::AndClear);
        Ok(Progress {
            bar,
            deadline,
            total_weight: entries.iter().map(weight).sum(),
            finished_weight: 0.0,
            weight: 0.0,
            expected_slices: 1,
            started_slices: Cell::new(0),
        })
    }

    pub(crate) fn start_scenario(&mut self, entry: &Entry) {
        self.weight = weight(entry);
        self.started_slices.set(0);
        self.draw(entry.scenario.title());
    }

    pub(crate) fn expect_slices(&mut self, count: usize) {
        self.expected_slices = count.max(1);
    }

    pub(crate) fn start_slice(&self, title: &str) {
        self.draw(title);
        self.started_slices.set(self.started_slices.get() + 1);
    }

    /// Redraws the bar. There is no ticker thread, because its CPU time would be measured.
    fn draw(&self, title: &str) {
        self.bar.set_position((self.fraction() * STEPS) as u64);
        self.bar.set_message(format!("{title}{}", self.remaining()));
    }

    pub(crate) fn finish_scenario(&mut self, trial: &Trial<'_>) -> io::Result<()> {
        self.finished_weight += std::mem::take(&mut self.weight);
        let status = match &trial.failure {
            None => {
                let remaining = if self.bar.is_hidden() { self.remaining() } else { String::new() };
                format!("results equal, hash {:08x}{remaining}", trial.hash())
            }
            Some(Failure::Stopped) => BenchError::Stopped.to_string(),
            Some(Failure::Failed(reason)) => format!("FAILED: {reason}"),
            Some(Failure::Skipped(reason)) => format!("skipped: {reason}"),
        };
        self.print(trial.scenario, &status)
    }

    /// Reports later turns of a row that has finished before, or their failure.
    pub(crate) fn finish_later_turns(&self, trial: &Trial<'_>, status: String) {
        let status = match &trial.failure {
            Some(Failure::Failed(reason)) => format!("FAILED: {reason}"),
            _ => status,
        };
        // Printing the results reports a closed output.
        let _ = self.print(trial.scenario, &status);
    }

    fn print(&self, scenario: &Scenario, status: &str) -> io::Result<()> {
        self.bar.suspend(|| terminal::print(&format!("{:40} {status}\n", label(scenario))))
    }

    fn fraction(&self) -> f64 {
        if let Some(remaining) = self.deadline.remaining() {
            return self.bar.elapsed().div_duration_f64(self.bar.elapsed() + remaining);
        }
        let of_scenario = (self.started_slices.get() as f64 / self.expected_slices as f64).min(1.0);
        (self.finished_weight + self.weight * of_scenario) / self.total_weight
    }

    fn remaining(&self) -> String {
        let seconds = self.bar.elapsed().as_secs_f64() * (self.fraction().recip() - 1.0);
        let bound = if self.deadline.is_set() { "up to" } else { "about" };
        if seconds.is_finite() && seconds >= 1.0 {
            format!(" ({bound} {seconds:.0} s left)")
        } else {
            String::new()
        }
    }
}
