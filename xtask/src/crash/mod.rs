//! `cargo xtask crash`: kills writers with SIGKILL and verifies their logs.
//!
//! The test shows that recovery ends at a complete batch and that acknowledged data has left the process. It
//! does not simulate power loss, because the page cache survives the process.

mod acknowledged;
mod lines;

use crate::Outcome;

pub(crate) use acknowledged::{BACKENDS, kill_loop as kill_acknowledged};
pub(crate) use lines::kill_loop as kill_lines;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Kills per kind of writer
    #[arg(long, default_value_t = 20)]
    rounds: u64,
    /// Random seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Test only durable appends on this I/O backend (default: `kseg append`, then durable appends on every backend)
    #[arg(long)]
    backend: Option<String>,
    /// Run as the child process, which appends to this folder until it is killed
    #[arg(long, value_name = "FOLDER")]
    writer: Option<String>,
    /// With --writer, the first record number of each producer, separated by commas
    #[arg(long)]
    from: Option<String>,
}

pub(crate) fn run(Args { rounds, seed, backend, writer, from }: Args) -> Outcome {
    match (writer, backend) {
        (Some(folder), backend) => acknowledged::write(
            folder.as_ref(),
            backend.as_deref().unwrap_or("std"),
            from.as_deref().unwrap_or_default(),
        ),
        (None, Some(backend)) => kill_acknowledged(&backend, rounds, seed),
        (None, None) => {
            kill_lines(rounds, seed)?;
            BACKENDS.iter().try_for_each(|backend| kill_acknowledged(backend, rounds, seed))
        }
    }
}

/// A seeded linear congruential generator for delays and sizes.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}
