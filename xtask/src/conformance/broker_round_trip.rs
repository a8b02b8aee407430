//! Passes one data directory back and forth between kseg and a real broker.
//!
//! kseg creates the directory, and the two take turns reading and appending. The broker is stopped after its
//! first and third turn, and killed after its second. At every stage both must see the same records, offsets,
//! timestamps, epochs, committed reads and timestamp lookups.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use kseg_format::TopicPartition;
use kseg_format::metadata_files::{MetaProperties, PartitionMetadata};
use kseg_io_backends::StdBackend;
use kseg_log::directory::LoadOptions;
use kseg_log::{Log, LogDir, LogDirOptions};
use serde_json::{Map, Value, json};

use super::broker::{Broker, CODECS, check_clean_load, request};
use super::broker_folders;
use super::dump;
use super::golden::temp_dir;
use super::oracle::Oracle;
use crate::Outcome;
use crate::replay::{base64, on_log};

/// 2023-11-14; a real broker's clock is later.
const START: i64 = 1_700_000_000_000;

/// The initial contents of a topic.
struct Topic {
    name: String,
    config: Map<String, Value>,
    /// Replay operations that fill the topic's only partition.
    ops: Vec<Value>,
}

/// Defines a topic without time-based retention, so that the broker deletes nothing during the comparison.
fn topic(name: &str, config: Value, ops: Vec<Value>) -> Topic {
    let mut all = json!({"segment.bytes": "1048576", "retention.ms": "-1"});
    for (key, value) in config.as_object().into_iter().flatten() {
        all[key] = value.clone();
    }
    Topic { name: name.to_owned(), config: all.as_object().cloned().unwrap_or_default(), ops }
}

/// Returns `count` records, including null keys and values, headers and out-of-order timestamps.
fn records(first: i64, count: i64) -> Value {
    let record = |n: i64| {
        let text = format!("value {n} of many, many, many, many");
        let value = if n % 7 == 3 { Value::Null } else { base64(text.as_bytes()).into() };
        let key = if n % 5 == 4 { Value::Null } else { base64(format!("key {}", n % 11).as_bytes()).into() };
        let headers = if n % 3 == 0 { json!([["h", base64(b"1")], ["\u{1f980}", null]]) } else { json!([]) };
        json!({"timestamp": START + 10 * n - 25 * (n % 4), "key": key, "value": value, "headers": headers})
    };
    (first..first + count).map(record).collect()
}

fn append(batch: Value) -> Value {
    json!({"op": "append", "epoch": 0, "batch": batch})
}

/// Returns an append by a producer whose id cannot collide with those that the broker assigns.
fn produced(producer: i64, sequence: i64, transactional: bool, first: i64, count: i64) -> Value {
    append(json!({
        "producerId": 1000 + producer, "producerEpoch": 2, "baseSequence": sequence, "transactional": transactional,
        "records": records(first, count),
    }))
}

fn marker(producer: i64, kind: &str, at: i64) -> Value {
    let marker = json!({
        "kind": kind, "producerId": 1000 + producer, "producerEpoch": 2, "coordinatorEpoch": 3, "timestamp": START + at,
    });
    json!({"op": "append", "epoch": 0, "origin": "coordinator", "marker": marker})
}

fn roll() -> Value {
    json!({"op": "roll"})
}

/// Returns interleaved transactions over three segments. Two of them abort.
fn transactions() -> Vec<Value> {
    vec![
        produced(1, 0, true, 0, 3),
        produced(2, 0, true, 3, 2),
        append(json!({"records": records(5, 2)})),
        marker(1, "commit", 80),
        produced(1, 3, true, 7, 2),
        roll(),
        produced(2, 2, true, 9, 4),
        marker(1, "abort", 140),
        produced(3, 0, true, 13, 1),
        roll(),
        marker(2, "abort", 150),
        produced(1, 5, true, 14, 2),
        marker(3, "commit", 170),
        marker(1, "commit", 180),
        append(json!({"records": records(16, 3)})),
    ]
}

fn topics() -> Vec<Topic> {
    let mut all = Vec::new();
    for codec in CODECS {
        let ops = (0..12_i64).flat_map(|n| {
            let batch = append(json!({"codec": codec, "records": records(20 * n, 1 + 3 * (n % 6))}));
            if n % 5 == 4 { vec![batch, roll()] } else { vec![batch] }
        });
        all.push(topic(&format!("round-{codec}"), json!({}), ops.collect()));
    }
    all.push(topic("round-transactions", json!({}), transactions()));
    let mut open = transactions();
    open.extend([produced(3, 1, true, 19, 2), append(json!({"records": records(21, 4)}))]);
    all.push(topic("round-open", json!({}), open));
    let wrap = i64::from(i32::MAX) - 1;
    all.push(topic(
        "round-idempotent",
        json!({}),
        vec![
            produced(4, 0, false, 0, 3),
            produced(5, wrap, false, 3, 4),
            roll(),
            produced(4, 3, false, 7, 2),
            produced(5, 2, false, 9, 1),
        ],
    ));
    all.push(topic(
        "round-append-time",
        json!({"message.timestamp.type": "LogAppendTime"}),
        vec![
            append(json!({"records": records(0, 4)})),
            roll(),
            append(json!({"codec": "lz4", "records": records(4, 3)})),
        ],
    ));
    let mut trimmed: Vec<Value> =
        (0..6).flat_map(|n| [append(json!({"records": records(5 * n, 5)})), roll()]).collect();
    trimmed
        .extend([json!({"op": "highWatermark", "offset": 30}), json!({"op": "startOffset", "offset": 13})]);
    // Delete the segments below the log start, because a timestamp lookup would stop in them.
    trimmed.push(json!({"op": "retain"}));
    all.push(topic("round-trimmed", json!({}), trimmed));
    let sparse = |base: i64, offsets: [i64; 3]| {
        let mut records = records(base % 90, 3);
        for (record, offset) in records.as_array_mut().into_iter().flatten().zip(offsets) {
            record["offset"] = json!(base + offset);
        }
        json!({"op": "follow", "epoch": 0, "batch": {"baseOffset": base, "leaderEpoch": 0, "records": records}})
    };
    all.push(topic(
        "round-sparse",
        json!({}),
        vec![sparse(5, [0, 2, 9]), sparse(40, [0, 1, 2]), roll(), sparse(5_000_000_000, [1, 4, 5])],
    ));
    let mut compacted = transactions();
    compacted.extend([produced(4, 0, false, 30, 20), roll(), append(json!({"records": records(50, 5)}))]);
    compacted.retain(|op| {
        op["batch"]["records"].as_array().is_none_or(|all| all.iter().all(|r| !r["key"].is_null()))
    });
    compacted.push(roll());
    compacted.push(json!({"op": "clean", "dirty": 0}));
    let never = json!({"cleanup.policy": "compact", "min.compaction.lag.ms": "9223372036854775807"});
    all.push(topic("round-compacted", never, compacted));
    all
}

fn partition(topic: &Topic) -> TopicPartition {
    TopicPartition::new(topic.name.as_str(), 0)
}

fn open_dir(data: &Path) -> Result<LogDir, String> {
    LogDir::open_replica(data, LogDirOptions::new(Arc::new(StdBackend::new()))).map_err(|e| e.to_string())
}

/// Loads every partition, including the broker's internal topics.
fn load_all(dir: &LogDir) -> Outcome {
    let options = LoadOptions::default();
    let summary = dir.load_all(options).map_err(|e| e.to_string())?;
    let failed: Vec<String> = summary.failed.iter().map(|(p, e)| format!("{p}: {e}")).collect();
    if failed.is_empty() && summary.stray.is_empty() {
        Ok(())
    } else {
        Err(format!("not loaded: {failed:?}, stray: {:?}", summary.stray))
    }
}

fn apply(log: &Log, op: &Value) -> Outcome {
    on_log(log, op).map(drop).map_err(|failure| format!("{op}: {}: {}", failure.class, failure.message))
}

fn shut_down(dir: LogDir) -> Outcome {
    let report = dir.shutdown().map_err(|e| e.to_string())?;
    if report.clean && report.failed.is_empty() {
        Ok(())
    } else {
        Err(format!("unclean shutdown: {:?}", report.failed))
    }
}

fn get(dir: &LogDir, topic: &Topic) -> Result<Arc<Log>, String> {
    let log = dir.get(&partition(topic)).map_err(|e| e.to_string())?;
    let log = log.ok_or_else(|| format!("{}: partition not found", topic.name))?;
    // With a single replica, every record is committed.
    log.update_high_watermark(log.log_end_offset());
    Ok(log)
}

/// Timestamps to look up: before all records, among kseg's, among the broker's, and after all records.
const TIMES: &[i64] =
    &[0, START + 35, START + 131, START + 2000, START + 1_000_002, START + 2_000_000, 4_000_000_000_000];

/// Reads all topics with kseg.
fn seen_by_kseg(dir: &LogDir, topics: &[Topic]) -> Result<Map<String, Value>, String> {
    let mut out = Map::new();
    for topic in topics {
        let log = get(dir, topic)?;
        for (what, value) in broker_folders::seen(&log, TIMES)? {
            out.insert(format!("{} {what}", topic.name), value);
        }
    }
    Ok(out)
}

/// Reads all topics through the broker.
fn seen_by_client(client: &mut Oracle, topics: &[Topic]) -> Result<Map<String, Value>, String> {
    let mut out = Map::new();
    for topic in topics {
        let name = &topic.name;
        for isolation in ["read_uncommitted", "read_committed"] {
            let records = request(client, json!({"op": "fetch", "topic": name, "isolation": isolation}))?;
            out.insert(format!("{name} {isolation}"), records);
        }
        let mut offsets = Map::new();
        for at in ["earliest", "latest", "max_timestamp"] {
            offsets.insert(at.to_owned(), request(client, json!({"op": "offset", "topic": name, "at": at}))?);
        }
        out.insert(format!("{name} offsets"), Value::Object(offsets));
        let mut times = Vec::new();
        for time in TIMES {
            times.push(json!([
                time,
                request(client, json!({"op": "offset", "topic": name, "timestamp": time}))?
            ]));
        }
        out.insert(format!("{name} times"), Value::Array(times));
    }
    Ok(out)
}

fn expect_equal(stage: &str, broker: &Map<String, Value>, kseg: &Map<String, Value>) -> Outcome {
    let keys = broker.keys().chain(kseg.keys().filter(|key| !broker.contains_key(*key)));
    let wrong: Vec<String> = keys
        .filter_map(|key| {
            let (theirs, ours) =
                (broker.get(key).unwrap_or(&Value::Null), kseg.get(key).unwrap_or(&Value::Null));
            broker_folders::difference(theirs, ours).map(|what| format!("{key}: {what}"))
        })
        .collect();
    if wrong.is_empty() {
        let records = |map: &Map<String, Value>| -> usize {
            map.iter()
                .filter(|(k, _)| k.contains(" read_"))
                .filter_map(|(_, v)| v.as_array())
                .map(Vec::len)
                .sum()
        };
        println!("broker: {stage}: {} records and all lookups match", records(broker));
        Ok(())
    } else {
        Err(format!("{stage}:\n    {}", wrong.join("\n    ")))
    }
}

/// Creates the directory with kseg and returns its contents.
fn create_with_kseg(data: &Path, topics: &[Topic]) -> Result<Map<String, Value>, String> {
    let dir = open_dir(data)?;
    for topic in topics {
        let config = topic.config.iter().map(|(k, v)| (k.as_str(), v.as_str().unwrap_or_default()));
        dir.create_topic(&topic.name, 1, config).map_err(|e| e.to_string())?;
        let log = dir.get_or_create(&partition(topic), None).map_err(|e| e.to_string())?;
        for op in &topic.ops {
            apply(&log, op).map_err(|e| format!("{}: {e}", topic.name))?;
        }
    }
    let seen = seen_by_kseg(&dir, topics)?;
    shut_down(dir)?;
    Ok(seen)
}

/// Replaces the broker's directory with kseg's, keeping the broker's topic ids and `meta.properties`.
fn hand_over(ours: &Path, data: &Path, topics: &[Topic]) -> Outcome {
    let failed = |e: std::io::Error| format!("{}: {e}", data.display());
    for topic in topics {
        let file = Path::new(&format!("{}-0", topic.name)).join(PartitionMetadata::FILE_NAME);
        fs::copy(data.join(&file), ours.join(&file)).map_err(failed)?;
    }
    fs::copy(data.join(MetaProperties::FILE_NAME), ours.join(MetaProperties::FILE_NAME)).map_err(failed)?;
    // From now on, the cluster metadata defines the topics.
    fs::remove_file(ours.join("kseg-topics.json")).map_err(failed)?;
    fs::remove_dir_all(data).map_err(failed)?;
    fs::rename(ours, data).map_err(failed)
}

/// Writes through the broker with an idempotent and a transactional producer. If `open` is set, the last
/// transaction stays open.
fn write_with_broker(client: &mut Oracle, topics: &[Topic], round: i64, open: bool) -> Outcome {
    let (plain, transactional) = (format!("p{round}"), format!("t{round}"));
    request(client, json!({"op": "producer", "name": plain, "config": {"compression.type": "zstd"}}))?;
    let config = json!({"transactional.id": "round", "transaction.timeout.ms": "900000"});
    let initialize = json!({"op": "producer", "name": transactional, "config": config});
    request(client, initialize.clone())?;
    let mut send = |name: &str, topic: &Topic, count: i64| {
        let mut records = records(100 * round, count);
        for (n, record) in records.as_array_mut().into_iter().flatten().enumerate() {
            record["timestamp"] = json!(START + 1_000_000 * round + n as i64);
            if record["key"].is_null() {
                record["key"] = json!(base64(b"key"));
            }
        }
        request(client, json!({"op": "send", "name": name, "topic": topic.name, "records": records}))
    };
    for topic in topics {
        send(&plain, topic, 5)?;
    }
    let ends = if open { &["commit", "abort", ""][..] } else { &["abort", "commit"][..] };
    for end in ends {
        request(client, json!({"op": "begin", "name": transactional}))?;
        for topic in topics.iter().step_by(2) {
            let mut records = records(100 * round + 50, 3);
            records.as_array_mut().into_iter().flatten().for_each(|r| r["key"] = json!(base64(b"t")));
            let op = json!({"op": "send", "name": transactional, "topic": topic.name, "records": records});
            request(client, op)?;
        }
        if !end.is_empty() {
            request(client, json!({"op": end, "name": transactional}))?;
        }
    }
    if !open {
        // A commit returns before its markers are written. Initializing the next producer waits for them.
        request(client, initialize)?;
    }

    // The offset is in the first segment, so no segment is deleted during the comparison.
    let trimmed = json!({"op": "deleteRecords", "topic": "round-trimmed", "offset": 14});
    request(client, trimmed).map(drop)
}

/// Appends to every topic with kseg.
fn write_with_kseg(dir: &LogDir, topics: &[Topic], round: i64) -> Outcome {
    for topic in topics {
        let log = get(dir, topic)?;
        let keyed = |mut op: Value| {
            let records = op["batch"]["records"].as_array_mut();
            records.into_iter().flatten().for_each(|r| r["key"] = json!(base64(b"here")));
            op
        };
        let state = log.state(false).map_err(|e| e.to_string())?;
        let epoch = state.epochs.last().map_or(0, |entry| entry.epoch.get());
        let producer = 100 + round;
        for mut op in [
            keyed(append(json!({"codec": "snappy", "records": records(300 * round, 4)}))),
            keyed(produced(producer, 0, true, 310 * round, 2)),
            marker(producer, "abort", 5000),
            keyed(produced(producer, 2, true, 320 * round, 2)),
            marker(producer, "commit", 5010),
        ] {
            op["epoch"] = json!(epoch);
            apply(&log, &op).map_err(|e| format!("{}: {e}", topic.name))?;
        }
    }
    Ok(())
}

/// Starts the broker, checks that it serves `expected`, appends, and stops it with `end`. Returns the final
/// contents. Fails if the broker logged a problem.
fn broker_turn(
    broker: &mut Broker,
    topics: &[Topic],
    what: &str,
    expected: &Map<String, Value>,
    (round, leaves_open): (i64, bool),
    end: fn(&mut Broker) -> Outcome,
) -> Result<Map<String, Value>, String> {
    let said = broker.log().len();
    broker.start()?;
    let mut client = broker.client()?;
    expect_equal(what, &seen_by_client(&mut client, topics)?, expected)?;
    write_with_broker(&mut client, topics, round, leaves_open)?;
    let served = seen_by_client(&mut client, topics)?;
    drop(client);
    end(broker)?;
    check_clean_load(&broker.log()[said..])?;
    Ok(served)
}

/// Opens the directory with kseg, checks that it contains `served`, and appends if `round` is set. Returns
/// the final contents.
fn kseg_turn(
    data: &Path,
    topics: &[Topic],
    what: &str,
    served: &Map<String, Value>,
    (clean, round): (bool, Option<i64>),
) -> Result<Map<String, Value>, String> {
    // Every log gets a resume point at the shutdown, after which the broker appends.
    let options = LogDirOptions { recovery_bytes: 4096, ..LogDirOptions::new(Arc::new(StdBackend::new())) };
    let dir = LogDir::open_replica(data, options).map_err(|e| e.to_string())?;
    if !clean && !data.join("kseg-manifest").exists() {
        return Err(format!("{what}: the resume points of the previous turn are missing"));
    }
    load_all(&dir)?;
    if dir.was_clean() != clean {
        return Err(format!("{what}: expected a clean-shutdown marker: {clean}, found: {}", dir.was_clean()));
    }
    expect_equal(what, served, &seen_by_kseg(&dir, topics)?)?;
    if let Some(round) = round {
        write_with_kseg(&dir, topics, round)?;
    }
    let here = seen_by_kseg(&dir, topics)?;
    shut_down(dir)?;
    dump::validate(data)?;
    Ok(here)
}

/// Runs the round trip and stops at the first failure.
pub(super) fn run() -> Outcome {
    let begun = Instant::now();
    let (topics, folder) = (topics(), temp_dir()?);
    let ours = folder.path().join("kseg");
    let made_here = create_with_kseg(&ours, &topics)?;
    dump::validate(&ours)?;

    let mut broker = Broker::new(&folder.path().join("broker"))?;
    broker.start()?;
    let mut client = broker.client()?;
    for topic in &topics {
        request(&mut client, json!({"op": "createTopic", "topic": topic.name, "config": topic.config}))?;
    }
    drop(client);
    broker.stop()?;
    let data = broker.folder.join("data");
    hand_over(&ours, &data, &topics)?;

    let served = broker_turn(
        &mut broker,
        &topics,
        "made by kseg, served by a broker",
        &made_here,
        (1, false),
        Broker::stop,
    )?;
    let what = "written and stopped by a broker, opened by kseg";
    let here = kseg_turn(&data, &topics, what, &served, (true, Some(1)))?;

    let served = broker_turn(
        &mut broker,
        &topics,
        "written by kseg, served by the broker",
        &here,
        (2, true),
        Broker::kill,
    )?;
    let what = "written by a broker and killed, opened by kseg";
    let here = kseg_turn(&data, &topics, what, &served, (false, Some(2)))?;

    // Restarting the producer ends the transaction that was open when the broker was killed.
    let served = broker_turn(
        &mut broker,
        &topics,
        "recovered and written by kseg, served by the broker",
        &here,
        (3, false),
        Broker::stop,
    )?;
    kseg_turn(&data, &topics, "written by a broker and stopped, opened by kseg", &served, (true, None))?;
    println!(
        "broker: {} topics completed the round trip in {:.1} s",
        topics.len(),
        begun.elapsed().as_secs_f64()
    );
    Ok(())
}
