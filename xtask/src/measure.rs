//! The measuring core of kseg-bench. Depending on that crate would add its report libraries to every build of xtask.

#[path = "../../benches/src/rounds.rs"]
mod rounds;
#[allow(dead_code, unreachable_pub, reason = "only a part of the module is needed here")]
#[path = "../../benches/src/stats.rs"]
mod stats;

pub(crate) use self::rounds::paired;
pub(crate) use self::stats::{Summary, Verdict};

/// Returns the median, or 0 if there are no values.
pub(crate) fn median(values: &[f64]) -> f64 {
    Summary::of(values).map_or(0.0, |summary| summary.median)
}

/// Returns the ratios of two candidates' figures, paired by round.
pub(crate) fn ratio(of: &[f64], to: &[f64]) -> Result<Summary, String> {
    Summary::of_ratios(of.iter().copied(), to.iter().copied())
        .ok_or_else(|| "--rounds must be at least 1".into())
}
