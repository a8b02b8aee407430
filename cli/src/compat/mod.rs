//! `kseg compat`: reproduces the output of Kafka's tools for programs that parse it.
//!
//! This code is separate from `kseg dump` because it must also reproduce the original's bugs.

mod abort;
mod control;
mod decoded;
mod dump_log;
mod indexes;
mod java;
mod legacy;
mod log_file;
mod options;
mod producers;
mod put;
mod records;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Args, Subcommand};

pub(crate) use decoded::Json;

/// The Kafka tool to emulate.
#[derive(Debug, Args)]
pub(crate) struct CompatArgs {
    #[command(subcommand)]
    tool: Tool,
}

#[derive(Debug, Subcommand)]
enum Tool {
    /// Emulates the output, options and exit codes of kafka-dump-log from Kafka 4.3.1, or 4.4.0 with --kafka-version 4.4.0.
    ///
    /// Files are never modified. Differences: custom decoder classes and the remote log and share state decoders are
    /// not supported, and exceptions have no stack trace.
    ///
    /// Example: kseg compat dump-log --files data/t-0/00000000000000000000.log --print-data-log
    #[command(disable_help_flag = true, disable_version_flag = true)]
    DumpLog {
        /// Options of kafka-dump-log.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
        options: Vec<OsString>,
    },
}

/// Runs the selected tool and returns the exit code that the original would.
pub(crate) fn run(args: &CompatArgs) -> ExitCode {
    match &args.tool {
        Tool::DumpLog { options } => dump_log::run(options),
    }
}
