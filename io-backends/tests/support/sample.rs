//! Selects how much of its cases a test runs. Other crates share this file through a symbolic link.
//!
//! | `KSEG_SWEEP` | Used by | Points of a sweep | Lists of cases, properties and limits |
//! |---|---|---|---|
//! | Unset | `cargo test` and CI | A few | A few cases, and a small size |
//! | `SEED` | The nightly run, on other backends | One of every `stride` | All cases, and the usual size |
//! | `all` or `all:SEED` | The nightly run | All | All cases, and the full size |
//!
//! A selection and the cases of a property depend only on the seed, which is 0 by default, and on the test's name.
#![allow(dead_code, unused_imports, unused_macros, reason = "each crate uses a part")]

use std::ops::{Bound, Range, RangeBounds};

/// The factor by which a quick run has fewer points and random cases than one with a seed.
const QUICK_FACTOR: u64 = 8;
/// The most points that a quick run takes from a range with an end.
const QUICK_POINTS_MAX: u64 = 4;

/// Returns the seed of the sample, or `None` if every point is selected.
pub(crate) fn seed() -> Option<u64> {
    (!is_full()).then(random_seed)
}

/// Returns the seed of this run's random choices. Unlike [`seed`], it also exists if every point is selected.
pub(crate) fn random_seed() -> u64 {
    match std::env::var("KSEG_SWEEP").as_deref() {
        Ok("all") | Err(_) => 0,
        Ok(sweep) => {
            let seed = sweep.strip_prefix("all:").unwrap_or(sweep);
            seed.parse().expect("KSEG_SWEEP must be a number, `all` or `all:NUMBER`")
        }
    }
}

/// Returns whether this run takes the smallest sample.
pub(crate) fn is_quick() -> bool {
    std::env::var_os("KSEG_SWEEP").is_none()
}

/// Returns whether this run leaves nothing out.
pub(crate) fn is_full() -> bool {
    std::env::var("KSEG_SWEEP").is_ok_and(|sweep| sweep == "all" || sweep.starts_with("all:"))
}

/// Returns `quick` in a quick run, and otherwise `usual`.
pub(crate) fn size<T>(quick: T, usual: T) -> T {
    if is_quick() { quick } else { usual }
}

/// Returns the seed and the number of cases of a property that usually has `usual`.
pub(crate) fn property_sample(usual: u32) -> (u64, u32) {
    let cases = size(usual.div_ceil(QUICK_FACTOR as u32), usual);
    (for_this_test(random_seed()), cases)
}

/// Returns the `proptest` configuration of a property that usually has the given number of cases.
///
/// It is a macro because some crates that share this file do not depend on `proptest`. This module must be in scope as
/// `sample`.
macro_rules! property_config {
    ($usual:expr) => {{
        let (seed, cases) = sample::property_sample($usual);
        let rng_seed = proptest::test_runner::RngSeed::Fixed(seed);
        proptest::test_runner::Config { cases, rng_seed, ..Default::default() }
    }};
}
pub(crate) use property_config;

/// Returns `count` of the `cases` in a quick run, and otherwise all of them. They keep their order.
pub(crate) fn some<T>(count: usize, cases: impl IntoIterator<Item = T>) -> std::vec::IntoIter<T> {
    let mut cases = Vec::from_iter(cases);
    let mut state = for_this_test(0);
    while is_quick() && cases.len() > count {
        state = mix(state, 1);
        cases.remove(state as usize % cases.len());
    }
    cases.into_iter()
}

/// Works like [`some`] for cases that a machine may be unable to run, and omits those for which `open` returns `None`.
///
/// A quick run opens further cases in their place. The iterator is lazy, so it does not open more than it needs.
pub(crate) fn some_available<T, U>(
    count: usize,
    cases: impl IntoIterator<Item = T>,
    open: impl FnMut(T) -> Option<U>,
) -> impl Iterator<Item = U> {
    let mut cases = Vec::from_iter(cases);
    if is_quick() {
        let first = for_this_test(0) as usize % cases.len().max(1);
        cases.rotate_left(first);
    }
    cases.into_iter().filter_map(open).take(size(count, usize::MAX))
}

/// Returns the selected points in `range`. The last point of an inclusive range is always among them.
///
/// The range is divided into windows of `stride` points, and each window gives one point. A quick run has wider windows.
/// If the range has no end, each of them is twice as wide as the previous one.
pub(crate) fn points(range: impl RangeBounds<u64>, stride: u64) -> impl Iterator<Item = u64> {
    let first = if let Bound::Included(&first) = range.start_bound() { first } else { 0 };
    let (end, last) = match range.end_bound() {
        Bound::Included(&last) => (last, Some(last)),
        Bound::Excluded(&end) => (end, None),
        Bound::Unbounded => (u64::MAX, None),
    };

    let (mut width, growth) = match seed() {
        None => (1, 1),
        Some(_) if !is_quick() => (stride, 1),
        Some(_) if end == u64::MAX => (4 * stride, 2),
        Some(_) => {
            let len = end.saturating_sub(first);
            let count = (len / stride / QUICK_FACTOR).clamp(1, QUICK_POINTS_MAX);
            (len.div_ceil(count).max(1), 1)
        }
    };

    let mut state = for_this_test(seed().unwrap_or(0));
    let mut start = first;
    let choose = move || {
        state = mix(state, 1);
        let point = start + state % width;
        start += width;
        width *= growth;
        point
    };
    std::iter::repeat_with(choose).take_while(move |&point| point < end).chain(last)
}

/// Returns the part of `count` that a sample with `stride` must reach.
pub(crate) fn share(count: u64, stride: u64) -> u64 {
    if is_full() { count } else { count / stride / size(QUICK_FACTOR, 1) }
}

/// Returns the seeds of a simulation: those in `KSEG_SEEDS`, or else `usual` of them, or `full` if nothing is left out.
pub(crate) fn simulation_seeds(usual: u64, full: u64) -> Range<u64> {
    if let Ok(seeds) = std::env::var("KSEG_SEEDS") {
        let range =
            seeds.split_once("..").and_then(|(first, end)| Some(first.parse().ok()?..end.parse().ok()?));
        return range
            .filter(|range| !range.is_empty())
            .expect("KSEG_SEEDS must be first..end, with at least one seed");
    }

    match seed() {
        Some(first) => first..first.saturating_add(size(usual.div_ceil(QUICK_FACTOR), usual)),
        None => 0..full,
    }
}

/// Returns a number that depends on `seed` and on the test's name.
pub(crate) fn for_this_test(seed: u64) -> u64 {
    std::thread::current().name().unwrap_or_default().bytes().fold(seed, mix)
}

/// Returns a new state of a SplitMix64 generator that has absorbed `byte`.
fn mix(state: u64, byte: u8) -> u64 {
    let z = state.wrapping_add(0x9e37_79b9_7f4a_7c15) ^ u64::from(byte);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
