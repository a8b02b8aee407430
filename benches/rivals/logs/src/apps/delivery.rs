//! The async applications: subscribers compared with a channel, and a task compared with a thread.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use futures::stream::{self, BoxStream, StreamExt};
use kseg_store::{Durability, Record, StoreBuilder, Topic, TopicConfig};
use tokio::runtime::Runtime;
use tokio::sync::broadcast::Sender;

use super::{Sample, Side, Task, VALUE_LEN, repeat, timed};
use crate::Result;
use crate::error::expect;

const TICK: Duration = Duration::from_millis(2);
/// The number of subscribers for which the time between two ticks is one [`TICK`] longer. No candidate is then saturated.
const SUBSCRIBERS_PER_TICK: u64 = 1000;
/// The time in which the subscribers start.
const LEAD: Duration = Duration::from_millis(300);

#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) subscribers: u64,
    pub(super) partitions: u64,
    /// The number of records in each tick.
    pub(super) records: u64,
    pub(super) is_durable: bool,
}

/// The times at which records are due. A record starts with the number of its tick.
#[derive(Clone, Copy)]
struct Schedule {
    start: Instant,
    period: Duration,
}

impl Schedule {
    fn due(self, tick: u32) -> Instant {
        self.start + self.period * tick
    }

    /// Returns the microseconds since `value` was due.
    fn age(self, value: &[u8]) -> Result<u32> {
        let tick = u32::from_le_bytes(*value.first_chunk().ok_or("a record is too short")?);
        Ok(self.due(tick).elapsed().as_micros() as u32)
    }
}

fn subscribe(
    topic: &Topic,
    channel: Option<&Sender<Arc<[u8]>>>,
    schedule: Schedule,
) -> Result<BoxStream<'static, Result<u32>>> {
    let age = move |value: Option<&[u8]>| schedule.age(value.unwrap_or_default());
    if let Some(channel) = channel {
        let ages = stream::unfold(channel.subscribe(), move |mut receiver| async move {
            let received = receiver.recv().await.map_err(Into::into);
            Some((received.and_then(|value| age(Some(&value))), receiver))
        });
        return Ok(ages.boxed());
    }

    Ok(match &topic.partitions()[..] {
        [only] => only.stream_from(0)?.map(move |record| age(record?.value())).boxed(),
        _ => topic.stream_from([])?.map(move |record| age(record?.1.value())).boxed(),
    })
}

/// Returns the median delay of all deliveries.
pub(super) fn follow(builder: StoreBuilder, task: &Task, load: Load) -> Result<Sample> {
    let store = builder.open(&task.dir)?;
    let durability = if load.is_durable { Durability::Sync } else { Durability::Buffered };
    let topic = store
        .topic_with("t", TopicConfig::new().partitions(load.partitions as u32).durability(durability))?;
    let partitions = topic.partitions();
    store.topic("warm-up")?.append(Record::new("creates the journal"))?.wait()?;

    let period = TICK * load.subscribers.div_ceil(SUBSCRIBERS_PER_TICK) as u32;
    let ticks = task.time.as_micros().div_ceil(period.as_micros()) as u32;
    let count = u64::from(ticks) * load.records;
    let channel = (task.side == Side::Reference).then(|| Sender::new(count as usize));
    let schedule = Schedule { start: Instant::now() + LEAD, period };

    let runtime = Runtime::new()?;
    let mut subscribers = Vec::new();
    for _ in 0..load.subscribers {
        let mut ages = subscribe(&topic, channel.as_ref(), schedule)?.take(count as usize);
        subscribers.push(runtime.spawn(async move {
            let mut all = Vec::with_capacity(count as usize);
            while let Some(age) = ages.next().await {
                all.push(age?);
            }
            Result::Ok(all)
        }));
    }

    let mut ages = Vec::new();
    let sample = timed(|| {
        let mut next = partitions.iter().cycle();
        for tick in 0..ticks {
            let mut value = [7; VALUE_LEN];
            value[..4].copy_from_slice(&tick.to_le_bytes());
            thread::sleep(schedule.due(tick).saturating_duration_since(Instant::now()));

            let targets = next.by_ref().take(load.records as usize);
            let acks: Vec<_> = targets.map(|partition| partition.append(Record::new(&value[..]))).collect();
            for ack in acks {
                ack?.wait()?;
                channel.as_ref().map(|channel| channel.send(value.into())).transpose()?;
            }
        }

        for subscriber in subscribers {
            ages.extend(runtime.block_on(subscriber)??);
        }
        Ok(ages.len() as u64)
    })?;

    expect("the number of deliveries", count * load.subscribers, ages.len() as u64)?;
    let middle = ages.len() / 2;
    Ok(Sample { figure: f64::from(*ages.select_nth_unstable(middle).1), ..sample })
}

/// Returns the rate of durable appends that follow each other.
pub(super) fn await_each(builder: StoreBuilder, task: &Task) -> Result<Sample> {
    let partition = builder.open(&task.dir)?.topic("t")?.partition(0)?;
    let record = || Record::new(&[7; VALUE_LEN][..]);
    let time = task.time;

    if task.side == Side::Reference {
        return timed(|| {
            repeat(time, |number| Ok(expect("the offset", number, partition.append(record())?.wait()?)?))
        });
    }

    let runtime = Runtime::new()?;
    let appends = async move {
        let started = Instant::now();
        let mut count = 0;
        while count == 0 || started.elapsed() < time {
            expect("the offset", count, partition.append_async(record()).await?.await?)?;
            count += 1;
        }
        Result::Ok(count)
    };
    timed(|| runtime.block_on(runtime.spawn(appends))?)
}
