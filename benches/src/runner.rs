//! Runs scenarios on a [`Bench`].

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::bench::Bench;
use crate::contest::{self, Plan};
use crate::details::Details;
use crate::error::BenchError;
use crate::report::{Row, RowResult};
use crate::scenario::Scenario;

impl Bench {
    /// Estimates the peak disk space that running `scenarios` one after another needs.
    pub fn disk_bytes(&self, scenarios: &[Scenario]) -> u64 {
        let filled = if scenarios.iter().any(|scenario| scenario.uses_filled_logs) {
            self.backends().len() as u64
        } else {
            0
        };
        filled * self.scale().log_bytes
            + scenarios.iter().map(|scenario| scenario.disk_bytes(self)).max().unwrap_or(0)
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
        // A backend under development can panic. The results of the other scenarios must still be reported.
        let measured = catch_unwind(AssertUnwindSafe(|| self.measure(scenario, plan, progress)));
        let (result, details) = match measured {
            Ok(Ok(measured)) => measured,
            Ok(Err(BenchError::Unsuited(why))) => (RowResult::Skipped(why), Vec::new()),
            Ok(Err(error)) => (RowResult::Failed(error.to_string()), Vec::new()),
            Err(panic) => (RowResult::Failed(format!("panicked: {}", panic_message(&*panic))), Vec::new()),
        };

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
        let stop = Arc::clone(self.stop());
        // Relaxed: the flag publishes no other data.
        let stopped = || stop.load(Ordering::Relaxed);
        if stopped() {
            return Err(BenchError::Stopped);
        }
        let plan = scenario.plan(self, plan);
        let mut entrants = scenario.entrants(self)?;
        let outcome = contest::run_unless(&mut entrants, plan, |fraction| {
            progress(fraction);
            stopped()
        })?;
        Ok((
            RowResult::Measured(outcome),
            entrants.iter_mut().map(|entrant| entrant.work.take_details()).collect(),
        ))
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or("no message")
}
