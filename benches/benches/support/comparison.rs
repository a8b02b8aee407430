//! Paired rounds and the Markdown table that the store's benchmarks print.
#![allow(dead_code, reason = "each benchmark uses a part")]

#[path = "../../src/rounds.rs"]
#[allow(unused_imports, reason = "the file's tests are not built without the harness")]
mod rounds;

use std::env;
use std::num::ParseIntError;

use kseg_bench::Summary;

pub(crate) use self::rounds::paired;

/// Returns whether `cargo bench` started the program. Under `cargo test`, it only runs one small round.
pub(crate) fn is_full() -> bool {
    env::args().any(|argument| argument == "--bench")
}

/// Returns `KSEG_BENCH_ROUNDS`, or six, the fewest that give an interval.
pub(crate) fn round_count() -> Result<usize, ParseIntError> {
    if is_full() { env::var("KSEG_BENCH_ROUNDS").map_or(Ok(6), |rounds| rounds.parse()) } else { Ok(1) }
}

/// The direction in which a figure improves.
#[derive(Clone, Copy)]
pub(crate) enum Better {
    Higher,
    Lower,
}

pub(crate) fn print_header(reference: &str) {
    println!("| Measurement | kseg | {reference} | Ratio |\n|---|--:|--:|---|");
}

/// Prints the medians of kseg's and the reference's `results`, and their paired ratio, which is above 1 if kseg is better.
pub(crate) fn print_row(name: &str, better: Better, results: &[Vec<f64>]) -> Option<Summary> {
    let (own, reference) = (&results[0], &results[1]);
    let ratio = match better {
        Better::Higher => Summary::of_ratios(own.clone(), reference.clone())?,
        Better::Lower => Summary::of_ratios(reference.clone(), own.clone())?,
    };
    println!("| {name} | {} | {} | {ratio} |", median(own), median(reference));
    Some(ratio)
}

/// With `--check`, compares a ratio with its development target.
pub(crate) fn check(ratio: Option<Summary>, target: f64) {
    if let Some(ratio) = ratio.filter(|_| env::args().any(|argument| argument == "--check")) {
        eprintln!("target of at least {target}: {:?}", ratio.against(target));
    }
}

/// Formats the median with at least three significant digits.
pub(crate) fn median(values: &[f64]) -> String {
    let Some(Summary { median, .. }) = Summary::of(values) else { return "-".into() };
    let decimals = [1.0, 10.0, 100.0].into_iter().filter(|&limit| median < limit).count();
    format!("{median:.decimals$}")
}
