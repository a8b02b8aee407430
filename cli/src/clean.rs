//! `kseg clean`: compaction of the logs of a data directory.

mod dry_run;
mod output;
mod run;
mod scratch;
mod steps;
mod tombstones;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::OnceLock;

use clap::{Args, Subcommand};
use kseg_cleaner::{Cleaner, CleanerOptions, Manager, ManagerOptions, NullKey};
use kseg_io_backends::Backend;
use kseg_io_backends::internal::units::{UnitError, parse_size};
use kseg_log::TopicPartition;
use kseg_log::cleanup::Compaction;
use kseg_log::config::ConfigSources;
use kseg_log::runtime::SystemClock;

use crate::config::SourceArgs;
use crate::data_dir::DataDir;
use crate::error::{Error, Result};
use crate::groups::{Slowest, slowest_consumers};
use crate::signal::StopSignal;
use output::Output;

/// Compacts the logs of a data directory, or explains why they are not compacted.
///
/// `status` and `plan` change nothing, take no lock, and work next to a running broker. `run` locks the directory.
///
/// Topic configuration (`kseg topics describe`) decides which logs are compacted, and --set overrides it. With
/// cleanup.policy=compact,delete, retention also deletes old segments. For a broker's directory, pass --metadata-dir and
/// --server-properties: a log whose policy is unknown is left alone, and an unknown retention limit deletes nothing. In any other
/// directory, records expire only if retention.ms is set.
///
/// For topics with cleanup.policy=delete, use `kseg trim --retention`.
///
/// Cleaning stops at the first open transaction. In a broker's directory it also stops at the high watermark.
///
/// Exit codes: 0 success, 1 failure (a failed log does not stop the others), 2 usage error.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct CleanArgs {
    #[command(subcommand)]
    action: Action,
}

const EXAMPLES: &str = "\
Examples:
  kseg clean status data
  kseg clean plan data orders-0 --roll
  kseg clean plan data --metadata-dir meta --server-properties server.properties
  kseg clean run data --write
  kseg clean run data orders-0 --write --all --set cleanup.policy=compact --map-bytes 1073741824";

#[derive(Debug, Subcommand)]
enum Action {
    /// Shows how much of each log is uncompacted and whether it is ready for compaction
    ///
    /// Clean bytes count the segments that start below the first dirty offset. Dirty bytes count the segments
    /// from that offset to the first uncleanable one. As in Kafka, a segment split by the first dirty offset
    /// counts as both, also in the ratio.
    Status {
        #[command(flatten)]
        common: Common,
        /// Include the active segment, as if each log had been rolled
        #[arg(long)]
        roll: bool,
    },
    /// Lists what `run` with the same options would recover, compact and delete
    ///
    /// If retention or another round follows a compaction round, the plan writes the compacted segments to temporary
    /// files in TMPDIR.
    Plan {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        cleaning: Cleaning,
        /// Include the active segment, as if each log had been rolled
        #[arg(long)]
        roll: bool,
    },
    /// Compacts all eligible logs, dirtiest first
    Run {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        cleaning: Cleaning,
        /// Roll each log first, so that the records in its active segment are compacted too
        #[arg(long)]
        roll: bool,
        /// Confirm that files may be changed (required)
        #[arg(long)]
        write: bool,
        /// Maximum bytes read and written per second, such as 50MB/s
        #[arg(long, value_name = "RATE", value_parser = parse_rate)]
        rate: Option<f64>,
    },
}

fn parse_rate(text: &str) -> Result<f64, UnitError> {
    parse_size::<u64>(text.trim().trim_end_matches("/s")).map(|bytes| bytes as f64)
}

#[derive(Debug, Args)]
struct Common {
    /// The data directory
    #[arg(value_name = "DATA")]
    dir: PathBuf,
    /// Partitions to process, as TOPIC-PARTITION; all by default
    partitions: Vec<String>,
    /// Override a topic setting for this command; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    #[command(flatten)]
    sources: SourceArgs,
    /// Print JSON lines
    #[arg(long)]
    json: bool,
}

/// Compaction options shared by `plan` and `run`.
#[derive(Debug, Args)]
struct Cleaning {
    /// Memory for the offset map, which needs 24 bytes per key
    #[arg(long, default_value = "128MiB", value_name = "SIZE", value_parser = parse_size::<usize>)]
    map_bytes: usize,
    /// Include logs that do not exceed min.cleanable.dirty.ratio
    #[arg(long)]
    all: bool,
    /// Also rewrite the logs that have expired tombstones but nothing new to compact
    #[arg(long)]
    purge_tombstones: bool,
    /// Drop records without a key, as Kafka does
    #[arg(long)]
    discard_null_keys: bool,
    /// Compare actual keys, not just their hashes, before dropping a record
    #[arg(long)]
    verify_keys: bool,
}

impl Cleaning {
    fn options(&self) -> CleanerOptions {
        let mut options = CleanerOptions::default();
        options.map_bytes = self.map_bytes;
        options.verify_keys = self.verify_keys;
        options.null_key = if self.discard_null_keys { NullKey::Discard } else { NullKey::Keep };
        options
    }
}

/// Runs the command.
pub(crate) fn run(args: &CleanArgs) -> Result<bool> {
    let (mode, common, cleaning, roll, rate) = match &args.action {
        Action::Status { common, roll } => (Mode::Status, common, None, *roll, None),
        Action::Plan { common, cleaning, roll } => (Mode::Plan, common, Some(cleaning), *roll, None),
        Action::Run { write: false, .. } => {
            return Err(Error::Usage(
                "clean run changes files: pass --write, or preview with clean plan".to_owned(),
            ));
        }
        Action::Run { common, cleaning, roll, rate, .. } => (Mode::Run, common, Some(cleaning), *roll, *rate),
    };
    if crate::data_dir::is_lone_log(&common.dir) {
        let error =
            Error::invalid(&common.dir, "this is a standalone log, and `kseg clean` needs a data directory");
        return Err(error.or_remedy("compact it in its own program, with `kseg_cleaner::Cleaner::compact`"));
    }
    let sources = common.sources.checked(&common.settings, &common.dir)?;
    if mode == Mode::Run && common.partitions.is_empty() && sources.overrides.contains_key("cleanup.policy") {
        return Err(Error::Usage(
            "--set cleanup.policy would apply to every topic: name the partitions to clean".to_owned(),
        ));
    }
    let work = CleanCommand { mode, common, sources, cleaning, roll, rate, slowest: OnceLock::new() };
    let stop = StopSignal::listen().map_err(|error| Error::io(&common.dir, "listen for signals", error))?;
    let done = if mode == Mode::Run { run::run(&work, &stop) } else { dry_run::run(&work, &stop) }?;
    if let Some(signal) = stop.received() {
        std::process::exit(128 + signal);
    }
    Ok(done)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Status,
    Plan,
    Run,
}

/// The validated command line.
struct CleanCommand<'a> {
    mode: Mode,
    common: &'a Common,
    sources: ConfigSources,
    cleaning: Option<&'a Cleaning>,
    roll: bool,
    rate: Option<f64>,
    /// Read at its first use, so that a run has the directory's lock by then.
    slowest: OnceLock<BTreeMap<TopicPartition, Slowest>>,
}

impl CleanCommand<'_> {
    /// Returns the consumer for which a store keeps the tombstones of `partition`.
    fn slowest_consumer(&self, partition: &TopicPartition) -> Result<Option<&Slowest>> {
        if self.slowest.get().is_none() {
            let read = slowest_consumers(&self.common.dir)?;
            self.slowest.get_or_init(|| read);
        }
        Ok(self.slowest.get().and_then(|slowest| slowest.get(partition)))
    }

    fn all(&self) -> bool {
        self.cleaning.is_some_and(|cleaning| cleaning.all)
    }

    fn purges(&self) -> bool {
        self.cleaning.is_some_and(|cleaning| cleaning.purge_tombstones)
    }

    /// Returns whether the options ask for every tombstone to be applied and removed. Anything less is then an error.
    fn erases(&self) -> bool {
        self.purges() && self.all() && self.roll
    }

    fn options(&self) -> CleanerOptions {
        self.cleaning.map(Cleaning::options).unwrap_or_default()
    }

    /// Creates a cleaner with the command-line options.
    fn cleaner(&self) -> Result<Cleaner> {
        Cleaner::new(self.options()).map_err(|error| match error {
            kseg_cleaner::Error::Config { .. } => Error::Usage(error.to_string()),
            other => Error::from(other),
        })
    }

    fn manager(&self, backend: Arc<dyn Backend>) -> Result<Arc<Manager>> {
        let mut options = ManagerOptions::default();
        options.cleaner = self.options();
        options.max_bytes_per_second = self.rate;
        Manager::new(options, backend, Arc::new(SystemClock)).map_err(|e| Error::Usage(e.to_string()))
    }

    /// Returns the selected partitions, after checking `--set` against the configuration of each.
    fn partitions(&self, data: &DataDir, out: &mut Output) -> Result<Vec<TopicPartition>> {
        let mut partitions = data.dir.partitions()?;
        let asked = &self.common.partitions;
        if let Some(missing) = asked.iter().find(|asked| partitions.iter().all(|p| p.to_string() != **asked))
        {
            return Err(Error::invalid(&data.dir.path().join(missing), "no such partition"));
        }
        if asked.is_empty() {
            crate::losses::missing_folders(data.dir.path(), |_| true)?
                .into_iter()
                .for_each(|change| out.change(change));
        } else {
            partitions.retain(|partition| asked.contains(&partition.to_string()));
        }
        partitions.iter().try_for_each(|partition| data.check_overrides(partition))?;
        Ok(partitions)
    }
}

/// Aborts any running round and pauses all partitions.
fn end_rounds(manager: &Manager) {
    for partition in manager.partitions() {
        manager.pause(&partition);
    }
}

impl From<kseg_cleaner::Error> for Error {
    fn from(error: kseg_cleaner::Error) -> Error {
        match error {
            kseg_cleaner::Error::Log(error) => Error::from(error),
            other => Error::invalid(Path::new("clean"), format!("compaction failed: {other}")),
        }
    }
}
