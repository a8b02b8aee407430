//! A run as stored in `report.json`. Every report is built from this form, so live and saved runs render alike.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

use crate::{Category, Details, Interval, Series, Summary};
use encoding_rs_io::DecodeReaderBytesBuilder;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::mapped::{TUNED_MMAP, is_mmap};
use crate::program::Result;
use crate::program::field::{KEPT_UP, Rounds};
use crate::program::trade_offs::Properties;
use crate::program::units::Unit;

/// The version of the measuring method. Increase it when figures stop being comparable with earlier ones.
pub(crate) const METHOD: u32 = 7;

#[derive(Deserialize)]
pub(crate) struct Run {
    pub(crate) environment: Machine,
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
    in_memory: Vec<String>,
    #[serde(default)]
    properties: HashMap<String, Properties>,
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
    /// Whether the reports show the development targets.
    #[serde(skip)]
    pub(crate) shows_targets: bool,
    /// Whether the terminal shows every figure.
    #[serde(skip)]
    pub(crate) is_verbose: bool,
    /// The complete document, including fields that no report displays.
    #[serde(skip)]
    pub(crate) json: Value,
}

#[derive(Deserialize)]
pub(crate) struct Machine {
    pub(crate) cpu: Option<String>,
    pub(crate) cores: usize,
    pub(crate) memory: Option<Memory>,
    pub(crate) cpu_usage: Option<f64>,
    pub(crate) sees_kernel_threads: Option<bool>,
    pub(crate) kernel: String,
    pub(crate) dir: String,
    pub(crate) mount: Mount,
    pub(crate) sync_us: Option<Summary>,
    pub(crate) rustc: Option<String>,
    pub(crate) commit: Option<String>,
    pub(crate) profile: String,
}

impl Machine {
    pub(crate) fn memory_limit(&self) -> Option<u64> {
        self.memory.as_ref()?.limit
    }
}

#[derive(Deserialize)]
pub(crate) struct Memory {
    pub(crate) total: u64,
    pub(crate) limit: Option<u64>,
}

#[derive(Deserialize)]
pub(crate) struct Mount {
    pub(crate) kind: String,
    pub(crate) source: Option<String>,
    pub(crate) cache: Option<String>,
    pub(crate) has_journal: Option<bool>,
    options: Option<String>,
    file_system_options: Option<String>,
}

impl Mount {
    pub(crate) fn is_same_disk(&self, other: &Mount) -> bool {
        self.name() == other.name() && self.source == other.source && self.cache == other.cache
    }

    /// Returns the options of the mount and its file system, or `None` for an earlier report, which lacks the latter.
    pub(crate) fn options(&self) -> Option<String> {
        let all = format!("{},{}", self.options.as_ref()?, self.file_system_options.as_ref()?);
        Some(all.trim_end_matches(',').to_owned())
    }

    /// Returns whether an option keeps syncs from flushing the device's cache.
    pub(crate) fn skips_flushes(&self) -> bool {
        let skips = |option: &str| {
            option == "barrier=0" || option.ends_with("nobarrier") || option.ends_with("volatile")
        };
        self.options().is_some_and(|options| options.split(',').any(skips))
    }

    /// Returns the type of the file system, and says so if it is ext4 without a journal.
    pub(crate) fn name(&self) -> String {
        format!("{}{}", self.kind, if self.has_journal == Some(false) { " without a journal" } else { "" })
    }
}

#[derive(Deserialize)]
pub(crate) struct Plan {
    pub(crate) rounds: usize,
    pub(crate) slice: f64,
}

#[derive(Deserialize)]
pub(crate) struct Scenario {
    #[serde(rename = "scenario")]
    pub(crate) name: String,
    pub(crate) about: String,
    pub(crate) unit: Unit,
    title: Option<String>,
    category: Option<Category>,
    pub(crate) sweep: Option<Sweep>,
    pub(crate) plan: Option<Plan>,
    /// The rounds that were planned, which the time limit may have reduced.
    pub(crate) planned_rounds: Option<usize>,
    /// Whether it can run as a soak. Earlier reports lack the field.
    pub(crate) can_soak: Option<bool>,
    measured: Option<Outcome>,
    pub(crate) failed: Option<String>,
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

#[derive(Deserialize)]
struct Outcome {
    entrants: Vec<Candidate>,
}

/// A backend or, without a reference, a bare loop.
#[derive(Deserialize)]
pub(crate) struct Candidate {
    pub(crate) name: String,
    /// The name, numbered if it repeats within the scenario.
    #[serde(skip)]
    pub(crate) label: String,
    /// The name in tables and charts.
    #[serde(skip)]
    pub(crate) column: String,
    #[serde(skip)]
    pub(crate) rounds: Rounds,
    #[serde(skip)]
    pub(crate) properties: Properties,
    /// Whether it is a backend that stores nothing in files.
    #[serde(skip)]
    pub(crate) is_in_memory: bool,
    pub(crate) reference: Option<String>,
    pub(crate) goal: Option<f64>,
    pub(crate) ratio: Option<Summary>,
    pub(crate) cpu_ratio: Option<Summary>,
    #[serde(default, deserialize_with = "or_default")]
    pub(crate) details: Details,
    slices: Vec<Slice>,
}

fn or_default<'de, D: Deserializer<'de>>(stored: D) -> std::result::Result<Details, D::Error> {
    Option::deserialize(stored).map(Option::unwrap_or_default)
}

#[derive(Deserialize)]
struct Slice {
    units: u64,
    seconds: f64,
    latency: Option<Latency>,
}

#[derive(Clone, Copy, Deserialize)]
struct Latency {
    p99_us: f64,
    max_us: Option<f64>,
}

impl Slice {
    fn figure(&self) -> f64 {
        self.latency.map_or(self.units as f64 / self.seconds, |latency| latency.p99_us)
    }

    /// Matches [`crate::Slice::speed`].
    fn speed(&self) -> f64 {
        if self.latency.is_some() { self.figure().recip() } else { self.figure() }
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

    pub(crate) fn from_json(json: Value) -> Result<Run> {
        let mut printable = json.clone();
        replace_controls(&mut printable);
        let mut run = Run { json, ..serde_path_to_error::deserialize(printable)? };
        for outcome in run.scenarios.iter_mut().filter_map(|scenario| scenario.measured.as_mut()) {
            let mut seen = HashMap::new();
            for Candidate { name, label, is_in_memory, .. } in &mut outcome.entrants {
                *is_in_memory = name == "memory" || run.in_memory.contains(name);
                let count = *seen.entry(name.clone()).and_modify(|count| *count += 1).or_insert(1);
                *label = if count == 1 { name.clone() } else { format!("{name} #{count}") };
            }
        }

        run.complete_candidates();
        Ok(run)
    }

    /// Sets the fields of the candidates that depend on the rest of the run.
    fn complete_candidates(&mut self) {
        let labels = self.scenarios.iter().flat_map(Scenario::candidates).map(|one| &one.label);
        let columns: HashMap<_, _> =
            labels.map(|label| (label.clone(), self.short(label).to_owned())).collect();

        for scenario in &mut self.scenarios {
            let rounds = scenario.plan.as_ref().unwrap_or(&self.plan).rounds.max(1);
            for one in scenario.measured.iter_mut().flat_map(|outcome| &mut outcome.entrants) {
                let windows = if self.soak { one.slices.len() / rounds } else { 1 };
                one.rounds = one.by_round(windows.max(1));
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
        let Some(Outcome { entrants }) = &mut self.measured else { return };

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
        matches!(&*self.name, "custom" | "replay")
    }

    /// Returns whether the CPU time is shown per operation, and not per GiB.
    pub(crate) fn counts_operations(&self) -> bool {
        self.unit != Unit::Bytes
            && self.backends().all(|one| one.neighbour_share().is_none() && one.cpu_per_operation().is_some())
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
        match self.plan.as_ref().filter(|plan| plan.slice != run.plan.slice || plan.rounds != run.plan.rounds)
        {
            Some(plan) => {
                let rounds = if plan.rounds == 1 { "round" } else { "rounds" };
                format!("{}; {} {rounds} of {} s", self.about.trim_end_matches('.'), plan.rounds, plan.slice)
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

impl Candidate {
    /// Returns one value for each round. The `windows` of a soak's turn are not independent, so they count once.
    fn by_round(&self, windows: usize) -> Rounds {
        let median =
            |turn: &[Slice]| Some(Summary::of(&Vec::from_iter(turn.iter().map(Slice::speed)))?.median);
        let speeds = Vec::from_iter(self.slices.chunks(windows).filter_map(median));
        let stream_shares = self
            .details
            .series
            .iter()
            .take(speeds.len())
            .filter_map(|series| series.neighbour_share)
            .collect();

        let figure = self.figure().map(|figure| figure.median);
        let units: f64 = self.slices.iter().map(|slice| slice.units as f64).sum();
        let seconds: f64 = self.slices.iter().map(|slice| slice.seconds).sum();
        let (shown_speed, total_speed) = if self.is_paced() {
            (figure.map(f64::recip), figure.map(f64::recip))
        } else {
            (figure, (seconds > 0.0).then(|| units / seconds))
        };
        Rounds { speeds, stream_shares, shown_speed, total_speed, recurring_stall_us: self.recurring_stall() }
    }

    /// Returns the second longest of the longest appends of each round. One or two runs are divided into their steps, and the
    /// calmer run counts.
    fn recurring_stall(&self) -> Option<f64> {
        let second_longest = |mut longest: Vec<f64>| {
            longest.sort_by(|a, b| b.total_cmp(a));
            longest.get(1).copied()
        };
        let within = |run: &Series| {
            let measured = run.points.iter().filter(|point| point.seconds > run.ramp_seconds);
            second_longest(measured.filter_map(|point| point.max_us).collect())
        };

        match &self.details.series[..] {
            [] => second_longest(self.slices.iter().filter_map(|slice| slice.latency?.max_us).collect()),
            few @ ([_] | [_, _]) => few.iter().filter_map(within).reduce(f64::min),
            all => second_longest(all.iter().map(|series| series.max_us).collect()),
        }
    }

    /// Returns whether its appends arrived at a fixed rate.
    fn is_paced(&self) -> bool {
        self.slices.iter().any(|slice| slice.latency.is_some())
    }

    /// Returns the p99 of all appends in microseconds.
    pub(crate) fn p99(&self) -> Option<f64> {
        self.details
            .latency_percentiles_us
            .iter()
            .find(|(percentile, _)| *percentile == 99.0)
            .map(|&(_, us)| us)
    }

    fn paced_p99(&self) -> Option<f64> {
        self.p99().filter(|&us| us > 0.0 && self.is_paced())
    }

    /// Returns the speed in each slice or window. Higher is better.
    pub(crate) fn speeds(&self) -> impl ExactSizeIterator<Item = f64> {
        self.slices.iter().map(Slice::speed)
    }

    /// Returns the completed units per second in each slice or window.
    pub(crate) fn rates(&self) -> impl Iterator<Item = f64> {
        self.slices.iter().map(|slice| slice.units as f64 / slice.seconds)
    }

    pub(crate) fn median_speed(&self) -> f64 {
        Summary::of(&self.speeds().collect::<Vec<_>>()).map_or(0.0, |speed| speed.median)
    }

    /// Returns the median of the units per second or, at a fixed arrival rate, the p99 of all appends in microseconds.
    pub(crate) fn figure(&self) -> Option<Summary> {
        if let Some(us) = self.paced_p99() {
            return Summary::of(&[us]);
        }
        Summary::of(&self.slices.iter().map(Slice::figure).collect::<Vec<_>>())
    }

    /// Returns the microseconds of CPU time per counted operation.
    pub(crate) fn cpu_per_operation(&self) -> Option<Summary> {
        let factor = self.bytes_per_unit()? / f64::from(1 << 30) * 1e6;
        let mut cpu = self.details.cpu_seconds_per_gib?;
        cpu.median *= factor;
        if let Some(interval) = &mut cpu.interval {
            interval.low *= factor;
            interval.high *= factor;
        }
        Some(cpu)
    }

    pub(crate) fn bytes_per_unit(&self) -> Option<f64> {
        Some(self.details.bytes_per_unit).filter(|&bytes| bytes > 0.0)
    }

    /// Returns the median of a figure over the rounds of a continuous workload.
    pub(crate) fn median(&self, of: impl Fn(&Series) -> Option<f64>) -> Option<f64> {
        Some(Summary::of(&self.details.series.iter().filter_map(of).collect::<Vec<_>>())?.median)
    }

    pub(crate) fn neighbour_share(&self) -> Option<f64> {
        self.median(|series| series.neighbour_share)
    }

    /// Returns whether the neighbouring stream wrote clearly less than planned.
    pub(crate) fn falls_behind(&self) -> bool {
        self.neighbour_share().is_some_and(|share| share < KEPT_UP)
    }

    /// Returns the longest append in microseconds. A soak's ramp does not count.
    pub(crate) fn longest_stall(&self) -> Option<f64> {
        let slices = self.slices.iter().filter_map(|slice| slice.latency?.max_us);
        self.details.series.iter().map(|series| series.max_us).chain(slices).reduce(f64::max)
    }

    /// Returns the longest append in each round or window of a continuous workload.
    pub(crate) fn stalls(&self) -> Vec<f64> {
        let measured =
            self.details.series.iter().flat_map(|s| s.points.iter().filter(|p| p.seconds > s.ramp_seconds));
        let longest: Vec<_> = measured.map(|point| point.max_us.unwrap_or(0.0)).collect();
        let windows = longest.chunks((longest.len() / self.slices.len().max(1)).max(1));
        windows.map(|window| window.iter().copied().fold(0.0, f64::max)).collect()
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
