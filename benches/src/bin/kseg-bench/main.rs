//! Compares the I/O backends on this machine and recommends one.
#![forbid(unsafe_code)]
// `println!` panics on a closed pipe. Use `terminal::print`.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod activity;
mod args;
mod baseline;
mod charts;
mod csv_report;
mod html;
mod markdown;
mod measure;
mod model;
mod output;
mod preflight;
mod progress;
mod recommendation;
mod selection;
mod signals;
mod store_targets;
mod summary;
mod table;
mod terminal;
mod time_series;
mod units;
mod verdict;

use std::io;
use std::process::ExitCode;

use clap::Parser;

use crate::args::Args;
use crate::model::Run;
use crate::output::Output;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> ExitCode {
    match run(&Args::parse()) {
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

fn run(args: &Args) -> Result<ExitCode> {
    if args.list {
        for scenario in kseg_bench::all() {
            let mark = if scenario.by_default { "" } else { " (on request)" };
            terminal::print(&format!("{}{mark}\n    {}\n", scenario.name, scenario.about))?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    // Read first, because this run may overwrite the file.
    let baseline = args.baseline.as_deref().map(Run::load).transpose()?;
    let output = Output::check(args)?;
    let (mut run, code) = match &args.render {
        Some(path) => (Run::load(path)?, ExitCode::SUCCESS),
        None => measure::run(args)?,
    };
    run.shows_targets = args.check;
    let changes = baseline.map(|old| baseline::compare(&old, &run));
    // A failure of either destination must not lose the results in the other.
    let written = output.write(&run, changes.as_ref());
    let printed = terminal::print(&terminal::results(&run, changes.as_ref()));
    let paths: String = written?.iter().map(|path| format!("Wrote {}\n", path.display())).collect();
    printed?;
    terminal::print(&format!("\n{paths}"))?;
    Ok(code)
}
