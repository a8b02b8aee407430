//! Named consumer positions, stored in an internal compacted topic.
//!
//! A key is `<topic>:<topic id>:<partition>:<name>` and a value is a decimal offset. The topic id prevents a
//! recreated topic from inheriting positions.
//!
//! On a full disk a position goes to the [`Overflow`] table, and so do its later saves until the table is drained.

mod overflow;

use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) use self::overflow::Overflow;
use crate::catalog::{Catalog, TopicState};
use crate::store::Shared;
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
    /// The records before it are made durable first, so a crash cannot leave the position beyond the end. Saving works
    /// on a full disk.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `next_offset` is above [`end_offset`](Self::end_offset).
    /// [`Error::InvalidInput`] if `name` is empty or longer than 255 bytes.
    pub fn save_position(&self, name: &str, next_offset: u64) -> Result<()> {
        let key = self.checked_key(name, next_offset)?;
        if !self.is_durable_below(next_offset) {
            self.log().flush(false)?;
        }
        save(&self.store, &key, next_offset)
    }

    /// Saves a position like [`save_position`](Self::save_position) without blocking the thread.
    ///
    /// If the future is dropped, the position may still be saved.
    pub async fn save_position_async(&self, name: &str, next_offset: u64) -> Result<()> {
        let key = self.checked_key(name, next_offset)?;
        if !self.is_durable_below(next_offset) {
            self.log().durability()?.await?;
        }
        let catalog = &self.store.catalog;
        if self.store.overflow.get(&key).is_none() {
            let append = async {
                let topic = match catalog.get(TOPIC) {
                    Some(topic) => topic,
                    None => create_async(catalog).await?,
                };
                internal_partition(&self.store, topic)?.append_async(record(&key, next_offset)).await?.await
            };
            match append.await {
                Err(error) if error.is_disk_full() => {}
                appended => return appended.map(drop),
            }
        }
        let overflow = self.store.overflow.clone();
        catalog.worker.call(move || overflow.save(key, next_offset)).await
    }

    /// Returns the position last saved for the consumer `name`, if any. May block to read recent saves.
    ///
    /// Positions do not hold back retention, so the result can be below [`start_offset`](Self::start_offset).
    pub fn position(&self, name: &str) -> Result<Option<u64>> {
        let key = self.position_key(name)?;
        if let Some(position) = self.store.overflow.get(&key) {
            return Ok(Some(position));
        }
        let Some(topic) = self.store.catalog.get(TOPIC) else { return Ok(None) };
        let mut positions = self.store.positions.lock();
        positions.catch_up(&internal_partition(&self.store, topic)?)?;
        Ok(positions.saved.get(&key).copied())
    }

    fn is_durable_below(&self, offset: u64) -> bool {
        offset <= self.log().durable_offset().get().unsigned_abs()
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

    /// Returns the key for saving `offset`, which must not be beyond the end.
    fn checked_key(&self, name: &str, offset: u64) -> Result<String> {
        let (key, end) = (self.position_key(name)?, self.end_offset());
        if offset > end {
            return Err(Error::OffsetOutOfRange {
                path: self.log().dir().to_owned(),
                offset,
                resume_from: end,
            });
        }
        Ok(key)
    }
}

fn record(key: &str, offset: u64) -> Record<'_> {
    Record::new(offset.to_string()).key(key)
}

fn save(store: &Arc<Shared>, key: &str, offset: u64) -> Result<()> {
    if store.overflow.get(key).is_none() {
        match append(store, [record(key, offset)]) {
            Err(error) if error.is_disk_full() => {}
            appended => return appended,
        }
    }
    store.overflow.save(key.to_owned(), offset)
}

/// Appends to the internal topic, creating it if necessary, and waits for every record.
fn append<'a>(store: &Arc<Shared>, records: impl IntoIterator<Item = Record<'a>>) -> Result<()> {
    let topic = store.catalog.get(TOPIC).map_or_else(|| create(&store.catalog), Ok)?;
    let internal = internal_partition(store, topic)?;
    let acks: Vec<_> = records.into_iter().map(|record| internal.append(record)).collect();
    // A failure whose `Ack` is dropped would be reported again by `close`.
    let results: Vec<_> = acks.into_iter().map(|ack| ack?.wait()).collect();
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// Moves the positions in the overflow table to the internal topic, if the disk has space.
pub(crate) fn drain_overflow(store: &Arc<Shared>) -> Result<()> {
    let drained =
        store.overflow.drain(|table| append(store, table.iter().map(|(key, &offset)| record(key, offset))));
    store.catalog.unless_disk_full(drained)
}

/// Removes the positions of deleted topics, and lowers those beyond the end of a truncated partition. Returns a
/// warning for each lowered position.
pub(crate) fn reconcile(store: &Arc<Shared>) -> Result<Vec<String>> {
    reconcile_keys(store, "")
}

/// Works like [`reconcile`], but reads only those keys of the internal topic that start with `prefix`.
pub(crate) fn reconcile_keys(store: &Arc<Shared>, prefix: &str) -> Result<Vec<String>> {
    let (mut saved, mut warnings) = (BTreeMap::new(), Vec::new());
    if let Some(topic) = store.catalog.get(TOPIC) {
        let mut positions = store.positions.lock();
        match positions.catch_up(&internal_partition(store, topic)?) {
            Ok(()) => {
                let keys =
                    positions.saved.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix));
                saved = keys.map(|(key, &position)| (key.clone(), position)).collect();
            }
            // The topics stay usable, and `position` returns the error.
            Err(error) => {
                warnings.push(format!("cannot read the consumer positions; run `kseg repair`: {error}"))
            }
        }
    }
    let orphans: Vec<_> = saved.keys().filter(|key| resolve(store, key).is_none()).cloned().collect();
    if !orphans.is_empty() {
        // No topic will have their id again, so they can stay until there is space.
        store
            .catalog
            .unless_disk_full(append(store, orphans.iter().map(|key| Record::tombstone(key.as_str()))))?;
    }
    store.catalog.unless_disk_full(store.overflow.retain(|key| resolve(store, key).is_some()))?;
    saved.extend(store.overflow.table());
    for (key, position) in saved {
        if let Some((partition, name)) = resolve(store, &key)
            && position > partition.end_offset()
        {
            let (end, partition) = (partition.end_offset(), partition.log().partition());
            warnings.push(format!(
                "{partition}: lowered position {name:?} from {position} to the end offset {end}"
            ));
            save(store, &key, end)?;
        }
    }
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
    let task_catalog = catalog.clone();
    catalog.worker.call(move || create(&task_catalog)).await
}
