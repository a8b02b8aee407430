//! The `kseg forward` processes of one source, and their messages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::text;
use crate::{Outcome, shell};

/// The time limit of each step.
pub(super) const LIMIT: Duration = Duration::from_secs(120);

/// Dropping it kills the process.
pub(super) struct Forwarder {
    source: PathBuf,
    id: String,
    child: Option<Child>,
}

impl Forwarder {
    pub(super) fn new(source: &Path, id: &str) -> Forwarder {
        Forwarder { source: source.to_owned(), id: id.to_owned(), child: None }
    }

    pub(super) fn is_started(&self) -> bool {
        self.child.is_some()
    }

    pub(super) fn start(&mut self, kseg: &Path, address: &str, arguments: &[&str]) -> Outcome {
        assert!(self.child.is_none(), "{} has a forwarder", self.id);
        let messages = fs::File::options().create(true).append(true).open(self.source.with_extension("log"));

        let mut command = shell::command(kseg);
        command.arg("forward").arg(&self.source).args(arguments);
        command.args(["--source-id", &self.id, "--bootstrap-server", address]);
        command.stdout(Stdio::null()).stderr(messages.map_err(text)?);
        self.child = Some(command.spawn().map_err(text)?);
        Ok(())
    }

    pub(super) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().and_then(|()| child.wait()).ok();
        }
    }

    /// Waits until the forwarder exits with 0.
    pub(super) fn finish(&mut self, deadline: Instant) -> Outcome {
        let child = self.child.as_mut().expect("the forwarder has started");
        let has_exited = poll(deadline, || Ok(child.try_wait().map_err(text)?.is_some()))?;
        if !has_exited {
            return Err("the forwarder does not finish".to_owned());
        }

        let status = child.wait().map_err(text)?;
        self.child = None;
        if status.success() { Ok(()) } else { Err(format!("the forwarder failed with {status}")) }
    }

    /// Returns the messages of all runs.
    pub(super) fn messages(&self) -> String {
        fs::read_to_string(self.source.with_extension("log")).unwrap_or_default()
    }

    /// Returns `problem` with the source's id and the last messages.
    pub(super) fn report(&self, problem: &str) -> String {
        let messages = self.messages();
        let lines = Vec::from_iter(messages.lines());
        let last = lines[lines.len().saturating_sub(8)..].iter().map(|line| format!("\n      {line}"));
        format!("\n    {}: {problem}{}", self.id, String::from_iter(last))
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns whether `condition` holds before `deadline`. It is checked at least once.
pub(super) fn poll(
    deadline: Instant,
    mut condition: impl FnMut() -> Result<bool, String>,
) -> Result<bool, String> {
    while !condition()? {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        sleep(Duration::from_millis(200));
    }
    Ok(true)
}
