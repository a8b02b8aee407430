//! Generates compaction scenarios with transactions, tombstones, null keys, large and small offset maps,
//! crashes and truncations.
//!
//! Batches are uncompressed, because compressed sizes depend on the library and affect positions and index
//! entries. The scenarios also avoid these rows of `kafka/differences.md`:
//!
//! - Row 6: watermarks are at the ends of batches that have not been cleaned.
//! - Row 8: indexes are large enough for every round.
//! - Row 9: transactions start after the log start.
//! - Row 35: rounds start at a segment boundary.

use std::path::Path;

use serde_json::{Map, Value, json};

use super::super::compare::View;
use super::super::folders::copy_dir;
use super::super::golden::temp_dir;
use super::super::scenario::Scenario;
use super::recorder::{Recorder, Rng};
use crate::replay::base64;

/// The partition directory.
const FOLDER: &str = "random-0";
const PRODUCERS: usize = 5;
const KEYS: u64 = 9;

/// The generator's model of a producer.
#[derive(Debug, Clone, Copy, Default)]
struct Producer {
    epoch: i64,
    sequence: i64,
    /// Uses transactions.
    transactional: bool,
    open: bool,
}

/// The state of a scenario being generated.
struct Generator<'a> {
    recorder: Recorder<'a>,
    producers: [Producer; PRODUCERS],
    /// Markers carry the next epoch (KIP-890).
    version_2: bool,
    config: Value,
    end: i64,
    active: i64,
    /// Base offsets of the segments.
    bases: Vec<i64>,
    dirty: i64,
    stable: i64,
    /// Offset of the last marker.
    marked: i64,
    written: u64,
}

/// Generates a scenario and returns it with Kafka's responses.
pub(super) fn generate(recorder: Recorder<'_>, steps: u32) -> Result<(Scenario, Vec<Value>), String> {
    let mut generator = Generator::begin(recorder);
    generator.open(true, 0)?;
    for _ in 0..steps {
        generator.step()?;
    }
    generator.end()
}

/// Fills a partition under `place` with Kafka, then cleans it with Kafka and a copy of it with kseg. Returns
/// the number of operations and the differences in records, offsets and files.
pub(super) fn same_folder(
    recorder: Recorder<'_>,
    steps: u32,
    place: &Path,
) -> Result<(usize, Vec<String>), String> {
    let copy = temp_dir()?;
    let mut generator = Generator::begin(recorder);
    generator.open(true, 0)?;
    for _ in 0..steps {
        generator.step()?;
    }
    generator.send(json!({"op": "close"}))?;
    copy_dir(&place.join(FOLDER), &copy.path().join(FOLDER))?;
    let begun = generator.recorder.scenario.lines.len();
    generator.open(true, 1 << 40)?;
    generator.dirty = 0;
    let (mut scenario, mut answers) = generator.end()?;
    let lines = scenario.lines.len();
    scenario.lines.drain(..begun);
    Ok((lines, scenario.play(copy.path(), &answers.split_off(begun), View::Whole)?))
}

impl<'a> Generator<'a> {
    /// Starts a scenario in an empty directory.
    fn begin(mut recorder: Recorder<'a>) -> Generator<'a> {
        let mut producers = [Producer::default(); PRODUCERS];
        for producer in producers.iter_mut().skip(1) {
            producer.transactional = recorder.rng.one_in(2);
        }
        let version_2 = recorder.rng.one_in(3);
        let config = config(&mut recorder.rng);
        Generator {
            recorder,
            producers,
            version_2,
            config,
            end: 0,
            active: 0,
            bases: Vec::new(),
            dirty: 0,
            stable: 0,
            marked: -1,
            written: 0,
        }
    }

    /// Runs a final cleaning round and records the resulting files.
    fn end(mut self) -> Result<(Scenario, Vec<Value>), String> {
        self.clean()?;
        self.send(json!({"op": "aborted", "from": 0, "to": self.end}))?;
        self.send(json!({"op": "sleep", "ms": 60_000}))?;
        self.send(json!({"op": "close"}))?;
        self.send(json!({"op": "files"}))?;
        Ok((self.recorder.scenario, self.recorder.answers))
    }
}

fn config(rng: &mut Rng) -> Value {
    let mut config = Map::new();
    let mut set = |key: &str, value: i64| {
        config.insert(key.to_owned(), Value::String(value.to_string()));
    };
    set("internal.segment.bytes", 300 + rng.long(1500));
    set("index.interval.bytes", rng.long(400));
    set("segment.index.bytes", 8192);
    set("file.delete.delay.ms", if rng.one_in(2) { 0 } else { 1000 });
    set("delete.retention.ms", 500 + rng.long(4000));
    if rng.one_in(4) {
        config.insert("message.timestamp.type".to_owned(), Value::from("LogAppendTime"));
    }
    if rng.one_in(5) {
        config.insert("preallocate".to_owned(), Value::from("true"));
    }
    Value::Object(config)
}

impl Generator<'_> {
    /// Sends one operation to Kafka.
    fn send(&mut self, op: Value) -> Result<Value, String> {
        self.recorder.send(op)
    }

    fn open(&mut self, clean: bool, recovery_point: i64) -> Result<(), String> {
        let config = self.config.clone();
        self.send(json!({
            "op": "open", "dir": "$DIR/random-0", "config": config, "clean": clean,
            "recoveryPoint": recovery_point, "now": self.recorder.now,
        }))?;
        self.sync_state()
    }

    fn sync_state(&mut self) -> Result<(), String> {
        self.send(json!({"op": "highWatermark", "offset": self.end + 1}))?;
        let op = json!({"op": "state", "indexes": self.recorder.rng.one_in(2)});
        let state = self.send(op)?;
        let number = |name: &str| state["ok"][name].as_i64();
        self.end = number("logEnd").unwrap_or(self.end);
        self.stable = number("lastStable").unwrap_or(self.stable);
        self.dirty = self.dirty.min(self.end);
        let segments = state["ok"]["segments"].as_array();
        self.bases = segments.into_iter().flatten().filter_map(|s| s["base"].as_i64()).collect();
        self.active = self.bases.last().copied().unwrap_or(self.active);
        Ok(())
    }

    fn records(&mut self) -> Vec<Value> {
        let count = 1 + self.recorder.rng.below(4);
        (0..count)
            .map(|_| {
                let key = base64(format!("key{}", self.recorder.rng.below(KEYS)).as_bytes());
                let key = if self.recorder.rng.one_in(25) { Value::Null } else { Value::from(key) };
                let size = usize::try_from(self.recorder.rng.below(80)).unwrap_or(0);
                self.written += 1;
                let value = base64(&[format!("{}-", self.written).as_bytes(), &vec![b'v'; size]].concat());
                let value = if self.recorder.rng.one_in(6) { Value::Null } else { Value::from(value) };
                json!({"timestamp": self.recorder.now - 2000 + self.recorder.rng.long(4000), "key": key, "value": value})
            })
            .collect()
    }

    /// Appends a batch from a random producer. Producer 0 has no producer id.
    fn append(&mut self) -> Result<(), String> {
        let number = usize::try_from(self.recorder.rng.below(PRODUCERS as u64)).unwrap_or(0);
        let records = self.records();
        let mut batch = json!({"records": records});
        let producer = self.producers[number];
        if number > 0 {
            batch["producerId"] = json!(number);
            batch["producerEpoch"] = json!(producer.epoch);
            batch["baseSequence"] = json!(producer.sequence);
            if producer.transactional {
                batch["transactional"] = json!(true);
            }
        }
        let answer = self.send(json!({"op": "append", "epoch": 0, "batch": batch}))?;
        if let Some(last) = answer["ok"]["last"].as_i64().filter(|last| *last >= 0) {
            self.end = self.end.max(last + 1);
            self.producers[number].sequence += records.len() as i64;
            self.producers[number].open = producer.transactional;
        }
        Ok(())
    }

    fn end_transaction(&mut self) -> Result<(), String> {
        let open: Vec<usize> = (0..PRODUCERS).filter(|n| self.producers[*n].open).collect();
        let number = match self.recorder.rng.pick(&open) {
            Some(number) => *number,
            // Occasionally write a marker without an open transaction.
            None if self.recorder.rng.one_in(4) => 1,
            None => return Ok(()),
        };
        let kind = if self.recorder.rng.one_in(2) { "commit" } else { "abort" };
        let epoch = self.producers[number].epoch + i64::from(self.version_2);
        let marker = json!({
            "kind": kind, "producerId": number, "producerEpoch": epoch, "timestamp": self.recorder.now, "coordinatorEpoch": 0,
        });
        let version = if self.version_2 { 2 } else { 0 };
        let answer = self.send(json!({
            "op": "append", "epoch": 0, "origin": "coordinator", "marker": marker, "transactionVersion": version,
        }))?;
        if answer.get("ok").is_some() {
            self.marked = self.end;
            self.end += 1;
            let producer = &mut self.producers[number];
            producer.open = false;
            if epoch != producer.epoch {
                (producer.epoch, producer.sequence) = (epoch, 0);
            }
        }
        Ok(())
    }

    /// Cleans from the end of the previous round to the last stable offset.
    fn clean(&mut self) -> Result<(), String> {
        self.sync_state()?;
        let uncleanable = self.stable.min(self.active);
        if self.dirty > uncleanable {
            self.dirty = 0;
        }
        let mut op = json!({"op": "clean", "dirty": self.dirty, "uncleanable": uncleanable});
        if self.recorder.rng.one_in(3) {
            op["mapBytes"] = json!(24 * (3 + self.recorder.rng.below(9)));
        }
        let answer = self.send(op)?;
        if let Some(next) = answer["ok"]["nextDirty"].as_i64().filter(|next| *next > 0) {
            self.dirty = next;
        }
        self.sync_state()?;
        // If a round starts inside a segment, Kafka may treat committed transactions as aborted (row 35).
        self.dirty = self.bases.iter().copied().filter(|base| *base <= self.dirty).max().unwrap_or(0);
        let read =
            json!({"op": "read", "offset": 0, "max": 1 << 20, "records": true, "isolation": "committed"});
        self.send(read)?;
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        match self.recorder.rng.below(40) {
            0..=17 => self.append()?,
            18..=23 => self.end_transaction()?,
            24..=27 => drop(self.send(json!({"op": "roll"}))?),
            28..=32 => self.clean()?,
            33 | 34 => {
                let op = json!({"op": "sleep", "ms": 1 + self.recorder.rng.long(3000)});
                self.send(op)?;
            }
            35 => {
                let op = json!({"op": "timestamp", "timestamp": self.recorder.now - 3000 + self.recorder.rng.long(4000)});
                self.send(op)?;
            }
            36 => {
                let offset = self.recorder.rng.long(self.end + 1);
                self.send(json!({"op": "read", "offset": offset, "max": 2000, "records": true}))?;
            }
            37 => {
                self.recorder.run_pending_deletions()?;
                self.send(json!({"op": "close"}))?;
                self.open(true, 1 << 40)?;
            }
            38 => {
                self.recorder.run_pending_deletions()?;
                self.send(json!({"op": "abandon"}))?;
                self.open(false, 0)?;
            }
            39 if self.marked < self.active => {
                // Truncate the active segment. It must not contain a marker, or a transaction whose data was
                // already cleaned would reopen.
                let to = self.active;
                self.send(json!({"op": "truncate", "offset": to}))?;
                self.producers.iter_mut().for_each(|p| p.open = false);
                self.sync_state()?;
            }
            _ => {}
        }
        Ok(())
    }
}
