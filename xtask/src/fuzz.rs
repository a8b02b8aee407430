//! `cargo xtask fuzz`: runs the targets in `format/fuzz` with cargo-fuzz and a nightly toolchain.
//!
//! The targets share their code with the property tests of `kseg-format`. Failing inputs are saved in
//! `format/fuzz/artifacts`, and the corpus in `format/fuzz/corpus`.

use crate::Outcome;
use crate::flags::Flags;
use crate::shell;
use crate::workspace;

pub(crate) const ABOUT: &str = "Run the fuzz targets: walk, decode, decompress, legacy, snapshot, checkpoints
  [TARGET]           Run only this target (default: all)
  --seconds N        Time per target (default 60)
  --check            Only compile the targets, with the default toolchain and without libFuzzer";

const TARGETS: &[&str] = &["walk", "decode", "decompress", "legacy", "snapshot", "checkpoints"];
const FOLDER: &str = "format/fuzz";

pub(crate) fn run(mut flags: Flags) -> Outcome {
    let seconds = flags.number("--seconds")?.unwrap_or(60);
    let check = flags.switch("--check");
    let only = flags.positional();
    flags.finish()?;
    if let Some(name) = &only
        && !TARGETS.contains(&name.as_str())
    {
        return Err(format!("unknown target {name}; choose from {}", TARGETS.join(", ")));
    }
    if check {
        return compile();
    }
    prepare()?;
    for target in TARGETS.iter().filter(|target| only.as_deref().is_none_or(|only| only == **target)) {
        let mut cargo = shell::command("cargo");
        cargo.args(["+nightly", "fuzz", "run", "--fuzz-dir", FOLDER, target, "--"]);
        cargo.arg(format!("-max_total_time={seconds}"));
        // 4 KiB holds a batch of several records. Larger inputs only slow the fuzzer down.
        shell::run(cargo.args(["-max_len=4096", "-print_final_stats=1"]))?;
    }
    Ok(())
}

/// Compiles the targets without running them, and without libFuzzer, in a target folder of their own.
pub(crate) fn compile() -> Outcome {
    let target = workspace::root().join("target/fuzz");
    let manifest = format!("{FOLDER}/Cargo.toml");
    let mut cargo = shell::cargo(["check", "--bins", "--no-default-features"]);
    cargo.args(["--manifest-path", &manifest, "--target-dir"]);
    shell::run(cargo.arg(target))
}

/// Checks for the C++ compiler that libFuzzer needs, and installs a nightly toolchain and cargo-fuzz if
/// missing.
fn prepare() -> Outcome {
    let works =
        |program: &str, arguments: &[&str]| shell::output(shell::command(program).args(arguments)).is_ok();
    if !works("c++", &["--version"]) {
        return Err("libFuzzer needs a c++ compiler on the PATH (Debian: g++)".to_owned());
    }
    if !works("rustup", &["run", "nightly", "rustc", "--version"]) {
        let install = ["toolchain", "install", "nightly", "--profile", "minimal", "--no-self-update"];
        shell::run(shell::command("rustup").args(install))
            .map_err(|e| format!("libFuzzer needs a nightly toolchain, which cannot be installed: {e}"))?;
    }
    if !works("cargo", &["fuzz", "--version"]) {
        shell::run(&mut shell::cargo(["install", "cargo-fuzz", "--locked"]))
            .map_err(|e| format!("cargo-fuzz cannot be installed: {e}"))?;
    }
    Ok(())
}
