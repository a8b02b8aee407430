//! Turns a continuous workload into candidates and scenarios.

use std::sync::Arc;

use kseg_io_backends::Backend;

use super::load::Load;
use super::run::Continuous;
use crate::bench::Bench;
use crate::contest::Entrant;
use crate::error::BenchError;
use crate::mapped::reference_backend;
use crate::scenario::Scenario;

impl Load {
    /// Returns a candidate without a reference.
    pub(crate) fn entrant(&self, name: &str, backend: &Arc<dyn Backend>, bench: &Bench) -> Entrant {
        let work = Box::new(Continuous::new(self.clone(), backend.clone(), bench));
        Entrant { name: name.to_owned(), reference: None, goal: None, work }
    }

    /// Returns a candidate for each file backend, and their bare loop.
    pub(crate) fn on_each_backend(&self, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
        self.with_bare_loop(&bench.file_backends()?, bench)
    }

    /// Returns a candidate for each of `backends`, followed by their reference: a bare loop with the store's tuning.
    pub(crate) fn with_bare_loop(
        &self,
        backends: &[Arc<dyn Backend>],
        bench: &Bench,
    ) -> Result<Vec<Entrant>, BenchError> {
        let reference = Some(backends.len());
        let entrant = |backend: &Arc<dyn Backend>| Entrant {
            reference,
            ..self.entrant(backend.name(), backend, bench)
        };
        let tuned = reference_backend(backends, self.lanes[0].job.suits_maps()?)?;
        Ok(backends.iter().map(entrant).chain([self.bare().entrant("bare loop", &tuned, bench)]).collect())
    }

    /// Returns a scenario whose candidates come from `make`, usually [`Load::on_each_backend`].
    pub(crate) fn scenario(
        self,
        name: &str,
        make: fn(&Load, &Bench) -> Result<Vec<Entrant>, BenchError>,
    ) -> Scenario {
        let (load, described, unit) = (self.clone(), self.clone(), self.lanes[0].job.unit());
        let has_scaled_stream = self.lanes.iter().any(|lane| lane.is_scaled);
        let mut scenario =
            Scenario::new(name, self.summary(), unit, move |bench| make(&load.at_rate_of(bench), bench))
                .described_by(move |bench| described.at_rate_of(bench).describe(bench))
                .with_disk_bytes(move |bench, plan| self.at_rate_of(bench).disk_bytes(plan.slice));
        scenario.can_soak = true;
        scenario.has_scaled_stream = has_scaled_stream;
        scenario
    }
}
