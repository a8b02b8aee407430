//! `cargo xtask simulate`: runs seeds of the deterministic simulation in an optimized build.

mod faults;
pub(crate) mod mutation;

use std::ops::Range;
use std::process::Command;

use crate::{Outcome, shell};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The seeds, as FIRST..END, or one seed whose history is printed
    #[arg(default_value = "0..1000", value_parser = parse_seeds)]
    seeds: Range<u64>,
    /// Include each backend call in the history
    #[arg(long)]
    trace: bool,
    /// Fail if no seed reaches one of the rare paths
    #[arg(long)]
    require_paths: bool,
    /// Run the progress phase of a store, a data directory and a standalone log instead
    #[arg(long, conflicts_with = "require_paths")]
    liveness: bool,
}

/// The part of a name that selects the tests of the progress phase.
pub(crate) const LIVENESS: &str = "liveness::";

pub(crate) fn run(Args { seeds, trace, require_paths, liveness }: Args) -> Outcome {
    let mut cargo = test_command();
    cargo.args(["--", "--nocapture", "--test-threads=1"]);
    cargo.args((!liveness).then_some("--skip")).arg(LIVENESS);

    cargo.env("KSEG_SEEDS", format!("{seeds:?}"));
    cargo.envs(trace.then_some(("KSEG_TRACE", "1")));
    cargo.envs(require_paths.then_some(("KSEG_REQUIRE_PATHS", "1")));
    shell::run(&mut cargo)
}

fn test_command() -> Command {
    shell::cargo(["test", "--profile", "nightly", "-p", "kseg-store", "--test", "simulation"])
}

fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("invalid seed {text:?}: {error}"));
    let seeds = match text.split_once("..") {
        Some((first, end)) => number(first)?..number(end)?,
        None => number(text)?..number(text)?.saturating_add(1),
    };

    if seeds.is_empty() { Err("the range has no seed".to_owned()) } else { Ok(seeds) }
}

#[cfg(test)]
mod tests {
    use super::parse_seeds;

    #[test]
    fn seeds_are_one_number_or_a_range_that_is_not_empty() {
        assert_eq!((parse_seeds("7"), parse_seeds("3..9")), (Ok(7..8), Ok(3..9)));
        for text in ["", "5..5", "9..3", "..4", "-1", "1..=4", "18446744073709551615"] {
            assert!(parse_seeds(text).is_err(), "{text}");
        }
    }
}
