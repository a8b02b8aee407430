//! `cargo xtask rivals`: runs the comparison with other logs, which is a separate workspace.

use std::process::Command;

use crate::{Outcome, shell, workspace};

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Args {
    /// Compare with other logs. The following flags go to kseg-bench-logs, such as --rows LIST, --candidates LIST,
    /// --kafka, --check-sync and --update FILE
    #[arg(long, num_args = 0.., allow_hyphen_values = true, value_name = "FLAG")]
    logs: Option<Vec<String>>,
    /// Only compile, without the other logs
    #[arg(long)]
    check: bool,
}

const MANIFEST: &str = "benches/rivals/logs/Cargo.toml";

pub(crate) fn run(args: Args) -> Outcome {
    match args.logs {
        Some(flags) => shell::run(logs().args(flags)),
        None => compile(),
    }
}

/// Type-checks the program without the other logs.
pub(crate) fn compile() -> Outcome {
    shell::run(cargo("check").args(["--all-targets", "--no-default-features"]))
}

/// Builds the program for measuring.
pub(crate) fn build() -> Outcome {
    shell::run(cargo("build").arg("--release"))
}

/// Runs the program's tests, verifies every row including Kafka's, and checks that durable appends sync.
pub(crate) fn verify() -> Outcome {
    compile()?;
    shell::run(&mut cargo("test"))?;
    ["--tiny", "--check-sync"]
        .iter()
        .try_for_each(|flag| shell::run(cargo("run").args(["--", "--kafka", flag])))
}

/// Returns a command that runs the optimized program with the arguments that the caller adds.
pub(crate) fn logs() -> Command {
    let mut cargo = cargo("run");
    cargo.args(["--release", "--"]);
    cargo
}

fn cargo(subcommand: &str) -> Command {
    let mut cargo = shell::cargo([subcommand, "--manifest-path", MANIFEST]);
    cargo.arg("--target-dir").arg(workspace::root().join("target/rivals"));
    cargo
}
