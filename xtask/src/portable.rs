//! Type-checks the workspace for other targets, and tests the portable code path on this one.

use crate::workspace::{LIBRARIES, Workspace};
use crate::{Outcome, shell};

const TARGETS: [&str; 3] = ["aarch64-apple-darwin", "i686-unknown-linux-gnu", "x86_64-unknown-linux-musl"];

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
