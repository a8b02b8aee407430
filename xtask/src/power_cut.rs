//! Builds and runs the program in `power_cut/`. It is a separate binary so that other builds omit `fuser`.

use crate::{Outcome, shell};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Check one backend (default: std, uring, each with +direct, and the store's default). An unavailable backend is
    /// an error
    #[arg(long)]
    backend: Option<String>,
    /// Append until the log has rolled this many times
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=100))]
    rolls: u64,
}

const BACKENDS: [&str; 6] =
    ["std", "uring", "std+direct", "uring+direct", "mmap", kseg_store::StoreBuilder::DEFAULT_BACKEND];

pub(crate) fn run(Args { backend, rolls }: Args) -> Outcome {
    backend.map_or_else(|| check(rolls, &BACKENDS), |backend| check(rolls, &[&backend]))
}

/// Checks every backend with the nightly workload.
pub(crate) fn all() -> Outcome {
    check(6, &BACKENDS)
}

fn check(rolls: u64, backends: &[&str]) -> Outcome {
    if shell::output(shell::command("id").arg("-u"))?.trim() != "0" {
        return Err("power-cut mounts file systems; run it as root".to_owned());
    }
    let mut cargo = shell::cargo(["run", "-p", "xtask", "--features", "power-cut", "--bin", "power-cut"]);
    shell::run(cargo.arg("--").arg(rolls.to_string()).args(backends))
}
