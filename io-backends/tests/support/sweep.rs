//! Runs a test with a fault at each point of its workload. Other crates share this file through a symbolic link.
//!
//! [`sample`](crate::sample) selects the points.
//!
//! | `KSEG_SWEEP_BACKEND` | The backend that [`simulated_disk`] imitates |
//! |---|---|
//! | Unset | One of [`QUEUED`] in half of the tests, chosen like the points. None with `KSEG_SWEEP=all`. |
//! | A specification | That one |
//! | `none` | None: each write completes before it returns |
#![allow(dead_code, reason = "each crate uses a part")]

use std::ops::RangeFrom;
use std::sync::Arc;

use kseg_io_backends::{BackendSpec, Loss, PowerLoss};

use crate::sample::{for_this_test, is_full, is_quick, points, seed};

/// The backends that queue their writes. `uring` does so for small appends only with `inline=0`.
pub(crate) const QUEUED: [&str; 4] = ["uring+direct", "std+direct", "uring", "uring,inline=0"];
/// The size of a queued write. It is small, so that a few records put several writes in flight.
const CHUNK: u32 = 1024;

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

/// Calls `case` for the selected points until it returns `false`, which means that the workload ended before the fault.
///
/// `case` can assert the length of the workload there. Except in a quick run, the first such point is among the calls.
pub(crate) fn sweep(range: RangeFrom<u64>, stride: u64, mut case: impl FnMut(u64) -> bool) {
    let mut low = range.start;
    let is_past = |&point: &u64| {
        let reached = case(point);
        low = if reached { point + 1 } else { low };
        !reached
    };
    let mut past = points(range, stride).find(is_past).expect("the workload ends");
    while low < past && !is_quick() {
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
