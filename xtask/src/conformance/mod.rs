//! `cargo xtask conformance`: compares kseg with Apache Kafka.
//!
//! A *scenario* is a sequence of replay operations. `golden` checks scenarios against the
//! recordings in `kafka/`, and also runs in `cargo test`. `live` needs Java and uses Kafka's log classes, its
//! dump tool and a broker. `differences` lists the deliberate exceptions.
//!
//! Each check has this option and requirement:
//!
//! - Recordings: `--skip-live`. Every response and file matches Kafka's, apart from the listed differences. Every recorded directory opens
//!   and reads, with and without recovery.
//! - Scenarios: `--part scenarios`, `--part random`. The same scenarios, and random ones, match a running Kafka.
//! - Compaction: `--part same-folder`. Both cleaners produce the same files from a log that Kafka wrote.
//! - Dump tool: `--part dump-tool`. Kafka's tool finds no errors in kseg's files, and prints the same as `kseg compat dump-log`.
//! - Round trip: `--part broker`. kseg and a broker take turns reading and appending in one directory, including after SIGKILL. Covers
//!   every codec, transactions, idempotence, and sparse, trimmed and compacted logs.
//! - Configuration: `--part broker`. Every key has the value and source that the broker reports, also after changes to topics and defaults,
//!   and after metadata snapshots.
//! - Locks: `--part broker`. A broker locks out `LogDir::open_replica` and `Log::open_replica`, and each of them locks out a broker.
//! - Store: `--part store`. The migration steps move a `kseg-store` directory to two brokers without losing a record or restoring a deleted
//!   one. Keys map to the same partitions as in the Java producer.
//! - Repair: `--part repair`. `verify` finds nothing next to a running broker. After SIGKILL, generated damage, `repair` and `trim`, the
//!   broker serves every undamaged record, and no aborted one under `read_committed`. Each `--seed` runs a third of the cases.
//! - Doctor: `--part doctor`. `doctor` predicts what a broker does with a randomly damaged node.
//! - Archive: `--part archive`. A running broker's directory is pushed to an archive and restored, and a broker serves the restored
//!   records.
//! - Forwarding: `--part forward`; longer in `nightly`. Java's consumer reads exactly the source's records after kills of `kseg forward`
//!   and of the broker, after skipped transaction markers, behind a slow link, and over TLS with SCRAM or tokens. Also runs the tests of
//!   `kseg-forward`. The nightly part `fleet` has three brokers, and `neighbours` adds random transactions, deletions and compaction by
//!   other clients.
//! - Tiered storage: `--part tiered`, only if named and in `nightly`. A broker with `LocalTieredStorage` serves its remote segments after
//!   `repair`, `append`, retention and `trim`, with the configuration known and unknown.

mod broker;
mod broker_archive;
mod broker_clients;
mod broker_config;
mod broker_doctor;
mod broker_folders;
pub(crate) mod broker_forward;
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
mod link;
mod live;
mod node_changes;
mod oracle;
pub(crate) mod random;
mod scenario;

use oracle::Oracle;

use clap::builder::PossibleValuesParser;
use kseg_io_backends::BackendSpec;

use crate::{Outcome, shell};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only this scenario from xtask/kafka/scenarios
    #[arg(long)]
    scenario: Option<String>,
    /// Number of random scenarios
    #[arg(long, default_value_t = RANDOM)]
    random: u64,
    /// Seed of the first random scenario or doctor case, and of the damage to repair
    #[arg(long, default_value_t = SEED)]
    seed: u64,
    /// Number of damaged nodes in the doctor check
    #[arg(long, default_value_t = CASES)]
    cases: u64,
    /// Run one live check. `tiered` and `clients` run only if named. `skipped-markers` is one step of `forward`
    #[arg(long, value_parser = PossibleValuesParser::new(live::PARTS.iter().copied()))]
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

/// The default number of random scenarios.
const RANDOM: u64 = 100;
const SEED: u64 = 1;
/// The default number of damaged nodes in the doctor check.
const CASES: u64 = 8;

/// The checks to run.
#[derive(Debug)]
pub(crate) struct Selection {
    /// Run only this scenario.
    pub(crate) scenario: Option<String>,
    /// Compare with the recordings.
    pub(crate) golden: bool,
    /// Compare with a running Kafka.
    pub(crate) live: bool,
    /// Also replay the recorded scenarios on the running Kafka.
    pub(crate) replay_recorded: bool,
    /// The number of random scenarios, starting at `seed`.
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
            scenario: None,
            golden: true,
            live: true,
            replay_recorded: true,
            random: RANDOM,
            seed: SEED,
            cases: CASES,
            part: None,
            lines: None,
        }
    }
}

pub(crate) fn run(args: Args) -> Outcome {
    let Args { scenario, random, seed, cases, part, lines, backend, skip_live, only_live } = args;
    crate::replay::select_backend(backend)?;
    compare(&Selection {
        scenario,
        golden: !only_live,
        live: !skip_live,
        replay_recorded: true,
        random,
        seed,
        cases,
        part,
        lines,
    })
}

/// Additional backends for the recorded scenarios. The ones that CI uses come first.
const BACKENDS: &[&str] = &["uring+direct", "memory", "uring", "std+direct", "mmap", "std+dontcache"];
/// The number of [`BACKENDS`] that CI uses.
const BACKENDS_OF_CI: usize = 1;

/// Replays the recorded scenarios on all additional backends, or only on CI's, with one process per backend.
/// Reports and skips unavailable backends.
pub(crate) fn golden_over_backends(all: bool) -> Outcome {
    let folder = golden::temp_dir()?;
    let this = std::env::current_exe().map_err(|e| format!("cannot locate the xtask executable: {e}"))?;
    for name in &BACKENDS[..if all { BACKENDS.len() } else { BACKENDS_OF_CI }] {
        let spec: BackendSpec = name.parse().map_err(|e| format!("{name}: {e}"))?;
        match spec.open_in(folder.path()) {
            Ok(_) => {
                let mut scenarios = std::process::Command::new(&this);
                scenarios.args(["conformance", "--skip-live", "--backend", name]);
                shell::run(&mut scenarios).map_err(|e| format!("backend {name}: {e}"))?;
            }
            Err(error) if error.unavailable().is_some() => {
                println!("golden scenarios: skipped backend {name}: {error}");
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
        failed.extend(golden::run(selection.scenario.as_deref()).err());
        if selection.scenario.is_none() {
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
