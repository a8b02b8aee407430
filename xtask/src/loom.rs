//! `cargo xtask loom`: runs each crate's `tests/loom.rs` models with a preemption bound.
//!
//! `--cfg loom` affects every crate, so the models use a separate target directory to avoid rebuilding the
//! workspace.

use crate::Outcome;
use crate::flags::Flags;
use crate::shell;
use crate::workspace::{self, Workspace};

pub(crate) const ABOUT: &str = "Run the loom concurrency models
  [CRATE]            Test only this package (default: all that have tests/loom.rs)
  --preemptions N    Maximum thread preemptions per execution (default 2)
  --filter TEXT      Run only models whose name contains TEXT";

pub(crate) fn run(mut flags: Flags) -> Outcome {
    let preemptions = flags.number("--preemptions")?.unwrap_or(2);
    let filter = flags.value("--filter")?;
    let only = flags.positional();
    flags.finish()?;
    models(&workspace::load()?, only.as_deref(), preemptions, filter.as_deref())
}

/// Runs the models of one crate or of all.
pub(crate) fn models(
    workspace: &Workspace,
    only: Option<&str>,
    preemptions: u64,
    filter: Option<&str>,
) -> Outcome {
    let named = |name: &str| only.is_none_or(|o| name == o || name.strip_prefix("kseg-") == Some(o));
    let packages =
        workspace.packages.iter().filter(|p| named(&p.name) && p.folder.join("tests/loom.rs").exists());
    let packages: Vec<&str> = packages.flat_map(|package| ["-p", &package.name]).collect();
    if !packages.is_empty() {
        let mut target = workspace.target.clone().into_os_string();
        target.push("-loom");
        // One invocation compiles the dependencies once.
        let mut cargo = shell::cargo(["test", "--release", "--no-fail-fast", "--test", "loom"]);
        cargo.args(packages).arg("--").args(filter);
        cargo.env("RUSTFLAGS", "--cfg loom").env("CARGO_TARGET_DIR", target);
        cargo.env("LOOM_MAX_PREEMPTIONS", preemptions.to_string());
        // Each binary runs once, so link-time optimization would cost more time than it saves.
        cargo.env("CARGO_PROFILE_RELEASE_LTO", "off").env("CARGO_PROFILE_RELEASE_DEBUG_ASSERTIONS", "true");
        shell::run(&mut cargo)
    } else {
        Err(format!("no package {}with tests/loom.rs", only.map(|o| format!("{o} ")).unwrap_or_default()))
    }
}
