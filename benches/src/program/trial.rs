//! The measurements of one scenario, to which further rounds can be added.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::program::Result;
use crate::program::model::Sweep;
use crate::{Bench, BenchError, Details, Plan, Row, RowResult, Scenario};

/// The most rounds that are added for each one that has run.
const EXTRA_ROUNDS: usize = 2;

pub(crate) struct Trial<'a> {
    pub(crate) scenario: &'a Scenario,
    pub(crate) row: Row,
    /// The plan, with the number of rounds that ran.
    pub(crate) plan: Plan,
    details: Vec<Option<Details>>,
    round_time: Duration,
}

impl<'a> Trial<'a> {
    pub(crate) fn run(
        bench: &mut Bench,
        scenario: &'a Scenario,
        mut plan: Plan,
        progress: &mut dyn FnMut(f64),
    ) -> Self {
        let start = Instant::now();
        let (row, details) = bench.run_exactly(scenario, plan, progress);

        // The deadline can leave fewer slices than rounds. A soak has more, and no deadline.
        if let RowResult::Measured(outcome) = &row.result {
            plan.rounds =
                outcome.entrants.iter().map(|entrant| entrant.slices.len()).fold(plan.rounds, usize::min);
        }
        let round_time = start.elapsed().div_f64(plan.rounds as f64);
        Trial { scenario, row, plan, details, round_time }
    }

    /// Returns whether a warm-up and a further round should end before the deadline.
    pub(crate) fn can_extend(&self, bench: &Bench) -> bool {
        bench.deadline.allows(2 * self.round_time)
    }

    /// Adds rounds. Their number does not depend on their results, because stopping at the first winner would favour luck.
    pub(crate) fn extend(&mut self, bench: &mut Bench) {
        let RowResult::Measured(outcome) = &mut self.row.result else { return };
        let plan = Plan { rounds: EXTRA_ROUNDS * self.plan.rounds, ..self.plan };
        let later = Trial::run(bench, self.scenario, plan, &mut |_| {});

        match later.row.result {
            RowResult::Measured(more) => {
                outcome.extend(more);
                for (details, more) in
                    self.details.iter_mut().flatten().zip(later.details.into_iter().flatten())
                {
                    details.extend(more);
                }
                self.plan.rounds += later.plan.rounds;
            }
            RowResult::Failed(why) if why != BenchError::Stopped.to_string() => {
                self.row.result = RowResult::Failed(why)
            }
            // The first rounds remain valid after a signal or the deadline.
            _ => {}
        }
    }

    /// Returns the entry of the scenario in `report.json`.
    pub(crate) fn to_json(&self, sweep: Option<Sweep>) -> Result<Value> {
        let mut json = serde_json::to_value(&self.row)?;
        json["title"] = json!(self.scenario.title());
        json["category"] = json!(self.scenario.category());
        json["plan"] = json!(self.plan);
        json["sweep"] = json!(sweep);

        if matches!(self.row.result, RowResult::Measured(_)) {
            for (index, details) in self.details.iter().enumerate() {
                json["measured"]["entrants"][index]["details"] = json!(details);
            }
        }
        Ok(json)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::contest::Deadline;
    use crate::{Scale, named};

    #[test]
    fn extra_rounds_join_the_first_unless_the_run_must_end() {
        let dir = tempfile::tempdir().unwrap();
        let backends = vec![kseg_io_backends::open("std").unwrap()];
        let mut bench = Bench::new(backends, dir.path(), Scale::TINY, 0).unwrap();
        let scenario = named("durable-1").unwrap().remove(0);
        let plan = Plan { rounds: 2, slice: Duration::from_millis(1) };
        let mut trial = Trial::run(&mut bench, &scenario, plan, &mut |_| {});

        trial.extend(&mut bench);

        let json = trial.to_json(None).unwrap();
        let entrant = &json["measured"]["entrants"][0];
        assert_eq!(json["plan"]["rounds"], 6);
        assert_eq!(entrant["ratio"]["count"], 6);
        assert_eq!(entrant["details"]["cpu_seconds_per_gib"]["count"], 6);
        assert_eq!(entrant["details"]["series"].as_array().unwrap().len(), 6);

        bench.deadline = Deadline::after(Duration::ZERO);
        assert!(!trial.can_extend(&bench));
        trial.extend(&mut bench);
        bench.stop().store(true, Ordering::Relaxed);
        trial.extend(&mut bench);
        assert_eq!(trial.to_json(None).unwrap(), json);
    }
}
