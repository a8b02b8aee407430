//! The list of built-in scenarios.

mod append;
mod clean;
mod codec;
mod lookup;
mod read;
mod recover;
mod scale;
mod writer;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::bench::{Bench, Scale};
use crate::contest::{Entrant, Unit};
use crate::error::BenchError;

/// A named workload that creates an entrant for each backend and for each reference.
pub struct Scenario {
    /// The name that `--scenarios` takes.
    pub name: String,
    /// A one-line description.
    pub about: String,
    /// The unit of its rates.
    pub unit: Unit,
    /// Whether the default run includes it.
    pub by_default: bool,
    title: Option<&'static str>,
    category: Category,
    disk_bytes: FromBench<u64>,
    describe: Option<FromBench<String>>,
    /// Whether it reads the filled logs, which stay on disk until the end of the run.
    pub(crate) uses_filled_logs: bool,
    make: Make,
}

/// The kind of a scenario, which determines whether it can rank backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Category {
    /// Appends that are timed without a sync. Backends differ in durability, so they cannot be ranked.
    Burst,
    /// Throughput with the final sync included.
    Sustained,
    /// Throughput with every append durable before its producer continues.
    Durable,
    /// The latency of durable appends at a fixed arrival rate.
    Latency,
    /// Any other scenario. Each entrant is only compared with its reference.
    Other,
}

type FromBench<T> = Box<dyn Fn(&Bench) -> T>;
type Make = Box<dyn Fn(&mut Bench) -> Result<Vec<Entrant>, BenchError>>;

impl fmt::Debug for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scenario").field("name", &self.name).field("unit", &self.unit).finish_non_exhaustive()
    }
}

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
            describe: None,
            uses_filled_logs: false,
            category: Category::Other,
            disk_bytes: Box::new(|_| 0),
            make: Box::new(make),
        }
    }

    /// Returns a short label for tables and charts.
    pub fn title(&self) -> &str {
        self.title.unwrap_or(&self.name)
    }

    /// Returns the kind of the scenario.
    pub fn category(&self) -> Category {
        self.category
    }

    fn titled(self, title: &'static str) -> Scenario {
        Scenario { title: Some(title), ..self }
    }

    pub(crate) fn in_category(self, category: Category) -> Scenario {
        Scenario { category, ..self }
    }

    pub(crate) fn described_by(self, describe: impl Fn(&Bench) -> String + 'static) -> Scenario {
        Scenario { describe: Some(Box::new(describe)), ..self }
    }

    /// Returns the description of the scenario as `bench` runs it, which may be at another arrival rate.
    pub fn describe(&self, bench: &Bench) -> String {
        let describe = self.describe.as_ref().filter(|_| bench.rate().is_some());
        describe.map_or_else(|| self.about.clone(), |describe| describe(bench))
    }

    pub(crate) fn with_disk_bytes(self, estimate: impl Fn(&Bench) -> u64 + 'static) -> Scenario {
        Scenario { disk_bytes: Box::new(estimate), ..self }
    }

    pub(crate) fn disk_bytes(&self, bench: &Bench) -> u64 {
        (self.disk_bytes)(bench)
    }

    fn on_request(mut self) -> Scenario {
        self.by_default = false;
        self
    }

    pub(crate) fn entrants(&self, bench: &mut Bench) -> Result<Vec<Entrant>, BenchError> {
        (self.make)(bench)
    }
}

/// Returns all built-in scenarios in the order in which they run.
pub fn all() -> Vec<Scenario> {
    // `disk` estimates the peak use from the scale and the number of backends.
    let group = |scenarios: Vec<Scenario>, uses_filled_logs, disk: fn(Scale, u64) -> u64| {
        let estimate = move |bench: &Bench| disk(bench.scale(), bench.backends().len() as u64);
        let scenarios = scenarios.into_iter().map(|scenario| Scenario { uses_filled_logs, ..scenario });
        scenarios.map(|scenario| scenario.with_disk_bytes(estimate)).collect()
    };
    let others = [
        append::others(),
        group(writer::scenarios(), false, |scale, _| scale.file_cap + (16 << 20)),
        group(read::scenarios(), true, |scale, backends| backends * scale.log_bytes.min(256 << 20)),
        group(recover::scenarios(), false, |scale, _| 4 * scale.log_bytes),
        group(lookup::scenarios(), true, |_, _| 0),
        group(scale::scenarios(), false, |scale, backends| {
            backends * (4 * scale.file_cap + (32 << 10) * scale.many as u64)
        }),
        group(clean::scenarios(), false, |scale, _| scale.log_bytes / 5 * 3),
        codec::scenarios(),
    ];
    append::defaults().into_iter().chain(others.into_iter().flatten().map(Scenario::on_request)).collect()
}

/// Returns the scenarios in a comma-separated list of names, `default`, `all` or prefixes such as `append*`.
///
/// # Errors
/// Returns [`BenchError::Asked`] if an item matches no scenario.
pub fn named(list: &str) -> Result<Vec<Scenario>, BenchError> {
    let mut chosen = Vec::new();
    let mut all = all();
    for part in list.split(',').map(str::trim) {
        let is_asked = |scenario: &Scenario| match (part, part.strip_suffix('*')) {
            ("all", _) => true,
            ("default", _) => scenario.by_default,
            (_, Some(beginning)) => scenario.name.starts_with(beginning),
            (name, None) => scenario.name == name,
        };
        let before = chosen.len();
        chosen.extend(all.extract_if(.., |scenario| is_asked(scenario)));
        let twice = chosen.iter().take(before).any(is_asked);
        if chosen.len() == before && !twice {
            return Err(BenchError::Asked(format!("there is no scenario {part:?}; --list shows them")));
        }
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: &str) -> Vec<String> {
        named(list).unwrap().into_iter().map(|scenario| scenario.name).collect()
    }

    #[test]
    fn names_are_unique() {
        let mut all = names("all");
        let count = all.len();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), count);
    }

    #[test]
    fn a_list_keeps_its_order_and_takes_each_once() {
        assert_eq!(names("lookup, append-16k,lookup"), ["lookup", "append-16k"]);
        assert!(names("append*").len() > 2 && names("append*").iter().all(|name| name.starts_with("append")));
        assert!(names("default").len() < names("all").len());
    }

    #[test]
    fn an_unknown_name_is_refused() {
        for list in ["no-such", "", "append-16k,nope*"] {
            assert!(matches!(named(list), Err(BenchError::Asked(_))), "{list}");
        }
    }
}
