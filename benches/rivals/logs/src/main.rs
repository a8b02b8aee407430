//! Compares kseg with other logs and other ways to write and read the same records. See `docs/benchmark-method.md`.
#![deny(unsafe_code)]

mod candidates;
mod idle;
mod measure;
mod report;
mod rows;
mod summary;
mod sync_check;

/// Modules of kseg-bench. Depending on that crate would rebuild all of it after every change to kseg-log.
#[allow(dead_code, reason = "only a part of each module is needed here")]
#[path = "../../../src"]
mod shared {
    pub(crate) mod environment;
    pub(crate) mod error;
    pub(crate) mod payload;
    pub(crate) mod rounds;
    pub(crate) mod stats;
}

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use crate::shared::{environment, error, payload, rounds, stats};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Benchmarks kseg against other logs and prints Markdown tables.
#[derive(Parser)]
struct Args {
    /// List the rows and their candidates
    #[arg(long)]
    list: bool,
    /// The rows to run [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    rows: Vec<String>,
    /// The candidates to run [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    candidates: Vec<String>,
    /// The number of rounds. An interval needs at least 6
    #[arg(long, default_value = "12", default_value_if("tiny", "true", "2"))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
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
    /// Also write the summary to this program's section of an existing Markdown file
    #[arg(long, value_name = "FILE")]
    update: Option<PathBuf>,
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
    let selected = |list: &[String], name: &str| list.is_empty() || list.iter().any(|item| item == name);
    let (all, jvm) = (rows::all(), args.kafka.then(Default::default));
    if args.check_sync {
        let row = all.iter().find(|row| row.name == "durable-1").ok_or("there is no row durable-1")?;
        return sync_check::run(args, row, candidates::of(row, jvm.as_ref()));
    }
    let mut rows: Vec<_> = all.iter().map(|row| (row, candidates::of(row, jvm.as_ref()))).collect();
    rows.retain(|(row, _)| selected(&args.rows, row.name));
    check_names("row", &args.rows, all.iter().map(|row| row.name).chain([idle::NAME]))?;
    let names = rows.iter().flat_map(|(_, entries)| entries).map(|entry| entry.name);
    check_names("candidate", &args.candidates, names.chain([rows::STORE]))?;
    if args.list {
        for (row, entries) in rows {
            writeln!(io::stdout(), "{}: {}", row.name, row.about)?;
            entries
                .iter()
                .try_for_each(|entry| writeln!(io::stdout(), "    {}: {}", entry.name, entry.about))?;
        }
        return Ok(writeln!(io::stdout(), "{}: CPU time and memory of an idle store.", idle::NAME)?);
    }

    if args.backend.as_deref().is_some_and(|spec| spec.starts_with("memory")) {
        return Err("the memory backend has no files to verify; use --dir on a tmpfs instead".into());
    }
    let header = report::header(args, &environment::Environment::of(&args.dir)?);
    write!(io::stdout(), "{header}")?;
    let mut results = Vec::new();
    for (row, mut entries) in rows {
        entries.retain(|entry| selected(&args.candidates, entry.name));
        if !entries.is_empty() {
            let measured = measure::Measured { row, samples: measure::rounds(args, row, &entries)?, entries };
            write!(io::stdout(), "{}", report::table(args, &measured))?;
            results.push(measured);
        }
    }
    let mut text = summary::tables(&results);
    if selected(&args.rows, idle::NAME) && selected(&args.candidates, rows::STORE) {
        text += &idle::run(args)?;
    }
    write!(io::stdout(), "\n### Summary\n{text}")?;
    if let Some(path) = &args.update {
        report::update(path, &(header + &text))
            .map_err(|error| format!("cannot update {}: {error}", path.display()))?;
    }
    Ok(())
}

fn check_names<'a>(kind: &str, names: &[String], known: impl Iterator<Item = &'a str> + Clone) -> Result<()> {
    match names.iter().find(|name| known.clone().all(|known| known != *name)) {
        Some(name) => Err(format!("unknown {kind} {name:?}; see --list").into()),
        None => Ok(()),
    }
}
