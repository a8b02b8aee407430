//! A real node with two log directories, and a broker that starts on copies of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::Oracle;
use super::broker::{Broker, request};
use super::broker_config::wait_until;
use crate::replay::base64;
use crate::{Outcome, shell};

pub(super) const LOG_DIRS: [&str; 2] = ["disk-a", "disk-b"];
pub(super) const METADATA_DIR: &str = "disk-meta";

/// Each topic and its number of partitions. The broker creates the internal topics.
const TOPICS: [(&str, usize); 5] =
    [("orders", 3), ("payments", 2), ("users", 1), ("__consumer_offsets", 1), ("__transaction_state", 1)];

/// The records per round in each partition of the first three topics.
///
/// The counts differ, because nothing but its offsets ties a segment to its partition.
const BATCH_RECORDS: [&[usize]; 3] = [&[5, 6, 7], &[9, 10], &[8]];

/// Settings for several metadata segments and snapshots, current checkpoints, and a fast start and stop.
const PROPERTIES: &str = "\
auto.create.topics.enable=false
metadata.log.segment.ms=2000
metadata.log.max.record.bytes.between.snapshots=3000
internal.metadata.delete.delay.millis=0
replica.high.watermark.checkpoint.interval.ms=200
log.flush.offset.checkpoint.interval.ms=200
log.flush.start.offset.checkpoint.interval.ms=200
log.initial.task.delay.ms=0
log.segment.delete.delay.ms=0
log.cleaner.backoff.ms=500
log.cleaner.dedupe.buffer.size=2097152
broker.heartbeat.interval.ms=200
broker.session.timeout.ms=2000
controller.quorum.election.timeout.ms=200
";

/// The partitions with records that a broker does not serve.
pub(super) type Lost = BTreeSet<String>;

pub(super) struct Node {
    /// Contains the healthy node in `running`, and copies of it in `killed` and `stopped`.
    pub(super) folder: PathBuf,
    port: u16,
    /// The JVM that runs the broker and its clients. It is reused until a broker fails.
    jvm: Option<Oracle>,
    /// Fetch requests, and the records that each must return.
    expected: Vec<(Value, Vec<Value>)>,
}

impl Node {
    /// Creates the node. `inspect` receives its directory while it runs, after a kill and after a clean shutdown.
    ///
    /// A `dynamic` node has a dynamic quorum and a separate metadata directory, and has deleted the start of its
    /// metadata log, which takes a minute. Otherwise the quorum is static, and the whole metadata log is in the first
    /// log directory.
    pub(super) fn create(
        folder: &Path,
        dynamic: bool,
        inspect: &mut dyn FnMut(&Path),
    ) -> Result<Node, String> {
        let root = folder.join("running");
        let [a, b] = LOG_DIRS.map(|dir| root.join(dir).display().to_string());
        let layout = if dynamic {
            let dir = root.join(METADATA_DIR);
            format!(
                "controller.quorum.voters=\nmetadata.max.retention.ms=1\nmetadata.log.dir={}",
                dir.display()
            )
        } else {
            format!("metadata.log.dir={a}")
        };
        fs::create_dir_all(&root)
            .and_then(|()| {
                fs::write(root.join("extra.properties"), format!("{PROPERTIES}log.dirs={a},{b}\n{layout}\n"))
            })
            .map_err(|e| format!("{}: {e}", root.display()))?;
        let port = Broker::new(&root)?.port;
        let mut node = Node { folder: folder.to_owned(), port, jvm: None, expected: Vec::new() };
        node.start(&root)?;
        node.produce(&mut || inspect(&root))?;
        node.record_expected()?;
        let metadata = root.join(if dynamic { METADATA_DIR } else { LOG_DIRS[0] });
        wait_until("compaction and a metadata snapshot", || {
            let snapshot = has_snapshot(&metadata.join("__cluster_metadata-0"))?;
            let cleaned = |dir| shell::text(&root.join(dir).join("cleaner-offset-checkpoint"));
            Ok(snapshot && LOG_DIRS.into_iter().flat_map(cleaned).any(|text| text.contains("users")))
        })?;
        let first_segment = root.join(METADATA_DIR).join("__cluster_metadata-0/00000000000000000000.log");
        wait_until("the deletion of a metadata segment", || Ok(!first_segment.exists()))?;
        inspect(&root);
        node.jvm = None;
        copy(&root, &folder.join("killed"))?;
        inspect(&folder.join("killed"));
        if let (_, Some(reason)) = node.serve(&root)? {
            return Err(format!("the broker fails on the healthy node {}: {reason}", root.display()));
        }
        node.jvm.as_ref().ok_or("the healthy broker did not shut down")?;
        copy(&root, &folder.join("stopped"))?;
        inspect(&folder.join("stopped"));
        Ok(node)
    }

    fn ask(&mut self, op: Value) -> Result<Value, String> {
        request(self.jvm.as_mut().ok_or("the JVM is not running")?, op)
    }

    fn start(&mut self, root: &Path) -> Outcome {
        if self.jvm.is_none() {
            let (address, log) = (format!("127.0.0.1:{}", self.port), self.folder.join("broker.log"));
            self.jvm = Some(Oracle::start(&["host", &address, &log.to_string_lossy()])?);
        }
        self.ask(json!({"op": "startBroker", "properties": root.join("server.properties")})).map(drop)
    }

    /// Writes plain, transactional and compacted topics of several segments. Calls `pause` between the rounds.
    fn produce(&mut self, pause: &mut dyn FnMut()) -> Outcome {
        for (topic, partitions) in &TOPICS[..3] {
            let policy = if *topic == "users" { "compact" } else { "delete" };
            let config = json!({
                "internal.segment.bytes": 4096, "index.interval.bytes": 512, "cleanup.policy": policy,
                "min.cleanable.dirty.ratio": 0.01,
            });
            self.ask(
                json!({"op": "createTopic", "topic": topic, "partitions": partitions, "config": config}),
            )?;
        }
        let transactional =
            json!({"op": "producer", "name": "payments", "config": {"transactional.id": "till"}});
        self.ask(transactional.clone())?;
        self.ask(json!({"op": "producer", "name": "orders"}))?;
        self.ask(json!({"op": "producer", "name": "users"}))?;
        for round in 0..10 {
            self.ask(json!({"op": "begin", "name": "payments"}))?;
            for ((topic, _), counts) in TOPICS.into_iter().zip(BATCH_RECORDS) {
                let record = |(n, partition): (usize, usize)| {
                    let key = (topic == "users").then(|| base64(format!("{}", round * 3 + n).as_bytes()));
                    let value = base64(format!("{:200}", format!("{topic} {round} {n}")).as_bytes());
                    json!({"partition": partition, "key": key, "value": value})
                };
                let partitions =
                    counts.iter().enumerate().flat_map(|(partition, &count)| vec![partition; count]);
                let records: Value = partitions.enumerate().map(record).collect();
                self.ask(json!({"op": "send", "name": topic, "topic": topic, "records": records}))?;
            }
            self.ask(json!({"op": if round % 3 == 1 { "abort" } else { "commit" }, "name": "payments"}))?;
            pause();
        }
        // Initializing a producer waits until the coordinator has completed the transaction of its predecessor.
        self.ask(transactional)?;
        self.ask(json!({"op": "deleteRecords", "topic": "orders", "partition": 2, "offset": 20}))?;
        self.ask(json!({"op": "groupOffsets", "group": "billing", "topic": "orders", "offset": 7})).map(drop)
    }

    fn record_expected(&mut self) -> Outcome {
        for (topic, partition) in TOPICS.into_iter().flat_map(|(topic, n)| (0..n).map(move |p| (topic, p))) {
            for isolation in &["read_uncommitted", "read_committed"][..1 + usize::from(topic == "payments")] {
                let fetch =
                    json!({"op": "fetch", "topic": topic, "partition": partition, "isolation": isolation});
                // Compaction may remove all but the last record of a key.
                let identity = |r: &Value| r[if r["key"].is_null() { "offset" } else { "key" }].to_string();
                let last: BTreeMap<_, _> =
                    self.fetch(&fetch)?.into_iter().map(|r| (identity(&r), r)).collect();
                if last.is_empty() {
                    return Err(format!("the healthy broker has no records in {topic}-{partition}"));
                }
                self.expected.push((fetch, last.into_values().collect()));
            }
        }
        Ok(())
    }

    fn fetch(&mut self, fetch: &Value) -> Result<Vec<Value>, String> {
        serde_json::from_value(self.ask(fetch.clone())?).map_err(|e| format!("{fetch}: {e}"))
    }

    /// Starts the broker on `root` and reads every partition. Returns the loss and, if there is one, Kafka's reason.
    /// A broker that does not start loses every partition.
    pub(super) fn serve(&mut self, root: &Path) -> Result<(Lost, Option<String>), String> {
        let log = self.folder.join("broker.log");
        fs::write(&log, "").map_err(|e| format!("{}: {e}", log.display()))?;
        let (mut lost, mut error) = (Lost::new(), self.start(root).err());
        let started = error.is_none();
        for (mut fetch, records) in self.expected.clone() {
            // An offline partition costs a full timeout, so only the first one gets a long one.
            fetch["timeoutMs"] = if error.is_some() { 1_000 } else { 15_000 }.into();
            let served = if started { self.fetch(&fetch) } else { Ok(Vec::new()) };
            if !served.as_ref().is_ok_and(|served| records.iter().all(|record| served.contains(record))) {
                lost.insert(format!(
                    "{}-{}",
                    fetch["topic"].as_str().unwrap_or_default(),
                    fetch["partition"]
                ));
            }
            error = error.or(served.err());
        }
        let text = shell::text(&log)?;
        if error.is_some() || self.ask(json!({"op": "stopBroker"})).is_err() {
            self.jvm = None;
        }
        let loud = |line: &&str| {
            [" ERROR ", " WARN ", "Exception: "].iter().any(|word| line.contains(word))
                && !["NetworkClient", "clientId=", "controller activation. (", "leader-epoch-checkpoint"]
                    .iter()
                    .any(|word| line.contains(word))
        };
        let reason = (!lost.is_empty()).then(|| {
            let lines: String =
                text.lines().filter(loud).take(6).map(|l| format!("\n      {l:.400}")).collect();
            format!("{}{lines}", error.as_deref().unwrap_or("records are missing"))
        });
        Ok((lost, reason))
    }
}

/// Replaces `to` with a copy of the node in `from`, whose `server.properties` refers to the copy.
pub(super) fn copy(from: &Path, to: &Path) -> Outcome {
    shell::output(shell::command("rm").arg("-rf").arg(to))?;
    shell::output(shell::command("cp").arg("-a").arg(from).arg(to))?;
    let file = to.join("server.properties");
    let text = shell::text(&file)?.replace(&*from.to_string_lossy(), &to.to_string_lossy());
    fs::write(&file, text).map_err(|e| format!("{}: {e}", file.display()))
}

/// Returns whether the `folder` of a metadata log has a snapshot of the first epoch.
fn has_snapshot(folder: &Path) -> Result<bool, String> {
    let entries = fs::read_dir(folder).map_err(|e| format!("{}: {e}", folder.display()))?;
    let mut names = entries.flatten().map(|entry| entry.file_name());
    Ok(names.any(|name| name.to_string_lossy().ends_with("-0000000001.checkpoint")))
}
