//! Runs scenarios on a [`Bench`].

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::bench::{Bench, Scale};
use crate::contest::{self, Deadline, Entrant, Plan};
use crate::details::Details;
use crate::error::BenchError;
use crate::report::{Row, RowResult};
use crate::scenario::{MAX_STRETCHED_SLICE, Scenario};

impl Bench {
    /// Estimates the peak disk space that running `scenarios` one after another needs, with slices of up to 3 s.
    pub fn disk_bytes(&self, scenarios: &[Scenario]) -> u64 {
        let longest =
            if self.scale() == Scale::TINY { Duration::from_millis(100) } else { MAX_STRETCHED_SLICE };
        let plan = Plan { rounds: 1, slice: self.soak().unwrap_or(longest) };
        self.planned_disk_bytes(scenarios, &vec![plan; scenarios.len()])
    }

    /// Estimates the peak disk space of `scenarios`, each of which has its own plan.
    pub(crate) fn planned_disk_bytes(&self, scenarios: &[Scenario], plans: &[Plan]) -> u64 {
        let filled = if scenarios.iter().any(|scenario| scenario.uses_filled_logs) {
            self.backends().len() as u64
        } else {
            0
        };
        let each = scenarios.iter().zip(plans).map(|(scenario, &plan)| scenario.disk_bytes(self, plan));
        each.max().unwrap_or(0).saturating_add(filled * self.scale().log_bytes)
    }

    /// Runs one scenario. A failure or a panic is reported in the row and does not affect later scenarios.
    pub fn run(&mut self, scenario: &Scenario, plan: Plan) -> Row {
        self.run_detailed(scenario, plan, &mut |_| {}).0
    }

    /// Like [`run`](Self::run), but also returns the [`Details`] of each candidate.
    ///
    /// Calls `progress` before each slice with the completed fraction of the scenario.
    pub fn run_detailed(
        &mut self,
        scenario: &Scenario,
        plan: Plan,
        progress: &mut dyn FnMut(f64),
    ) -> (Row, Vec<Option<Details>>) {
        let plan = scenario.plan(self, plan);
        let measured = catching_panics(|| self.measure(scenario, plan, progress).map_err(unmeasured));
        let (result, details) = measured.unwrap_or_else(|failure| (failure, Vec::new()));

        (
            Row {
                scenario: scenario.name.clone(),
                about: scenario.describe(self),
                unit: scenario.unit,
                result,
            },
            details,
        )
    }

    fn measure(
        &mut self,
        scenario: &Scenario,
        plan: Plan,
        progress: &mut dyn FnMut(f64),
    ) -> Result<(RowResult, Vec<Option<Details>>), BenchError> {
        let mut entrants = self.set_up(scenario, plan)?;
        let outcome = contest::run_unless(&mut entrants, plan, self.rounds_deadline(), |fraction| {
            progress(fraction);
            self.is_stopped()
        })?;
        Ok((
            RowResult::Measured(outcome),
            entrants.iter_mut().map(|entrant| entrant.work.take_details()).collect(),
        ))
    }

    /// Creates the candidates of a scenario.
    pub(crate) fn set_up(&mut self, scenario: &Scenario, plan: Plan) -> Result<Vec<Entrant>, BenchError> {
        self.go_on()?;
        self.deadline.require(plan.slice)?;

        self.slice = plan.slice;
        self.clean_up_time = Duration::ZERO;
        let start = Instant::now();
        let entrants = scenario.entrants(self)?;
        // Closing and removing the files takes at least as long as creating them.
        self.clean_up_time = self.clean_up_time.max(start.elapsed());
        Ok(entrants)
    }

    /// Returns the deadline for the rounds of the scenario that was set up last.
    pub(crate) fn rounds_deadline(&self) -> Deadline {
        self.deadline.reserving(self.clean_up_time)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        // Relaxed: the flag publishes no other data.
        self.stop().load(Ordering::Relaxed)
    }

    /// Fails if no further slice may start.
    pub(crate) fn go_on(&self) -> Result<(), BenchError> {
        if self.is_stopped() {
            return Err(BenchError::Stopped);
        }
        self.deadline.with_grace().require(Duration::ZERO)
    }
}

/// Returns the result of a scenario that has ended with `error`.
pub(crate) fn unmeasured(error: BenchError) -> RowResult {
    match error {
        BenchError::Unsuited(why) => RowResult::Skipped(why),
        error => RowResult::Failed(error.to_string()),
    }
}

/// Turns a panic into a failure. A backend under development can panic, and the other scenarios must still be reported.
pub(crate) fn catching_panics<T>(work: impl FnOnce() -> Result<T, RowResult>) -> Result<T, RowResult> {
    let result = catch_unwind(AssertUnwindSafe(work));
    result.unwrap_or_else(|panic| Err(RowResult::Failed(format!("panicked: {}", panic_message(&*panic)))))
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_estimate_follows_the_slice_and_the_rate() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::new(Vec::new(), dir.path(), Scale::FULL, 0).unwrap().arriving(4096.0).unwrap();

        for (name, ms, mib) in
            [("durable-1", 60, 18), ("durable-latency", 10_000, 37), ("append-durable-4k", 15, 67)]
        {
            let plan = Plan { rounds: 6, slice: Duration::from_millis(ms) };
            let scenarios = crate::scenarios::named(name).unwrap();
            assert_eq!(bench.planned_disk_bytes(&scenarios, &[plan]) >> 20, mib, "{name}");
        }
    }
}
