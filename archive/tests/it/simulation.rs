//! Random histories of a store with an archive in a deterministic simulation.
//!
//! `KSEG_SEEDS=first..end` selects the seeds, which otherwise follow from `KSEG_SWEEP`.

mod driver;
mod oracle;
mod progress;

use std::ops::Range;
use std::panic::catch_unwind;

use kseg_io_backends::internal::env::simulation;

use crate::sample::simulation_seeds;

fn seeds() -> Range<u64> {
    simulation_seeds(4, 1000)
}

/// Runs `test` with simulated clocks and threads. All of its threads must end without a panic.
pub(crate) fn simulate<T: Send + 'static>(seed: u64, test: impl FnOnce() -> T + Send + 'static) -> T {
    simulation::run(seed, move || {
        let result = simulation::process(simulation::DESCRIPTOR_LIMIT, test);
        assert_eq!(simulation::take_panics(), [""; 0]);
        result
    })
}

/// Calls `run` with each of `seeds`, and names those that fail.
fn check_seeds(seeds: Range<u64>, run: fn(u64)) {
    let mut failed = Vec::new();
    for seed in seeds {
        if catch_unwind(|| run(seed)).is_err() {
            eprintln!("to repeat: KSEG_SEEDS={seed}..{} cargo test -p kseg-archive simulation::", seed + 1);
            failed.push(seed);
        }
    }
    assert_eq!(failed, [0_u64; 0], "these seeds failed");
}

#[test]
fn faults_of_requests_and_of_the_disk_lose_nothing() {
    check_seeds(seeds(), |seed| {
        simulate(seed, driver::run).snapshots.iter().for_each(oracle::Snapshot::check)
    });
}

#[test]
fn a_backlog_drains_under_a_recurring_fault() {
    check_seeds(simulation_seeds(progress::KINDS, 300), |seed| {
        simulate(seed, move || progress::run(seed)).check()
    });
}

#[test]
fn the_same_seed_gives_the_same_backend_calls_and_requests() {
    for seed in seeds().step_by(20) {
        let first = simulate(seed, driver::run).trace;
        let second = simulate(seed, driver::run).trace;

        let difference = first.iter().zip(&second).find(|(first, second)| first != second);
        assert_eq!(difference, None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}");
        assert!(first.len() > 100, "seed {seed} has no trace");
    }
}
