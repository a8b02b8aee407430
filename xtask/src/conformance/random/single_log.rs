//! Generates scenarios for one log: leader and follower appends, transactions, verification, rolls, truncation,
//! retention, epochs, producer expiry, restarts and file damage.
//!
//! Row numbers refer to `kafka/differences.md`. Watermarks and truncations stay at batch boundaries (row 6).
//! Segments are damaged only after a crash, because only kseg repairs them after a clean shutdown (rows 1, 2
//! and 4).

use serde_json::{Map, Value, json};

use super::super::scenario::Scenario;
use super::recorder::Recorder;
use crate::replay::{base64, decode_base64};

/// An index size with room for one entry per batch. Segments have at most 1800 bytes, and batches at least
/// 69.
const INDEX_ROOM: u64 = 400;

/// The number of producers. Ids start at 1 and stay below 16, so Kafka's snapshots are sorted (row 14).
const PRODUCERS: usize = 5;

/// The default time after which a producer expires.
const DAY_MS: i64 = 86_400_000;

/// Sequence numbers wrap after 2^31 - 1.
const SEQUENCES: i64 = 1 << 31;

/// The operations that a scenario includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Batches without producer ids.
    Plain,
    /// Adds idempotent and transactional producers.
    Producers,
    /// Adds producers and file damage after crashes.
    Damage,
}

/// The generator's model of a producer.
#[derive(Debug, Clone, Default)]
struct Producer {
    epoch: i64,
    /// The next sequence number.
    sequence: i64,
    /// Uses transactions.
    transactional: bool,
    open: bool,
    coordinator_epoch: i64,
    /// The guard of its next transaction.
    guard: Option<i64>,
    /// Recent batches, for resending as duplicates.
    sent: Vec<Value>,
}

/// The state of a scenario being generated.
struct Generator<'a> {
    recorder: Recorder<'a>,
    kind: Kind,
    producers: [Producer; PRODUCERS],
    /// Transactions begin only when verified.
    verification: bool,
    /// Each transaction has an epoch of its own (KIP-890).
    version_2: bool,
    /// Appends may contain several batches. Indexes then always have room for all of them (row 7).
    sets: bool,
    /// The log start moves. With producers, the log is then neither reopened nor truncated (row 64).
    deletes: bool,
    expiration: i64,
    /// The exclusive end offsets of the batches in the log, ascending.
    ends: Vec<i64>,
    segments: Vec<i64>,
    start: i64,
    end: i64,
    high: i64,
    epoch: i64,
    flushed: i64,
}

/// Generates a scenario and returns it with Kafka's responses.
pub(super) fn generate(
    mut recorder: Recorder<'_>,
    steps: u32,
    kind: Kind,
) -> Result<(Scenario, Vec<Value>), String> {
    let mut producers: [Producer; PRODUCERS] = Default::default();
    for producer in &mut producers {
        producer.transactional = recorder.rng.one_in(2);
        if recorder.rng.one_in(4) {
            producer.sequence = SEQUENCES - 1 - recorder.rng.long(12);
        }
    }
    let (verification, version_2) = (recorder.rng.one_in(3), recorder.rng.one_in(2));
    let sets = recorder.rng.one_in(3);
    let expiration = if recorder.rng.one_in(3) { 1000 + recorder.rng.long(600_000) } else { DAY_MS };
    let deletes = kind == Kind::Plain || (kind == Kind::Producers && recorder.rng.one_in(2));
    let mut generator = Generator {
        recorder,
        kind,
        producers,
        verification,
        version_2,
        sets,
        deletes,
        expiration,
        ends: Vec::new(),
        segments: vec![0],
        start: 0,
        end: 0,
        high: 0,
        epoch: 0,
        flushed: 0,
    };
    let mut config = generator.config();
    generator.open(&config, true, 0, 0)?;
    for _ in 0..steps {
        generator.step(&mut config)?;
    }
    generator.send(json!({"op": "state"}))?;
    generator.send(json!({"op": "close"}))?;
    generator.send(json!({"op": "files"}))?;
    Ok((generator.recorder.scenario, generator.recorder.answers))
}

impl Generator<'_> {
    /// Sends one operation to Kafka.
    fn send(&mut self, op: Value) -> Result<Value, String> {
        self.recorder.send(op)
    }

    /// Updates the model from Kafka's current offsets and producers.
    fn sync_state(&mut self) -> Result<(), String> {
        let op = json!({"op": "state", "indexes": self.recorder.rng.one_in(2)});
        let state = self.send(op)?;
        let number = |name: &str| state["ok"][name].as_i64();
        self.start = number("logStart").unwrap_or(self.start);
        self.end = number("logEnd").unwrap_or(self.end);
        self.high = number("highWatermark").unwrap_or(self.high);
        let (start, end) = (self.start, self.end);
        self.ends.retain(|e| (start..=end).contains(e));
        let bases = state["ok"]["segments"].as_array().into_iter().flatten();
        self.segments = bases.filter_map(|s| s["base"].as_i64()).collect();
        let known: Vec<&Value> = state["ok"]["producers"].as_array().into_iter().flatten().collect();
        for (n, producer) in self.producers.iter_mut().enumerate() {
            let Some(entry) = known.iter().find(|p| p["id"].as_i64() == Some(n as i64 + 1)) else {
                producer.open = false;
                continue;
            };
            producer.epoch = entry["epoch"].as_i64().unwrap_or(producer.epoch);
            producer.open = entry["txnFirstOffset"].is_i64();
            let last = entry["batches"].as_array().and_then(|b| b.last()).and_then(|b| b[1].as_i64());
            producer.sequence = last.map_or(0, |last| (last + 1) % SEQUENCES);
        }
        Ok(())
    }

    /// Sets the high watermark after a truncation, which makes Kafka recompute the first unstable offset.
    ///
    /// With producers, it passes every marker (row 65).
    fn refresh(&mut self, end: i64) -> Result<(), String> {
        let high = if self.kind == Kind::Plain { self.high.min(end) } else { end };
        self.send(json!({"op": "highWatermark", "offset": high}))?;
        self.sync_state()
    }

    fn config(&mut self) -> Value {
        let mut config = Map::new();
        let mut set = |key: &str, value: i64| {
            config.insert(key.to_owned(), Value::String(value.to_string()));
        };
        set("internal.segment.bytes", 300 + self.recorder.rng.long(1500));
        set("index.interval.bytes", self.recorder.rng.long(400));
        let least = if self.sets { INDEX_ROOM.cast_signed() } else { 48 };
        set("segment.index.bytes", least + self.recorder.rng.long(400));
        // Deleting without delay hides the segments that Kafka deletes and kseg saves (row 3).
        let delays = if self.kind == Kind::Damage { 1 } else { 3 };
        set(
            "file.delete.delay.ms",
            [0, 1000, 60_000][usize::try_from(self.recorder.rng.below(delays)).unwrap_or(0)],
        );
        if self.recorder.rng.one_in(2) {
            set("retention.bytes", 500 + self.recorder.rng.long(3000));
        }
        if self.recorder.rng.one_in(2) {
            set("retention.ms", 1000 + self.recorder.rng.long(20_000));
        }
        if self.recorder.rng.one_in(3) {
            set("segment.ms", 500 + self.recorder.rng.long(10_000));
        }
        if self.recorder.rng.one_in(4) {
            config.insert("message.timestamp.type".to_owned(), Value::from("LogAppendTime"));
        }
        if self.recorder.rng.one_in(5) {
            config.insert("preallocate".to_owned(), Value::from("true"));
        }
        Value::Object(config)
    }

    /// Opens the log with a `segment.index.bytes` of `least` or more.
    fn open(&mut self, config: &Value, clean: bool, recovery_point: i64, least: u64) -> Result<(), String> {
        let start = self.start;
        let mut config = config.clone();
        let room = config["segment.index.bytes"].as_str().and_then(|room| room.parse().ok()).unwrap_or(0);
        if room < least {
            config["segment.index.bytes"] = Value::from(least.to_string());
        }
        self.send(json!({
            "op": "open", "dir": "$DIR/random-0", "config": config, "clean": clean,
            "recoveryPoint": recovery_point, "logStart": start, "now": self.recorder.now,
            "verification": self.verification, "producerExpirationMs": self.expiration,
        }))?;
        self.producers.iter_mut().for_each(|p| p.guard = None);
        self.sync_state()?;
        if self.kind == Kind::Plain { Ok(()) } else { self.refresh(self.end) }
    }

    fn records(&mut self) -> Value {
        let count = 1 + self.recorder.rng.below(4);
        let codec = if self.recorder.rng.one_in(5) { "gzip" } else { "none" };
        let records: Vec<Value> = (0..count)
            .map(|_| {
                let size = usize::try_from(self.recorder.rng.below(120)).unwrap_or(0);
                let value = if self.recorder.rng.one_in(10) { Value::Null } else { Value::from(base64(&vec![b'v'; size])) };
                json!({"timestamp": self.recorder.now - 2000 + self.recorder.rng.long(4000), "key": base64(b"k"), "value": value})
            })
            .collect();
        json!({"codec": codec, "records": records})
    }

    fn step(&mut self, config: &mut Value) -> Result<(), String> {
        let ops = if self.kind == Kind::Plain { 40 } else { 64 };
        let reloads = self.kind == Kind::Plain || !self.deletes;
        match self.recorder.rng.below(ops) {
            20 | 23 | 24 if !self.deletes => {}
            21 | 38 | 39 if !reloads => {}
            // A truncation can bring back expired producers (row 66).
            21 if self.kind != Kind::Plain && self.expiration < DAY_MS => {}
            0..=11 => {
                if self.recorder.rng.one_in(12) {
                    self.epoch += 1 + self.recorder.rng.long(2);
                }
                let batch = self.records();
                let answer = self.send(json!({"op": "append", "epoch": self.epoch, "batch": batch}))?;
                self.appended(&answer)?;
            }
            12..=14 if self.sets && self.recorder.rng.one_in(3) => self.follow_set()?,
            12..=14 => {
                let mut batch = self.records();
                // A gap directly after a watermark would leave the watermark inside the gap.
                let marked = self.high == self.end || self.start == self.end;
                let far = if self.recorder.rng.one_in(20) { 3 << 30 } else { 50 };
                let gap =
                    if !marked && self.recorder.rng.one_in(3) { self.recorder.rng.long(far) } else { 0 };
                if gap > 0 {
                    let end = self.end;
                    self.ends.retain(|e| *e != end);
                }
                batch["baseOffset"] = json!(self.end + gap);
                batch["leaderEpoch"] = json!(self.epoch);
                if self.recorder.rng.one_in(8) {
                    let far = if self.recorder.rng.one_in(4) { i64::from(i32::MAX) } else { 50 };
                    self.sparse(&mut batch, far);
                }
                let answer = self.send(json!({"op": "follow", "epoch": self.epoch, "batch": batch}))?;
                self.appended(&answer)?;
            }
            15 => drop(self.send(json!({"op": "roll"}))?),
            16 => {
                let op = json!({"op": "flush", "force": self.recorder.rng.one_in(2)});
                let answer = self.send(op)?;
                self.flushed = answer["ok"]["recoveryPoint"].as_i64().unwrap_or(self.flushed);
            }
            17..=19 => {
                let to = self.recorder.rng.pick(&self.ends).copied().unwrap_or(self.start);
                self.send(json!({"op": "highWatermark", "offset": to}))?;
                self.sync_state()?;
            }
            20 => {
                let high = self.high;
                let below: Vec<i64> = self.ends.iter().copied().filter(|e| *e <= high).collect();
                let to = self.recorder.rng.pick(&below).copied().unwrap_or(self.start);
                if self.kind != Kind::Plain {
                    // Kafka takes no first snapshot at the log start (row 64).
                    self.send(json!({"op": "snapshot"}))?;
                }
                self.send(json!({"op": "startOffset", "offset": to}))?;
                self.sync_state()?;
            }
            21 => {
                let to = self.recorder.rng.pick(&self.ends).copied().unwrap_or(self.end);
                self.send(json!({"op": "truncate", "offset": to}))?;
                self.refresh(to)?;
            }
            22 if self.recorder.rng.one_in(4) => {
                let to = self.end + self.recorder.rng.long(100);
                self.send(json!({"op": "truncateFully", "offset": to}))?;
                self.refresh(to)?;
            }
            23 | 24 => {
                self.send(json!({"op": "retain"}))?;
                self.sync_state()?;
            }
            25 | 26 => {
                let op = json!({"op": "sleep", "ms": 1 + self.recorder.rng.long(5000)});
                self.send(op)?;
            }
            27 => {
                *config = self.config();
                self.send(json!({"op": "config", "config": config}))?;
            }
            28 => {
                let op = json!({"op": "epochEnd", "epoch": self.recorder.rng.long(self.epoch + 3) - 1});
                self.send(op)?;
            }
            29 if self.recorder.rng.one_in(3) => {
                self.epoch += 1;
                self.send(json!({"op": "epoch", "epoch": self.epoch, "offset": self.end}))?;
            }
            30..=33 => {
                let isolation = ["log_end", "high_watermark", "committed"];
                let isolation = isolation[usize::try_from(self.recorder.rng.below(3)).unwrap_or(0)];
                let offset = self.start - 1 + self.recorder.rng.long(self.end - self.start + 3);
                let max = 1 + self.recorder.rng.long(2000);
                let op = json!({
                    "op": "read", "offset": offset, "max": max, "isolation": isolation,
                    "minOne": self.recorder.rng.one_in(2), "records": self.recorder.rng.one_in(3),
                });
                self.send(op)?;
            }
            34 | 35 => {
                let at = if self.recorder.rng.one_in(4) {
                    -1 - self.recorder.rng.long(4)
                } else {
                    self.recorder.now - 10_000 + self.recorder.rng.long(12_000)
                };
                self.send(json!({"op": "timestamp", "timestamp": at}))?;
            }
            36 => drop(self.send(json!({"op": "files"}))?),
            37 => self.sync_state()?,
            38 => {
                self.recorder.run_pending_deletions()?;
                self.send(json!({"op": "close"}))?;
                // Kafka fails to start if an existing index exceeds the current size limit (row 10).
                let filled = self.last_indexes()?;
                if self.kind == Kind::Damage && self.recorder.rng.one_in(2) {
                    self.damage_snapshot(false)?;
                }
                let all = 1 << 40;
                self.open(&config.clone(), true, all, filled)?;
            }
            39 => self.crash(&config.clone())?,
            40..=50 => self.produce()?,
            51..=56 => self.end_transaction()?,
            57 => self.follow_producer()?,
            58 => {
                let from = self.start + self.recorder.rng.long(self.end - self.start + 1);
                let to = from + self.recorder.rng.long(self.end - from + 2);
                self.send(json!({"op": "aborted", "from": from, "to": to}))?;
            }
            59 => drop(self.send(json!({"op": "snapshot"}))?),
            60 => {
                if self.recorder.rng.one_in(2) {
                    let op = json!({"op": "sleep", "ms": 1 + self.recorder.rng.long(700_000)});
                    self.send(op)?;
                }
                self.send(json!({"op": "expire"}))?;
                self.sync_state()?;
            }
            61 | 62 => self.verify()?,
            63 if self.kind == Kind::Damage => self.crash(&config.clone())?,
            _ => {}
        }
        Ok(())
    }

    fn appended(&mut self, answer: &Value) -> Result<(), String> {
        // A new epoch replaces those that Kafka keeps from a rejected append (row 61).
        if answer.get("error").is_some() {
            self.epoch += 1;
            self.send(json!({"op": "epoch", "epoch": self.epoch, "offset": self.end}))?;
        }
        // The response to a duplicate batch has the original offsets.
        if let Some(last) = answer["ok"]["last"].as_i64().filter(|l| *l >= self.end) {
            self.end = last + 1;
            self.ends.push(last + 1);
        }
        Ok(())
    }

    /// Inserts gaps of up to `far` offsets in total between a batch's records, as compaction does.
    fn sparse(&mut self, batch: &mut Value, far: i64) {
        let base = batch["baseOffset"].as_i64().unwrap_or(0);
        let count = batch["records"].as_array().map_or(0, Vec::len) as i64;
        // The cumulative gap at each record and at the end of the batch.
        let mut gaps: Vec<i64> = (0..=count).map(|_| self.recorder.rng.long(far - count)).collect();
        gaps.sort_unstable();
        let records = batch["records"].as_array_mut().into_iter().flatten();
        for (n, (record, gap)) in (0_i64..).zip(records.zip(&gaps)) {
            record["offset"] = json!(base + n + gap);
        }
        if self.recorder.rng.one_in(2) {
            batch["lastOffset"] = json!(base + count - 1 + gaps.last().copied().unwrap_or(0));
        }
    }

    /// Appends a producer's batch, which is occasionally invalid.
    fn produce(&mut self) -> Result<(), String> {
        let n = usize::try_from(self.recorder.rng.below(PRODUCERS as u64)).unwrap_or(0);
        let mut batch = self.records();
        let producer = self.producers[n].clone();
        let (mut epoch, mut sequence) = (producer.epoch, producer.sequence);
        match self.recorder.rng.below(40) {
            0..=2 => (epoch, sequence) = (epoch + 1, 0),
            3 => (epoch, sequence) = (epoch + 1, self.recorder.rng.long(3)),
            4 => epoch = (epoch - 1).max(0),
            5 | 6 => sequence = (sequence + 1 + self.recorder.rng.long(5)) % SEQUENCES,
            _ => {}
        }
        batch["producerId"] = json!(n + 1);
        batch["producerEpoch"] = json!(epoch);
        batch["baseSequence"] = json!(sequence);
        let transactional = producer.transactional != self.recorder.rng.one_in(40);
        if transactional {
            batch["transactional"] = json!(true);
        }
        if self.recorder.rng.one_in(8)
            && let Some(sent) = self.recorder.rng.pick(&producer.sent)
        {
            batch = sent.clone();
        }
        let mut op = json!({"op": "append", "epoch": self.epoch, "batch": batch});
        if let Some(guard) = producer.guard.filter(|_| !self.recorder.rng.one_in(20)) {
            op["guard"] = json!(guard);
        }
        if self.version_2 && transactional {
            op["transactionVersion"] = json!(2);
        }
        let answer = self.send(op)?;
        if answer["ok"]["last"].as_i64().is_some_and(|last| last >= self.end) {
            let count = batch["records"].as_array().map_or(0, Vec::len) as i64;
            let producer = &mut self.producers[n];
            producer.epoch = batch["producerEpoch"].as_i64().unwrap_or(epoch);
            producer.sequence = (batch["baseSequence"].as_i64().unwrap_or(0) + count) % SEQUENCES;
            producer.open |= transactional;
            producer.guard = None;
            producer.sent.push(batch);
            if producer.sent.len() > 7 {
                producer.sent.remove(0);
            }
        }
        self.appended(&answer)?;
        Ok(())
    }

    /// Begins the verification of a producer's next transaction.
    fn verify(&mut self) -> Result<(), String> {
        let n = usize::try_from(self.recorder.rng.below(PRODUCERS as u64)).unwrap_or(0);
        let producer = &self.producers[n];
        let (epoch, sequence) = (producer.epoch, producer.sequence);
        let epoch = if self.recorder.rng.one_in(10) { (epoch - 1).max(0) } else { epoch };
        let sequence =
            if self.recorder.rng.one_in(4) { sequence + self.recorder.rng.long(4) } else { sequence };
        let answer = self.send(json!({
            "op": "verify", "producerId": n + 1, "epoch": epoch, "sequence": sequence % SEQUENCES,
            "bumps": self.version_2,
        }))?;
        self.producers[n].guard = answer["ok"]["guard"].as_i64();
        Ok(())
    }

    /// Appends a transaction marker, occasionally with a stale producer or coordinator epoch.
    fn end_transaction(&mut self) -> Result<(), String> {
        let open: Vec<usize> = (0..PRODUCERS).filter(|n| self.producers[*n].open).collect();
        let n = match self.recorder.rng.pick(&open) {
            Some(n) => *n,
            // Occasionally write a marker without an open transaction.
            None if self.recorder.rng.one_in(3) => 0,
            None => return Ok(()),
        };
        let producer = self.producers[n].clone();
        let kind = if self.recorder.rng.one_in(2) { "commit" } else { "abort" };
        let version = match self.recorder.rng.below(12) {
            0 => 1,
            1 => 2,
            _ if self.version_2 => 2,
            _ => 0,
        };
        let mut epoch = producer.epoch + i64::from(version == 2);
        let mut coordinator = producer.coordinator_epoch;
        match self.recorder.rng.below(24) {
            0 => epoch -= 1,
            1 => epoch += 1,
            2 => coordinator -= 1,
            3 | 4 => coordinator += 1,
            _ => {}
        }
        let marker = json!({
            "kind": kind, "producerId": n + 1, "producerEpoch": epoch.max(0), "timestamp": self.recorder.now,
            "coordinatorEpoch": coordinator,
        });
        let answer = self.send(json!({
            "op": "append", "epoch": self.epoch, "origin": "coordinator", "marker": marker,
            "transactionVersion": version,
        }))?;
        if answer.get("ok").is_some() {
            let producer = &mut self.producers[n];
            producer.open = false;
            producer.coordinator_epoch = coordinator;
            if epoch.max(0) != producer.epoch {
                (producer.epoch, producer.sequence) = (epoch.max(0), 0);
            }
        }
        self.appended(&answer)?;
        Ok(())
    }

    /// Appends several batches and markers at once, as a follower does after a fetch. The last ones may have
    /// an epoch that the follower does not know yet, in which case it drops them.
    fn follow_set(&mut self) -> Result<(), String> {
        let (mut next, mut epoch) = (self.end, self.epoch);
        let mut bytes = Vec::new();
        for _ in 0..2 + self.recorder.rng.below(3) {
            if self.recorder.rng.one_in(8) {
                epoch += 1;
            }
            let (kind, mut given) = if self.kind == Kind::Plain || self.recorder.rng.one_in(2) {
                ("build", self.records())
            } else {
                self.replicated_batch(next)
            };
            let kind = if kind == "batch" { "build" } else { kind };
            given["op"] = json!(kind);
            given["codec"] = json!("none");
            given["leaderEpoch"] = json!(epoch);
            given[if kind == "build" { "baseOffset" } else { "offset" }] = json!(next);
            next += given["records"].as_array().map_or(1, Vec::len) as i64;
            if self.recorder.rng.one_in(6) {
                next += self.recorder.rng.long(20);
            }
            let is_abort = given["kind"] == "abort";
            let built = self.send(given)?;
            let built = built["ok"]["bytes"].as_str().map_or(Value::Null, Value::from);
            bytes.extend(decode_base64(&built).map_err(|e| e.message)?);
            // Kafka would index the start of a later transaction (row 59).
            if is_abort {
                break;
            }
        }
        let known = self.epoch + self.recorder.rng.long(2);
        let answer = self.send(json!({"op": "follow", "epoch": known, "bytes": base64(&bytes)}))?;
        if answer["ok"]["last"].as_i64().is_some_and(|last| last >= self.end) {
            self.epoch = epoch.min(known);
        }
        self.appended(&answer)?;
        self.sync_state()
    }

    /// Describes a producer's replicated batch, or a marker for its open transaction. Returns the field name
    /// (`batch` or `marker`) and its value.
    fn replicated_batch(&mut self, offset: i64) -> (&'static str, Value) {
        let n = usize::try_from(self.recorder.rng.below(PRODUCERS as u64)).unwrap_or(0);
        let producer = self.producers[n].clone();
        if producer.open && self.recorder.rng.one_in(2) {
            let kind = if self.recorder.rng.one_in(2) { "commit" } else { "abort" };
            self.producers[n].open = false;
            let marker = json!({
                "kind": kind, "producerId": n + 1, "producerEpoch": producer.epoch, "timestamp": self.recorder.now,
                "coordinatorEpoch": producer.coordinator_epoch, "offset": offset, "leaderEpoch": self.epoch,
            });
            return ("marker", marker);
        }
        let mut batch = self.records();
        batch["producerId"] = json!(n + 1);
        batch["producerEpoch"] = json!(producer.epoch);
        batch["baseSequence"] = json!(producer.sequence);
        batch["transactional"] = json!(producer.transactional);
        batch["baseOffset"] = json!(offset);
        batch["leaderEpoch"] = json!(self.epoch);
        let count = batch["records"].as_array().map_or(0, Vec::len) as i64;
        self.producers[n].sequence = (producer.sequence + count) % SEQUENCES;
        self.producers[n].open = producer.transactional;
        ("batch", batch)
    }

    /// Appends a producer's batch or marker as a follower.
    fn follow_producer(&mut self) -> Result<(), String> {
        let (what, given) = self.replicated_batch(self.end);
        let answer = self.send(json!({"op": "follow", "epoch": self.epoch, what: given}))?;
        self.appended(&answer)?;
        self.sync_state()
    }

    /// Simulates a crash, possibly damages files, and reopens the log.
    fn crash(&mut self, config: &Value) -> Result<(), String> {
        let (batch, tail) = (self.random_batch()?, self.tail()?);
        self.recorder.run_pending_deletions()?;
        self.send(json!({"op": "abandon"}))?;
        let mut point = if self.recorder.rng.one_in(2) { 0 } else { self.flushed.min(self.end) };
        if self.kind == Kind::Damage {
            // Neither side checks data below the recovery point.
            point = 0;
            // Apply one fault at a time, because Kafka may fail to start after two.
            if self.recorder.rng.one_in(12) {
                self.overflow_offsets(&tail)?;
            } else if !self.recorder.rng.one_in(3) {
                self.damage(batch)?;
            }
        }
        // Recovery may index every batch, and Kafka fails to start if the index is too small (row 10).
        self.open(config, false, point, INDEX_ROOM)
    }

    /// Returns the size of the larger index in a closed log's last segment.
    fn last_indexes(&mut self) -> Result<u64, String> {
        let listed = self.send(json!({"op": "files"}))?;
        let files = listed["ok"].as_array().into_iter().flatten();
        let of = |file: &Value| {
            let name = file["file"].as_str()?;
            let (base, kind) = name.split_once('.')?;
            let index = ["index", "timeindex"].contains(&kind);
            Some((base.to_owned(), file["size"].as_u64()?)).filter(|_| index)
        };
        Ok(files.filter_map(of).max_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1))).map_or(0, |(_, size)| size))
    }

    /// Returns the segment, position and size of a random batch.
    fn random_batch(&mut self) -> Result<Option<(i64, i64, i64)>, String> {
        if self.kind != Kind::Damage || self.end == self.start {
            return Ok(None);
        }
        let offset = self.start + self.recorder.rng.long(self.end - self.start);
        let answer = self.send(json!({"op": "read", "offset": offset, "max": 1, "records": true}))?;
        let number = |of: &str| answer.pointer(of).and_then(Value::as_i64);
        let size = number("/ok/batches/0/size");
        Ok(number("/ok/segment").zip(number("/ok/position")).zip(size).map(|((s, p), n)| (s, p, n)))
    }

    /// Returns the position, base offset and last offset of each batch in the last segment. Returns nothing
    /// if the segment has trailing bytes (row 33) or starts with a gap (row 34).
    fn tail(&mut self) -> Result<Vec<(i64, i64, i64)>, String> {
        if self.kind != Kind::Damage {
            return Ok(Vec::new());
        }
        // An append may have rolled since.
        self.sync_state()?;
        let base = self.segments.last().copied().unwrap_or(0);
        if self.end == base || base < self.start {
            return Ok(Vec::new());
        }
        let answer = self.send(json!({"op": "read", "offset": base, "max": 1 << 20, "records": true}))?;
        let listed = self.send(json!({"op": "files"}))?;
        let name = format!("{base:020}.log");
        let mut files = listed["ok"].as_array().into_iter().flatten();
        let exact = files.any(|file| file["file"] == json!(name) && file["size"] == answer["ok"]["bytes"]);
        if !exact || answer.pointer("/ok/batches/0/baseOffset") != Some(&json!(base)) {
            return Ok(Vec::new());
        }
        let number = |batch: &Value, name: &str| batch[name].as_i64();
        let batches = answer["ok"]["batches"].as_array().into_iter().flatten();
        let place = |batch| {
            let base = number(batch, "baseOffset")?;
            Some((number(batch, "position")?, base, number(batch, "lastOffset")?))
        };
        Ok(batches.filter_map(place).collect())
    }

    /// Raises the offsets of the last batches until the segment must be split. Kafka wrote such segments
    /// before 1.1 (KAFKA-6264). Checksums stay valid, because they do not cover the base offset.
    ///
    /// Changes at least two batches, because kseg treats a single outlier as corruption (row 11).
    fn overflow_offsets(&mut self, tail: &[(i64, i64, i64)]) -> Result<(), String> {
        let Some(file) = self.segments.last().map(|base| format!("{base:020}.log")) else { return Ok(()) };
        let Some(choices) = tail.len().checked_sub(1) else { return Ok(()) };
        let first = usize::try_from(self.recorder.rng.below(choices as u64)).unwrap_or(0);
        let by = i64::from(i32::MAX) + 1 + self.recorder.rng.long(1 << 31);
        for (position, base, last) in tail.get(first..).filter(|far| far.len() > 1).into_iter().flatten() {
            let bytes = base64(&(base + by).to_be_bytes());
            self.send_damage(json!({"file": file, "at": position, "bytes": bytes}))?;
            self.ends.retain(|end| end != base && *end != last + 1);
            self.ends.push(last + 1 + by);
        }
        Ok(())
    }

    fn random_segment(&mut self) -> i64 {
        self.recorder.rng.pick(&self.segments).copied().unwrap_or(0)
    }

    /// Damages a random file, as a crash or a faulty disk would.
    fn damage(&mut self, batch: Option<(i64, i64, i64)>) -> Result<(), String> {
        let (any, last) = (self.random_segment(), self.segments.last().copied().unwrap_or(0));
        let garbage = base64(&self.recorder.rng.below(1 << 40).to_be_bytes());
        let op = match self.recorder.rng.below(14) {
            0 | 1 => json!({"file": format!("{last:020}.log"), "grow": 1 + self.recorder.rng.long(300)}),
            2..=5 => {
                let Some((segment, position, size)) = batch else { return Ok(()) };
                let file = format!("{segment:020}.log");
                if self.recorder.rng.one_in(3) {
                    json!({"file": file, "length": position + self.recorder.rng.long(size)})
                } else {
                    // Damage the checksum or the bytes it covers, but not the base offset (row 11).
                    let at = position + 17 + self.recorder.rng.long(size - 17);
                    let byte = [u8::try_from(self.recorder.rng.below(256)).unwrap_or(0)];
                    json!({"file": file, "at": at, "bytes": base64(&byte)})
                }
            }
            6 => {
                json!({"file": format!("{any:020}.index"), "at": self.recorder.rng.long(32), "bytes": garbage})
            }
            7 => {
                json!({"file": format!("{any:020}.timeindex"), "at": self.recorder.rng.long(48), "bytes": garbage})
            }
            8 => json!({"file": format!("{any:020}.index"), "length": self.recorder.rng.long(40)}),
            9 => json!({"file": format!("{any:020}.timeindex"), "length": self.recorder.rng.long(40)}),
            10 => {
                // A leftover temporary file.
                let kinds =
                    ["log.cleaned", "index.cleaned", "timeindex.cleaned", "log.deleted", "snapshot.tmp"];
                let kind = self.recorder.rng.pick(&kinds).copied().unwrap_or_default();
                let grow = self.recorder.rng.long(100);
                self.send(json!({"op": "damage", "file": format!("{any:020}.{kind}"), "grow": grow}))?;
                return Ok(());
            }
            _ => return self.damage_snapshot(true),
        };
        self.send_damage(op)
    }

    /// Corrupts a snapshot, or removes it after a crash (row 63). Recorded scenarios cover the loss of an `.index` (row 30) and
    /// of the epochs (row 62).
    fn damage_snapshot(&mut self, has_crashed: bool) -> Result<(), String> {
        let listed = self.send(json!({"op": "files"}))?;
        let names = listed["ok"].as_array().into_iter().flatten().filter_map(|f| f["file"].as_str());
        let there: Vec<String> =
            names.filter(|name| name.ends_with(".snapshot")).map(str::to_owned).collect();
        let Some(file) = self.recorder.rng.pick(&there).cloned() else { return Ok(()) };
        let op = if !has_crashed || self.recorder.rng.one_in(2) {
            let byte = [u8::try_from(self.recorder.rng.below(256)).unwrap_or(0)];
            json!({"file": file, "at": self.recorder.rng.long(60), "bytes": base64(&byte)})
        } else {
            json!({"file": file, "remove": true})
        };
        self.send_damage(op)
    }

    fn send_damage(&mut self, mut op: Value) -> Result<(), String> {
        op["op"] = Value::from("damage");
        op["existing"] = Value::from(true);
        self.send(op)?;
        Ok(())
    }
}
