//! Runs a test with a fault at each point of its workload. Other crates share this file through a symbolic link.
//!
//! | `KSEG_SWEEP` | Points |
//! |---|---|
//! | Unset, or a seed | One of every `stride`, chosen by the seed (default: 0) and the test's name |
//! | `all` | Every point. Tests of limits also use their full size. |
//!
//! | `KSEG_SWEEP_BACKEND` | The backend that [`simulated_disk`] imitates |
//! |---|---|
//! | Unset | One of [`QUEUED`] in half of the tests, chosen like the points. None with `KSEG_SWEEP=all`. |
//! | A specification | That one |
//! | `none` | None: each write completes before it returns |
#![allow(dead_code, reason = "each crate uses a part")]

use std::ops::{Bound, RangeBounds, RangeFrom};
use std::sync::Arc;

use kseg_io_backends::{BackendSpec, Loss, PowerLoss};

/// The backends that queue their writes. `uring` does so for small appends only with `inline=0`.
pub(crate) const QUEUED: [&str; 4] = ["uring+direct", "std+direct", "uring", "uring,inline=0"];
/// The size of a queued write. It is small, so that a few records put several writes in flight.
const CHUNK: u32 = 1024;

/// Returns the seed of the sample, or `None` if every point is selected.
pub(crate) fn seed() -> Option<u64> {
    match std::env::var("KSEG_SWEEP").as_deref() {
        Ok("all") => None,
        Ok(seed) => Some(seed.parse().expect("KSEG_SWEEP must be `all` or a number")),
        Err(_) => Some(0),
    }
}

/// Returns whether this run leaves nothing out.
pub(crate) fn is_full() -> bool {
    seed().is_none()
}

/// Returns the selected points in `range`. The last point of an inclusive range is always among them.
pub(crate) fn points(range: impl RangeBounds<u64>, stride: u64) -> impl Iterator<Item = u64> {
    let first = if let Bound::Included(&first) = range.start_bound() { first } else { 0 };
    let (end, last) = match range.end_bound() {
        Bound::Included(&last) => (last, Some(last)),
        Bound::Excluded(&end) => (end, None),
        Bound::Unbounded => (u64::MAX, None),
    };
    let (seed, stride) = seed().map_or((0, 1), |seed| (seed, stride));
    let mut state = for_this_test(seed);
    let choose = move |start| {
        state = mix(state, 1);
        start + state % stride
    };
    (first..end).step_by(stride as usize).map(choose).take_while(move |&point| point < end).chain(last)
}

/// Returns a number that depends on `seed` and on the test's name.
fn for_this_test(seed: u64) -> u64 {
    std::thread::current().name().unwrap_or_default().bytes().fold(seed, mix)
}

/// Returns an empty disk for a sweep. All disks of one test are alike.
pub(crate) fn simulated_disk() -> PowerLoss {
    let number = for_this_test(seed().unwrap_or(0));
    let sampled = QUEUED.get(number as usize % (2 * QUEUED.len())).filter(|_| !is_full());

    match std::env::var("KSEG_SWEEP_BACKEND").ok().as_deref().or(sampled.copied()) {
        None | Some("none") => PowerLoss::new(),
        Some(spec) => {
            println!("the disk imitates {spec}");
            imitation(spec, number)
        }
    }
}

/// Returns an empty disk that imitates the backend `spec`, with small buffers unless `spec` sets their size.
pub(crate) fn imitation(spec: &str, seed: u64) -> PowerLoss {
    let mut spec: BackendSpec = spec.parse().unwrap_or_else(|error| panic!("{error}"));
    spec.options.chunk.get_or_insert(CHUNK);
    PowerLoss::imitating(spec, seed)
}

/// Returns a new state of a SplitMix64 generator that has absorbed `byte`.
fn mix(state: u64, byte: u8) -> u64 {
    let z = state.wrapping_add(0x9e37_79b9_7f4a_7c15) ^ u64::from(byte);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns the part of `count` that a sample with `stride` must reach.
pub(crate) fn share(count: u64, stride: u64) -> u64 {
    if is_full() { count } else { count / stride }
}

/// Calls `case` for the selected points until it returns `false`, which means that the workload ended before the fault.
///
/// The first such point is always among the calls, so `case` can assert the length of the workload there.
pub(crate) fn sweep(range: RangeFrom<u64>, stride: u64, mut case: impl FnMut(u64) -> bool) {
    let mut low = range.start;
    let is_past = |&point: &u64| {
        let reached = case(point);
        low = if reached { point + 1 } else { low };
        !reached
    };
    let mut past = points(range, stride).find(is_past).expect("the workload ends");
    while low < past {
        let middle = low.midpoint(past);
        if case(middle) { low = middle + 1 } else { past = middle }
    }
}

/// Works like [`sweep`] from point 0, and gives each case its own copy of `snapshot` instead of repeating the set-up.
pub(crate) fn sweep_copies(
    snapshot: &PowerLoss,
    stride: u64,
    mut case: impl FnMut(Arc<PowerLoss>, u64) -> bool,
) {
    sweep(0.., stride, |point| case(Arc::new(snapshot.after(Loss::Nothing)), point));
}
