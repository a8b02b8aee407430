//! The advice on the layer: whether a durable workload should use a store or `kseg-log`.
//!
//! The store runs on its default backend, and is compared with the fastest backend of `kseg-log`. Their rows have separate rounds.

use serde::Serialize;

use crate::program::deviations::is_overloaded;
use crate::program::model::{Candidate, Run};
use crate::program::rule::{Estimate, Standing};
use crate::program::units::{self, Unit};
use crate::workload::ON_A_STORE;

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum Layer {
    Store,
    Log,
    Either,
    Undecided,
    Overloaded,
}

/// The entry `layer` of `report.json`.
#[derive(Serialize)]
pub(crate) struct LayerAdvice {
    result: Layer,
    pub(crate) text: String,
}

impl LayerAdvice {
    /// Returns `None` unless the run has measured one workload on both layers.
    pub(crate) fn of(run: &Run) -> Option<LayerAdvice> {
        let store_row = run.measured().find(|row| row.name == ON_A_STORE && !run.sync_is_noop)?;
        let log_row = run.measured().find(|row| row.is_custom() && row.name != ON_A_STORE)?;
        let speed = |one: &Candidate| one.rounds.shown_speed.unwrap_or_default();
        let store = store_row.backends().next()?;
        let log = log_row.file_backends().max_by(|a, b| speed(a).total_cmp(&speed(b)))?;

        if is_overloaded(run, store_row, store) && is_overloaded(run, log_row, log) {
            let text = "Layer: none, because neither a store nor kseg-log kept up with the load.".to_owned();
            return Some(LayerAdvice { result: Layer::Overloaded, text });
        }

        let estimate = Estimate::unpaired(&store.rounds.speeds, &log.rounds.speeds)
            .showing(store.rounds.shown_speed, log.rounds.shown_speed);
        let (result, answer) = match estimate.standing() {
            Standing::Faster => (Layer::Store, "use a store, and add --store to compare its backends"),
            Standing::Slower => (Layer::Log, "use kseg-log"),
            Standing::Same => (Layer::Either, "use either one"),
            Standing::Undecided => (Layer::Undecided, "not decided"),
        };

        let (estimate, quantity) = match log_row.unit {
            Unit::Arrivals => (estimate.inverse(), "p99 latency"),
            _ => (estimate, "throughput"),
        };
        let text = format!(
            "Layer: {answer}. A store on the default backend has {} times the {quantity} of kseg-log on its fastest one, {}.",
            units::interval(Some(estimate.summary())),
            log.column
        );
        Some(LayerAdvice { result, text })
    }
}
