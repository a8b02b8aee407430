//! Follows `docs/moving-to-a-broker.md`: broker 1 adopts a store, broker 2 replicates it, and a consumer reads
//! from broker 2 after broker 1 has stopped. Also compares the store's partitioner with the Java producer's.
//!
//! The store has used its journal, and the broker's directory gets journal and reserve files that it must ignore. One
//! more topic comes from a store that was restored from an archive. Both stores and the broker have deleted records that
//! are still in a segment.
//!
//! A third store is not copied. It becomes a second log directory of broker 1.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kseg_store::{Codec, Partition, Record, Store, TopicConfig};
use serde_json::{Value, json};

use super::broker::{Broker, check_clean_load, request};
use super::broker_archive::Archive;
use super::broker_config::wait_until;
use super::broker_folders::difference;
use super::golden::temp_dir;
use super::oracle::Oracle;
use crate::replay::base64;
use crate::{Outcome, shell, workspace};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const GUIDE: &str = "docs/moving-to-a-broker.md";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const FREQUENT_CLEANUP: &str =
    "log.initial.task.delay.ms=0\nlog.retention.check.interval.ms=200\nlog.cleaner.backoff.ms=200\n";

/// A topic that the cluster creates without the store's configuration. Its expiry shows that retention has run.
const CONTROL: &str = "control";
/// A topic that broker 1 has before the move, with an entry in its log start offset checkpoint.
const RESIDENT: &str = "resident";

/// The topic of the store whose own directory the broker opens.
const IN_PLACE: &str = "in-place";

/// The contents that the cluster must serve for a topic.
struct Snapshot {
    name: &'static str,
    config: BTreeMap<String, String>,
    /// The start offset of each partition.
    starts: Vec<u64>,
    /// The records of each partition.
    records: Vec<Vec<Value>>,
    /// The partition of each of [`keys`].
    routes: Vec<u32>,
}

pub(super) fn run() -> Outcome {
    migrate().map_err(|e| format!("store: {e}"))
}

fn migrate() -> Result {
    let folder = temp_dir()?;
    let store = folder.path().join("store");
    let leftovers = folder.path().join("leftovers");
    let mut topics = write_store(&store, &leftovers)?;
    let [offloaded, restored] = ["offloaded", "restored"].map(|name| folder.path().join(name));
    topics.push(write_offloaded(&offloaded, &restored)?);
    let in_place = folder.path().join(IN_PLACE);
    topics.push(write_in_short_runs(&in_place, IN_PLACE)?);
    topics.push(write_in_short_runs(&store, "short-runs")?);

    let [mut first, mut second] = Broker::pair(folder.path(), FREQUENT_CLEANUP)?;
    second.start()?;
    first.start()?;
    let client = &mut second.client()?;
    topics.iter().try_for_each(|topic| create_topic(client, topic))?;
    // Creating a topic waits only for the controller.
    for topic in &topics {
        for partition in 0..topic.records.len() {
            let file = first.folder.join(format!("data/{}-{partition}/partition.metadata", topic.name));
            wait_until("the broker to create its partitions", || Ok(file.exists()))?;
        }
    }
    topics.push(write_resident(client)?);
    let log_dir = first.folder.join("data");
    expect_refusal(&store, &log_dir, "a running broker")?;
    first.stop()?;
    let logged = first.log().len();
    let open = Store::open(&store)?;
    expect_refusal(&store, &log_dir, "a store that is open")?;
    open.close()?;
    expect_refusal(&crashed_copy(&store, folder.path())?, &log_dir, "a store that was not closed")?;
    copy_partitions(&store, &log_dir)?;
    expect_refusal(&offloaded, &log_dir, "a partition with offloaded segments")?;
    copy_partitions(&restored, &log_dir)?;
    let names = copy_leftovers(&leftovers, &log_dir)?;
    let saved = log_dir.join("partitioned-0/00000000000000000000.journal-00000000.cut");
    std::fs::write(saved, "records that a replay saved")?;
    add_log_dir(&first, &in_place)?;
    first.start()?;
    wait_for_retention(client)?;
    check_clean_load(&without_expected_recovery(&first.log()[logged..]))?;
    let lasting = || topics.iter().filter(|topic| topic.name != CONTROL);
    lasting().try_for_each(|topic| compare_records(client, topic))?;
    replicate(client, &topics, &folder.path().join("replicas.json"))?;
    first.stop()?;
    for name in &names {
        if std::fs::read(log_dir.join(name))? != std::fs::read(leftovers.join(name))? {
            return Err(format!("the broker changed {name}").into());
        }
    }

    request(client, json!({"op": "producer", "name": "p"}))?;
    let expired = json!([{"timestamp": 1, "value": ""}]);
    request(client, json!({"op": "send", "name": "p", "topic": CONTROL, "records": expired}))?;
    wait_for_retention(client)?;

    let mut count = 0;
    for topic in lasting() {
        compare_records(client, topic)?;
        if topic.records.len() > 1 {
            compare_routes(client, topic)?;
        }
        count += topic.records.iter().map(Vec::len).sum::<usize>();
    }
    println!("store: read {count} records from the replica; {} keys are routed as in Java", keys().count());
    Ok(())
}

/// Returns binary keys of every length from 0 to 40 bytes.
fn keys() -> impl Iterator<Item = Vec<u8>> {
    (0..10_000_u32).map(|n| (0..n % 41).map(|i| crc32c::crc32c(&(n * 41 + i).to_be_bytes()) as u8).collect())
}

/// Writes records that are older than Kafka's default retention of 7 days, and closes the store.
///
/// Saves the journal and reserve files of the open store in `leftovers`.
fn write_store(path: &Path, leftovers: &Path) -> Result<Vec<Snapshot>> {
    let daily = || TopicConfig::new().set("segment.ms", "86400000");
    let configs = [
        ("defaults", TopicConfig::new()),
        ("partitioned", TopicConfig::new().partitions(7).segment_bytes(1 << 20)),
        ("compressed", TopicConfig::new().partitions(2).codec(Codec::Zstd)),
        ("compacted", daily().compacted(true)),
        ("trimmed", daily().retention(25 * DAY)),
        ("deleted", daily()),
        ("emptied", TopicConfig::new()),
        (CONTROL, TopicConfig::new()),
    ];
    let store = Store::open(path)?;
    let mut snapshots = Vec::new();
    for (name, config) in configs {
        let topic = store.topic_with(name, config)?;
        // Each round fills one daily segment. Only the first repeats keys.
        for (age, count) in [(30, 400), (20, 100), (10, 100)] {
            let time = SystemTime::now() - age * DAY;
            let acks = (0..count).map(|n| {
                let key = format!("key-{age}-{}", n % 100);
                let record = match n % 9 {
                    0 => Record::tombstone(key),
                    _ => Record::new(format!("value {n}")).key(key).header("topic", name),
                };
                topic.append(record.timestamp(time))
            });
            for ack in acks.collect::<Vec<_>>() {
                ack?.wait()?;
            }
        }
        topic.partition(0)?.save_position("consumer", 1)?;
        let expected = match name {
            "compacted" => 300,
            "trimmed" => 200,
            "deleted" => topic.partition(0)?.delete_before(450).map(|()| 150)?,
            "emptied" => topic.partition(0)?.delete_before(600).map(|()| 0)?,
            _ => 600,
        };
        store.run_maintenance()?;
        let records = topic.partitions().iter().map(read).collect::<Result<Vec<_>>>()?;
        let found: usize = records.iter().map(Vec::len).sum();
        if found != expected {
            return Err(
                format!("{name}: expected {expected} records after maintenance, found {found}").into()
            );
        }
        let routes = keys().map(|key| topic.partition_for(key)).collect();
        let config = if name == CONTROL { BTreeMap::new() } else { topic.kafka_config() };
        let starts = topic.partitions().iter().map(Partition::start_offset).collect();
        snapshots.push(Snapshot { name, config, starts, records, routes });
    }
    std::fs::create_dir(leftovers)?;
    copy_leftovers(path, leftovers)?;
    store.close()?;
    Ok(snapshots)
}

/// Adds a topic with three segments, whose last records come from runs that leave its indexes and the recovery points behind.
fn write_in_short_runs(path: &Path, name: &'static str) -> Result<Snapshot> {
    let config = TopicConfig::new().set("segment.ms", "86400000").set("index.interval.bytes", "100");
    let append = |partition: &Partition, age: Duration| {
        let record = Record::new(vec![b'x'; 200]).timestamp(SystemTime::now() - age);
        partition.append(record)?.wait()
    };

    let store = Store::open(path)?;
    let partition = store.topic_with(name, config)?.partition(0)?;
    for days in [30, 30, 20, 10] {
        append(&partition, days * DAY)?;
    }
    partition.delete_before(1)?;
    store.close()?;

    for run in 1..=3 {
        let store = Store::open(path)?;
        append(&store.topic(name)?.partition(0)?, 10 * DAY - run * DAY / 10)?;
        store.close()?;
    }

    let store = Store::open(path)?;
    let topic = store.topic(name)?;
    let (config, records) = (topic.kafka_config(), vec![read(&topic.partition(0)?)?]);
    store.close()?;
    Ok(Snapshot { name, config, starts: vec![1], records, routes: Vec::new() })
}

/// Returns a copy of `store` in `folder`, as a kill after one more append would leave it.
fn crashed_copy(store: &Path, folder: &Path) -> Result<PathBuf> {
    let [running, crashed] = ["running", "crashed"].map(|name| folder.join(name));
    shell::output(shell::command("cp").arg("-a").args([store, &running]))?;

    let open = Store::open(&running)?;
    open.topic("defaults")?.append(Record::new("last"))?.wait()?;
    shell::output(shell::command("cp").arg("-a").args([&running, &crashed]))?;
    open.close()?;
    Ok(crashed)
}

/// Makes `store` a log directory of a stopped `broker`. It replaces the broker's empty partition of [`IN_PLACE`], and takes its id.
fn add_log_dir(broker: &Broker, store: &Path) -> Result {
    let data = broker.folder.join("data");
    let metadata = format!("{IN_PLACE}-0/partition.metadata");
    std::fs::copy(data.join(&metadata), store.join(&metadata))?;
    std::fs::remove_dir_all(data.join(format!("{IN_PLACE}-0")))?;

    let identity = shell::text(&data.join("meta.properties"))?;
    let lines = identity.split_inclusive('\n').filter(|line| !line.starts_with("directory.id"));
    std::fs::write(store.join("meta.properties"), String::from_iter(lines))?;

    let path = broker.folder.join("server.properties");
    let properties = format!("{}\nlog.dirs={},{}\n", shell::text(&path)?, data.display(), store.display());
    Ok(std::fs::write(path, properties)?)
}

/// Leaves out the broker's lines about the indexes that the guide omits, and about the store that has no clean shutdown marker.
fn without_expected_recovery(log: &str) -> String {
    let is_expected =
        |line: &str| line.contains("Could not find offset index file") || line.contains(IN_PLACE);
    log.split_inclusive('\n').filter(|line| !is_expected(line)).collect()
}

/// Archives a store, and restores it twice: without its older segments to `offloaded`, and whole to `restored`.
fn write_offloaded(offloaded: &Path, restored: &Path) -> Result<Snapshot> {
    let (kseg, folder) = (super::dump::build_kseg()?, temp_dir()?);
    let archive = Archive::new(&kseg, &folder.path().join("archive"));
    let store = Store::open(folder.path().join("store"))?;
    let config = TopicConfig::new().set("segment.ms", "86400000").local_retention_bytes(1 << 20);
    let topic = store.topic_with("archived", config)?;
    for age in [30, 20, 10] {
        for n in 0..5 {
            topic
                .append(Record::new(format!("value {n}")).timestamp(SystemTime::now() - age * DAY))?
                .wait()?;
        }
        topic.partition(0)?.delete_before(2)?;
        archive.run("push", store.path(), &[])?;
    }
    let (config, records) = (topic.kafka_config(), vec![read(&topic.partition(0)?)?]);
    store.close()?;
    archive.run("restore", offloaded, &["--keep-offloaded"])?;
    archive.run("restore", restored, &[])?;
    Ok(Snapshot { name: "archived", config, starts: vec![2], records, routes: Vec::new() })
}

/// Creates [`RESIDENT`] on broker 1, and deletes the first two of its three records.
fn write_resident(client: &mut Oracle) -> Result<Snapshot> {
    let topic = Snapshot {
        name: RESIDENT,
        config: [("retention.ms".to_owned(), "-1".to_owned())].into(),
        starts: vec![2],
        records: vec![vec![json!([2, 1, null, "", []])]],
        routes: Vec::new(),
    };
    create_topic(client, &topic)?;
    let records = vec![json!({"timestamp": 1, "value": ""}); 3];
    request(client, json!({"op": "producer", "name": RESIDENT}))?;
    request(client, json!({"op": "send", "name": RESIDENT, "topic": RESIDENT, "records": records}))?;
    request(client, json!({"op": "closeProducer", "name": RESIDENT}))?;
    request(client, json!({"op": "deleteRecords", "topic": RESIDENT, "offset": 2}))?;
    Ok(topic)
}

/// Copies the journal and reserve files and returns their names. Fails unless there are both.
fn copy_leftovers(from: &Path, to: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for prefix in ["kseg-journal.", ".kseg-reserve-"] {
        let before = names.len();
        for entry in std::fs::read_dir(from)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with(prefix) {
                std::fs::copy(from.join(&name), to.join(&name))?;
                names.push(name);
            }
        }
        if names.len() == before {
            return Err(format!("{} has no {prefix}* file", from.display()).into());
        }
    }
    Ok(names)
}

/// Returns each record as `[offset, timestamp, key, value, headers]`.
fn read(partition: &Partition) -> Result<Vec<Value>> {
    let mut records = Vec::new();
    for record in partition.read_all()? {
        let record = record?;
        let time = record.timestamp().duration_since(UNIX_EPOCH)?.as_millis();
        let headers: Value = record
            .headers()
            .map(|(name, value)| json!([String::from_utf8_lossy(name), value.map(base64)]))
            .collect();
        let (key, value) = (record.key().map(base64), record.value().map(base64));
        records.push(json!([record.offset(), time, key, value, headers]));
    }
    Ok(records)
}

fn create_topic(client: &mut Oracle, topic: &Snapshot) -> Result {
    let assignment = vec!["1"; topic.records.len()].join(",");
    let settings: Vec<String> = topic.config.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mut args = vec!["--create", "--topic", topic.name, "--replica-assignment", &assignment];
    args.extend(settings.iter().flat_map(|setting| ["--config", setting]));
    request(client, json!({"op": "tool", "class": "TopicCommand", "args": args}))?;
    Ok(())
}

/// Runs the guide's shell loop twice. The second run must leave the copied records alone.
fn copy_partitions(store: &Path, log_dir: &Path) -> Result {
    run_copy_script(store, log_dir)?;
    expect_refusal(store, log_dir, "a partition that the broker already has")
}

fn expect_refusal(store: &Path, log_dir: &Path, case: &str) -> Result {
    if run_copy_script(store, log_dir)?.contains("copied") {
        return Err(format!("the copy script accepted {case}").into());
    }
    Ok(())
}

fn run_copy_script(store: &Path, log_dir: &Path) -> Result<String> {
    let guide = shell::text(&workspace::root().join(GUIDE))?;
    let script =
        guide.split("```").filter_map(|block| block.strip_prefix("sh")).find(|s| s.contains("LOG_DIR"));
    let mut sh = shell::command("sh");
    sh.args(["-ec", script.ok_or(format!("{GUIDE} has no copy script"))?]);
    let kseg = super::dump::build_kseg()?;
    let tools = kseg.parent().ok_or("the tool has no folder")?;
    sh.env("PATH", format!("{}:{}", tools.display(), std::env::var("PATH")?));
    sh.env("STORE", store).env("LOG_DIR", log_dir);
    Ok(shell::output(&mut sh)?)
}

/// Waits until the leader of [`CONTROL`] has deleted all its records.
fn wait_for_retention(client: &mut Oracle) -> Outcome {
    wait_until("the broker's retention to run", || {
        let mut offset = |at| request(client, json!({"op": "offset", "topic": CONTROL, "at": at}));
        let (start, end) = (offset("earliest")?, offset("latest")?);
        Ok(start["offset"] != 0 && start["offset"] == end["offset"])
    })
}

fn replicate(client: &mut Oracle, topics: &[Snapshot], plan: &Path) -> Result {
    let partitions: Vec<Value> = topics
        .iter()
        .flat_map(|t| {
            (0..t.records.len()).map(|n| json!({"topic": t.name, "partition": n, "replicas": [1, 2]}))
        })
        .collect();
    std::fs::write(plan, json!({"version": 1, "partitions": partitions}).to_string())?;
    let mut reassign = |action| {
        let args = json!(["--reassignment-json-file", plan, action]);
        request(client, json!({"op": "tool", "class": "reassign.ReassignPartitionsCommand", "args": args}))
    };
    reassign("--execute")?;
    Ok(wait_until("the reassignment", || {
        Ok(reassign("--verify")?.to_string().matches("is completed").count() == partitions.len())
    })?)
}

fn compare_records(client: &mut Oracle, topic: &Snapshot) -> Result {
    for (n, expected) in topic.records.iter().enumerate() {
        let earliest = json!({"op": "offset", "topic": topic.name, "partition": n, "at": "earliest"});
        let (start, found) = (topic.starts[n], &request(client, earliest)?["offset"]);
        if *found != start {
            return Err(
                format!("{}-{n}: expected the earliest offset {start}, found {found}", topic.name).into()
            );
        }
        let fetched = request(client, json!({"op": "fetch", "topic": topic.name, "partition": n}))?;
        let fields = |r: &Value| json!([r["offset"], r["timestamp"], r["key"], r["value"], r["headers"]]);
        let fetched = fetched.as_array().into_iter().flatten().map(fields).collect();
        if let Some(difference) = difference(&json!(expected), &fetched) {
            return Err(format!("{}-{n}: {difference}", topic.name).into());
        }
        compare_searches(client, topic, n)?;
    }
    Ok(())
}

/// Searches a partition for each timestamp that it has.
fn compare_searches(client: &mut Oracle, topic: &Snapshot, partition: usize) -> Result {
    for same_time in topic.records[partition].chunk_by(|a, b| a[1] == b[1]) {
        let (offset, time) = (&same_time[0][0], &same_time[0][1]);
        let search = json!({"op": "offset", "topic": topic.name, "partition": partition, "timestamp": time});

        let found = &request(client, search)?["offset"];
        if found != offset {
            let name = topic.name;
            return Err(
                format!("{name}-{partition}: expected {offset} at the time {time}, found {found}").into()
            );
        }
    }
    Ok(())
}

fn compare_routes(client: &mut Oracle, topic: &Snapshot) -> Result {
    let keys: Value = keys().map(|key| base64(&key)).collect();
    let routed = request(client, json!({"op": "route", "name": "p", "topic": topic.name, "keys": keys}))?;
    match difference(&routed["partitions"], &json!(topic.routes)) {
        Some(difference) => Err(format!("{}: the partitioners differ: {difference}", topic.name).into()),
        None => Ok(()),
    }
}
