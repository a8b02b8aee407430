//! Divides the time of a run among its rows and their candidates.
//!
//! 1. `mixed`, `broker` and `steady-writer`, which decide the recommendation, get their first rounds. A slow disk thus skips only other rows.
//! 2. Each other row runs until it is decided or has used its share of the time.
//! 3. A backend that has stalled in its only run of `steady-writer` gets a second one.
//! 4. `mixed` and `broker` get the time that is left.
//!
//! Otherwise, every candidate of a row runs in all its rounds, so that the figures in a row can be compared.

use std::time::Duration;

use crate::bench::Bench;
use crate::contest::{Deadline, Plan};
use crate::program::field::Decision;
use crate::program::model::{Run, Sweep};
use crate::program::progress::Progress;
use crate::program::rule::{LOOKS, MIN_ROUNDS};
use crate::program::trial::{Failure, Trial};
use crate::program::verdict::{RANKED, Ranking};
use crate::program::{Result, recommendation, stalls};
use crate::scenario::{Category, Scenario};

/// The later rounds of the deciding rows count as this many rows when the time is divided.
const DECIDING_WEIGHT: usize = 4;
/// The part of its share that another row can add if its planned rounds do not decide it.
const LATER_SHARE: f64 = 0.6;
/// The share of the remaining time in which stalls can be repeated.
const REPEAT_SHARE: f64 = 0.7;
/// The share of the remaining time that `mixed` leaves to `broker`.
const BROKER_SHARE: f64 = 0.2;

/// A selected scenario.
pub(crate) struct Entry {
    pub(crate) scenario: Scenario,
    pub(crate) plan: Plan,
    pub(crate) sweep: Option<Sweep>,
}

impl Entry {
    fn is_deciding(&self) -> bool {
        self.sweep.is_none() && matches!(self.scenario.category(), Category::Mixed | Category::Broker)
    }
}

pub(crate) struct Race<'a> {
    pub(crate) bench: &'a mut Bench,
    /// The report without its scenarios.
    pub(crate) header: &'a Run,
    /// The time for further rounds if the run has no time limit, or `None` if the number of rounds is fixed.
    pub(crate) extra_time: Option<Duration>,
    pub(crate) progress: Progress,
}

impl Race<'_> {
    /// Runs the scenarios until a signal arrives or the output is closed. Returns their trials in the order of `entries`.
    pub(crate) fn run<'e>(mut self, entries: &'e [Entry]) -> Result<Vec<Trial<'e>>> {
        let (deciding, mut others): (Vec<_>, Vec<_>) = entries.iter().partition(|entry| entry.is_deciding());
        others.sort_by_key(|entry| !entry.scenario.has_single_turn);
        let mut trials = Vec::new();
        let mut is_printed = true;

        for entry in deciding.iter().chain(&others) {
            let reserved = if deciding.is_empty() { 0 } else { DECIDING_WEIGHT };
            let share = 1.0 / (entries.len() - trials.len() + reserved) as f64;
            let trial = self.run_row(entry, share)?;
            is_printed = self.progress.finish_scenario(&trial).is_ok();
            trials.push(trial);

            if !is_printed || self.bench.is_stopped() {
                break;
            }
        }

        if is_printed && !self.bench.is_stopped() && self.extra_time.is_some() {
            self.repeat_stalls(&mut trials)?;
            self.run_deciding(&mut trials[..deciding.len()])?;
        }
        trials.iter_mut().for_each(Trial::end);
        trials
            .sort_by_key(|trial| entries.iter().position(|entry| entry.scenario.name == trial.scenario.name));
        Ok(trials)
    }

    fn run_row<'e>(&mut self, entry: &'e Entry, share: f64) -> Result<Trial<'e>> {
        let is_ranked = RANKED.iter().any(|(category, _)| *category == entry.scenario.category());
        let is_adaptive = self.extra_time.is_some()
            && is_ranked
            && entry.sweep.is_none()
            && !entry.scenario.has_single_turn;
        let own_deadline = self.bench.deadline.share(share);

        self.progress.start_scenario(entry);
        let mut trial = Trial::start(self.bench, &entry.scenario, entry.plan, entry.sweep);
        self.progress.expect_slices(trial.candidates() * entry.plan.rounds);

        let required = if is_adaptive { entry.plan.rounds.min(MIN_ROUNDS) } else { entry.plan.rounds };
        self.measure(&mut trial, required, self.bench.rounds_deadline());
        self.measure(&mut trial, entry.plan.rounds, own_deadline);

        if entry.is_deciding() || entry.scenario.has_single_turn {
            trial.pause();
            return Ok(trial);
        }
        if is_adaptive {
            self.settle(&mut trial, self.spare_time().share(share * LATER_SHARE), &[])?;
        }
        trial.end();
        Ok(trial)
    }

    /// Gives a second turn to the backends that have stalled in their only one. Those that could be advised go first.
    fn repeat_stalls(&self, trials: &mut [Trial<'_>]) -> Result<()> {
        let run = to_run(self.header, trials)?;
        let challengers = recommendation::challengers(&Ranking::all(&run));
        let deadline = self.spare_time().share(REPEAT_SHARE);

        for (trial, row) in trials.iter_mut().zip(&run.scenarios) {
            let Some(calmest) = stalls::calmest(row).filter(|one| one.speeds().len() == 1) else { continue };
            let mut stalled = Vec::from_iter(row.candidates().iter().enumerate());
            stalled.retain(|(_, one)| one.reference.is_some() && one.rounds.stalls_more(&calmest.rounds));
            stalled.sort_by_key(|(_, one)| challengers.iter().all(|other| other.label != one.label));

            for (index, backend) in stalled {
                self.progress.start_slice(trial.scenario.title());
                if trial.repeat(self.bench, index, deadline) {
                    self.progress
                        .finish_later_turns(trial, format!("{} stalled, and ran again", backend.column));
                }
            }
        }
        Ok(())
    }

    fn run_deciding(&self, trials: &mut [Trial<'_>]) -> Result<()> {
        trials.sort_by_key(|trial| trial.scenario.category() != Category::Mixed);
        let end = self.spare_time();
        let count = trials.len();
        let earlier = Vec::from_iter(trials.iter().map(Trial::rounds));

        // The second pass uses the time that `broker` has not needed.
        for _ in 0..2 {
            let mut challengers = Vec::new();
            for (index, trial) in trials.iter_mut().enumerate() {
                let deadline = if index + 1 < count { end.share(1.0 - BROKER_SHARE) } else { end };
                self.settle(trial, deadline, &challengers)?;

                let run = to_run(self.header, std::slice::from_ref(trial))?;
                let winners = recommendation::challengers(&Ranking::all(&run));
                challengers = winners.iter().map(|winner| winner.label.clone()).collect();
            }
        }

        for (trial, earlier) in trials.iter_mut().zip(earlier) {
            trial.end();
            let has_failed =
                earlier > 0 && matches!(trial.failure, Some(Failure::Failed(_) | Failure::Stopped));
            if has_failed || trial.rounds() > earlier {
                self.progress.finish_later_turns(trial, format!("{} rounds in total", trial.rounds()));
            }
        }
        Ok(())
    }

    fn spare_time(&self) -> Deadline {
        if self.bench.deadline.is_set() {
            return self.bench.deadline;
        }
        Deadline::after(self.extra_time.unwrap_or_default())
    }

    /// Adds rounds until the row is decided. If `mixed` has `challengers`, the question is whether they lose here.
    fn settle(&self, trial: &mut Trial<'_>, deadline: Deadline, challengers: &[String]) -> Result<()> {
        while let Some(look) = LOOKS.into_iter().find(|&look| look > trial.rounds()) {
            let run = to_run(self.header, std::slice::from_ref(trial))?;
            if !is_open(&run, challengers) {
                break;
            }

            self.measure(trial, look, deadline);
            if trial.rounds() < look {
                break;
            }
        }
        Ok(())
    }

    fn measure(&self, trial: &mut Trial<'_>, rounds: usize, deadline: Deadline) {
        let title = trial.scenario.title();
        trial.measure(self.bench, rounds, deadline, &|| self.progress.start_slice(title));
    }
}

/// Returns whether the only row of `run` needs more rounds.
fn is_open(run: &Run, challengers: &[String]) -> bool {
    let Some(Ranking { backends, field, .. }) = Ranking::all(run).pop() else { return false };
    let suspects =
        Vec::from_iter((0..backends.len()).filter(|&index| challengers.contains(&backends[index].label)));
    if suspects.is_empty() { field.decision() == Decision::Undecided } else { field.may_lose(&suspects) }
}

/// Completes a report with its scenarios.
pub(crate) fn to_run(header: &Run, trials: &[Trial<'_>]) -> Result<Run> {
    header.with_scenarios(trials.iter().map(Trial::row).collect())
}
