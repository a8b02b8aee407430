//! Helpers for running other programs.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use crate::Outcome;
use crate::workspace;

/// Returns a command that runs in the workspace root.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(workspace::root());
    command
}

/// Returns a `cargo` command that runs in the workspace root.
pub(crate) fn cargo<I>(arguments: I) -> Command
where
    I: IntoIterator,
    I::Item: AsRef<OsStr>,
{
    let mut cargo = command("cargo");
    cargo.args(arguments);
    cargo
}

/// Formats a command with its environment overrides.
pub(crate) fn shown(command: &Command) -> String {
    let mut parts = Vec::new();
    for (name, value) in command.get_envs() {
        if let Some(value) = value {
            parts.push(format!("{}={}", name.to_string_lossy(), quoted(value)));
        }
    }
    parts.push(quoted(command.get_program()));
    parts.extend(command.get_args().map(quoted));
    parts.join(" ")
}

fn quoted(word: &OsStr) -> String {
    let word = word.to_string_lossy();
    if word.is_empty() || word.contains([' ', '*', '$', '"']) {
        format!("'{word}'")
    } else {
        word.into_owned()
    }
}

/// Prints and runs a command with inherited output.
///
/// # Errors
/// The command cannot start or exits with a failure status.
pub(crate) fn run(command: &mut Command) -> Outcome {
    let status = status(command)?;
    if status.success() { Ok(()) } else { Err(format!("{}: {status}", shown(command))) }
}

/// Like [`run`], but returns the exit status instead of checking it.
pub(crate) fn status(command: &mut Command) -> Result<ExitStatus, String> {
    println!("$ {}", shown(command));
    command.status().map_err(|e| format!("{}: {e}", shown(command)))
}

/// Runs a command quietly and returns its standard output.
///
/// # Errors
/// The command cannot start, prints invalid UTF-8, or fails. A failure includes its standard error.
pub(crate) fn output(command: &mut Command) -> Result<String, String> {
    let shown = shown(command);
    let done = command.stdin(Stdio::null()).output().map_err(|e| format!("{shown}: {e}"))?;
    if !done.status.success() {
        return Err(format!("{shown}: {}\n{}", done.status, String::from_utf8_lossy(&done.stderr)));
    }
    String::from_utf8(done.stdout).map_err(|e| format!("{shown}: {e}"))
}

/// Returns whether a program runs successfully with `argument`.
pub(crate) fn succeeds(program: &str, argument: &str) -> bool {
    let quiet = |c: &mut Command| c.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    quiet(command(program).arg(argument)).is_ok_and(|status| status.success())
}

/// Extracts a `.tar.gz` archive into a new temporary directory.
///
/// # Errors
/// The directory cannot be created, or `tar` fails.
pub(crate) fn unpack(archive: &Path) -> Result<tempfile::TempDir, String> {
    let dir = tempfile::tempdir().map_err(|e| format!("temporary directory: {e}"))?;
    output(command("tar").arg("-xzf").arg(archive).arg("-C").arg(dir.path()))?;
    Ok(dir)
}

/// Reads a UTF-8 file. An error includes the path.
pub(crate) fn text(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))
}
