//! Running one integration test program of the workspace.

use std::path::PathBuf;
use std::process::Command;

use cargo_metadata::Message;

use crate::{shell, workspace};

/// A test program that has been built.
pub(crate) struct TestProgram {
    path: PathBuf,
    folder: PathBuf,
}

impl TestProgram {
    /// Builds the workspace's tests in `profile`, and returns the program `target` of the package in `folder`.
    ///
    /// Selecting the package would change the features of its dependencies and build them again.
    pub(crate) fn build(profile: &str, folder: &str, target: &str) -> Result<TestProgram, String> {
        let mut cargo = shell::cargo(["test", "--workspace", "--no-run", "--profile", profile]);
        let built = shell::output(cargo.args(["--message-format", "json-render-diagnostics"]))?;

        let folder = workspace::root().join(folder);
        let path = Message::parse_stream(built.as_bytes()).find_map(|message| match message {
            Ok(Message::CompilerArtifact(artifact))
                if artifact.target.name == target
                    && artifact.target.src_path.starts_with(folder.join("tests")) =>
            {
                artifact.executable
            }
            _ => None,
        });
        let path = path.ok_or_else(|| format!("{} has no test program {target}", folder.display()))?;
        Ok(TestProgram { path: path.into(), folder })
    }

    /// Returns a command that runs the tests that match `filters`, or all tests if there is none.
    ///
    /// Fails if a filter matches no test, so that renaming a test cannot drop it from the run.
    pub(crate) fn command(&self, filters: &[&str]) -> Result<Command, String> {
        let names = shell::output(shell::command(&self.path).arg("--list"))?;
        if let Some(filter) = filters.iter().find(|filter| !names.contains(**filter)) {
            return Err(format!("no test in {} matches {filter}", self.folder.display()));
        }

        let mut tests = shell::command(workspace::root().join(".cargo/time-limit"));
        tests.arg(&self.path);
        tests.current_dir(&self.folder).args(filters);
        Ok(tests)
    }
}
