//! A temporary replacement for crates.io that holds the packages and their locked dependencies.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use tempfile::TempDir;

use super::{package, write};
use crate::workspace::Workspace;
use crate::{Outcome, shell};

/// Cargo's configuration. The profile overrides the workspace's, so that all builds share dependencies.
const CONFIG: &str = r#"
source.crates-io.replace-with = "staging"
source.staging.directory = "registry"
[profile.dev]
debug = false
incremental = false
package."*".debug-assertions = true
"#;

/// A directory with a clone of the last commit, a registry, a Cargo home and one target directory.
pub(super) struct Staging(TempDir);

impl Staging {
    /// Clones the last commit, packages it and fills the registry.
    pub(super) fn new(workspace: &Workspace) -> Result<Staging, String> {
        let dir = TempDir::with_prefix("kseg-release-").map_err(|e| format!("temporary directory: {e}"))?;
        let staging = Staging(dir);
        if !shell::output(shell::command("git").args(["status", "--porcelain"]))?.is_empty() {
            println!("warning: uncommitted changes are not part of this dry run");
        }
        let repository = staging.path("repository");
        shell::run(shell::command("git").args(["clone", "--quiet", "."]).arg(&repository))?;
        shell::run(
            package(workspace).arg("--target-dir").arg(staging.path("target")).current_dir(&repository),
        )?;
        let mut vendor = shell::cargo(["vendor", "--quiet", "--locked", "--respect-source-config"]);
        shell::run(vendor.arg(staging.path("registry")).current_dir(&repository))?;
        for package in super::published(workspace) {
            let id = shell::output(shell::cargo(["pkgid", &package.name]).current_dir(&repository))?;
            staging.register(&package.name, id.trim().rsplit(['#', '@']).next().unwrap_or_default())?;
        }
        let mut config = CONFIG.to_owned();
        let manifest = shell::text(&repository.join("Cargo.toml"))?;
        let overrides =
            manifest.split("\n[").find(|table| table.starts_with("profile.dev.package]")).unwrap_or_default();
        for (package, _) in overrides.lines().filter_map(|line| line.split_once(".opt-level")) {
            config += &format!("package.{package}.opt-level = 0\n");
        }
        write(&staging.path("cargo-home/config.toml"), &config)?;
        Ok(staging)
    }

    /// Unpacks a package into the registry, with the checksum that the packaged lock files refer to.
    fn register(&self, name: &str, version: &str) -> Outcome {
        let archive = self.path(&format!("target/package/{name}-{version}.crate"));
        let sum = shell::output(shell::command("sha256sum").arg(&archive))?;
        let checksums = json!({ "files": {}, "package": sum.split(' ').next() });
        let folder = self.package(name);
        write(&folder.join(".cargo-checksum.json"), &checksums.to_string())?;
        shell::run(
            shell::command("tar").args(["--strip-components=1", "-xzf"]).arg(archive).current_dir(folder),
        )
    }

    pub(super) fn path(&self, relative: &str) -> PathBuf {
        self.0.path().join(relative)
    }

    /// Returns the directory of an unpacked package.
    pub(super) fn package(&self, name: &str) -> PathBuf {
        self.path("registry").join(name)
    }

    /// Returns a `cargo` command that runs in `dir` and sees only this registry.
    pub(super) fn cargo(&self, dir: &Path) -> Command {
        let mut cargo = Command::new("cargo");
        cargo.env("CARGO_HOME", self.path("cargo-home")).env("CARGO_TARGET_DIR", self.path("target"));
        cargo.current_dir(dir);
        cargo
    }

    /// Leaves the directory on disk and returns its path.
    pub(super) fn keep(self) -> PathBuf {
        self.0.keep()
    }
}
