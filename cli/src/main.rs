//! `kseg`: a command-line tool for Kafka's data directories.
#![forbid(unsafe_code)]
// The print macros panic on a closed pipe. Use fallible writes for data and `errln!` for messages.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod append;
mod archive;
mod backup;
mod cat;
mod changes;
mod clean;
mod compat;
mod config;
mod data_dir;
mod diff;
mod doctor;
mod du;
mod dump;
mod error;
mod find;
mod foreign;
mod forward;
mod groups;
mod json;
mod limit;
mod losses;
mod ls;
mod manual;
mod memory;
mod node;
mod node_dirs;
mod read;
mod repair;
mod rows;
mod signal;
mod source;
mod stats;
mod stderr;
mod target;
mod targets;
mod time;
mod topics;
mod trim;
mod ui;
mod verify;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use error::Error;
use stderr::errln;

const SYMPTOMS: &str = "\
Where to start (DIR is one of the broker's log.dirs):
  The cause is unknown        kseg doctor DIR           ranks the problems
  The broker does not start   kseg verify DIR           locates the damage
    or reports corruption     kseg repair DIR           prints a plan
                              kseg repair DIR --write   applies the plan
  The disk is filling         kseg du DIR, kseg doctor DIR, kseg trim --help
  A consumer is stuck         kseg groups DIR, kseg doctor DIR
  Replicas disagree           kseg diff DIR/orders-0 OTHER/orders-0

Stop the broker before using --write. `kseg COMMAND --help` has examples.";

/// Inspects, verifies, repairs, appends to and compacts Kafka's data directories.
///
/// Read-only commands are safe to use while a broker is running. Data goes to standard output and messages go
/// to standard error.
///
/// Exit codes: 0 success, 1 a problem was found or an operation failed, 2 usage error.
#[derive(Debug, Parser)]
#[command(name = "kseg", version, propagate_version = true, after_help = SYMPTOMS)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Doctor(doctor::DoctorArgs),
    Verify(verify::VerifyArgs),
    Repair(repair::RepairArgs),
    Trim(trim::TrimArgs),
    Ls(ls::LsArgs),
    Du(du::DuArgs),
    Stats(stats::StatsArgs),
    Find(find::FindArgs),
    Cat(cat::CatArgs),
    Dump(dump::DumpArgs),
    Diff(diff::DiffArgs),
    Groups(groups::GroupsArgs),
    Append(append::AppendArgs),
    Clean(clean::CleanArgs),
    Topics(topics::TopicsArgs),
    Backup(backup::BackupArgs),
    Archive(archive::ArchiveArgs),
    Forward(forward::ForwardArgs),
    /// Emulates a Kafka tool, with identical output
    Compat(compat::CompatArgs),
    Completions(manual::CompletionsArgs),
    Man(manual::ManArgs),
}

fn main() -> ExitCode {
    let matches =
        Cli::command().try_get_matches().unwrap_or_else(|error| stderr::exit_with(compat::suggest(error)));
    let command = Cli::from_arg_matches(&matches).unwrap_or_else(|error| stderr::exit_with(error)).command;
    if let Err(error) = archive::refuse_urls(&matches) {
        errln!("kseg: {error}");
        return ExitCode::from(2);
    }
    if let Err(error) = signal::ignore_sigxfsz() {
        errln!("kseg: cannot listen for signals: {error}");
        return ExitCode::FAILURE;
    }
    let done = match &command {
        Command::Doctor(args) => doctor::run(args),
        Command::Verify(args) => verify::run(args),
        Command::Repair(args) => repair::run(args),
        Command::Trim(args) => trim::run(args),
        Command::Ls(args) => ls::run(args),
        Command::Du(args) => du::run(args),
        Command::Stats(args) => stats::run(args),
        Command::Find(args) => find::run(args),
        Command::Cat(args) => cat::run(args),
        Command::Dump(args) => dump::run(args),
        Command::Diff(args) => diff::run(args),
        Command::Groups(args) => groups::run(args),
        Command::Append(args) => append::run(args),
        Command::Clean(args) => clean::run(args),
        Command::Topics(args) => topics::run(args),
        Command::Backup(args) => backup::run(args),
        Command::Archive(args) => archive::run(args),
        Command::Forward(args) => forward::run(args),
        Command::Compat(args) => return compat::run(args),
        Command::Completions(args) => manual::completions(args, Cli::command()),
        Command::Man(args) => manual::man(args, Cli::command()),
    };
    match done.map_err(foreign::explain) {
        Ok(true) | Err(Error::OutputClosed) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            errln!("kseg: {error}");
            ExitCode::from(if matches!(error, Error::Usage(_)) { 2 } else { 1 })
        }
    }
}
