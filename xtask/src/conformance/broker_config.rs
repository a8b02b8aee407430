//! Compares the topic configuration that kseg reads from disk with a real broker's `DescribeConfigs` responses.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kseg_io_backends::StdBackend;
use kseg_log::config::{ConfigOrigin, ConfigResolver, ConfigSources};
use kseg_log::internal::cluster::ClusterMetadata;
use serde_json::{Value, json};

use super::broker::{Broker, request};
use super::folders;
use super::golden::temp_dir;
use super::oracle::Oracle;
use crate::{Outcome, shell};

const METADATA_LOG: &str = "meta/__cluster_metadata-0";

/// Topic defaults that need unit conversion, synonym precedence and Java's properties syntax.
const STATIC_CONFIG: &str = "log.retention.minutes=90000
log.retention.hours=1000
log.roll.hours : 100
log.cleaner.delete.retention.ms=1234\\
    5678
log.remote.copy.lag.ms=5
max.decompressed.message.bytes=50000000
metadata.log.max.snapshot.interval.ms=1000
";

const PLAIN: &str = "config-plain";
const ALTERED: &str = "config-altered";
const RECREATED: &str = "config-recreated";

/// Adds topic defaults and frequent metadata snapshots to a stopped broker's `server.properties`.
pub(super) fn add_static_config(broker: &Broker) -> Outcome {
    let path = broker.folder.join("server.properties");
    fs::write(&path, shell::text(&path)? + STATIC_CONFIG).map_err(|e| format!("{}: {e}", path.display()))
}

/// Changes a running broker's configuration in stages, and compares every key after each stage.
pub(super) fn compare_with_running(broker: &Broker, client: &mut Oracle) -> Outcome {
    let mut compared = 0;
    for (number, (stage, ops)) in stages().into_iter().enumerate() {
        for op in ops {
            apply(broker, client, op)?;
        }
        wait_for_broker(client, number)?;
        for topic in [PLAIN, ALTERED, RECREATED, "__consumer_offsets"] {
            compared += compare_topic(broker, client, topic).map_err(|e| format!("{stage}: {topic}: {e}"))?;
        }
        // Leaves snapshots between the stages for `compare_snapshots`.
        let log = broker.folder.join(METADATA_LOG);
        let before = snapshots(&log)?;
        wait_until("a metadata snapshot", || Ok(snapshots(&log)? != before))?;
    }
    println!("broker: {compared} configuration values and their sources match");
    Ok(())
}

/// Checks that a stopped broker's metadata is the same when replayed from each of its snapshots, and from offset 0.
pub(super) fn compare_snapshots(broker: &Broker) -> Outcome {
    let copy = temp_dir()?;
    let log = copy.path().join(METADATA_LOG);
    folders::copy_dir(&broker.folder.join(METADATA_LOG), &log)?;
    let (expected, snapshots) = (read_metadata(&log)?, snapshots(&log)?);
    for snapshot in snapshots.iter().rev() {
        fs::remove_file(snapshot).map_err(|e| format!("{}: {e}", snapshot.display()))?;
        if read_metadata(&log)? != expected {
            return Err(format!("the metadata differs without {}", snapshot.display()));
        }
    }
    println!("broker: {} metadata snapshots agree with the full log", snapshots.len());
    Ok(())
}

fn stages() -> [(&'static str, Vec<Value>); 5] {
    let create = |topic, config: Value| json!({"op": "createTopic", "topic": topic, "config": config});
    let alter = |topic, config: Value| json!({"op": "setConfig", "topic": topic, "config": config});
    let defaults = |broker, config: Value| json!({"op": "setConfig", "broker": broker, "config": config});
    let created = vec![
        create(PLAIN, json!({})),
        create(ALTERED, json!({"retention.ms": "-1", "segment.bytes": "2097152"})),
        create(RECREATED, json!({"cleanup.policy": "compact", "retention.ms": "60000"})),
        // Creates `__consumer_offsets`.
        json!({"op": "groupOffsets", "group": "config", "topic": PLAIN, "offset": 0}),
    ];
    let altered = vec![
        alter(ALTERED, json!({"retention.ms": null, "segment.bytes": "3145728"})),
        alter(ALTERED, json!({"cleanup.policy": "compact,delete"})),
    ];
    let recreated = vec![
        json!({"op": "deleteTopic", "topic": RECREATED}),
        create(RECREATED, json!({"retention.bytes": "5000000"})),
    ];
    let dynamic = vec![
        defaults("1", json!({"log.retention.ms": "777000000", "log.roll.ms": "99000000"})),
        defaults("", json!({"log.retention.ms": "888000000", "log.retention.bytes": "900000000000"})),
    ];
    let reverted = vec![
        defaults("1", json!({"log.retention.ms": null, "log.roll.ms": null})),
        defaults("", json!({"log.retention.bytes": null})),
    ];
    [
        ("new topics", created),
        ("altered and deleted keys", altered),
        ("recreated topic", recreated),
        ("dynamic defaults", dynamic),
        ("deleted dynamic defaults", reverted),
    ]
}

/// Runs a client operation. If it creates or deletes a topic, checks the topic id on disk.
fn apply(broker: &Broker, client: &mut Oracle, op: Value) -> Outcome {
    let response = request(client, op.clone())?;
    if let (Some("createTopic" | "deleteTopic"), Some(topic)) = (op["op"].as_str(), op["topic"].as_str()) {
        let expected = response["topicId"].as_str();
        let found = read_metadata(&broker.folder.join("meta"))?.topic_id(topic).map(|id| id.to_string());
        if found.as_deref() != expected {
            return Err(format!("{op}: expected topic id {expected:?}, found {found:?}"));
        }
    }
    Ok(())
}

/// Waits until the broker has applied all changes so far. It applies them in order, but after the controller responds.
fn wait_for_broker(client: &mut Oracle, stage: usize) -> Outcome {
    // A marker can become visible while the changes published with it are still being applied, so a second one follows.
    for marker in [2 * stage + 1, 2 * stage + 2].map(|n| n.to_string()) {
        request(
            client,
            json!({"op": "setConfig", "topic": ALTERED, "config": {"segment.jitter.ms": marker}}),
        )?;
        wait_until("the broker to apply a change", || {
            Ok(describe(client, ALTERED)?["segment.jitter.ms"]["value"] == marker)
        })?;
    }
    Ok(())
}

pub(super) fn wait_until(event: &str, mut happened: impl FnMut() -> Result<bool, String>) -> Outcome {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !happened()? {
        if Instant::now() > deadline {
            return Err(format!("timed out waiting for {event}"));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

fn describe(client: &mut Oracle, topic: &str) -> Result<Value, String> {
    request(client, json!({"op": "describeConfig", "topic": topic}))
}

/// Compares every key that the broker reports, and returns their number. Without `server.properties`, kseg must
/// report the dynamic keys and treat all others as unknown.
fn compare_topic(broker: &Broker, client: &mut Oracle, topic: &str) -> Result<usize, String> {
    let resolve = |server_properties| {
        let mut sources = ConfigSources::default();
        sources.metadata_dir = Some(broker.folder.join("meta"));
        sources.server_properties = server_properties;
        let resolver = ConfigResolver::read(&StdBackend::new(), &broker.folder.join("data"), &sources);
        resolver.map(|resolver| resolver.topic(topic)).map_err(|e| e.to_string())
    };
    let (full, dynamic) = (resolve(Some(broker.folder.join("server.properties")))?, resolve(None)?);
    let response = describe(client, topic)?;
    let entries =
        response.as_object().filter(|entries| !entries.is_empty()).ok_or("the broker reports no keys")?;
    let mut differences = Vec::new();
    for (key, entry) in entries {
        let (origin, is_dynamic) = match entry["source"].as_str() {
            Some("DYNAMIC_TOPIC_CONFIG") => (ConfigOrigin::ClusterTopic, true),
            Some("DYNAMIC_BROKER_CONFIG" | "DYNAMIC_DEFAULT_BROKER_CONFIG") => {
                (ConfigOrigin::ClusterBroker, true)
            }
            Some("STATIC_BROKER_CONFIG") => (ConfigOrigin::ServerProperties, false),
            // `STATIC_CONFIG` sets these in minutes and hours. Kafka applies the values but labels them as defaults.
            Some("DEFAULT_CONFIG") if key == "retention.ms" || key == "segment.ms" => {
                (ConfigOrigin::ServerProperties, false)
            }
            Some("DEFAULT_CONFIG") => (ConfigOrigin::Default, false),
            _ => return Err(format!("{key}: unknown source in {entry}")),
        };
        let expected = entry["value"].as_str().map(|value| (value, origin));
        for (mode, expected, found) in [
            ("with", expected, full.get(key)),
            ("without", expected.filter(|_| is_dynamic), dynamic.get(key)),
        ] {
            if found != expected {
                differences
                    .push(format!("{key} {mode} server.properties: expected {expected:?}, found {found:?}"));
            }
        }
    }
    if differences.is_empty() { Ok(entries.len()) } else { Err(differences.join("\n    ")) }
}

fn read_metadata(dir: &Path) -> Result<ClusterMetadata, String> {
    let metadata = ClusterMetadata::read(&StdBackend::new(), dir).map_err(|e| e.to_string())?;
    metadata.ok_or_else(|| format!("{}: no metadata log", dir.display()))
}

/// Returns the metadata snapshots, oldest first.
fn snapshots(log: &Path) -> Result<Vec<PathBuf>, String> {
    let paths = fs::read_dir(log).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = paths.map_err(|e| format!("{}: {e}", log.display()))?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "checkpoint"));
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use kseg_format::metadata_files::{MetaProperties, PartitionMetadata};

    use super::super::{broker_folders, scenario};
    use super::*;

    #[test]
    fn recorded_metadata_logs_have_every_topic_and_its_configuration() {
        for name in broker_folders::ALL {
            let unpacked =
                shell::unpack(&scenario::harness().join(format!("golden-broker/{name}.tar.gz"))).unwrap();
            let root = unpacked.path().join(name);
            let metadata = read_metadata(&root.join("meta")).unwrap();
            assert_eq!(read_metadata(&root.join(METADATA_LOG)).unwrap(), metadata);
            assert_eq!(ClusterMetadata::read(&StdBackend::new(), &root.join("data")).unwrap(), None);

            let properties =
                MetaProperties::parse(&fs::read(root.join("data/meta.properties")).unwrap()).unwrap();
            assert_eq!(metadata.cluster_id, properties.cluster_id);
            assert_eq!(json!(metadata.broker_config(Some(1))), json!({"min.insync.replicas": "1"}));
            let expected = json!({
                "__consumer_offsets": {
                    "cleanup.policy": "compact", "compression.type": "producer", "segment.bytes": "104857600",
                },
                "__transaction_state": {
                    "cleanup.policy": "compact", "compression.type": "uncompressed", "min.insync.replicas": "1",
                    "segment.bytes": "104857600", "unclean.leader.election.enable": "false",
                },
                "append-time": {"message.timestamp.type": "LogAppendTime"},
                "compacted": {
                    "cleanup.policy": "compact", "delete.retention.ms": "600000", "max.compaction.lag.ms": "500",
                    "min.cleanable.dirty.ratio": "0.01", "segment.ms": "300",
                },
                "codec.gzip": {}, "codec.lz4": {}, "codec.none": {}, "codec.snappy": {}, "codec.zstd": {},
                "idempotent_only": {}, "trimmed": {}, "txn": {},
            });
            for (topic, config) in expected.as_object().unwrap() {
                assert_eq!(&json!(metadata.topic_config(topic)), config, "{name}: {topic}");
                let file = fs::read(root.join(format!("data/{topic}-0/partition.metadata"))).unwrap();
                assert_eq!(metadata.topic_id(topic), Some(PartitionMetadata::parse(&file).unwrap().topic_id));
            }
        }
    }
}
