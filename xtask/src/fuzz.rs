//! `cargo xtask fuzz`: runs the targets in `fuzz/` with libFuzzer on the default toolchain.
//!
//! The build has coverage instrumentation, debug assertions and overflow checks, but no sanitizer. Failing inputs are saved
//! in `fuzz/artifacts`, and the corpus in `fuzz/corpus`.

use std::path::PathBuf;
use std::process::Command;

use crate::{Outcome, shell, workspace};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run one target (default: all)
    #[arg(value_parser = clap::builder::PossibleValuesParser::new(TARGETS))]
    target: Option<String>,
    /// Time per target
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Run one saved input instead of fuzzing
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Only type-check the targets, without libFuzzer
    #[arg(long)]
    check: bool,
}

const TARGETS: &[&str] = &[
    "walk",
    "decode",
    "decompress",
    "legacy",
    "snapshot",
    "checkpoints",
    "cursor",
    "metadata",
    "offsets",
    "transactions",
    "properties",
    "state",
    "repair",
    "journal",
    "manifest",
];
const FOLDER: &str = "fuzz";
const BUILD_DIR: &str = "target/fuzz";
const COVERAGE: &str = "-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares";

/// Fuzzes every target for `seconds`.
pub(crate) fn all(seconds: u64) -> Outcome {
    run(Args { target: None, seconds, input: None, check: false })
}

pub(crate) fn run(Args { target: only, seconds, input, check }: Args) -> Outcome {
    let input = input.map(std::path::absolute).transpose().map_err(|e| format!("--input: {e}"))?;
    if check {
        return compile();
    }
    if !shell::succeeds("c++", "--version") {
        return Err("libFuzzer needs a c++ compiler on the PATH (Debian: g++)".to_owned());
    }
    // An explicit target keeps the instrumentation out of build scripts.
    let host = shell::output(shell::command("rustc").args(["--print", "host-tuple"]))?;
    shell::run(cargo("build").args(["--target", host.trim()]).env("RUSTFLAGS", COVERAGE))?;
    let program = workspace::root().join(BUILD_DIR).join(host.trim()).join("debug/kseg-fuzz");
    let artifacts = workspace::root().join(FOLDER).join("artifacts");
    std::fs::create_dir_all(&artifacts).map_err(|e| format!("{}: {e}", artifacts.display()))?;
    for target in TARGETS.iter().filter(|target| only.as_deref().is_none_or(|only| only == **target)) {
        let corpus = format!("{FOLDER}/corpus/{target}");
        let mut fuzzer = shell::command(&program);
        fuzzer.env("KSEG_FUZZ_TARGET", target).env("KSEG_FUZZ_SEEDS", &corpus);
        fuzzer
            .arg(format!("-max_total_time={seconds}"))
            .arg(format!("-artifact_prefix={FOLDER}/artifacts/{target}-"));
        // 4 KiB holds a batch of several records. Larger inputs only slow the fuzzer down.
        fuzzer.args(["-max_len=4096", "-timeout=20", "-print_final_stats=1"]);
        shell::run(fuzzer.arg(input.as_deref().unwrap_or(corpus.as_ref())))?;
    }
    Ok(())
}

/// Type-checks the targets without libFuzzer and the codecs.
pub(crate) fn compile() -> Outcome {
    shell::run(cargo("check").arg("--no-default-features"))
}

fn cargo(subcommand: &str) -> Command {
    shell::cargo([subcommand, "--manifest-path", &format!("{FOLDER}/Cargo.toml"), "--target-dir", BUILD_DIR])
}
