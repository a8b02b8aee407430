//! Writes a partly forwarded store with `kseg-forwarded`, and its cluster's records. `forward/tests/kafka.rs` continues them.
//!
//! Copy this file to `forward/examples/` in a checkout of the release. Start an empty broker with `kafka/kafka` and
//! `KSEG_KAFKA_CLUSTER=kseg-secured-cluster-A`, the id of the test's broker. Then run
//! `cargo run -p kseg-forward --features client --example generate_forwarded -- DIR 127.0.0.1:PORT`.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use kseg_forward::Forwarder;
use kseg_store::{Record, Store};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments = Vec::from_iter(std::env::args());
    let [_, root, address] = &arguments[..] else { return Err("expected a directory and an address".into()) };
    let store = Store::open(Path::new(root).join("forwarded"))?;
    let topic = store.topic("version-4")?;
    let append = |n: u64| topic.append(Record::new(format!("{n:010}")).key("key"))?.wait().map(drop);

    (0..10).try_for_each(append)?;
    let forwarding = Forwarder::new(address).start(&store)?;
    forwarding.finish(Duration::from_secs(180))?;
    forwarding.stop();

    (10..15).try_for_each(append)?;
    store.close()?;

    let consumer: BaseConsumer = ClientConfig::new().set("bootstrap.servers", address).set("group.id", "dump").create()?;
    let mut assignment = TopicPartitionList::new();
    for topic in consumer.fetch_metadata(None, Duration::from_secs(60))?.topics() {
        if !topic.name().starts_with("__") {
            assignment.add_partition_offset(topic.name(), 0, Offset::Beginning)?;
        }
    }
    consumer.assign(&assignment)?;

    let mut out = File::create(Path::new(root).join("cluster.tsv"))?;
    while let Some(record) = consumer.poll(Duration::from_secs(10)).transpose()? {
        write!(out, "{}\t{}\t", record.topic(), record.timestamp().to_millis().ok_or("no timestamp")?)?;
        out.write_all(&[record.key().ok_or("no key")?, b"\t", record.payload().ok_or("no value")?, b"\n"].concat())?;
    }
    Ok(())
}
