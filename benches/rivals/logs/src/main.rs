//! Compares kseg with other logs and other ways to write and read the same records. See `docs/benchmark-method.md`.
#![deny(unsafe_code)]

mod apps;
mod candidates;
mod idle;
#[cfg(feature = "peers")]
mod life;
#[cfg(feature = "peers")]
mod light;
mod lz4;
mod measure;
mod power_loss;
mod report;
mod restart;
mod rows;
#[cfg(feature = "peers")]
mod small;
mod summary;
mod sync_check;

/// Modules of kseg-bench. Depending on that crate would rebuild all of it after every change to kseg-log.
#[allow(dead_code, reason = "only a part of each module is needed here")]
#[path = "../../../src"]
mod shared {
    pub(crate) mod environment;
    pub(crate) mod error;
    pub(crate) mod jvm;
    pub(crate) mod payload;
    pub(crate) mod rounds;
    pub(crate) mod stats;
    pub(crate) mod usage;
}

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use crate::rows::Section;
use crate::shared::{environment, error, payload, rounds, stats, usage};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Benchmarks kseg against other logs and prints Markdown tables.
#[derive(Parser)]
struct Args {
    /// List the rows and their candidates
    #[arg(long)]
    list: bool,
    /// The rows to run. A name may end in `*`, and `short` selects the rows that take under a second per round [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    rows: Vec<String>,
    /// The candidates to run [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    candidates: Vec<String>,
    /// The number of rounds. An interval needs at least 6 [default: depends on the row]
    #[arg(long, default_value_if("tiny", "true", "2"))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    /// How long each candidate runs per round [default: depends on the row]
    #[arg(long, value_parser = seconds, default_value_if("tiny", "true", "0.005"))]
    seconds: Option<Duration>,
    /// An existing directory on the disk to measure
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// kseg's I/O backend [default: the store's default, and std for the references]
    #[arg(long)]
    backend: Option<String>,
    /// Only verify results, with little data
    #[arg(long)]
    tiny: bool,
    /// Include Kafka's log classes (needs Java and Maven)
    #[arg(long)]
    kafka: bool,
    /// Only check that each log's durable append syncs its data (needs strace)
    #[arg(long, conflicts_with_all = ["backend", "rows", "candidates", "update", "list"])]
    check_sync: bool,
    /// Show the project's development targets
    #[arg(long)]
    check: bool,
    /// Also write each summary to its section of an existing Markdown file
    #[arg(long, value_name = "FILE")]
    update: Option<PathBuf>,
}

impl Args {
    fn rounds(&self, section: Section) -> u16 {
        self.rounds.unwrap_or(section.rounds())
    }

    /// Returns the limit on the partitions of the long rows.
    fn partitions_max(&self) -> u32 {
        if self.tiny { 10 } else { u32::MAX }
    }

    fn selects_row(&self, name: &str, section: Option<Section>) -> bool {
        let is_short = section == Some(Section::Logs);
        self.rows.is_empty() || self.rows.iter().any(|item| matches(item, name) || is_short && item == SHORT)
    }

    fn selects_candidate(&self, name: &str) -> bool {
        self.candidates.is_empty() && name != rows::NO_JOURNAL
            || self.candidates.iter().any(|item| matches(item, name))
    }
}

/// A row that has a section of its own.
struct Study {
    name: &'static str,
    title: &'static str,
    rounds: u16,
    /// Measures the given number of rounds, and returns the table.
    run: fn(&Args, usize) -> Result<String>,
}

const STUDIES: &[Study] = &[
    #[cfg(feature = "peers")]
    Study { name: "small", title: "Lookups and single writes", rounds: 12, run: small::run },
    Study { name: "lz4", title: "The batch size of a compressed topic", rounds: 12, run: lz4::run },
    #[cfg(feature = "peers")]
    Study { name: "light", title: "Light writers", rounds: 1, run: light::run },
    #[cfg(feature = "peers")]
    Study { name: "life", title: "Reading one of many partitions", rounds: 6, run: life::run },
    Study { name: "power-loss", title: "Recovery after a power loss", rounds: 6, run: power_loss::run },
    Study { name: "restart", title: "Restart after a killed process", rounds: 6, run: restart::run },
];

/// The item of `--rows` that selects [`Section::Logs`].
const SHORT: &str = "short";

fn matches(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
}

fn seconds(text: &str) -> Result<Duration> {
    let seconds = text.parse().ok().filter(|seconds| (0.001..=3600.0).contains(seconds));
    Ok(Duration::from_secs_f64(seconds.ok_or("expected a number from 0.001 to 3600")?))
}

fn main() -> ExitCode {
    let Err(error) = run(&Args::parse()) else { return ExitCode::SUCCESS };
    eprintln!("kseg-bench-logs: {error}");
    ExitCode::FAILURE
}

fn run(args: &Args) -> Result<()> {
    if let Some(dir) = std::env::var_os(idle::CHILD_DIR) {
        return Ok(write!(io::stdout(), "{}", idle::child(args, dir.as_ref())?)?);
    }
    if let Ok(task) = std::env::var(power_loss::CHILD) {
        return Ok(write!(io::stdout(), "{}", power_loss::child(args, &task)?)?);
    }
    if let Ok(task) = std::env::var(restart::CHILD) {
        return restart::child(args, &task);
    }
    #[cfg(feature = "peers")]
    if let Ok(task) = std::env::var(life::CHILD) {
        return Ok(write!(io::stdout(), "{}", life::child(args, &task)?)?);
    }
    if let Ok(task) = std::env::var(apps::CHILD) {
        return Ok(write!(io::stdout(), "{}", apps::child(args, &task)?)?);
    }
    let all = rows::all();
    let jvm = args.kafka.then(candidates::kafka::jvm);
    if args.check_sync {
        let row = all.iter().find(|row| row.name == "durable-1").ok_or("there is no row durable-1")?;
        let mut entries = candidates::of(row, jvm.as_ref());
        entries.retain(|entry| args.selects_candidate(entry.name));
        return sync_check::run(args, row, entries);
    }
    let mut rows: Vec<_> = all.iter().map(|row| (row, candidates::of(row, jvm.as_ref()))).collect();
    rows.retain(|(row, _)| args.selects_row(row.name, Some(row.workload.section())));
    let mut apps = apps::rows();
    let row_names = all.iter().map(|row| row.name).chain(apps.iter().map(|row| row.name));
    check_names(
        "row",
        &args.rows,
        row_names.chain(STUDIES.iter().map(|study| study.name)).chain([idle::NAME, SHORT]),
    )?;
    apps.retain(|row| args.selects_row(row.name, None) && args.selects_candidate(rows::STORE));
    let names = rows.iter().flat_map(|(_, entries)| entries).map(|entry| entry.name);
    check_names("candidate", &args.candidates, names.chain([rows::STORE]))?;
    if args.list {
        for (row, entries) in rows {
            writeln!(io::stdout(), "{}: {}", row.name, row.about)?;
            entries
                .iter()
                .try_for_each(|entry| writeln!(io::stdout(), "    {}: {}", entry.name, entry.about))?;
        }
        for row in apps {
            writeln!(io::stdout(), "{}: {}", row.name, row.about)?;
        }
        for study in STUDIES {
            writeln!(io::stdout(), "{}: {}", study.name, study.title)?;
        }
        return Ok(writeln!(io::stdout(), "{}: CPU time and memory of an idle store.", idle::NAME)?);
    }

    if args.backend.as_deref().is_some_and(|spec| spec.starts_with("memory")) {
        return Err("the memory backend has no files to verify; use --dir on a tmpfs instead".into());
    }
    let environment = environment::Environment::of(&args.dir)?;
    let with_store = |name, section| args.selects_row(name, section) && args.selects_candidate(rows::STORE);
    let update = |name: &str, section: &str| -> Result<()> {
        let Some(path) = &args.update else { return Ok(()) };
        Ok(report::update(path, name, section)
            .map_err(|error| format!("cannot update {}: {error}", path.display()))?)
    };
    let machine = report::machine(args, &environment);
    writeln!(io::stdout(), "{machine}")?;
    update("kseg-bench-logs-machine", &machine)?;

    let publish = |name: &str, title, rounds, measure: &mut dyn FnMut() -> Result<String>| -> Result<()> {
        let header = report::header(args, &environment, title, rounds);
        write!(io::stdout(), "{header}")?;
        let text = measure()?;
        let text = if args.check { text } else { summary::without_targets(&text) };
        writeln!(io::stdout(), "\n### Summary\n{text}")?;
        update(name, &(header + &text))
    };
    rows.iter_mut().for_each(|(_, entries)| entries.retain(|entry| args.selects_candidate(entry.name)));
    rows.retain(|(_, entries)| !entries.is_empty());
    for (section, name, title) in [
        (Section::Logs, "kseg-bench-logs", "kseg and other logs"),
        (Section::Partitions, "kseg-bench-logs-partitions", "Durable appends to many partitions"),
        (Section::Steady, "kseg-bench-logs-steady", "Latency on many partitions"),
    ] {
        let (mut own, rest): (Vec<_>, _) =
            rows.into_iter().partition(|(row, _)| row.workload.section() == section);
        rows = rest;
        let with_idle = section == Section::Logs && with_store(idle::NAME, Some(section));
        if own.is_empty() && !with_idle {
            continue;
        }
        publish(name, title, args.rounds(section), &mut || {
            let mut results = Vec::new();
            for (row, entries) in own.drain(..) {
                let measured =
                    measure::Measured { row, samples: measure::rounds(args, row, &entries)?, entries };
                write!(io::stdout(), "{}", report::table(args, &measured))?;
                results.push(measured);
            }
            Ok(match section {
                Section::Logs if with_idle => summary::tables(&results) + &idle::run(args)?,
                Section::Logs => summary::tables(&results),
                Section::Partitions => summary::partitions(&results),
                Section::Steady => results.iter().map(summary::steady).collect(),
            })
        })?;
    }
    if !apps.is_empty() {
        let rounds = args.rounds.unwrap_or(apps::ROUNDS);
        publish("kseg-bench-logs-apps", "Applications", rounds, &mut || apps::run(args, &apps))?;
    }
    for study in STUDIES.iter().filter(|study| with_store(study.name, None)) {
        let rounds = args.rounds.unwrap_or(study.rounds);
        publish(&format!("kseg-bench-logs-{}", study.name), study.title, rounds, &mut || {
            (study.run)(args, rounds.into())
        })?;
    }
    Ok(())
}

fn check_names<'a>(kind: &str, names: &[String], known: impl Iterator<Item = &'a str> + Clone) -> Result<()> {
    match names.iter().find(|name| !known.clone().any(|known| matches(name, known))) {
        Some(name) => Err(format!("unknown {kind} {name:?}; see --list").into()),
        None => Ok(()),
    }
}
