//! `cargo xtask rivals`: runs the comparison with other logs, which is a separate workspace, or a broker's load next to Kafka.

use std::process::Command;

use crate::{Outcome, shell, workspace};

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Args {
    /// Compare with other logs. The following flags go to kseg-bench-logs, such as --rows LIST, --candidates LIST,
    /// --kafka, --check-sync and --update FILE
    #[arg(long, num_args = 0.., allow_hyphen_values = true, value_name = "FLAG")]
    logs: Option<Vec<String>>,
    /// Compare a broker's load with Kafka's log classes (needs Java and Maven). The following flags go to kseg-bench, and
    /// replace the default of two backends and 6 rounds
    #[arg(long, num_args = 0.., allow_hyphen_values = true, value_name = "FLAG")]
    broker: Option<Vec<String>>,
    /// Only compile, without the other logs
    #[arg(long)]
    check: bool,
}

const MANIFEST: &str = "benches/rivals/logs/Cargo.toml";
/// The default flags of `--broker`.
pub(crate) const BROKER_FLAGS: &str = "--backends std,default --rounds 6";

pub(crate) fn run(args: Args) -> Outcome {
    if let Some(mut flags) = args.broker {
        if flags.is_empty() {
            flags.extend(BROKER_FLAGS.split(' ').map(String::from));
        }
        return shell::run(broker("release").args(flags));
    }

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
    shell::run(broker("dev").args(["--tiny", "--backends", "default"]))?;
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

/// Returns a command that runs the scenario `broker-kafka`.
fn broker(profile: &str) -> Command {
    let mut cargo = shell::cargo(["run", "--profile", profile, "-p", "kseg-bench"]);
    cargo.args(["--", "--scenarios", "broker-kafka"]);
    enable_kafka(&mut cargo);
    cargo
}

/// Passes the script that starts Kafka to `kseg-bench`.
pub(crate) fn enable_kafka(bench: &mut Command) {
    bench.env("KSEG_BENCH_KAFKA", workspace::root().join("xtask/kafka/kafka"));
}

fn cargo(subcommand: &str) -> Command {
    let mut cargo = shell::cargo([subcommand, "--manifest-path", MANIFEST]);
    cargo.arg("--target-dir").arg(workspace::root().join("target/rivals"));
    cargo
}
