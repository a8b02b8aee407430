//! Damages the directory of a killed broker, repairs it, and checks the records that the broker then serves.

#[path = "../../../cli/tests/it/damage/checks.rs"]
mod checks;
#[path = "../../../cli/tests/it/damage/generator.rs"]
mod generator;
#[path = "../../../cli/tests/it/damage/oracle.rs"]
mod oracle;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use serde_json::{Value, json};

use super::broker::{Broker, request};
use super::broker_config::wait_until;
use super::golden::temp_dir;
use super::{Oracle, dump};
use crate::replay::base64;
use crate::{Outcome, shell};
use generator::{CONFIG, RECORDS, Step, Target};
use oracle::Role;

const TOPIC: &str = "orders";
/// A run takes every `STRIDE`-th case, so this many consecutive seeds cover all cases.
pub(crate) const STRIDE: u64 = 3;

/// Record values by offset.
type Records = BTreeMap<i64, Value>;

pub(crate) fn run(seed: u64) -> Outcome {
    let kseg = dump::build_kseg()?;
    let cases: Vec<_> =
        generator::cases().into_iter().skip((seed % STRIDE) as usize).step_by(STRIDE as usize).collect();
    // One more partition stays undamaged and is trimmed.
    let trimmed = cases.len();
    let folder = temp_dir()?;
    let data = folder.path().join("data");
    let partition = |n: usize| data.join(format!("{TOPIC}-{n}"));

    // `kseg trim` stops at the checkpointed high watermark.
    fs::write(folder.path().join("extra.properties"), "replica.high.watermark.checkpoint.interval.ms=100\n")
        .map_err(|e| format!("extra.properties: {e}"))?;
    let mut broker = Broker::new(folder.path())?;
    broker.start()?;
    let mut client = broker.client()?;
    let done = AtomicBool::new(false);
    let (sent, quiet) = thread::scope(|scope| {
        let watcher = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                thread::sleep(Duration::from_millis(300));
                expect_healthy(&kseg, &data, "running")?;
            }
            Ok(())
        });
        let sent = produce(&mut client, trimmed + 1);
        done.store(true, Ordering::Relaxed);
        (sent, watcher.join().unwrap_or_else(|_| Err("the verify thread panicked".to_owned())))
    });
    let sent = sent?;
    broker.kill()?;
    drop(client);
    let mut failures = Vec::from_iter(quiet.err());
    failures.extend(expect_healthy(&kseg, &data, "killed").err());

    let mut rng = Rng::with_seed(seed);
    let damages: Vec<_> =
        cases.iter().enumerate().map(|(n, &case)| generator::apply(&partition(n), case, &mut rng)).collect();
    let case = (Target::Text("recovery-point-offset-checkpoint"), generator::Fault::Append);
    let checkpoint = generator::apply(&data, case, &mut rng);
    let findings = checks::verify(&kseg, &data, &[])?;
    failures.extend(damages.iter().chain([&checkpoint]).filter_map(|d| d.check_found(&findings).err()));

    failures.extend(shell::output(shell::command(&kseg).args(["repair", "--write"]).arg(&data)).err());
    let log = oracle::batches(&partition(trimmed))?;
    let start =
        log.iter().find(|batch| batch.file != log[0].file).ok_or("the log did not roll")?.offsets.start;
    let mut trim = shell::command(&kseg);
    trim.args(["trim", "--write", "--before-offset", &start.to_string()]).arg(partition(trimmed));
    trim.arg("--server-properties").arg(folder.path().join("server.properties"));
    trim.arg("--metadata-dir").arg(folder.path().join("meta"));
    failures.extend(shell::output(&mut trim).err());
    let findings = checks::verify(&kseg, &data, &["--deep"])?;
    failures.extend(damages.iter().filter_map(|damage| damage.check_repaired(&findings).err()));

    let served = broker.start().and_then(|()| {
        let mut client = broker.client()?;
        for (n, damage) in damages.iter().enumerate() {
            let (served, mut expected) = (fetch(&mut client, n, "read_uncommitted")?, sent[n].clone());
            let damaged = damage.original.iter().filter(|b| damage.damaged.contains(&b.offsets.start));
            for offset in damaged.flat_map(|b| b.offsets.clone()).filter(|o| !served.contains_key(o)) {
                expected.remove(&offset);
            }
            failures.extend(expect_records(n, &expected, &served).err());
            let committed = fetch(&mut client, n, "read_committed")?.into_keys().collect();
            failures.extend(damage.check_committed(&committed).err().map(|e| format!("broker: {e}")));
        }
        let expected = sent[trimmed].clone().split_off(&start);
        expect_records(trimmed, &expected, &fetch(&mut client, trimmed, "read_uncommitted")?)
    });
    failures.extend(served.err());
    if !failures.is_empty() {
        return Err(format!("repair, seed {seed}:\n  {}", failures.join("\n  ")));
    }
    println!("repair: the broker served {} repaired partitions and a trimmed one", damages.len());
    Ok(())
}

fn expect_healthy(kseg: &Path, data: &Path, state: &str) -> Outcome {
    let findings = checks::verify(kseg, data, &["--deep"])?;
    findings.first().map_or(Ok(()), |finding| Err(format!("verify on a healthy, {state} broker: {finding}")))
}

fn expect_records(partition: usize, expected: &Records, served: &Records) -> Outcome {
    match expected.keys().chain(served.keys()).find(|offset| expected.get(offset) != served.get(offset)) {
        Some(offset) => {
            Err(format!("{TOPIC}-{partition}: offset {offset} is missing, changed or unexpected"))
        }
        None => Ok(()),
    }
}

/// Runs the workload on every partition and returns the acknowledged records of each.
fn produce(client: &mut Oracle, partitions: usize) -> Result<Vec<Records>, String> {
    let config = BTreeMap::from(CONFIG);
    request(
        client,
        json!({"op": "createTopic", "topic": TOPIC, "partitions": partitions, "config": config}),
    )?;
    for name in 0..3 {
        // Only the flush that ends a send closes a batch.
        let mut config = json!({"linger.ms": 10_000});
        if name > 0 {
            config["transactional.id"] = format!("producer-{name}").into();
        }
        request(client, json!({"op": "producer", "name": name, "config": config}))?;
    }
    let (mut sent, mut open) = (vec![Records::new(); partitions], [false; 3]);
    let mut end = 0;
    for (n, step) in generator::workload().into_iter().enumerate() {
        match step {
            Step::Send(name, size) => {
                end += RECORDS;
                if name > 0 && !std::mem::replace(&mut open[name], true) {
                    request(client, json!({"op": "begin", "name": name}))?;
                }
                let value = |i: usize| json!(base64(format!("{:size$}", format!("{n}/{i}")).as_bytes()));
                let records: Value = (0..partitions * RECORDS)
                    .map(|i| json!({"partition": i / RECORDS, "value": value(i)}))
                    .collect();
                let acks =
                    request(client, json!({"op": "send", "name": name, "topic": TOPIC, "records": records}))?;
                for i in 0..partitions * RECORDS {
                    sent[i / RECORDS].insert(acks["offsets"][i].as_i64().ok_or("no offset")?, value(i));
                }
            }
            Step::End(name, role) => {
                open[name] = false;
                let op = if role == Role::Commit { "commit" } else { "abort" };
                request(client, json!({"op": op, "name": name}))?;
                // The marker is written later. Waiting for it gives a seed the same batches in every run.
                end += 1;
                for partition in 0..partitions {
                    let latest =
                        json!({"op": "offset", "topic": TOPIC, "partition": partition, "at": "latest"});
                    wait_until("a transaction marker", || {
                        Ok(request(client, latest.clone())?["offset"] == end)
                    })?;
                }
            }
        }
    }
    // Initializing a producer waits until the coordinator has completed the transaction of its predecessor.
    for name in ["producer-1", "producer-2"] {
        request(client, json!({"op": "producer", "name": name, "config": {"transactional.id": name}}))?;
    }
    request(client, json!({"op": "groupOffsets", "group": "billing", "topic": TOPIC, "offset": 7}))?;
    Ok(sent)
}

fn fetch(client: &mut Oracle, partition: usize, isolation: &str) -> Result<Records, String> {
    let fetched = request(
        client,
        json!({"op": "fetch", "topic": TOPIC, "partition": partition, "isolation": isolation}),
    )?;
    let record = |r: &Value| Ok((r["offset"].as_i64().ok_or("no offset")?, r["value"].clone()));
    fetched.as_array().into_iter().flatten().map(record).collect()
}
