//! `cargo xtask replay`: kseg's implementation of the replay protocol, which `protocol.rs` specifies.
//!
//! Each JSON input line produces one response line. Operations use only public APIs. The clock is manual, and
//! a scheduled task runs during the operation that makes it due.

mod batch;
mod clean;
mod describe;
mod files;
mod legacy;
mod log_ops;
mod protocol;
mod storage;
mod time;

use std::collections::BTreeMap;
use std::io::{BufRead, Write};
use std::path::Path;
use std::sync::Arc;

use kseg_log::Log;
use kseg_log::broker::VerificationGuard;
use kseg_log::runtime::Clock;
use serde_json::{Value, json};

use crate::Outcome;
use crate::conformance::random;
pub(crate) use describe::batches_before_damage;
pub(crate) use files::is_cut_file;
use protocol::{Answer, Failure, Fields};
pub(crate) use protocol::{base64, decode_base64};
pub(crate) use storage::{Storage, buffers_or_preallocates, select_backend};
use time::Time;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// I/O backend (default: std)
    #[arg(long)]
    backend: Option<kseg_io_backends::BackendSpec>,
    /// Instead, compare random scenarios with a running Kafka. SEEDS is FIRST..END or one number. A failing scenario is
    /// shrunk and saved under target/
    #[arg(long, value_name = "SEEDS")]
    random: Option<String>,
    /// Steps per random scenario (default: 200)
    #[arg(long, requires = "random")]
    steps: Option<u32>,
    /// Random scenarios to run concurrently (default: 2)
    #[arg(long, requires = "random")]
    jobs: Option<usize>,
}

pub(crate) fn run(args: Args) -> Outcome {
    select_backend(args.backend)?;
    if let Some(seeds) = args.random {
        let mut seeds = random::Seeds::parse(&seeds)?;
        seeds.steps = args.steps.unwrap_or(seeds.steps);
        seeds.jobs = args.jobs.unwrap_or(seeds.jobs);
        return random::run(&seeds);
    }
    let mut replay = Replay::new()?;
    let mut out = std::io::stdout().lock();
    for line in std::io::stdin().lock().lines() {
        let line = line.map_err(|e| format!("standard input: {e}"))?;
        if let Some(answer) = replay.answer(&line) {
            writeln!(out, "{answer}")
                .and_then(|()| out.flush())
                .map_err(|e| format!("standard output: {e}"))?;
        }
    }
    Ok(())
}

/// Applies a protocol operation to an open log.
pub(crate) fn on_log(log: &Log, op: &Value) -> Result<Value, Failure> {
    log_ops::on_log(log, Fields(op), None)
}

/// A replay session: the open logs and their shared clock.
#[derive(Debug)]
pub(crate) struct Replay {
    storage: Storage,
    time: Arc<Time>,
    logs: BTreeMap<String, Log>,
    current: String,
    /// The verification guards issued so far, indexed by their protocol number.
    guards: Vec<VerificationGuard>,
}

impl Replay {
    /// Creates a session with no logs and the clock at 0. Fails if the backend is unavailable.
    pub(crate) fn new() -> Result<Replay, String> {
        let (time, logs) = (Arc::new(Time::default()), BTreeMap::new());
        Ok(Replay { storage: Storage::new()?, time, logs, current: String::new(), guards: Vec::new() })
    }

    /// Returns the session's storage.
    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Runs one line and returns its response, or `None` for a blank line or a comment.
    pub(crate) fn answer(&mut self, line: &str) -> Option<Value> {
        if line.trim().is_empty() || line.starts_with('#') {
            return None;
        }
        let answer = serde_json::from_str::<Value>(line)
            .map_err(|e| Failure::new("JsonParseException", e.to_string()))
            .and_then(|op| self.apply(Fields(&op)));
        Some(protocol::line(answer))
    }

    fn apply(&mut self, op: Fields<'_>) -> Answer {
        let name = op.need_text("op")?;
        // Kafka's maps show each index entry at once (row 42). A flush, a roll and a close must write them by themselves.
        if !matches!(name, "append" | "flush" | "roll" | "close") {
            self.logs.values().for_each(Log::write_indexes);
        }

        match name {
            "build" => Ok(json!({"bytes": base64(&batch::build(op)?)})),
            "marker" => Ok(json!({"bytes": base64(&batch::marker(op)?)})),
            "kraft" => Ok(json!({"bytes": base64(&batch::kraft(op)?)})),
            "describe" => describe::buffer(&op.need_bytes("bytes")?),
            "file" => files::file(
                self.storage.names(),
                Path::new(op.need_text("path")?),
                op.bool_or("records", true),
            ),
            "files" => {
                let dir = op.text("dir").unwrap_or(&self.current);
                let open = self.logs.get(dir).filter(|_| buffers_or_preallocates());
                files::list(self.storage.names(), Path::new(dir), open)
            }
            "damage" => files::damage(&**self.storage.backend(), op, &self.current),
            "time" => {
                self.time.set(op.need_long("ms")?);
                Ok(json!({"now": self.time.now_ms()}))
            }
            "sleep" => {
                self.time.sleep(op.need_long("ms")?);
                Ok(json!({"now": self.time.now_ms()}))
            }
            "open" => self.open(op),
            "reset" => {
                std::mem::take(&mut self.logs).values().for_each(Log::abandon);
                self.time = Arc::new(Time::default());
                self.current.clear();
                self.guards.clear();
                Ok(json!({}))
            }
            "use" => {
                self.current = op.need_text("dir")?.to_owned();
                self.log().map(|_| json!({}))
            }
            "close" => {
                self.log()?.close()?;
                self.logs.remove(&self.current);
                Ok(json!({}))
            }
            "abandon" => {
                self.log()?;
                if let Some(log) = self.logs.remove(&self.current) {
                    log.abandon();
                }
                Ok(json!({}))
            }
            "verify" => {
                let guard = log_ops::verify(self.log()?, op)?;
                Ok(json!({"guard": guard.map(|guard| self.number_of(guard))}))
            }
            _ => {
                let guard = op.long("guard").and_then(|n| self.guards.get(usize::try_from(n).ok()?)).copied();
                log_ops::on_log(self.log()?, op, guard)
            }
        }
    }

    /// Returns a guard's number. Guards are numbered in the order they were first issued.
    fn number_of(&mut self, guard: VerificationGuard) -> usize {
        self.guards.iter().position(|g| *g == guard).unwrap_or_else(|| {
            self.guards.push(guard);
            self.guards.len() - 1
        })
    }

    fn log(&self) -> Result<&Log, Failure> {
        self.logs.get(&self.current).ok_or_else(|| Failure::new("IllegalStateException", "no open log"))
    }

    fn open(&mut self, op: Fields<'_>) -> Answer {
        let dir = op.need_text("dir")?;
        if let Some(now) = op.long("now") {
            self.time.set(now);
        }
        if self.logs.contains_key(dir) {
            return Err(Failure::new("IllegalStateException", format!("already open: {dir}")));
        }
        let log = log_ops::open(self.storage.backend(), &self.time, op)?;
        let state = log_ops::describe_state(&log, op.bool_or("indexes", false))?;
        self.logs.insert(dir.to_owned(), log);
        self.current = dir.to_owned();
        Ok(state)
    }
}
