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
mod terminal;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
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
    /// not supported, and exceptions have no stack trace. On a terminal, control characters are escaped.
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

/// Adds a tip to the usage error of a `kseg dump` that was called like Kafka's tool.
pub(crate) fn suggest(mut error: clap::Error) -> clap::Error {
    let mut args = std::env::args_os().skip(1);
    let is_dump = args.next().is_some_and(|command| command == "dump");
    let has_files = args.any(|arg| arg == "--files" || arg.as_encoded_bytes().starts_with(b"--files="));

    if error.kind() == ErrorKind::UnknownArgument && is_dump && has_files {
        let tip = "for the options of kafka-dump-log, run `kseg compat dump-log --files FILE`; `kseg dump FILE` needs no option";
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}
