//! `cargo xtask loom`: runs each crate's `tests/loom.rs` models with a preemption bound.
//!
//! `--cfg loom` affects every crate, so the models use a separate target directory to avoid rebuilding the
//! workspace.

mod faults;
mod mutation;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Outcome;
use crate::shell;
use crate::workspace::{self, Workspace};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Test only this package (default: all that have tests/loom.rs)
    #[arg(value_name = "CRATE")]
    only: Option<String>,
    /// Maximum thread preemptions per execution
    #[arg(long, default_value_t = PREEMPTIONS)]
    preemptions: u64,
    /// Run only models whose name contains this text
    #[arg(long)]
    filter: Option<String>,
    /// Check that the models catch deliberate faults
    #[arg(long, exclusive = true)]
    mutants: bool,
}

const PREEMPTIONS: u64 = 2;

pub(crate) fn run(args: Args) -> Outcome {
    let workspace = workspace::load()?;
    if args.mutants {
        return mutants(&workspace);
    }
    models(&workspace, args.only.as_deref(), args.preemptions, args.filter.as_deref())
}

/// Runs the models of one crate or of all.
pub(crate) fn models(
    workspace: &Workspace,
    only: Option<&str>,
    preemptions: u64,
    filter: Option<&str>,
) -> Outcome {
    let mut cargo = test_models(workspace, only)?;
    if preemptions > PREEMPTIONS {
        // The run time grows exponentially with the bound, so optimizing everything pays off.
        cargo.env("CARGO_PROFILE_DEV_OPT_LEVEL", "1").env("KSEG_TEST_TIMEOUT", "0").env("KSEG_SWEEP", "all");
    }
    cargo.args(["--no-fail-fast", "--"]).args(filter);
    shell::run(cargo.env("LOOM_MAX_PREEMPTIONS", preemptions.to_string()))
}

/// Runs the models of the example crate in a debug build, with the default limits, and tests its tokio server.
pub(crate) fn example(workspace: &Workspace) -> Outcome {
    example_in(workspace, &workspace::root().join("examples/loom"))
}

/// Works like [`example`] for the copy of that crate in `folder`.
pub(crate) fn example_in(workspace: &Workspace, folder: &Path) -> Outcome {
    // Use the workspace's dependency versions. Git ignores the copy.
    std::fs::copy(workspace::root().join("Cargo.lock"), folder.join("Cargo.lock"))
        .map_err(|e| format!("copying Cargo.lock to {}: {e}", folder.display()))?;
    let mut cargo = cargo_test(workspace);
    shell::run(cargo.current_dir(folder).env_remove("LOOM_MAX_PREEMPTIONS"))?;

    let mut server = shell::cargo(["test", "--test", "server"]);
    shell::run(
        server
            .current_dir(folder)
            .env("CARGO_TARGET_DIR", &workspace.target)
            .env("CARGO_PROFILE_DEV_DEBUG", "0"),
    )
}

/// Fails unless a model catches each deliberate fault.
pub(crate) fn mutants(workspace: &Workspace) -> Outcome {
    mutation::check(test_models(workspace, None)?, &target(workspace).join("mutants"))
}

/// Returns a command that builds and runs the models of one crate or of all.
fn test_models(workspace: &Workspace, only: Option<&str>) -> Result<Command, String> {
    let named = |name: &str| only.is_none_or(|o| name == o || name.strip_prefix("kseg-") == Some(o));
    let packages = workspace
        .packages
        .iter()
        .filter(|p| named(&p.name) && workspace::folder(p).join("tests/loom.rs").exists());
    let packages: Vec<&str> = packages.flat_map(|package| ["-p", &package.name]).collect();
    if packages.is_empty() {
        return Err(format!(
            "no package {}with tests/loom.rs",
            only.map(|o| format!("{o} ")).unwrap_or_default()
        ));
    }
    // Compiling takes longer than running, so leave out the codecs and optimize only the busiest crates.
    let mut cargo = cargo_test(workspace);
    cargo.arg("--no-default-features").args(packages);
    for package in ["loom", "generator", "kseg-io-backends"] {
        cargo.arg(format!("--config=profile.dev.package.{package}.opt-level=1"));
    }
    Ok(cargo)
}

fn cargo_test(workspace: &Workspace) -> Command {
    let mut cargo = shell::cargo(["test", "--test", "loom"]);
    // The encoded flags would take precedence, and without `--cfg loom` there are no tests.
    cargo.env_remove("CARGO_ENCODED_RUSTFLAGS").env("RUSTFLAGS", "--cfg loom");
    cargo.env("CARGO_TARGET_DIR", target(workspace)).env("CARGO_PROFILE_DEV_DEBUG", "0");
    cargo
}

fn target(workspace: &Workspace) -> PathBuf {
    let mut target = workspace.target.clone().into_os_string();
    target.push("-loom");
    target.into()
}
