//! Type-checks the workspace for other targets, and tests the portable code path on this one.

use crate::workspace::{LIBRARIES, Workspace};
use crate::{Outcome, shell};

const ARM64: &str = "aarch64-unknown-linux-gnu";
const TARGETS: [&str; 4] =
    [ARM64, "aarch64-apple-darwin", "i686-unknown-linux-gnu", "x86_64-unknown-linux-musl"];

/// The tests that start their own program again without `KSEG_EMULATOR`, or that need a newer `statx` or `madvise`.
const NOT_EMULATED: [&str; 16] = [
    "a_file_size_limit_rejects_appends_without_fencing",
    "a_full_file_system_is_never_final",
    "a_kill_leaves_a_prefix_with_every_finished_append",
    "a_lock_excludes_other_processes_until_it_is_dropped",
    "a_log_opens_and_deletes_without_a_free_inode",
    "a_rolling_log_frees_a_full_file_system",
    "a_second_process_cannot_open_the_log",
    "a_second_process_is_refused",
    "a_skip_is_printed_despite_capture_and_fails_if_required",
    "every_mode_makes_its_expected_system_calls",
    "locks_conflict_with_the_classic_fcntl_lock_of_a_broker",
    "maps_and_prepared_space_are_bounded_for_any_number_of_files",
    "only_file_systems_that_overwrite_in_place_are_accepted",
    "process_limits::",
    "sending_a_sealed_file_is_zero_copy_on_every_backend",
    "writes_use_the_alignment_of_the_file_system",
];
/// The store's tests that run under emulation. All of them would take too long.
const EMULATED_STORE_TESTS: [&str; 3] = ["journal::deletions::", "subscribers::", "waiting_append"];

/// Runs both checks. A target that cannot be installed is reported and skipped.
pub(crate) fn check(_: &Workspace) -> Outcome {
    test_portable_path()?;
    let targets: Vec<_> = TARGETS
        .into_iter()
        .filter(|target| {
            install(target)
                .inspect_err(|e| println!("SKIPPED: cannot install the target {target}: {e}"))
                .is_ok()
        })
        .collect();
    if targets.is_empty() { Ok(()) } else { cross_check(&targets) }
}

/// Runs the tests of the storage crates for ARM64 Linux under `qemu-user`. `xtask/README.md` has its limits.
pub(crate) fn test_arm64(seed: u64) -> Outcome {
    const LINKER: &str = "aarch64-linux-gnu-gcc";
    install(ARM64)?;
    if !shell::succeeds(LINKER, "--version") || !shell::succeeds("qemu-aarch64", "--version") {
        let mut apt = shell::command("apt-get");
        apt.args(["install", "--yes", "--no-install-recommends", "qemu-user"]);
        shell::run(apt.args(["gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross"]))?;
    }

    let cargo = |libraries: &[&str]| {
        let mut cargo = shell::cargo(["test", "--target", ARM64, "--no-fail-fast", "--lib", "--test", "it"]);
        cargo.args(["--features", "kseg-io-backends/testing", "-p", "kseg-io-backends"]);
        cargo.args(libraries.iter().flat_map(|library| ["-p", library])).arg("--");

        cargo.env("KSEG_SWEEP", seed.to_string());
        cargo.env("CC_aarch64_unknown_linux_gnu", LINKER);
        cargo.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", LINKER);
        cargo
            .env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER", "qemu-aarch64")
            .env("KSEG_EMULATOR", "qemu-aarch64");
        cargo.env("QEMU_LD_PREFIX", "/usr/aarch64-linux-gnu").env_remove("KSEG_REQUIRE");
        cargo
    };

    let mut lower = cargo(&[
        "kseg-format",
        "kseg-index",
        "kseg-journal",
        "kseg-segment",
        "kseg-log",
        "kseg-repair",
        "kseg-cleaner",
    ]);
    let lower = shell::run(lower.args(NOT_EMULATED.iter().flat_map(|test| ["--skip", test])));
    lower.and(shell::run(cargo(&["kseg-store"]).args(EMULATED_STORE_TESTS)))
}

fn install(target: &str) -> Outcome {
    let dir = shell::output(shell::command("rustc").args(["--print", "target-libdir", "--target", target]))?;
    if std::fs::read_dir(dir.trim()).is_ok_and(|mut files| files.next().is_some()) {
        return Ok(());
    }
    shell::run(shell::command("rustup").args(["target", "add", target]))
}

fn cross_check(targets: &[&str]) -> Outcome {
    let mut cargo = shell::cargo(["check", "--features", "kseg-io-backends/testing", "-p", "kseg"]);
    // The `s3` feature of `kseg` needs a C cross-compiler for aws-lc-sys. `kseg` enables all codecs by itself.
    cargo.arg("--no-default-features");
    cargo.args(LIBRARIES.iter().flat_map(|library| ["-p", library]));
    for target in targets {
        // Overrides the build script of zstd-sys, which needs a C cross-compiler. A check links nothing.
        cargo.args(["--target", target, "--config", &format!("target.{target}.zstd.rustc-link-lib=[]")]);
    }
    shell::run(&mut cargo)
}

fn test_portable_path() -> Outcome {
    let mut cargo =
        shell::cargo(["test", "-p", "kseg-io-backends", "--features", "testing", "--test", "portable"]);
    // A different profile gives this crate separate artifacts, so the ordinary build stays fresh.
    cargo.args(["--config", "profile.dev.package.kseg-io-backends.debug=false"]).env("KSEG_PORTABLE", "1");
    shell::run(&mut cargo)?;
    let listed = shell::output(cargo.args(["--", "--list"]))?;
    if listed.contains(": test") {
        Ok(())
    } else {
        Err("KSEG_PORTABLE=1 did not select the portable tests".into())
    }
}
