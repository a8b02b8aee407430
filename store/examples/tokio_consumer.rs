//! Concurrent producers and a consumer on tokio. The consumer resumes from its saved position in `./data`.

use futures::StreamExt;
use kseg_store::{Record, Store};
use tokio::task::JoinSet;

const JOBS: u64 = 10;

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let store = Store::open_async("data").await?;
    let jobs = store.topic_async("jobs").await?.partition(0)?;
    let mut next = jobs.position("worker")?.unwrap_or(0);
    let end = jobs.end_offset() + JOBS;

    let mut producers = JoinSet::new();
    for n in 0..JOBS {
        let jobs = jobs.clone();
        // The first await waits for space in the queue, and the second for a sync that the tasks share.
        producers.spawn(async move { jobs.append_async(Record::new(format!("job {n}"))).await?.await });
    }

    let mut stream = jobs.stream_from(next)?;
    let consumer = tokio::spawn(async move {
        while next < end
            && let Some(record) = stream.next().await
        {
            let record = record?;
            println!("{}: {}", record.offset(), record.value().unwrap_or_default().escape_ascii());
            next = record.offset() + 1;
            jobs.save_position_async("worker", next).await?;
        }
        kseg_store::Result::<()>::Ok(())
    });

    for result in producers.join_all().await {
        result?;
    }
    consumer.await??;
    Ok(store.close_async().await?)
}
