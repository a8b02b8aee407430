//! `cargo xtask release --dry-run`: tests the packages as their users would. Nothing is published.
//!
//! The task clones the last commit into a temporary directory, packages every crate, and replaces crates.io with a local registry of those
//! packages and their locked dependencies. It then checks the following:
//!
//! - Licenses: `deny.toml` allows the license of every dependency. The nightly part `advisories` checks for security advisories.
//! - README examples: Each Rust example runs twice in a new project that depends only on its crate. That of `kseg-forward` is only built.
//! - Packaged tests: The tests and examples of `kseg-segment`, `kseg-log`, `kseg-repair`, `kseg-cleaner`, `kseg-store` and `kseg-archive`
//!   pass `cargo check`.
//! - Install from the packages: `cargo install --locked` installs both programs, `kseg` appends, reads, verifies and archives records, and
//!   `kseg-bench --tiny` writes a report.
//! - Install from Git: The same works with `--git` and the clone's `file://` URL.
//!
//! The builds are unoptimized. The README examples are built together, so Cargo merges their features; the nightly part `features` checks
//! each crate alone. CI checks the licenses and packages every crate without building it.
//!
//! Some tests of `kseg` and `kseg-bench` read files elsewhere in the repository, so they pass only in a checkout.

pub(crate) mod debug_build;
pub(crate) mod readme;
mod staging;

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use self::staging::Staging;
use crate::workspace::{self, LIBRARIES, Package, Workspace};
use crate::{Outcome, shell};

/// Checks the licenses and packages the working tree without building it.
pub(crate) fn quick(workspace: &Workspace) -> Outcome {
    licenses(workspace::root())?;
    // The license check has fetched the dependencies. Online, Cargo updates the index once per package.
    shell::run(package(workspace).args(["--allow-dirty", "--offline"]))
}

/// Packages the last commit and runs every check on it. Keeps the temporary files if a check fails.
pub(crate) fn dry_run(workspace: &Workspace) -> Outcome {
    let staging = Staging::new(workspace)?;
    let url = format!("file://{}", staging.path("repository").display());
    let steps: [(&str, &dyn Fn() -> Outcome); 5] = [
        ("licenses", &|| licenses(&staging.path("repository"))),
        ("README examples", &|| readme::run_examples(&staging, workspace)),
        ("packaged tests", &|| compile_tests(&staging, workspace)),
        ("install from the packages", &|| install_and_run(&staging, "from-packages", &[])),
        ("install from Git", &|| install_and_run(&staging, "from-git", &["--git", &url])),
    ];
    let mut failures = Vec::new();
    for (name, step) in steps {
        let start = Instant::now();
        let outcome = step();
        let verdict = if outcome.is_ok() { "ok" } else { "FAILED" };
        println!("== {name}: {verdict} in {:.1} s", start.elapsed().as_secs_f64());
        failures.extend(outcome.err().map(|error| format!("{name}: {error}")));
    }
    if !failures.is_empty() {
        return Err(format!("{}\nthe files are in {}", failures.join("\n"), staging.keep().display()));
    }
    println!("== dry run passed; nothing was published");
    Ok(())
}

fn published(workspace: &Workspace) -> impl Iterator<Item = &Package> {
    workspace.packages.iter().filter(|package| workspace::is_published(package))
}

/// Returns the command that packages the published crates. Cargo orders them by their dependencies.
fn package(workspace: &Workspace) -> Command {
    let mut cargo = shell::cargo(["package", "--locked", "--no-verify"]);
    cargo.args(published(workspace).flat_map(|package| ["-p", &package.name]));
    cargo
}

fn licenses(root: &Path) -> Outcome {
    shell::output(&mut shell::cargo(["deny", "--version"]))
        .map_err(|_| "cargo-deny is missing; run `cargo install --locked cargo-deny`")?;
    shell::run(shell::cargo(["deny", "--locked", "check", "licenses"]).current_dir(root))
}

/// Type-checks the tests of each library that has a dev-dependency on another workspace crate.
fn compile_tests(staging: &Staging, workspace: &Workspace) -> Outcome {
    published(workspace)
        .filter(|p| {
            LIBRARIES.contains(&p.name.as_str())
                && p.dependencies.iter().any(|d| d.path.is_some() && workspace::is_dev(d))
        })
        .try_for_each(|package| {
            let mut cargo = staging.cargo(&staging.package(&package.name));
            cargo.args(["check", "--locked", "--tests", "--examples"]);
            if package.features.contains_key("testing") {
                cargo.args(["--features", "testing"]);
            }
            shell::run(&mut cargo)
        })
}

/// Installs both programs from `source` into `folder` and runs them there.
fn install_and_run(staging: &Staging, folder: &str, source: &[&str]) -> Outcome {
    const RECORDS: &str = "one\ntwo\nthree\n";
    let root = staging.path(folder);
    let input = root.join("input.txt");
    write(&input, RECORDS)?;
    let mut cargo = staging.cargo(&root);
    cargo.args(["install", "--locked", "--debug", "kseg", "kseg-bench", "--root"]).arg(&root);
    shell::run(cargo.args(source))?;

    let program = |name: &str, arguments: &[&str]| {
        let mut command = Command::new(root.join("bin").join(name));
        command.args(arguments).current_dir(&root);
        command
    };
    let input = std::fs::File::open(&input).map_err(|e| format!("{}: {e}", input.display()))?;
    shell::run(program("kseg", &["append", "data/words-0", "--codec", "zstd"]).stdin(input))?;
    let records = shell::output(&mut program("kseg", &["cat", "data/words-0"]))?;
    if records != RECORDS {
        return Err(format!("kseg cat: expected {RECORDS:?}, found {records:?}"));
    }
    shell::run(&mut program("kseg", &["verify", "data"]))?;
    let url = format!("file://{}", root.join("archive").display());
    shell::run(&mut program("kseg", &["archive", "push", "data", &url]))?;
    shell::run(&mut program("kseg", &["archive", "verify", &url]))?;
    shell::run(&mut program("kseg-bench", &["--tiny"]))?;
    shell::text(&root.join("report.html")).map(drop)
}

/// Writes a file, creating its parent directories.
pub(crate) fn write(path: &Path, text: &str) -> Outcome {
    path.parent()
        .map_or(Ok(()), std::fs::create_dir_all)
        .and_then(|()| std::fs::write(path, text))
        .map_err(|e| format!("{}: {e}", path.display()))
}
