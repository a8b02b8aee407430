//! One source, the other clients of its partition, and a committed consumer that remembers what it has seen.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{fmt, mem};

use fastrand::Rng;
use kseg_store::{Record, Store};
use serde_json::{Value, json};

use super::super::process::{Forwarder, LIMIT, poll};
use super::markers::Partition;
use super::{Oracle, request, text};
use crate::Outcome;
use crate::replay::{base64, decode_base64};

/// The part of the message with which a partition stops for lack of evidence.
const UNDECIDED: &str = "no longer shows whether it has committed";

/// What the histories have exercised.
#[derive(Default)]
pub(super) struct Tally {
    records: u64,
    skipped_markers: usize,
    repairs: usize,
    undecided: usize,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { records, skipped_markers, repairs, undecided } = self;
        write!(
            f,
            "{records} records, {skipped_markers} skipped markers, {repairs} repairs, {undecided} stops for lack of a marker"
        )
    }
}

/// The state of the other transactional producer.
#[derive(Clone, Copy, PartialEq)]
enum Other {
    /// It must start, which aborts the transaction of its last instance.
    Stopped,
    Idle,
    Open,
}

pub(super) struct History {
    /// The name of the topic and of the source.
    name: String,
    random: Rng,
    kseg: PathBuf,
    address: String,
    store: Store,
    forwarder: Forwarder,
    other: Other,
    is_compacted: bool,
    /// The number of the source's records. Each has its number as its key.
    count: u64,

    /// The numbers by their offset in the cluster: those that the committed consumer has seen, and all others too.
    seen: BTreeMap<u64, u64>,
    logged: BTreeMap<u64, u64>,
    /// The end offset after the consumer's last read.
    observed_end: u64,
    /// The offsets that were deleted before the consumer could see them, and the numbers whose keys were erased.
    deleted: BTreeSet<u64>,
    erased: BTreeSet<u64>,

    skipped_markers: usize,
    /// Whether the progress has lost a marker, and whether the partition can have lost the one that shows its outcome.
    has_hanging_progress: bool,
    has_deleted: bool,
    /// The end offset before the records of the last transaction.
    end_before: u64,
}

impl History {
    pub(super) fn new(
        seed: u64,
        kseg: &Path,
        folder: &Path,
        port: u16,
        java: &mut Oracle,
    ) -> Result<History, String> {
        let mut random = Rng::with_seed(seed);
        let name = format!("seed-{seed}");
        let path = folder.join(&name);

        let is_compacted = random.bool();
        let config = json!({
            "cleanup.policy": if is_compacted { "compact,delete" } else { "delete" },
            "retention.ms": -1,
            "segment.ms": 100,
            "delete.retention.ms": 100,
            "min.cleanable.dirty.ratio": 0,
        });
        request(java, json!({"op": "createTopic", "topic": name, "config": config}))?;

        let mut history = History {
            forwarder: Forwarder::new(&path, &name),
            store: Store::open(&path).map_err(text)?,
            name,
            random,
            kseg: kseg.to_owned(),
            address: format!("127.0.0.1:{port}"),
            other: Other::Stopped,
            is_compacted,
            count: 0,
            seen: BTreeMap::new(),
            logged: BTreeMap::new(),
            observed_end: 0,
            deleted: BTreeSet::new(),
            erased: BTreeSet::new(),
            skipped_markers: 0,
            has_hanging_progress: false,
            has_deleted: false,
            end_before: 0,
        };
        history.append()?;
        Ok(history)
    }

    /// Takes one random action.
    pub(super) fn act(&mut self, java: &mut Oracle) -> Outcome {
        // The seed must select the same actions, whatever each finds in the cluster.
        let choice = self.random.u64(..);
        match self.random.u8(..20) {
            0..4 => self.append(),
            4..9 => self.follow(),
            9 => {
                self.forwarder.kill();
                Ok(())
            }
            10..14 => self.use_other_producer(choice, java),
            14..17 => self.delete_records(choice, java),
            17 => self.apply_retention(java),
            _ if self.is_compacted => self.erase_keys(choice, java),
            _ => self.observe(java),
        }
    }

    /// Appends records, some of which are large enough to fill several batches.
    fn append(&mut self) -> Outcome {
        let numbers = self.count..self.count + self.random.u64(1..40);
        let padding = [0, 2000][self.random.usize(..2)];
        self.count = numbers.end;

        let records = numbers.map(|number| Record::new(" ".repeat(padding)).key(number.to_string()));
        let partition = self.store.topic(&self.name).and_then(|topic| topic.partition(0)).map_err(text)?;
        partition.append_all(records).and_then(|ack| ack.wait()).map(drop).map_err(text)
    }

    fn follow(&mut self) -> Outcome {
        if self.forwarder.is_started() {
            return Ok(());
        }
        self.forwarder.start(&self.kseg, &self.address, &["--follow"])
    }

    fn use_other_producer(&mut self, choice: u64, java: &mut Oracle) -> Outcome {
        let name = format!("other-{}", self.name);
        if self.other == Other::Open {
            self.other = Other::Idle;
            let end = ["commit", "abort"][choice as usize % 2];
            return request(java, json!({"op": end, "name": name})).map(drop);
        }

        self.start_other_producer(java)?;
        self.other = Other::Open;
        let records = vec![json!({"key": base64(b"other"), "value": ""}); 1 + choice as usize % 3];
        request(java, json!({"op": "begin", "name": name}))?;
        request(java, json!({"op": "send", "name": name, "topic": self.name, "records": records})).map(drop)
    }

    fn start_other_producer(&mut self, java: &mut Oracle) -> Outcome {
        if self.other != Other::Stopped {
            return Ok(());
        }

        self.other = Other::Idle;
        let name = format!("other-{}", self.name);
        let config = json!({"transactional.id": name, "transaction.timeout.ms": 900_000, "linger.ms": 1000});
        request(java, json!({"op": "producer", "name": name, "config": config})).map(drop)
    }

    fn offset(&self, at: &str, java: &mut Oracle) -> Result<u64, String> {
        let answer = request(java, json!({"op": "offset", "topic": self.name, "at": at}))?;
        answer["offset"].as_u64().ok_or_else(|| format!("no offset: {answer}"))
    }

    /// Returns the offset and the key of each record with a value.
    fn consume(&self, isolation: &str, java: &mut Oracle) -> Result<Vec<(u64, String)>, String> {
        // A consumer does not reach the last stable offset if compaction has removed the batches before it.
        let fetch = json!({"op": "fetch", "topic": self.name, "isolation": isolation, "idleMs": 5000});
        let records = request(java, fetch)?;

        let mut keys = Vec::new();
        for record in records.as_array().into_iter().flatten().filter(|record| !record["value"].is_null()) {
            let key = decode_base64(&record["key"]).map_err(|error| error.message)?;
            keys.push((
                record["offset"].as_u64().expect("a record has an offset"),
                String::from_utf8(key).map_err(text)?,
            ));
        }
        Ok(keys)
    }

    /// Lets the consumer read all that it can. Every removal follows this.
    fn observe(&mut self, java: &mut Oracle) -> Outcome {
        let numbered = |(offset, key): (u64, String)| Some((offset, key.parse().ok()?));
        let committed = self.consume("read_committed", java)?;
        self.seen.extend(committed.into_iter().filter_map(numbered));
        self.observed_end = self.offset("latest", java)?;

        let all = self.consume("read_uncommitted", java)?;
        self.logged.extend(all.into_iter().filter_map(numbered));
        Ok(())
    }

    /// Notes that the consumer will never see those of the offsets below `end` that it has not reached.
    fn note_deletion(&mut self, end: u64) {
        let reached = self.seen.last_key_value().map_or(0, |(offset, _)| offset + 1);
        self.deleted.extend(reached..end);
        self.has_deleted = true;
    }

    /// Moves the log start close to the end, where the open transactions are.
    fn delete_records(&mut self, choice: u64, java: &mut Oracle) -> Outcome {
        self.observe(java)?;
        let distance = [0, 1, 2, 3, 5, 10, 20, 40][choice as usize % 8];
        let offset = self.observed_end.saturating_sub(distance).max(self.offset("earliest", java)?);

        self.note_deletion(offset);
        request(java, json!({"op": "deleteRecords", "topic": self.name, "offset": offset})).map(drop)
    }

    /// Lets retention empty the partition. The consumer could not keep up with a running forwarder.
    fn apply_retention(&mut self, java: &mut Oracle) -> Outcome {
        self.forwarder.kill();
        self.observe(java)?;

        self.set_retention("1", java)?;
        let is_empty =
            poll(Instant::now() + LIMIT, || Ok(self.offset("earliest", java)? >= self.observed_end))?;
        if !is_empty {
            return Err("retention does not delete the records".to_owned());
        }
        self.set_retention("-1", java)?;

        self.note_deletion(self.offset("latest", java)?);
        Ok(())
    }

    fn set_retention(&self, ms: &str, java: &mut Oracle) -> Outcome {
        request(java, json!({"op": "setConfig", "topic": self.name, "config": {"retention.ms": ms}}))?;
        let is_applied = poll(Instant::now() + LIMIT, || {
            let config = request(java, json!({"op": "describeConfig", "topic": self.name}))?;
            Ok(config["retention.ms"]["value"] == ms)
        })?;
        if is_applied { Ok(()) } else { Err("the broker does not apply the setting".to_owned()) }
    }

    /// Deletes the keys of the last records. A later record lets the cleaner reach the tombstones.
    fn erase_keys(&mut self, choice: u64, java: &mut Oracle) -> Outcome {
        self.observe(java)?;
        let count = [1, 2, 50][choice as usize % 3];
        let numbers = BTreeSet::from_iter(self.logged.values().rev().take(count).copied());

        let tombstones = numbers.iter().map(|number| json!({"key": base64(number.to_string().as_bytes())}));
        self.send_plain(tombstones.collect(), java)?;
        self.erased.extend(numbers);

        sleep(Duration::from_millis(150));
        self.send_plain(vec![json!({"key": base64(b"filler"), "value": ""})], java)
    }

    fn send_plain(&self, records: Vec<Value>, java: &mut Oracle) -> Outcome {
        request(java, json!({"op": "send", "name": "plain", "topic": self.name, "records": records}))
            .map(drop)
    }

    /// Gives the forwarder records that the consumer does not read before the restart.
    pub(super) fn start_last_transaction(&mut self, java: &mut Oracle) -> Outcome {
        self.end_before = self.offset("latest", java)?;
        self.append()?;
        self.follow()
    }

    /// Kills the forwarder once it has sent something, unless it is waiting, and lets the coordinator end its transaction.
    pub(super) fn interrupt(&mut self, java: &mut Oracle) -> Outcome {
        poll(Instant::now() + Duration::from_secs(1), || Ok(self.offset("latest", java)? > self.end_before))?;
        self.forwarder.kill();

        let config = json!({"transactional.id": format!("kseg-forward-{}", self.name)});
        request(java, json!({"op": "producer", "name": "fence", "config": config}))?;
        request(java, json!({"op": "closeProducer", "name": "fence"}))?;
        // The client ends with the broker.
        self.other = Other::Stopped;
        Ok(())
    }

    /// Removes the forwarder's last marker from the records, from the progress or from both.
    pub(super) fn skip_markers(&mut self, data: &Path) -> Outcome {
        let (in_records, in_progress) = [(true, false), (false, true), (true, true)][self.random.usize(..3)];
        let records = Partition::read(&data.join(format!("{}-0", self.name)))?;
        let progress = Partition::read(&data.join(format!("kseg-forward-progress-{}-0", self.name)))?;
        let Some((own_id, _)) = progress.as_ref().and_then(Partition::last_transaction) else {
            return Ok(());
        };

        // The consumer cannot have seen a transaction that has no marker.
        let last = records.as_ref().and_then(Partition::last_transaction);
        let is_unseen = last.is_some_and(|(id, start)| id == own_id && start >= self.observed_end);
        if let (Some(records), true) = (records, in_records && is_unseen) {
            records.remove_marker()?;
            self.skipped_markers += 1;
        }
        if let (Some(progress), true) = (progress, in_progress) {
            progress.remove_marker()?;
            self.skipped_markers += 1;
            self.has_hanging_progress = true;
        }
        Ok(())
    }

    /// Starts the forwarder after a restart of the broker, unless other clients are to come first.
    pub(super) fn resume(&mut self) -> Outcome {
        if self.random.u8(..3) > 0 { self.follow() } else { Ok(()) }
    }

    /// Ends the other producer's transaction, and starts a forwarder that must finish.
    pub(super) fn start_last_run(&mut self, java: &mut Oracle) -> Outcome {
        if mem::replace(&mut self.other, Other::Stopped) != Other::Idle {
            self.start_other_producer(java)?;
        }

        self.forwarder.kill();
        self.forwarder.start(&self.kseg, &self.address, &[])
    }

    pub(super) fn check(&mut self, java: &mut Oracle) -> Outcome {
        let finished = self.forwarder.finish(Instant::now() + LIMIT);
        self.send_plain(vec![json!({"key": base64(b"end"), "value": ""})], java)?;
        self.observe(java)?;

        let numbers = Vec::from_iter(self.seen.values().copied());
        if let Some(pair) = numbers.windows(2).find(|pair| pair[0] >= pair[1]) {
            return Err(format!("the consumer got the record {} after {}", pair[1], pair[0]));
        }

        let may_lack_marker = self.has_hanging_progress && (self.has_deleted || self.is_compacted);
        let is_undecided = finished.is_err() && may_lack_marker && self.is_undecided();
        let expected = if is_undecided { numbers.last().map_or(0, |last| last + 1) } else { self.count };
        if !is_undecided {
            finished?;
        }

        let last_copies = BTreeMap::from_iter(self.logged.iter().map(|(offset, number)| (number, offset)));
        let is_removed = |number: &u64| {
            self.erased.contains(number)
                || last_copies.get(number).is_some_and(|offset| self.deleted.contains(offset))
        };
        if let Some(number) =
            (0..expected).find(|number| numbers.binary_search(number).is_err() && !is_removed(number))
        {
            return Err(format!("the consumer did not get the record {number}"));
        }

        let sees_end = self.consume("read_committed", java)?.last().is_some_and(|(_, key)| key == "end");
        if sees_end { Ok(()) } else { Err("a transaction is still open".to_owned()) }
    }

    fn is_undecided(&self) -> bool {
        self.forwarder.messages().contains(UNDECIDED)
    }

    pub(super) fn count(&self, tally: &mut Tally) {
        tally.records += self.count;
        tally.skipped_markers += self.skipped_markers;
        tally.repairs +=
            self.forwarder.messages().matches("a transaction that the cluster has left open").count();
        tally.undecided += usize::from(self.is_undecided());
    }

    pub(super) fn report(&self, problem: &str) -> String {
        self.forwarder.report(problem)
    }
}
