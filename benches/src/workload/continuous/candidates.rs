//! Turns a continuous workload into candidates and scenarios.

use std::sync::Arc;

use kseg_io_backends::Backend;

use super::load::Load;
use super::run::Continuous;
use crate::bench::Bench;
use crate::contest::Entrant;
use crate::error::BenchError;
use crate::scenario::Scenario;

impl Load {
    /// Returns a candidate without a reference.
    pub(crate) fn entrant(&self, name: &str, backend: &Arc<dyn Backend>, bench: &Bench) -> Entrant {
        let work = Box::new(Continuous::new(self.clone(), backend.clone(), bench));
        Entrant { name: name.to_owned(), reference: None, goal: None, work }
    }

    /// Returns a candidate for each file backend. The first one is the reference of all.
    pub(crate) fn on_each_backend(&self, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
        let entrant = |backend: &Arc<dyn Backend>| Entrant {
            reference: Some(0),
            ..self.entrant(backend.name(), backend, bench)
        };
        Ok(bench.file_backends()?.iter().map(entrant).collect())
    }

    /// Returns a scenario whose candidates come from `make`, usually [`Load::on_each_backend`].
    pub(crate) fn scenario(
        self,
        name: &str,
        make: fn(&Load, &Bench) -> Result<Vec<Entrant>, BenchError>,
    ) -> Scenario {
        let (load, described, unit) = (self.clone(), self.clone(), self.lanes[0].job.unit());
        let mut scenario =
            Scenario::new(name, self.summary(), unit, move |bench| make(&load.at_rate_of(bench), bench))
                .described_by(move |bench| described.at_rate_of(bench).describe(bench))
                .with_disk_bytes(move |bench| self.disk_bytes(bench));
        scenario.can_soak = true;
        scenario
    }
}
