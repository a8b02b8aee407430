//! The model of `report.json`. Every report is built from it, so live and saved runs render alike.

mod candidate;
mod details;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) use self::candidate::Candidate;
use crate::contest::{Contest, Plan, Unit};
use crate::environment::Environment;
use crate::mapped::{TUNED_MMAP, is_mmap};
use crate::program::Result;
use crate::program::trade_offs::Properties;
use crate::scenario::Category;
use crate::stats::{Interval, Summary};
use crate::workload::ON_A_STORE;

/// The version of the measuring method. Increase it when figures stop being comparable with earlier ones.
pub(crate) const METHOD: u32 = 8;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) environment: Environment,
    pub(crate) plan: Plan,
    pub(crate) tiny: bool,
    pub(crate) scenarios: Vec<Scenario>,
    pub(crate) method: Option<u32>,
    pub(crate) arguments: Option<Vec<String>>,
    pub(crate) arrival_rate: Option<f64>,
    pub(crate) stream_mib_per_second: Option<f64>,
    #[serde(default)]
    pub(crate) unavailable: Vec<String>,
    /// The backends that store nothing in files. Earlier reports lack the field, and have only `memory` of that kind.
    #[serde(default)]
    pub(crate) in_memory: Vec<String>,
    #[serde(default)]
    pub(crate) properties: BTreeMap<String, Properties>,
    #[serde(default)]
    pub(crate) interrupted: bool,
    #[serde(default)]
    pub(crate) sync_is_noop: bool,
    #[serde(default)]
    pub(crate) soak: bool,
    #[serde(default)]
    pub(crate) evicts: bool,
    /// Whether the user's workload has a fixed rate and makes each batch durable.
    #[serde(default)]
    pub(crate) shares_syncs: bool,
    pub(crate) store_default: Option<String>,
    /// The changes since the baseline of a saved run. They are only copied, unless there is a new baseline.
    #[serde(skip_serializing)]
    pub(crate) baseline: Option<Value>,
    /// Whether the reports show the development targets.
    #[serde(skip)]
    pub(crate) shows_targets: bool,
    /// Whether the terminal shows every figure.
    #[serde(skip)]
    pub(crate) is_verbose: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Scenario {
    #[serde(rename = "scenario")]
    pub(crate) name: String,
    pub(crate) about: String,
    pub(crate) unit: Unit,
    pub(crate) title: Option<String>,
    pub(crate) category: Option<Category>,
    pub(crate) sweep: Option<Sweep>,
    pub(crate) plan: Option<Plan>,
    /// The rounds that were planned, which the time limit may have reduced.
    pub(crate) planned_rounds: Option<usize>,
    /// Whether it can run as a soak. Earlier reports lack the field.
    pub(crate) can_soak: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) measured: Option<Outcome>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failed: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) skipped: Option<String>,
}

/// One point of a parameter sweep.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(crate) struct Sweep {
    pub(crate) axis: Axis,
    pub(crate) value: usize,
}

#[derive(Clone, Copy, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Axis {
    BatchKib,
    Producers,
    Partitions,
    ReadsInFlight,
    /// Offered appends per second.
    Rate,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The result hash on which all candidates have agreed, in hexadecimal.
    #[serde(default)]
    hash: String,
    entrants: Vec<Candidate>,
}

impl Outcome {
    pub(crate) fn of(contest: &Contest) -> Outcome {
        let all = contest.turns();
        let entrants = (0..all.len()).map(|index| Candidate::of(all, index)).collect();
        Outcome { hash: format!("{:08x}", contest.hash()), entrants }
    }
}

impl Run {
    /// Reads a report from a file, or from standard input if `path` is `-`.
    pub(crate) fn load(path: &Path) -> Result<Run> {
        let read = || -> Result<Run> {
            let source: Box<dyn Read> =
                if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
            let text = DecodeReaderBytesBuilder::new().strip_bom(true).build(source);
            let run = Run::from_json(serde_json::from_reader(BufReader::new(text))?)?;
            for scenario in &run.scenarios {
                let invalid = |c: &&Candidate| c.speeds().any(|speed| !speed.is_finite() || speed < 0.0);
                if let Some(candidate) = scenario.candidates().iter().find(invalid) {
                    return Err(format!(
                        "{}, {}: slice times must be positive",
                        scenario.name, candidate.name
                    )
                    .into());
                }
            }
            Ok(run)
        };
        read().map_err(|error| {
            format!("cannot read {} as a kseg-bench JSON report: {error}", path.display()).into()
        })
    }

    fn from_json(mut json: Value) -> Result<Run> {
        replace_controls(&mut json);
        let mut run: Run = serde_path_to_error::deserialize(json)?;
        run.complete_candidates();
        Ok(run)
    }

    /// Returns a run with the settings of this one, and with these rows. It is the same as after saving and loading it.
    pub(crate) fn with_scenarios(&self, scenarios: Vec<Scenario>) -> Result<Run> {
        Run::from_json(serde_json::to_value(Run { scenarios, ..self.clone() })?)
    }

    /// Sets the fields of the candidates that depend on the rest of the run.
    fn complete_candidates(&mut self) {
        for outcome in self.scenarios.iter_mut().filter_map(|scenario| scenario.measured.as_mut()) {
            let mut seen = HashMap::new();
            for Candidate { name, label, is_in_memory, .. } in &mut outcome.entrants {
                *is_in_memory = name == "memory" || self.in_memory.contains(name);
                let count = *seen.entry(name.clone()).and_modify(|count| *count += 1).or_insert(1);
                *label = if count == 1 { name.clone() } else { format!("{name} #{count}") };
            }
        }

        let labels = self.scenarios.iter().flat_map(Scenario::candidates).map(|one| &one.label);
        let columns: HashMap<_, _> =
            labels.map(|label| (label.clone(), self.short(label).to_owned())).collect();

        for scenario in &mut self.scenarios {
            let rounds = scenario.plan.unwrap_or(self.plan).rounds.max(1);
            for one in scenario.measured.iter_mut().flat_map(|outcome| &mut outcome.entrants) {
                let windows = if self.soak { one.slices.len() / rounds } else { 1 };
                one.rounds = one.by_round(windows.max(1));
                one.ratio = one.median_ratio;
                one.column.clone_from(&columns[&one.label]);
                one.properties =
                    self.properties.get(&one.name).copied().unwrap_or_else(|| Properties::of_name(&one.name));
            }
            scenario.use_quotients();
        }
    }

    /// Returns the names of the backends that were selected. Earlier reports lack them.
    pub(crate) fn selected_backends(&self) -> BTreeSet<&str> {
        self.properties.keys().map(String::as_str).collect()
    }

    pub(crate) fn is_store_default(&self, backend: &str) -> bool {
        self.store_default.as_deref() == Some(backend)
    }

    /// Returns the name of a backend in tables. It leaves out the store's tuning, unless another backend differs only in that.
    pub(crate) fn short<'l>(&self, label: &'l str) -> &'l str {
        let has = |name: &&str| self.scenarios.iter().any(|scenario| scenario.candidate(name).is_some());
        match self.is_store_default(label) {
            true => "default",
            false if label == TUNED_MMAP && !has(&"mmap") => "mmap",
            false if is_mmap(label) => label,
            false => label
                .strip_suffix(crate::program::preflight::TUNING)
                .filter(|base| *base != "std" && !has(base))
                .unwrap_or(label),
        }
    }

    /// Returns the scenarios that have figures to show. A `--tiny` run has none.
    pub(crate) fn measured(&self) -> impl Iterator<Item = &Scenario> {
        self.scenarios.iter().filter(|scenario| !self.tiny && !scenario.candidates().is_empty())
    }

    /// Returns the measured scenarios of a category, without sweeps.
    pub(crate) fn in_category(&self, category: Category) -> impl Iterator<Item = &Scenario> {
        self.measured().filter(move |scenario| scenario.category() == category && scenario.sweep.is_none())
    }
}

impl Scenario {
    /// Replaces each median ratio to a reference by the quotient of the two figures, except for a rate that ranks no backends.
    fn use_quotients(&mut self) {
        if self.category() == Category::Other && self.unit != Unit::Arrivals {
            return;
        }
        let Some(Outcome { entrants, .. }) = &mut self.measured else { return };

        for index in 0..entrants.len() {
            let own = &entrants[index];
            let reference = entrants.iter().find(|one| Some(&one.name) == own.reference.as_ref());
            let speeds = own.rounds.shown_speed.zip(reference.and_then(|one| one.rounds.shown_speed));
            let quotient =
                speeds.map(|(own, reference)| own / reference).filter(|quotient| quotient.is_finite());

            if let (Some(quotient), Some(ratio)) = (quotient, &mut entrants[index].ratio) {
                ratio.median = quotient;
                ratio.interval = ratio.interval.map(|range| Interval {
                    low: range.low.min(quotient),
                    high: range.high.max(quotient),
                    ..range
                });
            }
        }
    }

    pub(crate) fn title(&self) -> &str {
        self.title.as_deref().unwrap_or(&self.name)
    }

    pub(crate) fn category(&self) -> Category {
        self.category.unwrap_or(Category::Other)
    }

    pub(crate) fn candidates(&self) -> &[Candidate] {
        self.measured.as_ref().map_or(&[], |outcome| &outcome.entrants)
    }

    pub(crate) fn candidate(&self, label: &str) -> Option<&Candidate> {
        self.candidates().iter().find(|candidate| candidate.label == label)
    }

    /// Returns whether a ranked scenario ran through a store. It uses only what earlier reports have too.
    pub(crate) fn uses_store(&self) -> bool {
        matches!(self.category(), Category::Mixed | Category::Concurrent | Category::Small)
            || self.about.starts_with("Store ")
    }

    /// Returns whether the user described the workload.
    pub(crate) fn is_custom(&self) -> bool {
        matches!(&*self.name, "custom" | "replay" | ON_A_STORE)
    }

    /// Returns whether the CPU time is shown per operation, and not per GiB.
    pub(crate) fn counts_operations(&self) -> bool {
        self.unit != Unit::Bytes
            && self.backends().all(|one| {
                one.neighbour_share().is_none()
                    && one.catch_up_rate().is_none()
                    && one.cpu_per_operation().is_some()
            })
    }

    /// Returns the microseconds of CPU time per operation, if the scenario counts those.
    pub(crate) fn cpu_each(&self, candidate: &Candidate) -> Option<Summary> {
        if self.counts_operations() { candidate.cpu_per_operation() } else { None }
    }

    pub(crate) fn is_continuous(&self) -> bool {
        self.candidates().iter().any(|candidate| !candidate.details.series.is_empty())
    }

    /// Returns the description, with the rounds if they differ from those of the run.
    pub(crate) fn description(&self, run: &Run) -> String {
        match self.plan.filter(|plan| *plan != run.plan) {
            Some(plan) => {
                let rounds = if plan.rounds == 1 { "round" } else { "rounds" };
                let seconds = plan.slice.as_secs_f64();
                format!("{}; {} {rounds} of {seconds} s", self.about.trim_end_matches('.'), plan.rounds)
            }
            None => self.about.clone(),
        }
    }

    pub(crate) fn backends(&self) -> impl Iterator<Item = &Candidate> {
        self.candidates().iter().filter(|candidate| candidate.reference.is_some())
    }

    pub(crate) fn file_backends(&self) -> impl Iterator<Item = &Candidate> {
        self.backends().filter(|candidate| !candidate.is_in_memory)
    }

    /// Returns the fastest bare loop. The reference of a backend in memory counts only if no file backend ran.
    pub(crate) fn bare_loop(&self) -> Option<&Candidate> {
        let memory = self.backends().find(|candidate| candidate.is_in_memory);
        let memory = memory.filter(|_| self.file_backends().next().is_some());
        let excluded = memory.and_then(|memory| memory.reference.as_ref());
        let loops = self.candidates().iter().filter(|c| c.reference.is_none() && Some(&c.name) != excluded);
        loops.max_by(|a, b| a.median_speed().total_cmp(&b.median_speed()))
    }
}

/// Escapes control characters, which would corrupt tables, terminals and SVG.
fn replace_controls(value: &mut Value) {
    match value {
        Value::String(text) => *text = kseg_io_backends::internal::escape::escape(&text),
        Value::Array(items) => items.iter_mut().for_each(replace_controls),
        Value::Object(fields) => fields.values_mut().for_each(replace_controls),
        _ => {}
    }
}
