//! Named workloads and their categories.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::bench::{Bench, Scale};
use crate::contest::{Entrant, Plan, Unit};
use crate::error::BenchError;

/// The longest slice to which a plan is stretched.
pub(crate) const MAX_STRETCHED_SLICE: Duration = Duration::from_secs(3);

/// The factor by which a single turn is longer than a slice of the plan, and its longest time. It has 7 s by default.
const SINGLE_TURN_STRETCH: u32 = 140;
const MAX_SINGLE_TURN: Duration = Duration::from_secs(14);

/// The fewest syncs for which a slice of durable appends has time.
const SYNCS_PER_SLICE: u32 = 20;
/// The fewest syncs for which the disk has time between two rolls. A roll and its retention take about ten.
pub(crate) const SYNCS_PER_ROLL: u32 = 40;

/// A named workload that creates a candidate for each backend and for each reference.
pub(crate) struct Scenario {
    /// The name that `--scenarios` takes.
    pub(crate) name: String,
    /// A one-line description.
    pub(crate) about: String,
    /// The unit of its rates.
    pub(crate) unit: Unit,
    /// Whether the default run includes it.
    pub(crate) by_default: bool,
    title: Option<String>,
    /// Whether the title names the arrival rate.
    pub(crate) is_titled_by_rate: bool,
    category: Category,
    disk_bytes: Estimate,
    describe: Option<FromBench<String>>,
    /// Whether it reads the filled logs, which stay on disk until the end of the run.
    pub(crate) uses_filled_logs: bool,
    /// Whether it can run continuously, as a soak or through a store.
    pub(crate) can_soak: bool,
    /// Whether it has a stream that follows the stream rate of the runner.
    pub(crate) has_scaled_stream: bool,
    /// The fewest syncs for which a slice has time, if that differs from its category's.
    pub(crate) syncs_per_slice: Option<u32>,
    /// The factor by which its slices are longer than those of the plan.
    stretch: u32,
    /// Whether each candidate runs once and long, because short slices would miss its background work.
    pub(crate) has_single_turn: bool,
    /// The length below which its slices would not measure what it describes.
    pub(crate) min_slice: Duration,
    make: Make,
}

/// The kind of a scenario, which determines whether it can rank backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Category {
    /// Appends that are timed without a sync. Backends differ in durability, so they cannot be ranked.
    Burst,
    /// Throughput with the final sync included.
    Sustained,
    /// Throughput with every append durable before its producer continues.
    Durable,
    /// The latency of appends at a fixed arrival rate, with syncs during the run.
    Latency,
    /// Any other scenario. Each candidate is only compared with its reference.
    Other,
    /// The latency of durable appends at a fixed arrival rate, next to a stream with rolls and retention.
    Mixed,
    /// The rate of syncs or reads of which many are in flight at once.
    Concurrent,
    /// The rate of small appends or cached lookups, one at a time.
    Small,
    /// Records per second that are appended and sent to consumers through sockets.
    Broker,
}

type FromBench<T> = Box<dyn Fn(&Bench) -> T>;
type Estimate = Box<dyn Fn(&Bench, Plan) -> u64>;
type Make = Box<dyn Fn(&mut Bench) -> Result<Vec<Entrant>, BenchError>>;

impl Scenario {
    pub(crate) fn new(
        name: impl Into<String>,
        about: impl Into<String>,
        unit: Unit,
        make: impl Fn(&mut Bench) -> Result<Vec<Entrant>, BenchError> + 'static,
    ) -> Scenario {
        Scenario {
            name: name.into(),
            about: about.into(),
            unit,
            by_default: true,
            title: None,
            is_titled_by_rate: false,
            describe: None,
            uses_filled_logs: false,
            category: Category::Other,
            disk_bytes: Box::new(|_, _| 0),
            can_soak: false,
            has_scaled_stream: false,
            syncs_per_slice: None,
            stretch: 1,
            has_single_turn: false,
            min_slice: Duration::ZERO,
            make: Box::new(make),
        }
    }

    /// Returns a short label for tables and charts.
    pub(crate) fn title(&self) -> &str {
        self.title.as_deref().unwrap_or(&self.name)
    }

    /// Returns the kind of the scenario.
    pub(crate) fn category(&self) -> Category {
        self.category
    }

    pub(crate) fn titled(self, title: &str) -> Scenario {
        Scenario { title: Some(title.to_owned()), ..self }
    }

    /// Updates a title that names the arrival rate.
    pub(crate) fn titled_for(self, rate: Option<f64>) -> Scenario {
        match rate {
            Some(rate) if self.is_titled_by_rate => self.titled(&format!("{rate} per second")),
            _ => self,
        }
    }

    pub(crate) fn in_category(self, category: Category) -> Scenario {
        Scenario { category, ..self }
    }

    pub(crate) fn described_by(self, describe: impl Fn(&Bench) -> String + 'static) -> Scenario {
        Scenario { describe: Some(Box::new(describe)), ..self }
    }

    /// Returns the description of the scenario as `bench` runs it, which may be at another arrival rate.
    pub(crate) fn describe(&self, bench: &Bench) -> String {
        self.describe.as_ref().map_or_else(|| self.about.clone(), |describe| describe(bench))
    }

    pub(crate) fn with_disk_bytes(self, estimate: impl Fn(&Bench, Plan) -> u64 + 'static) -> Scenario {
        Scenario { disk_bytes: Box::new(estimate), ..self }
    }

    pub(crate) fn disk_bytes(&self, bench: &Bench, plan: Plan) -> u64 {
        (self.disk_bytes)(bench, plan)
    }

    /// Makes its slices `factor` times as long as those of the plan, in half as many rounds.
    pub(crate) fn stretched(self, factor: u32) -> Scenario {
        Scenario { stretch: factor, ..self }
    }

    /// Returns the rounds and slice length that the scenario uses when `bench` runs it with `plan`.
    pub(crate) fn plan(&self, bench: &Bench, plan: Plan) -> Plan {
        let min_slice = if bench.scale() == Scale::TINY { Duration::ZERO } else { self.min_slice };
        let plan = Plan { slice: plan.slice.max(min_slice), ..plan };
        match bench.soak {
            Some(slice) => Plan { slice: slice.max(min_slice), ..plan },
            None if self.has_single_turn => {
                let slice = plan.slice.saturating_mul(SINGLE_TURN_STRETCH).min(MAX_SINGLE_TURN);
                Plan { rounds: 1, slice: slice.max(plan.slice) }
            }
            None if self.stretch == 1 => plan,
            None => Plan {
                // An interval needs six rounds.
                rounds: (plan.rounds / 2).max(6).min(plan.rounds),
                slice: plan.slice.saturating_mul(self.stretch).min(MAX_STRETCHED_SLICE).max(plan.slice),
            },
        }
    }

    /// Returns the length below which a slice has too few syncs or rolls on the disk of `bench`.
    pub(crate) fn shortest_slice(&self, bench: &Bench) -> Duration {
        let syncs = match self.category {
            Category::Mixed => SYNCS_PER_ROLL,
            Category::Durable | Category::Latency | Category::Sustained => SYNCS_PER_SLICE,
            _ => 0,
        };
        let time = (bench.sync_time * self.syncs_per_slice.unwrap_or(syncs)).min(MAX_STRETCHED_SLICE);
        // Coarse steps give most runs on one disk the same slices.
        Duration::from_millis(time.as_millis() as u64 / 50 * 50)
    }

    pub(crate) fn on_request(mut self) -> Scenario {
        self.by_default = false;
        self
    }

    pub(crate) fn entrants(&self, bench: &mut Bench) -> Result<Vec<Entrant>, BenchError> {
        if bench.is_continuous() && !self.can_soak {
            return Err(BenchError::Unsuited("it cannot run as a soak or through a store".to_owned()));
        }
        (self.make)(bench)
    }
}
