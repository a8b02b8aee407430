//! Turns a continuous workload into candidates and scenarios.

use std::sync::Arc;

use kseg_io_backends::Backend;

use super::load::Load;
use super::run::Continuous;
use crate::bench::Bench;
use crate::contest::Entrant;
use crate::error::BenchError;
use crate::mapped::TUNED_MMAP;
use crate::reference::available;
use crate::scenario::Scenario;

impl Load {
    /// Returns a candidate without a reference.
    pub(crate) fn entrant(&self, name: &str, backend: &Arc<dyn Backend>, bench: &Bench) -> Entrant {
        let work = Box::new(Continuous::new(self.clone(), backend.clone(), bench));
        Entrant { name: name.to_owned(), reference: None, goal: None, work }
    }

    /// Returns a candidate for each file backend, and their bare loop.
    pub(crate) fn on_each_backend(&self, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
        let evicts = self.lanes[0].job.workload.evicts;
        let backends = if evicts { bench.unmapped_backends()? } else { bench.file_backends()? };
        self.in_steady_state(bench).with_bare_loop(&backends, bench)
    }

    /// Returns a candidate for each of `backends`, followed by their reference: the fastest bare loop.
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

        let bare = self.bare();
        let variant = |backend: &Arc<dyn Backend>| {
            let Entrant { name, work, .. } = bare.entrant(backend.name(), backend, bench);
            (name, work)
        };
        let variants = available(&self.interfaces()?, bench.dir())?.iter().map(variant).collect();
        Ok(backends.iter().map(entrant).chain([bench.fastest(variants)]).collect())
    }

    /// Returns the backends on whose files the bare loop is tried.
    fn interfaces(&self) -> Result<Vec<&'static str>, BenchError> {
        if self.has_journal_reference {
            return Ok(vec!["std"]);
        }

        let job = &self.lanes[0].job;
        let mut specs = vec!["default"];
        if job.suits_maps()? {
            specs.push(TUNED_MMAP);
        }
        if job.has_consumers() {
            // These consumers read each batch back at once, which needs a write that has completed.
            return Ok(vec!["default"]);
        }
        if job.has_reads() {
            // A bare file cannot serve a lookup from a direct write that is still queued.
            specs.push("uring,dirty=32m");
            return Ok(specs);
        }

        specs.extend(["std+direct,dirty=32m", "uring+direct,dirty=32m"]);
        match self.lanes[..] {
            [_] if job.is_durable() => specs.extend(["std+direct,dsync=on", "uring+direct,dsync=on"]),
            [_] => specs.push("uring+direct,depth=4,chunk=1m"),
            _ => {}
        }
        Ok(specs)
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
