//! Compiles single programs with `rustc` against a debug build of the workspace, which saves a build for each.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use cargo_metadata::Message;

use crate::shell;
use crate::workspace::Workspace;

/// The libraries of one Cargo build.
pub(crate) struct DebugBuild {
    /// The files of each library, by its name in Rust code.
    libraries: BTreeMap<String, Vec<PathBuf>>,
    dependencies: PathBuf,
}

impl DebugBuild {
    /// Returns the build that the workspace's tests use.
    pub(crate) fn for_tests(workspace: &Workspace) -> Result<DebugBuild, String> {
        DebugBuild::with_features(workspace, "")
    }

    /// Builds the workspace's libraries with `features`, which are separated by commas.
    pub(crate) fn with_features(workspace: &Workspace, features: &str) -> Result<DebugBuild, String> {
        // With `--examples`, Cargo selects the same features as for the tests.
        let mut cargo = shell::cargo(["build", "--workspace", "--lib", "--examples", "--features", features]);
        let messages = shell::output(cargo.args(["--message-format", "json-render-diagnostics"]))?;

        let mut libraries = BTreeMap::new();
        for message in Message::parse_stream(messages.as_bytes()) {
            if let Ok(Message::CompilerArtifact(artifact)) = message
                && artifact.target.is_lib()
            {
                let files = artifact.filenames.into_iter().map(PathBuf::from);
                libraries.insert(artifact.target.name, files.collect());
            }
        }
        Ok(DebugBuild { libraries, dependencies: workspace.target.join("debug/deps") })
    }

    /// Returns the command that compiles `source` to `program`. The source can use only the crates in `names`.
    pub(crate) fn rustc(&self, names: &[&str], source: &Path, program: &Path) -> Result<Command, String> {
        let mut rustc = shell::command("rustc");
        rustc.args(["--edition=2024", "-L", &format!("dependency={}", self.dependencies.display())]);

        for name in names {
            let files = self.libraries.get(*name).ok_or_else(|| format!("Cargo did not build {name}"))?;
            rustc.args(files.iter().map(|file| format!("--extern={name}={}", file.display())));
        }

        rustc.arg(source).arg("-o").arg(program);
        Ok(rustc)
    }
}
