//! Checks that a broker's directory, pushed to an archive while it runs, is restored and served by a new broker.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::broker::{Broker, CODECS, request};
use super::broker_config::wait_until;
use super::broker_folders::difference;
use super::broker_tiered::segments;
use super::golden::temp_dir;
use super::{Oracle, broker_doctor, dump};
use crate::replay::base64;
use crate::{Outcome, shell};

type Result<T = (), E = Box<dyn Error>> = std::result::Result<T, E>;

/// Each topic and its number of partitions.
const TOPICS: [(&str, usize); 5] =
    [("plain", 2), ("compressed", 1), ("compacted", 1), ("payments", 2), ("purged", 1)];
const ROUNDS: usize = 15;
/// The records per round and partition.
const RECORDS: usize = 8;
/// The start offset of `plain-1`, which is inside a segment.
const START: usize = 3 * RECORDS + 1;

/// Settings for frequent checkpoints, compaction and metadata snapshots, and a fast start.
const PROPERTIES: &str = "\
auto.create.topics.enable=false
metadata.log.segment.ms=2000
metadata.log.max.record.bytes.between.snapshots=3000
replica.high.watermark.checkpoint.interval.ms=500
log.flush.start.offset.checkpoint.interval.ms=500
log.initial.task.delay.ms=0
log.retention.check.interval.ms=200
log.segment.delete.delay.ms=0
log.cleaner.backoff.ms=100
log.cleaner.dedupe.buffer.size=2097152
broker.heartbeat.interval.ms=200
broker.session.timeout.ms=2000
controller.quorum.election.timeout.ms=200
";

/// An archive in a local directory, used through `kseg archive`.
pub(super) struct Archive<'k> {
    kseg: &'k Path,
    url: String,
}

impl<'k> Archive<'k> {
    pub(super) fn new(kseg: &'k Path, dir: &Path) -> Self {
        Archive { kseg, url: format!("file://{}", dir.display()) }
    }

    /// Runs `push` or `restore` with the data directory `dir`, and returns the output.
    pub(super) fn run(&self, action: &str, dir: &Path, options: &[&str]) -> Result<String, String> {
        let (url, dir) = (self.url.as_ref(), dir.as_os_str());
        let operands = if action == "push" { [dir, url] } else { [url, dir] };
        shell::output(shell::command(self.kseg).args(["archive", action]).args(operands).args(options))
    }
}

pub(super) fn run() -> Outcome {
    push_and_restore().map_err(|e| format!("archive: {e}"))
}

fn push_and_restore() -> Result {
    let (kseg, folder) = (dump::build_kseg()?, temp_dir()?);
    let (root, data) = (folder.path(), folder.path().join("data"));
    fs::write(root.join("extra.properties"), format!("{PROPERTIES}metadata.log.dir={}\n", data.display()))?;
    let broker = Broker::new(root)?;
    let archive = Archive::new(&kseg, &root.join("archive"));
    let verify = |dir: &Path| shell::run(shell::command(&kseg).arg("verify").arg(dir));

    let (mut jvm, done) = (start(&broker)?, AtomicBool::new(false));
    let pushes = AtomicUsize::new(0);
    archive.run("push", &data, &[])?;
    let (produced, followed) = thread::scope(|scope| {
        let following = scope.spawn(|| follow(&archive, &data, &done, &pushes));
        let produced = produce(&mut jvm, &data, &pushes, &mut || {
            // The archive must restore at any time.
            let partial = tempfile::tempdir_in(root)?;
            archive.run("restore", partial.path(), &[])?;
            Ok(verify(partial.path())?)
        });
        done.store(true, Ordering::Relaxed);
        (produced, following.join())
    });
    followed.map_err(|_| "a push panicked")??;
    produced?;
    let pushes = pushes.into_inner();
    let expected = observe(&mut jvm)?;
    check_traffic(&expected)?;
    wait_for_checkpoints(&mut jvm, &data)?;
    archive.run("push", &data, &[])?;
    drop(jvm);

    let before = contents(&data)?;
    Archive::new(&kseg, &root.join("second-archive")).run("push", &data, &[])?;
    if contents(&data)? != before {
        return Err("push changed the directory".into());
    }

    fs::remove_dir_all(&data)?;
    archive.run("restore", &data, &[])?;
    verify(&data)?;
    if let findings @ [_, ..] = &broker_doctor::doctor(&kseg, root)?[..] {
        return Err(format!("doctor reports the restored directory: {}", findings.join("\n    ")).into());
    }
    let mut jvm = start(&broker)?;
    if let Some(difference) = difference(&expected, &observe(&mut jvm)?) {
        return Err(format!("the restored broker differs: {difference}").into());
    }
    check_open_transaction(&mut jvm, &expected)?;
    wait_for_checkpoints(&mut jvm, &data)?;
    let report: Value = serde_json::from_str(&archive.run("push", &data, &["--json"])?)?;
    if report["uploaded_segments"] == 0 || report["warnings"] != 0 {
        return Err(format!("the restored broker does not continue its archive: {report}").into());
    }
    println!("archive: after {pushes} pushes, a new broker served the same records, offsets and settings");
    Ok(())
}

/// Starts the broker and its clients in a JVM, which is killed when the result is dropped.
fn start(broker: &Broker) -> Result<Oracle> {
    let (address, log) = (format!("127.0.0.1:{}", broker.port), broker.folder.join("broker.log"));
    let mut jvm = Oracle::start(&["host", &address, &log.to_string_lossy()])?;
    let start = json!({"op": "startBroker", "properties": broker.folder.join("server.properties")});
    request(&mut jvm, start).map_err(|error| format!("{error}\n{}", broker.last_lines()))?;
    Ok(jvm)
}

/// Pushes until `done` is set, and counts the finished `pushes`.
fn follow(archive: &Archive<'_>, data: &Path, done: &AtomicBool, pushes: &AtomicUsize) -> Outcome {
    while !done.load(Ordering::Relaxed) {
        archive.run("push", data, &[])?;
        pushes.fetch_add(1, Ordering::Relaxed);
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn send(jvm: &mut Oracle, producer: &str, topic: &str, round: usize) -> Outcome {
    let partitions = TOPICS.iter().find(|one| one.0 == topic).map_or(1, |one| one.1);
    let record = |n: usize| {
        let value = format!("{:200}", format!("{producer} {round} {n}"));
        let key = base64(format!("key {}", round * 2 + n).as_bytes());
        json!({"partition": n % partitions, "key": key, "value": base64(value.as_bytes())})
    };
    let records: Value = (0..RECORDS * partitions).map(record).collect();
    request(jvm, json!({"op": "send", "name": producer, "topic": topic, "records": records})).map(drop)
}

fn init_transactional(jvm: &mut Oracle, name: &str) -> Outcome {
    let config = json!({"transactional.id": name, "transaction.timeout.ms": 900_000});
    request(jvm, json!({"op": "producer", "name": name, "config": config})).map(drop)
}

/// Writes all topics, and leaves the transaction of the producer `open` unfinished. Calls `pause` a few times.
fn produce(jvm: &mut Oracle, data: &Path, pushes: &AtomicUsize, pause: &mut dyn FnMut() -> Result) -> Result {
    for (topic, partitions) in TOPICS {
        let policy = if topic == "compacted" { "compact" } else { "delete" };
        let config = json!({
            "internal.segment.bytes": 4096, "index.interval.bytes": 512, "cleanup.policy": policy,
            "min.cleanable.dirty.ratio": 0.001,
        });
        request(
            jvm,
            json!({"op": "createTopic", "topic": topic, "partitions": partitions, "config": config}),
        )?;
    }
    for codec in CODECS {
        request(jvm, json!({"op": "producer", "name": codec, "config": {"compression.type": codec}}))?;
    }
    init_transactional(jvm, "till")?;
    init_transactional(jvm, "open")?;
    for round in 0..ROUNDS {
        if round == ROUNDS - 3 {
            request(jvm, json!({"op": "begin", "name": "open"}))?;
            send(jvm, "open", "payments", round)?;
        }
        request(jvm, json!({"op": "begin", "name": "till"}))?;
        send(jvm, "till", "payments", round)?;
        ["plain", "compacted", "purged"].iter().try_for_each(|topic| send(jvm, "none", topic, round))?;
        CODECS.iter().try_for_each(|codec| send(jvm, codec, "compressed", round))?;
        request(jvm, json!({"op": if round % 3 == 1 { "abort" } else { "commit" }, "name": "till"}))?;
        request(jvm, json!({"op": "groupOffsets", "group": "billing", "topic": "plain", "offset": round}))?;
        if round % 5 == 4 {
            pause()?;
        }
    }
    // Initializing a producer waits until the coordinator has completed the transaction of its predecessor.
    init_transactional(jvm, "till")?;
    request(jvm, json!({"op": "setConfig", "topic": "plain", "config": {"retention.ms": "86400123"}}))?;

    // A push fails if it finds that records were deleted before their upload, and the broker has not yet recorded why.
    wait_for_high_watermarks(jvm, data)?;
    let running = pushes.load(Ordering::Relaxed) + 1;
    wait_until("a push of all records", || Ok(pushes.load(Ordering::Relaxed) > running))?;

    request(jvm, json!({"op": "deleteRecords", "topic": "plain", "partition": 1, "offset": START}))?;
    request(jvm, json!({"op": "deleteRecords", "topic": "purged", "offset": ROUNDS * RECORDS}))?;
    wait_until("the deletion of segments", || Ok(segments(&data.join("purged-0"))?.len() == 1))?;
    Ok(wait_until("compaction", || {
        let active = segments(&data.join("compacted-0"))?.pop().unwrap_or_default();
        let cleaned = shell::text(&data.join("cleaner-offset-checkpoint")).unwrap_or_default();
        Ok(cleaned.contains(&format!("compacted 0 {active}\n")))
    })?)
}

fn offset(jvm: &mut Oracle, topic: &str, partition: usize, at: &str) -> Result<Value, String> {
    Ok(request(jvm, json!({"op": "offset", "topic": topic, "partition": partition, "at": at}))?["offset"]
        .take())
}

fn partitions() -> impl Iterator<Item = (&'static str, usize)> {
    TOPICS.into_iter().flat_map(|(topic, count)| (0..count).map(move |partition| (topic, partition)))
}

/// Waits until the broker has checkpointed every high watermark and the start offset of `plain-1`.
fn wait_for_checkpoints(jvm: &mut Oracle, data: &Path) -> Outcome {
    wait_for_line(data, "log-start-offset-checkpoint", &format!("\nplain 1 {START}\n"))?;
    wait_for_high_watermarks(jvm, data)
}

fn wait_for_high_watermarks(jvm: &mut Oracle, data: &Path) -> Outcome {
    for (topic, partition) in partitions().chain([("__consumer_offsets", 0), ("__transaction_state", 0)]) {
        let end = offset(jvm, topic, partition, "latest")?;
        wait_for_line(data, "replication-offset-checkpoint", &format!("\n{topic} {partition} {end}\n"))?;
    }
    Ok(())
}

fn wait_for_line(data: &Path, file: &str, line: &str) -> Outcome {
    wait_until(&format!("{line:?} in {file}"), || Ok(shell::text(&data.join(file))?.contains(line)))
}

/// Returns the records, offsets and settings that clients see.
fn observe(jvm: &mut Oracle) -> Result<Value> {
    let mut seen = json!({});
    for (topic, partition) in partitions() {
        let seen = &mut seen[format!("{topic}-{partition}")];
        for isolation in ["read_uncommitted", "read_committed"] {
            let fetch =
                json!({"op": "fetch", "topic": topic, "partition": partition, "isolation": isolation});
            seen[isolation] = request(jvm, fetch)?;
        }
        for at in ["earliest", "latest"] {
            seen[at] = offset(jvm, topic, partition, at)?;
        }
        seen["config"] = request(jvm, json!({"op": "describeConfig", "topic": topic}))?;
    }
    let args = ["--describe", "--group", "billing"];
    let group =
        request(jvm, json!({"op": "tool", "class": "consumer.group.ConsumerGroupCommand", "args": args}))?;
    let row = group["output"].as_str().and_then(|text| text.lines().find(|line| line.starts_with("billing")));
    seen["group"] = json!(row.unwrap_or_default().split_whitespace().take(4).collect::<Vec<_>>().join(" "));
    Ok(seen)
}

/// Fails unless the first broker shows the effects that the comparison is meant to cover.
fn check_traffic(seen: &Value) -> Result {
    let count = |partition: &str, isolation: &str| seen[partition][isolation].as_array().map_or(0, Vec::len);
    let found = json!({
        "committed": count("payments-1", "read_committed"),
        "uncommitted": count("payments-1", "read_uncommitted"),
        "compacted": count("compacted-0", "read_committed") < ROUNDS * RECORDS / 2,
        "starts": [seen["plain-1"]["earliest"], seen["purged-0"]["earliest"]],
        "group": seen["group"],
    });
    let expected = json!({
        "committed": (ROUNDS - 3) / 3 * 2 * RECORDS,
        "uncommitted": (ROUNDS + 1) * RECORDS,
        "compacted": true,
        "starts": [START, ROUNDS * RECORDS],
        "group": format!("billing plain 0 {}", ROUNDS - 1),
    });
    difference(&expected, &found).map_or(Ok(()), |found| Err(format!("unexpected traffic: {found}").into()))
}

/// Checks that the coordinator still knows the open transaction: a new producer aborts it, which shows the later commits.
fn check_open_transaction(jvm: &mut Oracle, before: &Value) -> Result {
    init_transactional(jvm, "open")?;
    let is_committed = |record: &&Value| {
        let value = crate::replay::decode_base64(&record["value"]).unwrap_or_default();
        (0..ROUNDS).any(|round| round % 3 != 1 && value.starts_with(format!("till {round} ").as_bytes()))
    };
    for partition in 0..2 {
        let all =
            before[format!("payments-{partition}")]["read_uncommitted"].as_array().into_iter().flatten();
        let fetch = json!({"op": "fetch", "topic": "payments", "partition": partition, "isolation": "read_committed"});
        let expected = all.filter(is_committed).cloned().collect();
        if let Some(difference) = difference(&expected, &request(jvm, fetch)?) {
            return Err(
                format!("payments-{partition} after aborting the open transaction: {difference}").into()
            );
        }
    }
    Ok(())
}

/// Returns the modification time and the checksum of everything below `dir`.
fn contents(dir: &Path) -> Result<BTreeMap<PathBuf, (SystemTime, u32)>> {
    let mut found = BTreeMap::from([(dir.to_owned(), (fs::metadata(dir)?.modified()?, 0))]);
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(contents(&path)?);
        } else {
            let checksum = crc32c::crc32c(&fs::read(&path)?);
            found.insert(path.clone(), (fs::metadata(&path)?.modified()?, checksum));
        }
    }
    Ok(found)
}
