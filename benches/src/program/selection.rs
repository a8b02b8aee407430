//! Selects the scenarios of a run.

use crate::program::args::Args;
use crate::program::model::{Axis, Sweep};
use crate::program::{Result, capacity};
use crate::scenario::Scenario;
use crate::scenarios::{cold_reads, named};
use crate::workload::{SyncPolicy, Workload};

const SWEEP_BATCH_KIB: [usize; 5] = [1, 4, 16, 64, 256];
const SWEEP_PRODUCERS: [usize; 4] = [1, 4, 16, 64];
const SWEEP_PARTITIONS: [usize; 5] = [1, 4, 16, 64, 256];
const SWEEP_READS_IN_FLIGHT: [u8; 4] = [1, 4, 16, 64];

/// Returns the scenarios in order, each with its position in a sweep if it is part of one.
pub(crate) fn scenarios(args: &Args, rate: Option<f64>) -> Result<Vec<(Scenario, Option<Sweep>)>> {
    if let Some(workload) = args.workload() {
        if !args.rates().is_empty() {
            let rates = args.rates().into_iter().map(|rate| Ok(args.batches_per_second(rate)? as usize));
            return capacity::scenarios(&workload, rates.collect::<Result<_>>()?);
        }

        let workload = Workload { rate, ..workload };
        let name = if workload.replay.is_some() { "replay" } else { "custom" };
        let mut scenarios = vec![(workload.scenario(name)?, None)];
        if workload.sync == SyncPolicy::EveryAppend && !workload.uses_store() {
            scenarios.push((workload.on_default_store()?, None));
        }
        return Ok(scenarios);
    }
    if args.design {
        return Ok(named("design-*")?.into_iter().map(|scenario| (scenario, None)).collect());
    }
    let preset = match (args.soak, args.full) {
        (Some(_), _) => "mixed",
        (None, true) => "default,all",
        (None, false) => "default",
    };
    let list = args.scenarios.as_deref().unwrap_or(preset);
    let mut scenarios: Vec<_> =
        named(list)?.into_iter().map(|scenario| (scenario.titled_for(rate), None)).collect();
    if args.quick && args.scenarios.is_none() {
        // Their slices are long, so they would take most of the minute.
        scenarios.retain(|(scenario, _)| scenario.name != "broker" && !scenario.has_single_turn);
    }
    if args.full && args.scenarios.is_none() {
        for value in SWEEP_BATCH_KIB {
            let workload = Workload { batch_bytes: value << 10, ..Workload::default() };
            let scenario = workload.scenario(&format!("sweep-batch-{value}k"))?;
            scenarios.push((scenario, Some(Sweep { axis: Axis::BatchKib, value })));
        }
        for value in SWEEP_PRODUCERS {
            let sync = SyncPolicy::EveryAppend;
            let workload = Workload { batch_bytes: 4 << 10, producers: value, sync, ..Workload::default() };
            let scenario = workload.scenario(&format!("sweep-producers-{value}"))?;
            scenarios.push((scenario, Some(Sweep { axis: Axis::Producers, value })));
        }
        for value in SWEEP_PARTITIONS {
            let workload = Workload { partitions: value, consumers: 1, ..Workload::default() };
            let scenario = workload.scenario(&format!("sweep-partitions-{value}"))?;
            scenarios.push((scenario, Some(Sweep { axis: Axis::Partitions, value })));
        }
        for in_flight in SWEEP_READS_IN_FLIGHT {
            let scenario = cold_reads(&format!("sweep-reads-{in_flight}"), in_flight);
            scenarios.push((scenario, Some(Sweep { axis: Axis::ReadsInFlight, value: in_flight.into() })));
        }
    }
    Ok(scenarios)
}
