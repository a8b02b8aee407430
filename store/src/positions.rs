//! Named consumer positions, stored in an internal compacted topic.
//!
//! A key is `<topic>:<topic id>:<partition>:<name>` and a value is a decimal offset. The topic id prevents a
//! recreated topic from inheriting positions.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use crate::catalog::{Catalog, TopicState};
use crate::store::Shared;
use crate::sync::Mutex;
use crate::{Error, Partition, Record, Result, Topic, TopicConfig};

/// The internal topic. The first save creates it.
pub(crate) const TOPIC: &str = "__kseg_positions";
const MAX_NAME_BYTES: usize = 255;

/// The contents of the internal topic below `next_offset`.
#[derive(Default)]
pub(crate) struct Positions {
    saved: BTreeMap<String, u64>,
    next_offset: u64,
}

impl Positions {
    fn catch_up(&mut self, internal: &Partition) -> Result<()> {
        let mut reader = internal.read_from(self.next_offset.max(internal.start_offset()))?;
        while let Some(record) = reader.next_ref()? {
            let invalid = || {
                let (dir, offset) = (internal.log().dir().display(), record.offset());
                Error::storage(format!("{dir}: the record at offset {offset} is not a consumer position"))
            };
            let key = record.key().and_then(|key| str::from_utf8(key).ok()).ok_or_else(invalid)?;
            match record.value().map(|value| str::from_utf8(value).ok()?.parse().ok()) {
                Some(position) => self.saved.insert(key.to_owned(), position.ok_or_else(invalid)?),
                None => self.saved.remove(key),
            };
            self.next_offset = record.offset() + 1;
        }
        Ok(())
    }
}

impl Partition {
    /// Durably saves `next_offset` as the next offset that the consumer `name` will read from this partition.
    ///
    /// The records before it are made durable first, so a crash cannot leave the position beyond the end.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `next_offset` is above [`end_offset`](Self::end_offset).
    /// [`Error::InvalidInput`] if `name` is empty or longer than 255 bytes.
    pub fn save_position(&self, name: &str, next_offset: u64) -> Result<()> {
        let record = self.position_record(name, next_offset)?;
        if !self.is_durable_below(next_offset) {
            self.log().flush(false)?;
        }
        let topic = self.store.catalog.get(TOPIC).map_or_else(|| create(&self.store.catalog), Ok)?;
        internal_partition(&self.store, topic)?.append(record)?.wait().map(drop)
    }

    /// Saves a position like [`save_position`](Self::save_position) without blocking the thread.
    ///
    /// If the future is dropped, the position may still be saved.
    pub async fn save_position_async(&self, name: &str, next_offset: u64) -> Result<()> {
        let record = self.position_record(name, next_offset)?;
        if !self.is_durable_below(next_offset) {
            self.log().durability()?.await?;
        }
        let topic = match self.store.catalog.get(TOPIC) {
            Some(topic) => topic,
            None => create_async(&self.store.catalog).await?,
        };
        internal_partition(&self.store, topic)?.append_async(record).await?.await.map(drop)
    }

    /// Returns the position last saved for the consumer `name`, if any. May block to read recent saves.
    ///
    /// Positions do not hold back retention, so the result can be below [`start_offset`](Self::start_offset).
    pub fn position(&self, name: &str) -> Result<Option<u64>> {
        let key = self.position_key(name)?;
        let Some(topic) = self.store.catalog.get(TOPIC) else { return Ok(None) };
        let mut positions = self.store.positions.lock();
        positions.catch_up(&internal_partition(&self.store, topic)?)?;
        Ok(positions.saved.get(&key).copied())
    }

    fn is_durable_below(&self, offset: u64) -> bool {
        offset <= self.log().recovery_point().get().unsigned_abs()
    }

    fn position_key(&self, name: &str) -> Result<String> {
        let (dir, len) = (self.log().dir(), name.len());
        if !(1..=MAX_NAME_BYTES).contains(&len) {
            return Err(Error::invalid(format!(
                "{}: expected a consumer name of 1 to {MAX_NAME_BYTES} bytes, found {len}",
                dir.display()
            )));
        }
        let topic =
            self.store.catalog.topic_of(self.log()).ok_or_else(|| Error::Closed { path: dir.to_owned() })?;
        Ok(format!("{}:{}:{}:{name}", topic.name, topic.id, self.index()))
    }

    fn position_record(&self, name: &str, offset: u64) -> Result<Record<'static>> {
        let (key, end) = (self.position_key(name)?, self.end_offset());
        if offset > end {
            return Err(Error::OffsetOutOfRange {
                path: self.log().dir().to_owned(),
                offset,
                resume_from: end,
            });
        }
        Ok(Record::new(offset.to_string()).key(key))
    }
}

/// Removes the positions of deleted topics, and lowers those beyond the end of a truncated partition. Returns a
/// warning for each lowered position.
pub(crate) fn reconcile(store: &Arc<Shared>) -> Result<Vec<String>> {
    let Some(topic) = store.catalog.get(TOPIC) else { return Ok(Vec::new()) };
    let internal = internal_partition(store, topic)?;
    let mut positions = store.positions.lock();
    if let Err(error) = positions.catch_up(&internal) {
        // The topics stay usable, and `position` returns the error.
        return Ok(vec![format!("cannot read the consumer positions; run `kseg repair`: {error}")]);
    }
    let (mut acks, mut warnings) = (Vec::new(), Vec::new());
    for (key, &position) in &positions.saved {
        match resolve(store, key) {
            None => acks.push(internal.append(Record::tombstone(key.as_str()))?),
            Some((partition, name)) if position > partition.end_offset() => {
                let (end, partition) = (partition.end_offset(), partition.log().partition());
                warnings.push(format!(
                    "{partition}: lowered position {name:?} from {position} to the end offset {end}"
                ));
                acks.push(internal.append(Record::new(end.to_string()).key(key.as_str()))?);
            }
            Some(_) => {}
        }
    }
    acks.into_iter().try_for_each(|ack| ack.wait().map(drop))?;
    positions.catch_up(&internal)?;
    Ok(warnings)
}

/// Returns the partition and consumer name of a key, or `None` if the partition no longer exists.
fn resolve<'k>(store: &Arc<Shared>, key: &'k str) -> Option<(Partition, &'k str)> {
    let [topic, id, index, name] = key.splitn(4, ':').collect::<Vec<_>>()[..] else { return None };
    let state = store.catalog.get(topic).filter(|topic| topic.id.to_string() == id)?;
    Some((Topic { state, store: store.clone() }.partition(index.parse().ok()?).ok()?, name))
}

fn internal_partition(store: &Arc<Shared>, state: Arc<TopicState>) -> Result<Partition> {
    Topic { state, store: store.clone() }.partition(0)
}

fn create(catalog: &Catalog) -> Result<Arc<TopicState>> {
    catalog.configure(
        TOPIC,
        &TopicConfig::new().compacted(true).segment_bytes(1 << 20).set("segment.index.bytes", 4096),
    )
}

async fn create_async(catalog: &Arc<Catalog>) -> Result<Arc<TopicState>> {
    let slot = Arc::new(Mutex::new((None, Waker::noop().clone())));
    let (task_catalog, task_slot) = (catalog.clone(), slot.clone());
    let task = move || {
        let result = create(&task_catalog);
        let (_, waker) = std::mem::replace(&mut *task_slot.lock(), (Some(result), Waker::noop().clone()));
        waker.wake();
    };
    catalog.timer.spawn_blocking("create-positions", Box::new(task));
    poll_fn(|context| {
        let (result, waker) = &mut *slot.lock();
        waker.clone_from(context.waker());
        result.take().map_or(Poll::Pending, Poll::Ready)
    })
    .await
}
