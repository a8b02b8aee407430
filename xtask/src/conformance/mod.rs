//! `cargo xtask conformance`: compares kseg with Apache Kafka.
//!
//! A *story* is a test scenario: a sequence of replay operations. `golden` checks stories against the
//! recordings in `kafka/`, and also runs in `cargo test`. `live` needs Java and uses Kafka's log classes, its
//! dump tool and a broker. `differences` lists the deliberate exceptions.

mod broker;
mod broker_archive;
mod broker_config;
mod broker_doctor;
mod broker_folders;
mod broker_locks;
mod broker_node;
pub(crate) mod broker_repair;
mod broker_round_trip;
mod broker_store;
mod broker_tiered;
mod compare;
mod differences;
mod dump;
mod folders;
mod golden;
mod live;
mod node_changes;
mod oracle;
pub(crate) mod random;
mod story;

pub(crate) use oracle::Oracle;

use kseg_io_backends::BackendSpec;

use crate::{Outcome, shell};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only this story (a test scenario in xtask/kafka/stories)
    #[arg(long)]
    story: Option<String>,
    /// Number of random stories
    #[arg(long, default_value_t = RANDOM)]
    random: u64,
    /// Seed of the first random story or doctor case, and of the damage to repair
    #[arg(long, default_value_t = SEED)]
    seed: u64,
    /// Number of damaged nodes in the doctor check
    #[arg(long, default_value_t = CASES)]
    cases: u64,
    /// Run one live check. `tiered` runs only if named
    #[arg(long, value_parser = clap::builder::PossibleValuesParser::new(live::PARTS))]
    part: Option<String>,
    /// Lines per partition in the broker check, taken from /usr/share/doc (default: only text from this workspace)
    #[arg(long)]
    lines: Option<u64>,
    /// I/O backend for kseg (default: std)
    #[arg(long)]
    backend: Option<BackendSpec>,
    /// Skip the checks that need Java
    #[arg(long)]
    skip_live: bool,
    /// Run only the checks that need Java
    #[arg(long)]
    only_live: bool,
}

/// The default number of random stories.
const RANDOM: u64 = 100;
const SEED: u64 = 1;
/// The default number of damaged nodes in the doctor check.
const CASES: u64 = 8;

/// The checks to run.
#[derive(Debug)]
pub(crate) struct Selection {
    /// Run only this story.
    pub(crate) story: Option<String>,
    /// Compare with the recordings.
    pub(crate) golden: bool,
    /// Compare with a running Kafka.
    pub(crate) live: bool,
    /// The number of random stories, starting at `seed`.
    pub(crate) random: u64,
    pub(crate) seed: u64,
    /// The number of damaged nodes in the doctor check, starting at `seed`.
    pub(crate) cases: u64,
    /// Run only this live check.
    pub(crate) part: Option<String>,
    /// The number of lines per partition in the broker check. `None` uses only text from the workspace.
    pub(crate) lines: Option<u64>,
}

impl Default for Selection {
    fn default() -> Selection {
        Selection {
            story: None,
            golden: true,
            live: true,
            random: RANDOM,
            seed: SEED,
            cases: CASES,
            part: None,
            lines: None,
        }
    }
}

pub(crate) fn run(args: Args) -> Outcome {
    let Args { story, random, seed, cases, part, lines, backend, skip_live, only_live } = args;
    crate::replay::select_backend(backend)?;
    compare(&Selection { story, golden: !only_live, live: !skip_live, random, seed, cases, part, lines })
}

/// Additional backends for the recorded stories. The ones that CI uses come first.
const BACKENDS: &[&str] = &["uring+direct", "memory", "uring", "std+direct", "std+dontcache"];
/// The number of [`BACKENDS`] that CI uses.
const BACKENDS_OF_CI: usize = 2;

/// Replays the recorded stories on all additional backends, or only on CI's, with one process per backend.
/// Reports and skips unavailable backends.
pub(crate) fn golden_over_backends(all: bool) -> Outcome {
    let folder = golden::temp_dir()?;
    let this = std::env::current_exe().map_err(|e| format!("cannot locate the xtask executable: {e}"))?;
    for name in &BACKENDS[..if all { BACKENDS.len() } else { BACKENDS_OF_CI }] {
        let spec: BackendSpec = name.parse().map_err(|e| format!("{name}: {e}"))?;
        match spec.open_in(folder.path()) {
            Ok(_) => {
                let mut stories = std::process::Command::new(&this);
                stories.args(["conformance", "--skip-live", "--backend", name]);
                shell::run(&mut stories).map_err(|e| format!("backend {name}: {e}"))?;
            }
            Err(error) if error.unavailable().is_some() => {
                println!("golden stories: skipped backend {name}: {error}");
            }
            Err(error) => return Err(format!("{name}: {error}")),
        }
    }
    Ok(())
}

/// Runs all selected checks to completion.
///
/// # Errors
/// The results differ, or live checks were selected and Java or Maven is missing.
pub(crate) fn compare(selection: &Selection) -> Outcome {
    let mut failed = Vec::new();
    if selection.golden {
        failed.extend(golden::run(selection.story.as_deref()).err());
        if selection.story.is_none() {
            failed.extend(broker_folders::run().err());
        }
    }
    if !selection.live {
        println!("live: skipped");
    } else if !shell::succeeds("java", "-version") || !shell::succeeds("mvn", "--version") {
        let missing = "the live checks need java (17 or later) and mvn on the PATH; \
                       install them or pass --skip-live";
        failed.push(missing.to_owned());
    } else {
        failed.extend(live::run(selection).err());
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}
