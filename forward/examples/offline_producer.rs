//! A producer that keeps its records on disk while the cluster is unreachable.
//!
//! `cargo run -p kseg-forward --features client --example offline_producer -- HOST:9092` sends each line of its input.

use std::time::Duration;

use kseg_forward::Forwarder;
use kseg_store::{Record, Store, TopicConfig};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = std::env::args().nth(1).ok_or("expected HOST:PORT")?;
    let store = Store::open("outbox")?;
    // Appends fail while 1 GiB waits for the cluster.
    let events = store.topic_with("events", TopicConfig::new().max_bytes(1 << 30))?;
    let forwarder = Forwarder::new(cluster).delete_sent(true).start(&store)?;

    for line in std::io::stdin().lines() {
        events.append(Record::new(line?))?.wait()?; // Durable now, and in Kafka when it is reachable.
        let status = forwarder.status();
        if let Some(error) = status.error {
            eprintln!("{} records are waiting: {error}", status.lag);
        }
    }

    // The next run sends whatever is left.
    if let Err(error) = forwarder.finish(Duration::from_secs(10)) {
        eprintln!("{error}");
    }
    drop(forwarder);
    Ok(store.close()?)
}
