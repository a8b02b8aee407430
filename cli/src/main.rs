//! `kseg`: a command-line tool for Kafka's data directories.
#![forbid(unsafe_code)]
// The print macros panic on a closed pipe. Use fallible writes for data and `errln!` for messages.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod append;
mod cat;
mod changes;
mod clean;
mod compat;
mod config;
mod data_dir;
mod dump;
mod error;
mod json;
mod read;
mod signal;
mod stderr;
mod time;
mod topics;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use error::Error;
use stderr::errln;

/// Inspects, reads, appends to and compacts Kafka's data directories.
///
/// Read-only commands are safe to use while a broker is running. Data goes to standard output and messages go
/// to standard error.
///
/// Exit codes: 0 success, 1 a problem was found or an operation failed, 2 usage error.
#[derive(Debug, Parser)]
#[command(name = "kseg", version, propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Append(append::AppendArgs),
    Cat(cat::CatArgs),
    Clean(clean::CleanArgs),
    Dump(dump::DumpArgs),
    Topics(topics::TopicsArgs),
    /// Emulates a Kafka tool, with identical output
    Compat(compat::CompatArgs),
}

fn main() -> ExitCode {
    let command = Cli::parse().command;
    if let Err(error) = signal::ignore_sigxfsz() {
        errln!("kseg: cannot listen for signals: {error}");
        return ExitCode::FAILURE;
    }
    let done = match &command {
        Command::Append(args) => append::run(args),
        Command::Cat(args) => cat::run(args),
        Command::Clean(args) => clean::run(args),
        Command::Dump(args) => dump::run(args),
        Command::Topics(args) => topics::run(args),
        Command::Compat(args) => return compat::run(args),
    };
    match done {
        Ok(true) | Err(Error::OutputClosed) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            errln!("kseg: {error}");
            ExitCode::from(if matches!(error, Error::Usage(_)) { 2 } else { 1 })
        }
    }
}
