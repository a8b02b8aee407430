//! A deterministic simulation of the whole store. `docs/simulation.md` describes it.
//!
//! `KSEG_SEEDS=first..end` selects the seeds, which otherwise follow from `KSEG_SWEEP`.
#![cfg(not(loom))]

mod appends;
mod calls;
mod campaign;
mod consume;
mod copy_over;
mod coverage;
mod damage;
mod driver;
mod excuses;
mod expected;
mod host;
mod image;
mod layout;
mod liveness;
mod moments;
mod oracle;
mod plan;
mod progress;
mod reads;
mod records;
mod run;
#[path = "../it/sample.rs"]
mod sample;
mod tools;

use std::ops::Range;

use crate::plan::Plan;
use crate::sample::{simulation_seeds, size};

/// The number of seeds if `KSEG_SWEEP` is a seed.
const SAMPLE: u64 = 16;

fn selected_seeds() -> Range<u64> {
    simulation_seeds(SAMPLE, SAMPLE)
}

#[test]
fn random_calls_and_faults_agree_with_the_model() {
    let summary = campaign::run(selected_seeds());
    println!("{summary}");

    assert_eq!(summary.failed, [0_u64; 0], "these seeds failed");
    if std::env::var_os("KSEG_REQUIRE_PATHS").is_some() {
        assert_eq!(summary.unreached(), [""; 0], "no seed reached these");
    }
}

#[test]
fn a_store_that_repairs_itself_works_after_repeated_damage() {
    let first = plan::FIRST_UNATTENDED_SEED + selected_seeds().start % plan::FIRST_UNATTENDED_SEED;
    let summary = campaign::run(first..first + size(1, SAMPLE / 2));
    println!("{summary}");

    assert_eq!(summary.failed, [0_u64; 0], "these seeds failed");
}

#[test]
fn the_same_seed_gives_the_same_backend_calls() {
    let seeds = selected_seeds();
    let count = ((seeds.end - seeds.start) / 100).max(size(1, 2));
    let mut previous = Vec::new();

    for seed in (seeds.start..).take(count as usize) {
        let plan = Plan { is_traced: true, ..Plan::new(seed) };
        let first = driver::execute(&plan).history;
        let second = driver::execute(&plan).history;

        let difference = first.iter().zip(&second).find(|(first, second)| first != second);
        assert_eq!(difference, None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}");
        assert!(first.len() > 100 && first != previous, "seed {seed} has no trace of its own");
        previous = first;
    }
}
