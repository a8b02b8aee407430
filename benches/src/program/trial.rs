//! The measurements of one scenario, to which further rounds can be added.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use crate::bench::Bench;
use crate::contest::{Contest, Deadline, Entrant, Plan};
use crate::error::BenchError;
use crate::program::model::{self, Outcome, Sweep};
use crate::scenario::Scenario;

/// The reason that a row has no figures.
pub(crate) enum Failure {
    /// A candidate has failed or produced a wrong result.
    Failed(String),
    /// The scenario cannot run on this machine or with these backends.
    Skipped(String),
    /// A signal has arrived before the end of the first round.
    Stopped,
}

pub(crate) struct Trial<'a> {
    pub(crate) scenario: &'a Scenario,
    pub(crate) plan: Plan,
    sweep: Option<Sweep>,
    about: String,
    /// The candidates, until the trial ends.
    entrants: Vec<Entrant>,
    contest: Contest,
    pub(crate) failure: Option<Failure>,
}

impl<'a> Trial<'a> {
    /// Creates, checks and warms up the candidates.
    pub(crate) fn start(bench: &mut Bench, scenario: &'a Scenario, plan: Plan, sweep: Option<Sweep>) -> Self {
        let about = scenario.describe(bench);
        let contest = Contest::default();
        let mut trial = Trial { scenario, plan, sweep, about, entrants: Vec::new(), contest, failure: None };

        trial.attempt(|entrants, contest| {
            *entrants = bench.set_up(scenario, plan)?;
            *contest =
                Contest::start(entrants, plan.slice, !scenario.has_single_turn, &mut || bench.go_on())?;
            Ok(())
        });
        trial
    }

    pub(crate) fn rounds(&self) -> usize {
        self.contest.rounds()
    }

    pub(crate) fn hash(&self) -> u64 {
        self.contest.hash()
    }

    pub(crate) fn candidates(&self) -> usize {
        self.entrants.len()
    }

    /// Runs the candidates until the row has `rounds`, or the next one would not end before `deadline`.
    ///
    /// A signal or the time limit discards only the unfinished round. `progress` is called before each slice.
    pub(crate) fn measure(&mut self, bench: &Bench, rounds: usize, deadline: Deadline, progress: &dyn Fn()) {
        if self.entrants.is_empty() {
            return;
        }

        let mut go_on = || {
            progress();
            bench.go_on()
        };
        self.attempt(|entrants, contest| {
            let result = contest.run(entrants, rounds, deadline, &mut go_on);
            let is_interrupted = matches!(result, Err(BenchError::Stopped | BenchError::Unsuited(_)))
                && bench.go_on().is_err();

            // The only round of a soak can take hours.
            if is_interrupted && bench.soak.is_some() {
                contest.keep_first_turns();
            }
            if is_interrupted && contest.rounds() > 0 { Ok(()) } else { result }
        });
        self.contest.collect_samples(&mut self.entrants);
    }

    /// Returns whether the candidate at `index` has run in every round so far.
    pub(crate) fn is_running(&self, index: usize) -> bool {
        !self.contest.turns()[index].is_retired
    }

    /// Returns the expected time of further rounds with this many candidates, until the row has `rounds`.
    pub(crate) fn time_until(&self, rounds: usize, candidates: usize) -> Duration {
        self.contest.turn_time() * ((rounds - self.rounds()) * candidates) as u32
    }

    /// Stops measuring all candidates but those at the indexes in `kept`.
    pub(crate) fn keep_only(&mut self, kept: &[usize]) {
        self.attempt(|entrants, contest| contest.keep_only(entrants, kept));
    }

    /// Gives one candidate another turn, if that should end before `deadline`. Returns whether it has started.
    pub(crate) fn repeat(&mut self, bench: &Bench, index: usize, deadline: Deadline) -> bool {
        if self.entrants.is_empty() || bench.is_stopped() || !deadline.allows(self.contest.turn_time()) {
            return false;
        }

        self.attempt(|entrants, contest| match contest.repeat(entrants, index) {
            Err(BenchError::Stopped) => Ok(()),
            result => result,
        });
        self.contest.collect_samples(&mut self.entrants);
        true
    }

    /// Verifies and removes the files that the candidates keep between slices. More rounds can follow.
    pub(crate) fn pause(&mut self) {
        self.attempt(|entrants, _| entrants.iter_mut().try_for_each(|entrant| entrant.work.finish()));
    }

    pub(crate) fn end(&mut self) {
        self.pause();
        self.attempt(|entrants, _| {
            entrants.clear();
            Ok(())
        });
    }

    /// Runs a step. An error ends the trial, and so does a panic, because the other scenarios must still be reported.
    fn attempt(&mut self, step: impl FnOnce(&mut Vec<Entrant>, &mut Contest) -> Result<(), BenchError>) {
        let result = catch_unwind(AssertUnwindSafe(|| {
            // After a failure, the candidates are dropped here, because that can panic too.
            let mut entrants = std::mem::take(&mut self.entrants);
            step(&mut entrants, &mut self.contest).map(|()| entrants)
        }));

        match result {
            Ok(Ok(entrants)) => self.entrants = entrants,
            Ok(Err(BenchError::Stopped)) => self.failure = Some(Failure::Stopped),
            Ok(Err(BenchError::Unsuited(reason))) => self.failure = Some(Failure::Skipped(reason)),
            Ok(Err(error)) => self.failure = Some(Failure::Failed(error.to_string())),
            Err(panic) => {
                self.failure = Some(Failure::Failed(format!("panicked: {}", panic_message(&*panic))))
            }
        }
    }

    /// Returns the entry of the scenario in the report.
    pub(crate) fn row(&self) -> model::Scenario {
        let (measured, failed, skipped) = match &self.failure {
            None => (Some(Outcome::of(&self.contest)), None, None),
            Some(Failure::Failed(reason)) => (None, Some(reason.clone()), None),
            Some(Failure::Stopped) => (None, Some(BenchError::Stopped.to_string()), None),
            Some(Failure::Skipped(reason)) => (None, None, Some(reason.clone())),
        };
        let rounds = if measured.is_some() { self.rounds() } else { self.plan.rounds };

        model::Scenario {
            name: self.scenario.name.clone(),
            about: self.about.clone(),
            unit: self.scenario.unit,
            title: Some(self.scenario.title().to_owned()),
            category: Some(self.scenario.category()),
            sweep: self.sweep,
            plan: Some(Plan { rounds, ..self.plan }),
            planned_rounds: Some(self.plan.rounds),
            can_soak: Some(self.scenario.can_soak),
            measured,
            failed,
            skipped,
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::atomic::Ordering;

    use serde_json::{Value, json};

    use super::*;
    use crate::bench::Scale;
    use crate::scenarios::named;

    fn with_trial(soak: Option<Duration>, test: impl FnOnce(&Bench, &mut Trial<'_>)) -> Value {
        let dir = tempfile::tempdir().unwrap();
        let backends = vec![kseg_io_backends::open("std").unwrap()];
        let mut bench = Bench::new(backends, dir.path(), Scale::TINY, u64::MAX).unwrap();
        bench.soak = soak;
        let scenario = named("durable-1").unwrap().remove(0);
        let mut trial =
            Trial::start(&mut bench, &scenario, Plan { rounds: 2, slice: Duration::from_millis(1) }, None);

        test(&bench, &mut trial);

        trial.end();
        assert_eq!(std::fs::read_dir(bench.dir()).unwrap().count(), 0);
        json!(trial.row())
    }

    #[test]
    fn later_rounds_join_the_first_until_the_deadline() {
        let json = with_trial(None, |bench, trial| {
            trial.measure(bench, 2, Deadline::default(), &|| {});
            trial.pause();
            trial.measure(bench, 6, Deadline::default(), &|| {});
            trial.measure(bench, 8, Deadline::after(Duration::ZERO), &|| {});
        });

        let entrant = &json["measured"]["entrants"][0];
        assert_eq!(json["plan"]["rounds"], 6);
        assert_eq!(entrant["ratio"]["count"], 6);
        assert_eq!(entrant["details"]["cpu_seconds_per_gib"]["count"], 6);
        assert_eq!(entrant["details"]["series"].as_array().unwrap().len(), 6);
    }

    #[test]
    fn a_signal_keeps_the_finished_candidates_of_a_soak() {
        let json = with_trial(Some(Duration::from_millis(100)), |bench, trial| {
            let has_started = Cell::new(false);
            let stop_at_second_turn = || bench.stop.store(has_started.replace(true), Ordering::Relaxed);
            trial.measure(bench, 1, Deadline::default(), &stop_at_second_turn);
        });

        assert_eq!(json["measured"]["entrants"][0]["rate"]["count"], 6);
        assert_eq!(json["measured"]["entrants"][1]["slices"], json!([]));
    }

    #[test]
    fn a_signal_discards_only_the_unfinished_round() {
        let json = with_trial(None, |bench, trial| {
            let slices = Cell::new(0);
            let stop_in_fourth_round = || {
                slices.set(slices.get() + 1);
                bench.stop.store(slices.get() >= 8, Ordering::Relaxed);
            };
            trial.measure(bench, 100, Deadline::default(), &stop_in_fourth_round);
        });

        assert_eq!(json["plan"]["rounds"], 3);
        for index in 0..2 {
            assert_eq!(json["measured"]["entrants"][index]["rate"]["count"], 3);
        }
    }
}
