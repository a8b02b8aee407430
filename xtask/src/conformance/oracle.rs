//! Runs Kafka through the `kafka/kafka` script.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use serde_json::Value;

use super::scenario;
use crate::shell;

/// Returns a command that runs the script with `arguments`.
pub(crate) fn kafka<I>(arguments: I) -> Command
where
    I: IntoIterator,
    I::Item: AsRef<OsStr>,
{
    let mut command = shell::command(scenario::harness().join("kafka"));
    command.args(arguments);
    // Most runs are short, so tune the JVM for startup time. Force UTF-8 output.
    command.env("KSEG_KAFKA_JVM", "-Xmx1g -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Dfile.encoding=UTF-8");
    command.env("LC_ALL", "C.UTF-8");
    command
}

/// A child process that responds to each input line with one JSON line.
#[derive(Debug)]
pub(crate) struct Oracle {
    child: Child,
    to: Option<ChildStdin>,
    from: BufReader<ChildStdout>,
}

impl Oracle {
    /// Starts `kafka ARGUMENTS`.
    ///
    /// # Errors
    /// It cannot be started.
    pub(crate) fn start(arguments: &[&str]) -> Result<Oracle, String> {
        let mut command = kafka(arguments);
        // Discard Kafka's logging. Responses arrive on standard output.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().map_err(|e| format!("{}: {e}", shell::shown(&command)))?;
        let to = child.stdin.take();
        let from = child.stdout.take().ok_or("the child process has no standard output")?;
        Ok(Oracle { child, to, from: BufReader::new(from) })
    }

    /// Sends one line and returns the response.
    ///
    /// # Errors
    /// The process has exited, or its response is not JSON.
    pub(crate) fn ask(&mut self, line: &str) -> Result<Value, String> {
        let failed = |e: std::io::Error| format!("cannot communicate with the child process: {e}");
        let to = self.to.as_mut().ok_or("the child process's input is closed")?;
        writeln!(to, "{line}").and_then(|()| to.flush()).map_err(failed)?;
        let mut answer = String::new();
        if self.from.read_line(&mut answer).map_err(failed)? == 0 {
            return Err(format!("the child process exited without responding to {line:.200}"));
        }
        serde_json::from_str(&answer).map_err(|e| format!("invalid JSON response {answer:.200}: {e}"))
    }
}

impl Drop for Oracle {
    fn drop(&mut self) {
        // Kill before closing the input, because a client aborts its open transaction at end of input.
        let _ = self.child.kill();
        drop(self.to.take());
        let _ = self.child.wait();
    }
}
