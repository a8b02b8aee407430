//! Divides the time of a run among its rows and their candidates.
//!
//! 1. With a time limit, the rows run from the cheapest to the longest, because the removal of large files disturbs later slices. Each has a share of the
//!    remaining time, so a slow disk shortens the long rows and skips none.
//! 2. After the first rounds of a row, only the incumbent and the backends that are still open run again. Those with a large
//!    difference can use twice the row's share.
//! 3. A backend that has stalled in its only run of `steady-writer` gets a second one.
//! 4. The open backends of `mixed` and `broker`, which decide the recommendation, get the time that is left.

use std::time::Duration;

use crate::bench::Bench;
use crate::contest::{Deadline, Plan};
use crate::program::model::{Run, Sweep};
use crate::program::progress::Progress;
use crate::program::rule::{LOOKS, MIN_ROUNDS};
use crate::program::trial::{Failure, Trial};
use crate::program::verdict::{RANKED, Ranking};
use crate::program::{Result, recommendation, stalls};
use crate::scenario::{Category, Scenario};

/// The weight of the later rounds of the deciding rows. A cheap row has 1.
const DECIDING_WEIGHT: f64 = 2.0;
/// The factor by which a row may exceed its share for its first rounds, or for a large difference.
const OVERRUN: f64 = 2.0;
/// The ratio from which an open difference counts as large. It is below the ratio that gets a sign, which the next run could show.
const WORTH_DECIDING: f64 = 1.3;
/// The part of a single turn's time that its slice takes. The rest creates, verifies and removes its files.
const SINGLE_TURN_SHARE: f64 = 0.8;
/// The shortest slice of a single turn. Stalls are found in its steps.
const SINGLE_TURN_MIN: Duration = Duration::from_secs(1);
/// The share of the remaining time in which stalls can be repeated.
const REPEAT_SHARE: f64 = 0.7;
/// The share of the remaining time that `mixed` leaves to `broker`.
const BROKER_SHARE: f64 = 0.5;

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

    /// Returns the usual duration of the row, relative to that of a cheap one.
    fn weight(&self) -> f64 {
        match self.scenario.category() {
            _ if self.scenario.has_single_turn => 5.5,
            Category::Broker => 3.0,
            Category::Mixed => 2.5,
            Category::Sustained | Category::Concurrent => 1.5,
            _ => 1.0,
        }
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
        let mut order = Vec::from_iter(entries);
        if self.bench.deadline.is_set() {
            order.sort_by(|a, b| a.weight().total_cmp(&b.weight()));
        }
        let reserved = if entries.iter().any(Entry::is_deciding) { DECIDING_WEIGHT } else { 0.0 };
        let mut trials = Vec::new();
        let mut is_printed = true;

        for (position, entry) in order.iter().enumerate() {
            let remaining: f64 = order[position..].iter().map(|entry| entry.weight()).sum();
            let trial = self.run_row(entry, entry.weight() / (remaining + reserved))?;
            is_printed = self.progress.finish_scenario(&trial).is_ok();
            trials.push(trial);

            if !is_printed || self.bench.is_stopped() {
                break;
            }
        }

        if is_printed && !self.bench.is_stopped() && self.extra_time.is_some() {
            self.repeat_stalls(&mut trials)?;
            let deciding = trials.iter_mut().zip(&order).filter(|(_, entry)| entry.is_deciding());
            self.run_deciding(deciding.map(|(trial, _)| trial).collect())?;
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
        let plan = self.fitted_plan(entry, share);
        let budget = Budget::of(self.bench.deadline, share);

        self.progress.start_scenario(entry);
        let mut trial = Trial::start(self.bench, &entry.scenario, plan, entry.sweep);
        self.progress.expect_slices(trial.candidates() * plan.rounds);

        if is_adaptive && self.bench.deadline.is_set() {
            let deadline = budget.extended.reserving(self.bench.clean_up_time);
            self.measure(&mut trial, plan.rounds.min(MIN_ROUNDS), deadline);
        } else {
            self.measure(&mut trial, plan.rounds, self.bench.rounds_deadline());
        }

        if entry.is_deciding() || entry.scenario.has_single_turn {
            trial.pause();
            return Ok(trial);
        }
        if is_adaptive {
            let budget =
                if self.bench.deadline.is_set() { budget } else { Budget::of(self.spare_time(), share) };
            self.settle(&mut trial, budget, &[])?;
        }
        trial.end();
        Ok(trial)
    }

    /// Returns the plan of `entry`. A single turn is shortened, so that all candidates fit in their `share` of the time.
    fn fitted_plan(&self, entry: &Entry, share: f64) -> Plan {
        let remaining = self.bench.deadline.remaining();
        let Some(remaining) = remaining.filter(|_| entry.scenario.has_single_turn) else { return entry.plan };

        let turns = (self.bench.backends().len() + 1) * entry.plan.rounds;
        let slice = remaining.mul_f64(share * SINGLE_TURN_SHARE / turns as f64).max(SINGLE_TURN_MIN);
        // Whole seconds give most runs on one disk the same slices.
        Plan { slice: entry.plan.slice.min(Duration::from_secs(slice.as_secs())), ..entry.plan }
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

    fn run_deciding(&self, mut trials: Vec<&mut Trial<'_>>) -> Result<()> {
        trials.sort_by_key(|trial| trial.scenario.category() != Category::Mixed);
        let end = self.spare_time();
        let count = trials.len();
        let earlier = Vec::from_iter(trials.iter().map(|trial| trial.rounds()));

        // The second pass uses the time that `broker` has not needed.
        for _ in 0..2 {
            let mut challengers = Vec::new();
            for (index, trial) in trials.iter_mut().enumerate() {
                let deadline = if index + 1 < count { end.share(1.0 - BROKER_SHARE) } else { end };
                self.settle(trial, Budget { usual: deadline, extended: deadline }, &challengers)?;

                let run = to_run(self.header, std::slice::from_ref(*trial))?;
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

    /// Adds rounds for the open backends. If `mixed` has `challengers`, the question is whether they lose here.
    fn settle(&self, trial: &mut Trial<'_>, budget: Budget, challengers: &[String]) -> Result<()> {
        while let Some(look) = LOOKS.into_iter().find(|&look| look > trial.rounds()) {
            let run = to_run(self.header, std::slice::from_ref(trial))?;
            let Some(Open { incumbent, mut all, mut large }) = Open::in_only_row(&run, challengers) else {
                break;
            };
            all.retain(|&index| trial.is_running(index));
            large.retain(|&index| trial.is_running(index));

            let has_time_for_all =
                large.is_empty() || budget.usual.allows(trial.time_until(look, all.len() + 1));
            let (mut kept, deadline) =
                if has_time_for_all { (all, budget.usual) } else { (large, budget.extended) };
            if kept.is_empty() || !deadline.allows(trial.time_until(trial.rounds() + 1, kept.len() + 1)) {
                break;
            }

            kept.push(incumbent);
            trial.keep_only(&kept);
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

/// The deadlines of a row.
#[derive(Clone, Copy)]
struct Budget {
    usual: Deadline,
    /// The deadline for the first rounds, and for large differences.
    extended: Deadline,
}

impl Budget {
    fn of(end: Deadline, share: f64) -> Budget {
        Budget { usual: end.share(share), extended: end.share((share * OVERRUN).min(1.0)) }
    }
}

/// The backends of a row that need more rounds, by their indexes among its candidates.
struct Open {
    incumbent: usize,
    all: Vec<usize>,
    /// Those of them whose figure is far from the incumbent's.
    large: Vec<usize>,
}

impl Open {
    fn in_only_row(run: &Run, challengers: &[String]) -> Option<Open> {
        let Ranking { scenario, backends, field } = Ranking::all(run).pop()?;
        let suspects =
            Vec::from_iter((0..backends.len()).filter(|&index| challengers.contains(&backends[index].label)));

        let large = field.open_by(WORTH_DECIDING);
        let mut all = if suspects.is_empty() { field.contenders() } else { field.may_lose(&suspects) };
        all.retain(|index| !large.contains(index));
        all.extend(&large);

        let position = |index: usize| {
            let position = scenario.candidates().iter().position(|one| one.label == backends[index].label);
            position.expect("a backend is a candidate")
        };
        Some(Open {
            incumbent: position(field.incumbent),
            all: all.into_iter().map(position).collect(),
            large: large.into_iter().map(position).collect(),
        })
    }
}

/// Completes a report with its scenarios.
pub(crate) fn to_run(header: &Run, trials: &[Trial<'_>]) -> Result<Run> {
    header.with_scenarios(trials.iter().map(Trial::row).collect())
}
