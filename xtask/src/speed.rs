//! `cargo xtask speed`: compares the hot paths of two revisions in paired rounds, and fails on a clear loss.
//!
//! The task builds `speed/probe.rs` against both revisions, and runs its flushes, appends, commits, stream, lookups and scans in 20 paired
//! rounds of 0.4 s. In rounds of 5 s, it also compares the p99 of a durable producer that writes 25 MB/s to 100 partitions.
//!
//! To see it fail, pass `--candidate 57a32dca --baseline .`, because that commit has a slow `Log::flush`.

#[path = "../../benches/src/rounds.rs"]
mod rounds;
#[path = "../../benches/src/stats.rs"]
mod stats;

use std::fs;
use std::path::{Path, PathBuf};

use self::stats::{Summary, Verdict};
use crate::{Outcome, shell, workspace};

/// The workloads of `speed/probe.rs`.
const WORKLOADS: [&str; 7] = ["log-flush", "log-append", "commit", "stream", "lookup", "scan", "steady-p99"];
/// A workload fails if the whole interval of its ratio is below this.
const RATIO_MIN: f64 = 0.9;
const ROUNDS: u16 = 20;
const LATEST_RELEASE: &str = "9fff39ad";
const WORKING_TREE: &str = ".";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The revision to judge, or . for the working tree
    #[arg(long, default_value = WORKING_TREE)]
    candidate: String,
    /// The revision to compare with, by default the latest release
    #[arg(long, default_value = LATEST_RELEASE, hide_default_value = true)]
    baseline: String,
    /// The directory to measure in (default: the target directory)
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Paired rounds of each workload
    #[arg(long, default_value_t = ROUNDS, value_parser = clap::value_parser!(u16).range(6..))]
    rounds: u16,
}

/// Compares the working tree with the latest release.
pub(crate) fn check() -> Outcome {
    run(Args { candidate: WORKING_TREE.into(), baseline: LATEST_RELEASE.into(), dir: None, rounds: ROUNDS })
}

pub(crate) fn run(args: Args) -> Outcome {
    let scratch = workspace::load()?.target.join("speed");
    let programs = [build(&args.candidate, &scratch)?, build(&args.baseline, &scratch)?];
    let dir = args.dir.unwrap_or(scratch);
    // The writeback of the build would stall the first rounds.
    shell::output(&mut shell::command("sync"))?;

    let mut losses = Vec::new();
    for workload in WORKLOADS {
        let proceed = |done| done < usize::from(args.rounds);
        let rates = rounds::paired(2, 0, proceed, |index, _| measure(&programs[index], workload, &dir))?;

        let ratio = Summary::of_ratios(rates[0].clone(), rates[1].clone()).ok_or("no round has run")?;
        println!("{workload:<12} {ratio} of the baseline's speed");
        if ratio.against(RATIO_MIN) == Verdict::Missed {
            losses.push(format!("{workload} is over 10 % slower than the baseline: {ratio}"));
        }
    }
    if losses.is_empty() { Ok(()) } else { Err(losses.join("\n")) }
}

/// Builds the probe against `revision`, and returns the path of the program.
fn build(revision: &str, scratch: &Path) -> Result<PathBuf, String> {
    let root = workspace::root();
    let (name, source) = if revision == WORKING_TREE {
        ("probe".to_owned(), root.to_path_buf())
    } else {
        let commit = shell::output(shell::command("git").args(["rev-parse", "--verify", revision]))?;
        (format!("probe-{commit:.8}"), export(commit.trim(), &scratch.join(commit.trim()))?)
    };

    let probe = root.join("xtask/speed/probe.rs");
    let mut manifest = format!(
        "[workspace]\n[package]\nname = {name:?}\nedition = \"2024\"\n[[bin]]\nname = {name:?}\npath = {probe:?}\n[dependencies]\n"
    );
    for folder in ["io-backends", "log", "store"] {
        manifest += &format!("kseg-{folder}.path = {:?}\n", source.join(folder));
    }

    // With one lock file and one target directory, both revisions have the same dependencies.
    let package = scratch.join(&name);
    fs::create_dir_all(&package)
        .and_then(|()| fs::write(package.join("Cargo.toml"), manifest))
        .and_then(|()| fs::copy(root.join("Cargo.lock"), package.join("Cargo.lock")))
        .map_err(|error| format!("{}: {error}", package.display()))?;

    let mut cargo = shell::cargo(["build", "--quiet", "--release", "--target-dir"]);
    shell::run(cargo.arg(scratch).current_dir(&package).env("CARGO_INCREMENTAL", "0"))?;
    Ok(scratch.join("release").join(name))
}

/// Extracts the files of `commit` under `dir`, and returns their directory.
fn export(commit: &str, dir: &Path) -> Result<PathBuf, String> {
    shell::output(shell::command("git").args(["cat-file", "-e", commit]))
        .map_err(|_| format!("commit {commit} is not in this clone; run `git fetch --unshallow`"))?;
    let (tar, source) = (dir.join("source.tar"), dir.join("source"));
    fs::create_dir_all(&source).map_err(|e| format!("{}: {e}", source.display()))?;
    shell::output(shell::command("git").args(["archive", commit, "-o"]).arg(&tar))?;
    shell::output(shell::command("tar").arg("-xf").arg(&tar).arg("-C").arg(&source))?;
    // With the same versions of the dependencies, both sides share their builds.
    shell::output(shell::command("cp").arg("Cargo.lock").arg(&source))?;
    let (path, current) = (source.join("Cargo.toml"), shell::text(&workspace::root().join("Cargo.toml"))?);
    fs::write(&path, with_profiles(&shell::text(&path)?, &current))
        .map_err(|e| format!("{}: {e}", path.display()))?;
    Ok(source)
}

/// Returns `manifest` with the profiles of `other`, so that both share builds. Each manifest ends with its profiles.
fn with_profiles(manifest: &str, other: &str) -> String {
    let start = |text: &str| text.find("\n[profile.").unwrap_or(text.len());
    [&manifest[..start(manifest)], &other[start(other)..]].concat()
}

fn measure(program: &Path, workload: &str, parent: &Path) -> Result<f64, String> {
    let dir = tempfile::tempdir_in(parent).map_err(|error| format!("{}: {error}", parent.display()))?;
    let printed = shell::output(shell::command(program).arg(workload).arg(dir.path()))?;

    let rate = printed.trim().parse().ok().filter(|rate: &f64| rate.is_normal());
    rate.ok_or_else(|| format!("{workload}: expected a rate, found {printed:?}"))
}
