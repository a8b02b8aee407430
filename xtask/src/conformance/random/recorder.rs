//! Records the operations that a generator sends to Kafka, and Kafka's responses.

use serde_json::{Value, json};

use super::super::oracle::Oracle;
use super::super::scenario::Scenario;

/// The initial clock value of every random scenario.
pub(super) const START: i64 = 1_700_000_000_000;

/// A seeded xorshift64* random number generator.
#[derive(Debug)]
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn new(seed: u64) -> Rng {
        Rng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    /// Returns a number below `bound`.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 32) % bound.max(1)
    }

    pub(super) fn long(&mut self, bound: i64) -> i64 {
        i64::try_from(self.below(u64::try_from(bound).unwrap_or(1))).unwrap_or(0)
    }

    pub(super) fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub(super) fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        let n = self.below(of.len() as u64);
        of.get(usize::try_from(n).unwrap_or(0))
    }
}

/// A scenario being recorded, with Kafka's responses.
pub(super) struct Recorder<'a> {
    pub(super) rng: Rng,
    oracle: &'a mut Oracle,
    place: String,
    pub(super) scenario: Scenario,
    pub(super) answers: Vec<Value>,
    pub(super) now: i64,
    /// The longest `file.delete.delay.ms` so far.
    delay: i64,
}

impl<'a> Recorder<'a> {
    /// Resets Kafka and starts an empty scenario whose logs are under `place`.
    pub(super) fn new(
        name: String,
        seed: u64,
        place: String,
        oracle: &'a mut Oracle,
    ) -> Result<Recorder<'a>, String> {
        oracle.ask(&json!({"op": "reset"}).to_string())?;
        let scenario = Scenario { name, lines: Vec::new() };
        Ok(Recorder {
            rng: Rng::new(seed),
            oracle,
            place,
            scenario,
            answers: Vec::new(),
            now: START,
            delay: 0,
        })
    }

    /// Sends one operation to Kafka and records it with its response.
    pub(super) fn send(&mut self, op: Value) -> Result<Value, String> {
        if let Some(delay) = op.pointer("/config/file.delete.delay.ms").and_then(Value::as_str) {
            // Kafka rejects a non-numeric value, so it adds no delay.
            self.delay = self.delay.max(delay.parse().unwrap_or(0));
        }
        let line = op.to_string();
        let answer = self.oracle.ask(&line.replace("$DIR", &self.place))?;
        self.scenario.lines.push(line);
        self.answers.push(answer.clone());
        if let Some(now) = answer.pointer("/ok/now").and_then(Value::as_i64) {
            self.now = now;
        }
        Ok(answer)
    }

    /// Runs pending deletions before the log is closed or abandoned. Unlike kseg's, Kafka's tasks outlive
    /// their log and could delete files that the reopened log creates (row 43).
    pub(super) fn run_pending_deletions(&mut self) -> Result<(), String> {
        if self.delay > 0 {
            self.send(json!({"op": "sleep", "ms": self.delay}))?;
        }
        Ok(())
    }
}
