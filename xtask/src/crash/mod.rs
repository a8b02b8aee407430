//! `cargo xtask crash`: kills writers with SIGKILL and verifies their logs.
//!
//! The test shows that recovery ends at a complete batch and that acknowledged data has left the process. It
//! does not simulate power loss, because the page cache survives the process.

mod acknowledged;
mod lines;

use crate::Outcome;
use crate::flags::Flags;

pub(crate) use acknowledged::{BACKENDS, kill_loop as kill_acknowledged};
pub(crate) use lines::kill_loop as kill_lines;

pub(crate) const ABOUT: &str = "Kill writers at random times and verify their logs
  --rounds N         Kills per kind of writer (default 20)
  --seed N           Random seed (default 1)
  --backend SPEC     Test only durable appends on this I/O backend
                     (default: `kseg append`, then durable appends on every backend)
  --writer FOLDER    Run as the child process, which appends until it is killed
  --from N,N..       With --writer, the first record number of each producer";

pub(crate) fn run(mut flags: Flags) -> Outcome {
    let rounds = flags.number("--rounds")?.unwrap_or(20);
    let seed = flags.number("--seed")?.unwrap_or(1);
    let backend = flags.value("--backend")?;
    let writer = flags.value("--writer")?;
    let from = flags.value("--from")?;
    flags.finish()?;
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
