//! `cargo xtask figures`: runs the benchmarks that write their own parts of the docs.

use std::fs;

use crate::{Outcome, rivals, shell, workspace};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only these parts, separated by commas
    #[arg(long, value_name = "PARTS", value_delimiter = ',', value_parser = PARTS.map(|(name, _)| name))]
    only: Vec<String>,
}

type Part = (&'static str, fn() -> Outcome);

const PARTS: [Part; 5] = [
    ("backends", || bench(&[], &["figures.md", "throughput.svg"])),
    ("soak", || bench(&["--soak", "60s"], &["latency.svg"])),
    ("logs", || logs(&["--kafka", "--rows", "short,steady-500,power-loss,restart"])),
    ("partitions", || logs(&["--seconds", "3", "--rows", "single-1,fan-out-*,threads-*,tasks-500"])),
    ("tool", || {
        let mut cargo = shell::cargo(["run", "--release", "-p", "xtask", "--", "tool-bench"]);
        shell::run(cargo.args(["--update", "docs/figures.md"]))
    }),
];

pub(crate) fn run(Args { only }: Args) -> Outcome {
    let changed =
        shell::output(shell::command("git").args(["status", "--porcelain", "--", ".", ":!*.md", ":!*.svg"]))?;
    if !changed.trim().is_empty() {
        return Err(format!("the figures name their commit, so commit these changes first:\n{changed}"));
    }
    let mut parts = PARTS.iter().filter(|(name, _)| only.is_empty() || only.iter().any(|one| one == name));
    parts.try_for_each(|(name, run)| run().map_err(|error| format!("{name}: {error}")))
}

/// Runs `kseg-bench`, and copies `files` from its rendered report to the docs.
fn bench(flags: &[&str], files: &[&str]) -> Outcome {
    let (out, docs) = (workspace::load()?.target.join("figures"), workspace::root().join("docs"));
    let program = || {
        let mut cargo = shell::cargo(["run", "--release", "-p", "kseg-bench", "--", "--out"]);
        cargo.arg(&out);
        cargo
    };
    let copy = |from: &std::path::Path, to: &std::path::Path, name: &str| {
        fs::copy(from.join(name), to.join(name))
            .map(drop)
            .map_err(|error| format!("cannot copy {name}: {error}"))
    };
    shell::run(program().args(flags))?;
    // The page keeps the sections of other programs.
    copy(&docs, &out, "figures.md")?;
    shell::output(program().arg("--render").arg(out.join("report.json")))?;
    files.iter().try_for_each(|name| copy(&out, &docs, name))
}

fn logs(flags: &[&str]) -> Outcome {
    let mut cargo = rivals::logs();
    cargo.arg("--dir").arg(workspace::load()?.target);
    shell::run(cargo.args(flags).args(["--update", "docs/other-logs-figures.md"]))
}
