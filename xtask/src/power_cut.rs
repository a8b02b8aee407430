//! Builds and runs the program in `power_cut/`. It is a separate binary so that other builds omit `fuser`.

use crate::flags::Flags;
use crate::{Outcome, shell};

pub(crate) const ABOUT: &str = "Cut the power to ext4 at every device flush and check the store (root only)
  --backend SPEC    Check one backend (default: std, uring, each with +direct, and the store's default)
  --rolls N         Append until the log has rolled N times (default 2)
Needs /dev/fuse, loop devices, mkfs.ext4 and unshare. An unavailable backend is an error.";

const BACKENDS: [&str; 5] =
    ["std", "uring", "std+direct", "uring+direct", kseg_store::StoreBuilder::DEFAULT_BACKEND];

pub(crate) fn run(mut flags: Flags) -> Outcome {
    let backend = flags.value("--backend")?;
    let rolls = flags.number("--rolls")?.unwrap_or(2);
    flags.finish()?;
    if !(1..=100).contains(&rolls) {
        return Err(format!("--rolls must be between 1 and 100, not {rolls}"));
    }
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
