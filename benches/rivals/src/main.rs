//! Runs the benchmarks and prints a table in the format of `kseg-bench`.
#![forbid(unsafe_code)]

mod markdown;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use kseg_bench::{BenchError, Entrant, Environment, Plan, Row, RowResult, head, run};
use kseg_bench_rivals::{Contest, Timed, cells, contests};

/// Compare kseg-format with other crates and with minimal baseline loops.
///
/// Ratios compare each timed sample with a paired sample of the baseline ("bare loop"), which never uses
/// compression. The last column is throughput relative to kseg-format.
#[derive(Debug, Parser)]
struct Arguments {
    /// Comma-separated benchmarks to run. A trailing * matches any suffix.
    #[arg(long, value_name = "NAMES", default_value = "*")]
    contests: String,
    /// Duration of each timed sample in seconds.
    #[arg(long, default_value_t = 0.3)]
    seconds: f64,
    /// Number of samples per implementation.
    #[arg(long, default_value_t = 15)]
    rounds: usize,
    /// Run two short rounds to check correctness. Timings are not meaningful.
    #[arg(long)]
    tiny: bool,
    /// Run only kseg-format on the first selected benchmark. For each line on standard input, take one sample
    /// and print its rate in units per second.
    #[arg(long)]
    alone: bool,
    /// Write the batch of each selected encode or decode benchmark to this directory, print the file names
    /// and exit.
    #[arg(long, value_name = "FOLDER")]
    batches: Option<PathBuf>,
    /// End with Markdown tables of the results.
    #[arg(long)]
    markdown: bool,
    /// List the benchmarks and exit.
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    match all(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("rivals: {error}");
            ExitCode::FAILURE
        }
    }
}

fn all(arguments: &Arguments) -> Result<(), Box<dyn std::error::Error>> {
    let asked = |name: &str| {
        arguments.contests.split(',').any(|part| match part.strip_suffix('*') {
            Some(beginning) => name.starts_with(beginning),
            None => name == part,
        })
    };
    let (rounds, seconds) = if arguments.tiny { (2, 0.002) } else { (arguments.rounds, arguments.seconds) };
    let plan = Plan { rounds, slice: Duration::from_secs_f64(seconds) };
    if arguments.alone {
        let all = contests();
        let contest = all
            .iter()
            .find(|contest| asked(&contest.name))
            .ok_or("no benchmark matches --contests; see --list")?;
        let mut entrants = entrants(contest)?;
        entrants.truncate(2);
        for line in std::io::stdin().lines() {
            line?;
            println!("{}", entrants[1].work.slice(plan.slice)?.rate());
        }
        return Ok(());
    }
    if let Some(folder) = &arguments.batches {
        for cell in cells().iter().filter(|cell| asked(&cell.name())) {
            std::fs::write(folder.join(cell.name()), cell.batch()?)?;
            println!("{}", cell.name());
        }
        return Ok(());
    }
    println!("{}", Environment::of(std::path::Path::new("."))?);
    println!(
        "slices      {} rounds of {:?} per implementation; order alternates\n{}",
        plan.rounds,
        plan.slice,
        head()
    );
    let mut finished = Vec::new();
    for contest in contests().iter().filter(|contest| asked(&contest.name)) {
        if arguments.list {
            println!("{}\n    {}", contest.name, contest.about);
            continue;
        }
        let outcome = run(&mut entrants(contest)?, plan)?;
        let row = Row {
            scenario: contest.name.clone(),
            about: contest.about.clone(),
            unit: contest.unit,
            result: RowResult::Measured(outcome),
        };
        print!("{}", row.to_text(!arguments.tiny));
        if !arguments.tiny {
            print_over_kseg(&row);
        }
        std::io::stdout().flush()?;
        if let RowResult::Measured(outcome) = row.result {
            finished.push((row.scenario, row.unit, outcome));
        }
    }
    if arguments.markdown {
        print!("\n{}", markdown::tables(&finished));
    }
    Ok(())
}

fn entrants(contest: &Contest) -> Result<Vec<Entrant>, BenchError> {
    let coders = contest.coders()?;
    let entrant = |(i, (name, coder)): (usize, (&'static str, _))| Entrant {
        name: name.to_owned(),
        reference: (i > 0).then_some(0),
        goal: contest.goal.filter(|_| i == 1),
        work: Box::new(Timed::new(coder, contest.units, contest.bytes)),
    };
    Ok(coders.into_iter().enumerate().map(entrant).collect())
}

/// Prints each other crate's throughput relative to kseg-format, with the confidence interval that the table
/// omits.
fn print_over_kseg(row: &Row) {
    let RowResult::Measured(outcome) = &row.result else { return };
    for measured in &outcome.entrants {
        if let Some(ratio) = measured.to_first
            && let Some(interval) = ratio.interval
        {
            let (low, high) = (interval.low, interval.high);
            println!("    {} over kseg-format {:.3} [{low:.3}, {high:.3}]", measured.name, ratio.median);
        }
    }
}
