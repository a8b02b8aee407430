//! A progress topic in which compaction has removed the batches just before an open transaction.
//!
//! The broker then reports no end to a committed consumer, whose position stays below the last stable offset.

use std::fs;
use std::path::Path;
use std::time::Instant;

use kseg_store::{Record, Store};
use serde_json::json;

use super::super::process::{Forwarder, LIMIT};
use super::{Broker, connect, request, text};
use crate::Outcome;

const TOPIC: &str = "kseg-forward-progress";

pub(super) fn check(kseg: &Path, folder: &Path) -> Outcome {
    let mut broker = Broker::new(&folder.join("broker"))?;
    broker.start()?;
    let mut java = connect(&broker)?;
    let records = json!([{"key": "", "value": ""}]);
    request(
        &mut java,
        json!({"op": "createTopic", "topic": TOPIC, "config": {"cleanup.policy": "compact"}}),
    )?;
    request(&mut java, json!({"op": "send", "name": "plain", "topic": TOPIC, "records": records}))?;

    // An empty segment with a later base offset leaves the same gap as compaction.
    broker.stop()?;
    fs::write(broker.folder.join(format!("data/{TOPIC}-0/{:020}.log", 3)), []).map_err(text)?;
    broker.start()?;
    let config = json!({"transactional.id": "other", "transaction.timeout.ms": 900_000});
    request(&mut java, json!({"op": "producer", "name": "other", "config": config}))?;
    request(&mut java, json!({"op": "begin", "name": "other"}))?;
    request(&mut java, json!({"op": "send", "name": "other", "topic": TOPIC, "records": records}))?;

    let path = folder.join("source");
    let store = Store::open(&path).map_err(text)?;
    store.topic("events").and_then(|topic| topic.append(Record::new("value"))?.wait()).map_err(text)?;

    let mut forwarder = Forwarder::new(&path, "hole");
    forwarder.start(kseg, &format!("127.0.0.1:{}", broker.port), &[])?;
    forwarder.finish(Instant::now() + LIMIT).map_err(|problem| forwarder.report(&problem))
}
