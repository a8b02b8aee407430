//! Sets up scenarios on a [`Bench`].

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::bench::Bench;
use crate::contest::{Deadline, Entrant, Plan};
use crate::error::BenchError;
use crate::scenario::Scenario;

impl Bench {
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
        self.stop.load(Ordering::Relaxed)
    }

    /// Fails if no further slice may start.
    pub(crate) fn go_on(&self) -> Result<(), BenchError> {
        if self.is_stopped() {
            return Err(BenchError::Stopped);
        }
        self.deadline.with_grace().require(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::Scale;
    use crate::scenario::MAX_STRETCHED_SLICE;
    use crate::scenarios::named;

    #[test]
    fn the_disk_estimate_follows_the_slice_and_the_rate() {
        let dir = tempfile::tempdir().unwrap();
        let mut bench = Bench::new(Vec::new(), dir.path(), Scale::FULL, 0).unwrap();
        bench.rate = Some(4096.0);

        for (name, ms, mib) in
            [("durable-1", 60, 18), ("durable-latency", 10_000, 37), ("append-durable-4k", 15, 67)]
        {
            let plan = Plan { rounds: 6, slice: Duration::from_millis(ms) };
            let scenarios = named(name).unwrap();
            assert_eq!(bench.planned_disk_bytes(&scenarios, &[plan]) >> 20, mib, "{name}");
        }
    }

    #[test]
    fn the_broker_scenario_fits_on_a_disk_of_2_gib() {
        let dir = tempfile::tempdir().unwrap();
        let backends = vec![kseg_io_backends::open("default").unwrap()];
        let bench = Bench::new(backends, dir.path(), Scale::FULL, u64::MAX).unwrap();
        let plan = Plan { rounds: 1, slice: MAX_STRETCHED_SLICE };

        assert!(bench.planned_disk_bytes(&named("broker").unwrap(), &[plan]) < 3 << 29);
    }
}
