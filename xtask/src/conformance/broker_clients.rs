//! Checks that KafkaJS and librdkafka read every surviving record of repaired partitions from a broker.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;

use serde_json::{Value, json};

use super::broker::{Broker, request};
use super::dump;
use super::golden::temp_dir;
use crate::replay::base64;
use crate::{Outcome, shell, workspace};

const KAFKAJS: &str = "kafkajs@2.2.4";
const TOPIC: &str = "orders";
const RECORDS: u64 = 12;
/// Each record is a batch of its own, and three of them fill a segment of 1 MiB.
const VALUE_BYTES: usize = 300_000;
const RECORDS_PER_SEGMENT: u64 = 3;

/// The lost offsets of each partition.
const LOSSES: [&[u64]; 7] = [&[3], &[4], &[5], &[3, 4, 5], &[2, 3, 4, 5, 6], &[2, 5, 8], &[3, 4, 5, 6, 7, 8]];

pub(crate) fn run() -> Outcome {
    let kseg = dump::build_kseg()?;
    let folder = temp_dir()?;
    let data = folder.path().join("data");
    let packages = temp_dir()?;
    let mut install = shell::command("npm");
    install.args(["install", "--ignore-scripts", "--no-audit", KAFKAJS, "--prefix"]).arg(packages.path());
    shell::output(&mut install)?;

    let mut broker = Broker::new(folder.path())?;
    broker.start()?;
    produce(&broker)?;
    broker.stop()?;

    let mut expected = BTreeSet::new();
    for (partition, lost) in LOSSES.into_iter().enumerate() {
        let dir = data.join(format!("{TOPIC}-{partition}"));
        destroy(&dir, lost).map_err(|error| format!("{}: {error}", dir.display()))?;
        let survivors = (0..RECORDS).filter(|offset| !lost.contains(offset));
        expected.extend(survivors.map(|offset| format!("{partition} {offset}")));
    }
    shell::output(shell::command(&kseg).args(["repair", "--write"]).arg(&data))?;
    broker.start()?;

    let address = format!("127.0.0.1:{}", broker.port);
    let mut kcat = shell::command("timeout");
    kcat.args(["60", "kcat", "-C", "-e", "-q", "-b", &address, "-t", TOPIC, "-f", "%p %o\\n"]);
    let mut node = shell::command("node");
    node.arg(workspace::root().join("xtask/kafka/consume.js"));
    node.args([&address, TOPIC, &expected.len().to_string()]);
    node.env("NODE_PATH", packages.path().join("node_modules"));

    for (client, mut command) in [("librdkafka", kcat), ("KafkaJS", node)] {
        let read = BTreeSet::from_iter(shell::output(&mut command)?.lines().map(str::to_owned));
        let differences = Vec::from_iter(expected.symmetric_difference(&read));
        if !differences.is_empty() {
            return Err(format!("{client}: missing or unexpected partitions and offsets: {differences:?}"));
        }
        println!("clients: {client} read all {} records of {} repaired partitions", read.len(), LOSSES.len());
    }
    Ok(())
}

fn produce(broker: &Broker) -> Outcome {
    let mut client = broker.client()?;
    let config = json!({"segment.bytes": "1048576"});
    let create = json!({"op": "createTopic", "topic": TOPIC, "partitions": LOSSES.len(), "config": config});
    request(&mut client, create)?;
    request(&mut client, json!({"op": "producer", "name": "p"}))?;

    let value = base64(&vec![b'x'; VALUE_BYTES]);
    let records =
        Value::from_iter((0..LOSSES.len()).map(|partition| json!({"partition": partition, "value": value})));
    for _ in 0..RECORDS {
        request(&mut client, json!({"op": "send", "name": "p", "topic": TOPIC, "records": records}))?;
    }
    Ok(())
}

/// Damages the batches at the `lost` offsets. A segment that loses all of its batches is deleted.
fn destroy(dir: &Path, lost: &[u64]) -> io::Result<()> {
    for offsets in lost.chunk_by(|a, b| a / RECORDS_PER_SEGMENT == b / RECORDS_PER_SEGMENT) {
        let base = offsets[0] - offsets[0] % RECORDS_PER_SEGMENT;
        let path = dir.join(format!("{base:020}.log"));
        if offsets.len() as u64 == RECORDS_PER_SEGMENT {
            fs::remove_file(path)?;
            continue;
        }

        let mut bytes = fs::read(&path)?;
        for offset in offsets {
            bytes[(offset - base) as usize * VALUE_BYTES + VALUE_BYTES / 2] ^= 0xff;
        }
        fs::write(path, bytes)?;
    }
    Ok(())
}
