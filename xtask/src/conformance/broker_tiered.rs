//! Checks that a broker with tiered storage still serves its remote segments after kseg has written to its directory.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::StdBackend;
use kseg_log::config::ConfigSources;
use kseg_log::{LogDir, LogDirOptions, TopicPartition};
use serde_json::{Value, json};

use super::broker::{Broker, request};
use super::broker_config::wait_until;
use super::golden::temp_dir;
use super::oracle::kafka;
use super::{Oracle, dump};
use crate::replay::base64;
use crate::{Outcome, shell};

const TOPIC: &str = "tiered";
/// The log start offset, which is inside the first remote segment.
const START: usize = 2;
/// The records per leader epoch. Every fourth starts a segment.
const RECORDS: usize = 8;

pub(crate) fn run() -> Outcome {
    let kseg = dump::build_kseg()?;
    let folder = temp_dir()?;
    let (root, data) = (folder.path(), folder.path().join("data"));
    let partition = data.join(format!("{TOPIC}-0"));
    let mut broker = tiered_broker(root)?;

    // Each start begins a leader epoch. The first epoch ends up only in remote storage.
    let mut sent = Vec::new();
    for first in [true, false] {
        broker.start()?;
        let mut client = broker.client()?;
        if first {
            let config = json!({"remote.storage.enable": "true", "segment.bytes": "1048576"});
            request(&mut client, json!({"op": "createTopic", "topic": TOPIC, "config": config}))?;
        }
        produce(&mut client, &mut sent)?;
        if !first {
            request(&mut client, json!({"op": "deleteRecords", "topic": TOPIC, "offset": START}))?;
            // One sealed segment stays local.
            let config = json!({"local.retention.bytes": "1500000"});
            request(&mut client, json!({"op": "setConfig", "topic": TOPIC, "config": config}))?;
            wait_until("local retention", || Ok(segments(&partition)? == [RECORDS, RECORDS + 4]))?;
            wait_until("the last upload", || {
                Ok(broker.log().contains(&format!("Copied {:020}.log", RECORDS)))
            })?;
        }
        drop(client);
        broker.stop()?;
    }
    let history = || {
        let starts = read(&data.join("log-start-offset-checkpoint"))?;
        let start = starts.lines().find(|line| line.starts_with(TOPIC)).map(str::to_owned);
        Ok::<_, String>((start, read(&partition.join("leader-epoch-checkpoint"))?))
    };
    let before = history()?;
    if before.0 != Some(format!("{TOPIC} 0 {START}")) || !before.1.contains(&format!("\n0 {START}\n")) {
        return Err(format!("tiered: unexpected log start or leader epochs from the broker: {before:?}"));
    }
    let unchanged = |step: &str| match history()? {
        now if now == before => Ok(()),
        now => Err(format!("tiered: {step} changed {before:?} to {now:?}")),
    };

    let mut known = ConfigSources::default();
    known.metadata_dir = Some(root.join("meta"));
    known.server_properties = Some(root.join("server.properties"));
    for mut sources in [known, ConfigSources::default()] {
        let run = |args: &[&str], path: &Path| {
            let mut command = shell::command(&kseg);
            command.args(args).arg(path);
            if let Some((meta, properties)) =
                sources.metadata_dir.as_ref().zip(sources.server_properties.as_ref())
            {
                command.arg("--metadata-dir").arg(meta).arg("--server-properties").arg(properties);
            }
            shell::output(&mut command)?;
            unchanged(args[0])
        };
        shell::output(shell::command(&kseg).arg("verify").arg(&data))?;
        let index = partition.join(format!("{RECORDS:020}.timeindex"));
        fs::remove_file(&index).map_err(|e| format!("{}: {e}", index.display()))?;
        run(&["repair", "--write"], &data)?;
        if run(&["trim", "--write", "--max-size", "1"], &partition).is_ok() {
            return Err("tiered: trim was not refused".to_owned());
        }
        let input = root.join("input");
        fs::write(&input, "from kseg\n").map_err(|e| format!("{}: {e}", input.display()))?;
        run(&["append", "--input", &input.to_string_lossy()], &partition)?;
        sent.push(json!(base64(b"from kseg")));
        for (key, value) in [("cleanup.policy", "delete"), ("retention.bytes", "1")] {
            sources.overrides.insert(key.to_owned(), value.to_owned());
        }
        apply_retention(&data, &sources).map_err(|e| format!("tiered: {e}"))?;
        unchanged("retention")?;
        if segments(&partition)?.first() != Some(&RECORDS) {
            return Err("tiered: a local segment was deleted".to_owned());
        }
    }
    let end = (RECORDS + 4).to_string();
    shell::output(
        shell::command(&kseg).args(["trim", "--write", "--force", "--before-offset", &end]).arg(&partition),
    )?;
    unchanged("a forced trim")?;

    broker.start()?;
    let mut client = broker.client()?;
    // An upload shows that the remote log manager is running, and with it the deletion of unreferenced segments.
    let (restarted, active) = (broker.log().len(), segments(&partition)?.pop().unwrap_or(0));
    produce(&mut client, &mut sent)?;
    wait_until("an upload", || Ok(broker.log()[restarted..].contains(&format!("Copied {active:020}.log"))))?;
    let fetched = request(&mut client, json!({"op": "fetch", "topic": TOPIC}))?;
    let served: Vec<&Value> =
        fetched.as_array().into_iter().flatten().map(|record| &record["value"]).collect();
    if fetched[0]["offset"] != START || !served.iter().copied().eq(&sent[START..]) {
        let (count, first) = (served.len(), &fetched[0]["offset"]);
        return Err(format!("tiered: expected offsets {START}..{}, found {count} from {first}", sent.len()));
    }
    println!("tiered: the broker served {} records after repair, append, retention and trim", served.len());
    Ok(())
}

/// Formats a broker that uploads to `root/remote` with the storage plugin of Kafka's tests.
fn tiered_broker(root: &Path) -> Result<Broker, String> {
    let home = shell::output(&mut kafka(["build"]))?;
    let properties = format!(
        "remote.log.storage.system.enable=true
remote.log.storage.manager.class.name=org.apache.kafka.server.log.remote.storage.LocalTieredStorage
remote.log.storage.manager.class.path={}/plugins/*
rsm.config.dir={}/remote
remote.log.metadata.manager.listener.name=PLAINTEXT
rlmm.config.remote.log.metadata.topic.replication.factor=1
rlmm.config.remote.log.metadata.topic.min.isr=1
rlmm.config.remote.log.metadata.topic.num.partitions=1
remote.log.manager.task.interval.ms=200
log.retention.check.interval.ms=200
log.initial.task.delay.ms=200
log.segment.delete.delay.ms=0
",
        home.trim(),
        root.display()
    );
    fs::write(root.join("extra.properties"), properties).map_err(|e| format!("extra.properties: {e}"))?;
    Broker::new(root)
}

fn produce(client: &mut Oracle, sent: &mut Vec<Value>) -> Outcome {
    request(client, json!({"op": "producer", "name": "p"}))?;
    for _ in 0..RECORDS {
        let value = json!(base64(&vec![sent.len() as u8; 260_000]));
        request(client, json!({"op": "send", "name": "p", "topic": TOPIC, "records": [{"value": value}]}))?;
        sent.push(value);
    }
    Ok(())
}

fn apply_retention(data: &Path, sources: &ConfigSources) -> kseg_log::Result<()> {
    let dir = LogDir::open_replica(
        data,
        LogDirOptions { sources: sources.clone(), ..LogDirOptions::new(Arc::new(StdBackend::new())) },
    )?;
    dir.get_or_create(&TopicPartition::new(TOPIC, 0), None)?.delete_old_segments()?;
    dir.shutdown().map(drop)
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|e| format!("{}: {e}", path.display()))
}

/// Returns the base offsets of the local segments.
pub(super) fn segments(partition: &Path) -> Result<Vec<usize>, String> {
    let entries = fs::read_dir(partition).map_err(|e| format!("{}: {e}", partition.display()))?;
    let base = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_suffix(".log")?.parse().ok();
    let mut bases: Vec<usize> = entries.flatten().filter_map(base).collect();
    bases.sort_unstable();
    Ok(bases)
}
