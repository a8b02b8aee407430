//! The `kseg-bench` command: its flags, verdicts and reports.
#![forbid(unsafe_code)]
// `println!` panics on a closed pipe. Use `terminal::print`.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod args;
mod baseline;
mod capacity;
mod caveats;
mod charts;
mod comparison;
mod csv_report;
mod design;
mod deviations;
mod field;
mod figures;
mod html;
mod interfaces;
mod json_report;
mod layer;
mod markdown;
mod measure;
mod model;
mod output;
mod preflight;
mod progress;
mod quantity;
mod race;
mod recommendation;
mod rule;
mod selection;
mod signals;
mod stalls;
mod store_targets;
mod stream_rate;
mod summary;
mod table;
mod terminal;
#[cfg(test)]
mod tests;
mod time_series;
mod trade_offs;
mod trial;
mod units;
mod verdict;

use std::ffi::OsString;
use std::io;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser;
use kseg_io_backends::Backend;
use kseg_io_backends::internal::escape::escape;

use crate::program::args::Args;
use crate::program::model::Run;
use crate::program::output::Output;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Runs the `kseg-bench` command, and returns its exit code. The `custom` backends are measured next to the selected ones, and
/// appear in all reports and in the recommendation.
///
/// `arguments` starts with the program's name. Each custom backend needs a name of its own, which may contain letters, digits
/// and `-_+.`. The call prints to standard output, and installs handlers for the signals that end a run.
///
/// ```no_run
/// # let my_backend = kseg_io_backends::open("memory").unwrap();
/// kseg_bench::main_with(std::env::args_os(), vec![my_backend]);
/// ```
pub fn main_with(
    arguments: impl IntoIterator<Item = impl Into<OsString>>,
    custom: Vec<Arc<dyn Backend>>,
) -> ExitCode {
    let arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
    let args = match Args::try_parse_from(&arguments) {
        Ok(args) => args,
        Err(error) if error.use_stderr() => {
            terminal::log_usage(error);
            return ExitCode::from(2);
        }
        Err(help) => {
            // The help is not worth an error if nobody reads it.
            let _ = help.print();
            return ExitCode::SUCCESS;
        }
    };

    match run(&args, &arguments, custom) {
        Ok(code) => code,
        // File errors are wrapped with their path, so a bare `io::Error` comes from standard output.
        Err(error) if error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe) => {
            ExitCode::SUCCESS
        }
        Err(error) => {
            terminal::log(&format!("kseg-bench: {error}"));
            ExitCode::from(2)
        }
    }
}

fn run(args: &Args, arguments: &[OsString], custom: Vec<Arc<dyn Backend>>) -> Result<ExitCode> {
    if args.list {
        for scenario in crate::scenarios::all() {
            let mark = if scenario.by_default { "" } else { " (on request)" };
            let note = if scenario.has_scaled_stream { "; the stream is scaled to the disk" } else { "" };
            terminal::write_stdout(&format!("{}{mark}\n    {}{note}\n", scenario.name, scenario.about))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let baseline = args.baseline.as_deref().map(Run::load).transpose()?;
    let output = Output::check(args)?;
    terminal::reserve_stdout(output.prints_json);
    let (mut run, code) = match &args.render {
        Some(path) => (Run::load(path)?, ExitCode::SUCCESS),
        None => measure::run(args, arguments, custom, baseline.as_ref())?,
    };
    run.shows_targets = args.check;
    run.is_verbose = args.verbose;
    let changes = baseline.map(|old| baseline::compare(&old, &run));
    // A failure of either destination must not lose the results in the other.
    let written = output.write(&run, changes.as_ref());
    let piped = output.print_json(&run, changes.as_ref());
    let paths = written.iter().flatten().map(|path| escape(format!("Wrote {}", path.display())) + "\n");
    let paths = String::from_iter(paths);
    let printed = terminal::print(&paths).and_then(|()| terminal::print_results(&run, changes.as_ref()));
    written?;

    // A closed terminal must not hide the signal or the failure that the code reports.
    if code == ExitCode::SUCCESS {
        piped?;
        printed?;
    }
    Ok(code)
}
