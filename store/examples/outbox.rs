//! A bounded mail queue in `./data`. Undeliverable mail moves to a dead-letter topic, and handled mail is deleted.

use std::time::Duration;

use futures::StreamExt;
use kseg_store::{Partition, Record, Result, Store, TopicConfig};

const MAILS: u64 = 500;

async fn produce(outbox: Partition) -> Result<()> {
    for n in 0..MAILS {
        let mail = Record::new(vec![b'm'; 10_000]).key(format!("customer {n}"));
        outbox.append_timeout_async(mail, Duration::from_secs(60)).await?.await?;
    }
    Ok(())
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let store = Store::open_async("data").await?;
    let outbox =
        store.topic_with_async("outbox", TopicConfig::new().max_bytes(1 << 20)).await?.partition(0)?;
    let dead = store.topic_async("dead").await?.partition(0)?;
    let (start, end) = (outbox.start_offset(), outbox.end_offset() + MAILS);
    let producer = tokio::spawn(produce(outbox.clone()));

    let mut batches = outbox.stream_from(start)?.take((end - start) as usize).ready_chunks(64);
    while let Some(batch) = batches.next().await {
        let (mut transaction, mut next) = (store.transaction(), start);
        for mail in batch {
            let mail = mail?;
            let delivered = mail.offset() % 100 != 0; // Send the mail here.
            if !delivered {
                transaction.append(&dead, Record::from(&mail).reset_timestamp())?;
            }
            next = mail.offset() + 1;
        }
        transaction.delete_before(&outbox, next)?;
        transaction.commit_async().await?.await?;
    }
    producer.await??;
    store.run_maintenance_async().await?;
    for partition in store.stats().partitions {
        println!("{}: offsets {} to {}", partition.topic, partition.start_offset, partition.end_offset);
    }
    Ok(store.close_async().await?)
}
