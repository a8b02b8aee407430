//! `kseg clean`: compaction of the logs of a data directory.

mod look;
mod output;
mod run;
mod scratch;
mod steps;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, Subcommand};
use kseg_cleaner::{Cleaner, CleanerOptions, Manager, ManagerOptions, NullKey};
use kseg_io_backends::Backend;
use kseg_log::{ConfigSources, SystemClock, TopicPartition};

use crate::config::SourceArgs;
use crate::data_dir::DataDir;
use crate::error::{Error, Result};
use crate::stop::Stop;
use output::Output;

/// Compacts the logs of a data directory, or says why they are not compacted.
///
/// `status` and `plan` change nothing, take no lock, and work next to a running broker. `run` locks the directory.
///
/// Topic configuration (`kseg topics describe`) decides which logs are compacted, and --set overrides it. With
/// cleanup.policy=compact,delete, retention also deletes old segments. For a broker's directory, pass --metadata-dir and
/// --server-properties: a log whose policy is unknown is left alone, and an unknown retention limit deletes nothing.
///
/// Cleaning stops at the first open transaction. In a broker's directory it also stops at the high watermark.
///
/// Exit code: 0 done, 1 something failed or a log could not be read (what could be done was done), 2 wrong usage.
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
    /// Says of each log what is dirty and what it waits for
    ///
    /// Clean bytes are those of segments that begin below the first dirty offset, dirty ones those of segments from there to
    /// what cannot be cleaned now. A segment that the first dirty offset divides counts as both, in the ratio too, as in Kafka.
    Status {
        #[command(flatten)]
        common: Common,
        /// Say it as if each log had been rolled now: what is in its active segment counts too. Nothing is rolled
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
        /// Plan as if each log had been rolled now: what is in its active segment counts too. Nothing is rolled
        #[arg(long)]
        roll: bool,
    },
    /// Cleans the logs that are worth it, the dirtiest first, until none is left
    Run {
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        cleaning: Cleaning,
        /// Roll each log first, so that what is in its active segment is cleaned too
        #[arg(long)]
        roll: bool,
        /// Yes, change the files
        #[arg(long)]
        write: bool,
        /// Bytes a second to read and write at most
        #[arg(long, value_name = "BYTES")]
        rate: Option<f64>,
    },
}

#[derive(Debug, Args)]
struct Common {
    /// The data directory
    dir: PathBuf,
    /// Partitions as topic-partition; without any, all
    partitions: Vec<String>,
    /// Topic configuration, over what the topics have; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    #[command(flatten)]
    sources: SourceArgs,
    /// A JSON object a line
    #[arg(long)]
    json: bool,
}

/// How a log is cleaned.
#[derive(Debug, Args)]
struct Cleaning {
    /// Memory of the offset map, 24 bytes a key
    #[arg(long, default_value_t = 128 << 20, value_name = "BYTES")]
    map_bytes: usize,
    /// Also logs that are not dirty enough
    #[arg(long)]
    all: bool,
    /// Drop records without a key, as Kafka does
    #[arg(long)]
    discard_null_keys: bool,
    /// Look at the key before a record is dropped, not at its hash alone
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
            return Err(Error::Usage("clean run changes files: say --write, or use clean plan".to_owned()));
        }
        Action::Run { common, cleaning, roll, rate, .. } => (Mode::Run, common, Some(cleaning), *roll, *rate),
    };
    let sources = common.sources.sources(&common.settings)?;
    if mode == Mode::Run && common.partitions.is_empty() && sources.overrides.contains_key("cleanup.policy") {
        return Err(Error::Usage(
            "--set cleanup.policy: expected partitions to clean, found none: it would be in force for every topic of the directory"
                .to_owned(),
        ));
    }
    let work = Work { mode, common, sources, cleaning, roll, rate };
    let stop = Stop::listen().map_err(|error| Error::io(&common.dir, "listen for signals", error))?;
    let done = if mode == Mode::Run { run::run(&work, &stop) } else { look::over(&work, &stop) }?;
    if let Some(signal) = stop.asked() {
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
struct Work<'a> {
    mode: Mode,
    common: &'a Common,
    sources: ConfigSources,
    cleaning: Option<&'a Cleaning>,
    roll: bool,
    rate: Option<f64>,
}

impl Work<'_> {
    fn all(&self) -> bool {
        self.cleaning.is_some_and(|cleaning| cleaning.all)
    }

    fn options(&self) -> CleanerOptions {
        self.cleaning.map(Cleaning::options).unwrap_or_default()
    }

    /// A cleaner as the command line wants it.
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
            return Err(Error::bad(&data.dir.path().join(missing), "a folder of a partition", "none"));
        }
        if asked.is_empty() {
            data.missing_partitions(|_| true)?.into_iter().for_each(|change| out.change(change));
        } else {
            partitions.retain(|partition| asked.contains(&partition.to_string()));
        }
        partitions.iter().try_for_each(|partition| data.check_overrides(partition))?;
        Ok(partitions)
    }
}

/// Has a round that is under way end at its next read, and none begin.
fn end_rounds(manager: &Manager) {
    for partition in manager.partitions() {
        manager.abort_and_pause(&partition);
    }
}

impl From<kseg_cleaner::Error> for Error {
    fn from(error: kseg_cleaner::Error) -> Error {
        match error {
            kseg_cleaner::Error::Log(error) => Error::from(error),
            other => Error::bad(Path::new("clean"), "a round that ends", other.to_string()),
        }
    }
}
