//! Named consumer positions, stored in an internal compacted topic.
//!
//! A key is `<topic>:<topic id>:<partition>:<name>` and a value is a decimal offset. The topic id prevents a
//! recreated topic from inheriting positions.
//!
//! On a full disk a position goes to the [`Overflow`] table, and so do its later saves until the table is drained.

mod overflow;

use std::fmt;
use std::sync::Arc;

pub(crate) use self::overflow::Overflow;
use self::overflow::Table;
use crate::catalog::{Catalog, TopicState};
use crate::queue::Queue;
use crate::store::Shared;
use crate::sync::{Mutex, block_on};
use crate::{Error, Partition, Record, Result, Topic, TopicConfig};

/// The internal topic. The first save creates it.
pub const TOPIC: &str = "__kseg_positions";
const MAX_NAME_BYTES: usize = 255;

/// The saved positions. A commit of the internal topic updates them, so reading them needs no I/O.
pub(crate) struct Positions {
    /// The contents of the internal topic, or the error from reading it when the store was opened.
    saved: Mutex<Result<Table>>,
    overflow: Arc<Overflow>,
}

impl Positions {
    pub(crate) fn new(overflow: Arc<Overflow>) -> Arc<Self> {
        Arc::new(Positions { saved: Mutex::new(Ok(Table::new())), overflow })
    }

    /// Returns all positions that are known, by key.
    pub(crate) fn all(&self) -> Table {
        // A drain moves positions in the other direction.
        let overflow = self.overflow.table();
        let mut all = self.saved.lock().clone().unwrap_or_default();
        all.extend(overflow);
        all
    }

    fn get(&self, key: &str) -> Result<Option<u64>> {
        if let Some(position) = self.overflow.get(key) {
            return Ok(Some(position));
        }
        Ok(self.saved.lock().as_ref().map_err(Error::clone)?.get(key).copied())
    }
}

/// Returns the name and contents of a file from which a store loads `positions` when it opens, unless there are none.
pub fn positions_file(positions: &Table) -> Option<(&'static str, Vec<u8>)> {
    Overflow::file(positions)
}

/// A change of one position.
pub(crate) struct Save {
    positions: Arc<Positions>,
    key: String,
    /// `None` removes the position.
    offset: Option<u64>,
}

impl Save {
    pub(crate) fn new(positions: &Arc<Positions>, key: String, offset: Option<u64>) -> Save {
        Save { positions: positions.clone(), key, offset }
    }

    pub(crate) fn record(&self) -> Record<'_> {
        let key = self.key.as_str();
        self.offset.map_or(Record::tombstone(key), |offset| Record::new(offset.to_string()).key(key))
    }

    /// Takes effect in memory, after the record has been committed.
    pub(crate) fn apply(self) {
        if let Ok(saved) = &mut *self.positions.saved.lock() {
            match self.offset {
                Some(offset) => saved.insert(self.key, offset),
                None => saved.remove(&self.key),
            };
        }
    }
}

impl fmt::Debug for Save {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Save").field(&self.key).field(&self.offset).finish()
    }
}

/// Returns an upper bound for the size of the record that saves the position `key`.
pub(crate) fn record_size(key: &str) -> usize {
    key.len() + 40
}

fn read_table(internal: &Partition) -> Result<Table> {
    let (mut reader, mut saved) = (internal.read_all()?, Table::new());
    while let Some(record) = reader.next_ref()? {
        let invalid = || {
            let (dir, offset) = (internal.log().dir().display(), record.offset());
            Error::with_kind(
                crate::ErrorKind::Corrupt,
                format!("{dir}: the record at offset {offset} is not a consumer position"),
            )
        };
        let key = record.key().and_then(|key| str::from_utf8(key).ok()).ok_or_else(invalid)?;
        match record.value().map(|value| str::from_utf8(value).ok()?.parse().ok()) {
            Some(position) => saved.insert(key.to_owned(), position.ok_or_else(invalid)?),
            None => saved.remove(key),
        };
    }
    Ok(saved)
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
            self.log().ensure_durable()?;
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
        let (catalog, overflow) = (&self.store.catalog, self.store.overflow.clone());
        if overflow.overrides(&key) {
            let (overflow, key) = (overflow.clone(), key.clone());
            if catalog.worker.call(move || overflow.save_if_overriding(&key, next_offset)).await? {
                return Ok(());
            }
        }
        let append = async {
            let save = Save::new(&self.store.positions, key.clone(), Some(next_offset));
            internal_queue(&self.store).await?.append_save(save).await?.await
        };
        match append.await {
            Err(error) if error.is_disk_full() => {
                catalog.worker.call(move || overflow.save(key, next_offset)).await
            }
            appended => appended.map(drop),
        }
    }

    /// Returns the position last saved for the consumer `name`, if any. Does no I/O.
    ///
    /// Positions do not hold back retention, so the result can be below [`start_offset`](Self::start_offset).
    pub fn position(&self, name: &str) -> Result<Option<u64>> {
        self.store.positions.get(&self.position_key(name)?)
    }

    pub(crate) fn is_durable_below(&self, offset: u64) -> bool {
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
    pub(crate) fn checked_key(&self, name: &str, offset: u64) -> Result<String> {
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

fn save(store: &Shared, key: &str, offset: u64) -> Result<()> {
    if store.overflow.overrides(key) && store.overflow.save_if_overriding(key, offset)? {
        return Ok(());
    }
    match store.positions.append(&store.catalog, [(key.to_owned(), Some(offset))]) {
        Err(error) if error.is_disk_full() => store.overflow.save(key.to_owned(), offset),
        appended => appended,
    }
}

impl Positions {
    /// Appends to the internal topic, creating it if necessary, and waits for every record.
    fn append(
        self: &Arc<Self>,
        catalog: &Catalog,
        changes: impl IntoIterator<Item = (String, Option<u64>)>,
    ) -> Result<()> {
        let queue = first_queue(&*catalog.get(TOPIC).map_or_else(|| create(catalog), Ok)?)?;
        let saves = changes.into_iter().map(|(key, offset)| Save::new(self, key, offset));
        let acks: Vec<_> = saves.map(|save| block_on(queue.append_save(save))).collect();
        // A failure whose `Ack` is dropped would be reported again by `close`.
        let results: Vec<_> = acks.into_iter().map(|ack| ack?.wait()).collect();
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Moves the positions in the overflow table to the internal topic, if the disk has space.
    pub(crate) fn drain_if_space(self: &Arc<Self>, catalog: &Catalog) -> Result<()> {
        catalog.unless_disk_full(self.drain(catalog))
    }

    fn drain(self: &Arc<Self>, catalog: &Catalog) -> Result<()> {
        self.overflow.drain(|table| self.append(catalog, table.into_iter().map(|(key, at)| (key, Some(at)))))
    }
}

/// Returns the queue of the internal topic, once the overflow table cannot override a save of any of `keys`.
/// Fails if the topic of a key has been deleted.
pub(crate) async fn prepare_transaction(
    store: &Arc<Shared>,
    mut keys: impl Iterator<Item = &String> + Clone,
) -> Result<Arc<Queue>> {
    if let Some(key) = keys.clone().find(|key| resolve(store, key).is_none()) {
        let mut fields = key.split(':');
        let folder = [fields.next(), fields.nth(1)].map(Option::unwrap_or_default).join("-");
        return Err(Error::Closed { path: store.catalog.dir.path().join(folder) });
    }
    if keys.any(|key| store.overflow.overrides(key)) {
        let (positions, catalog) = (store.positions.clone(), store.catalog.clone());
        store.catalog.worker.call(move || positions.drain(&catalog)).await?;
    }
    internal_queue(store).await
}

/// Removes the positions of a deleted topic.
pub(crate) fn forget_topic(store: &Arc<Shared>, name: &str) -> Result<()> {
    let prefix = format!("{name}:");
    let keys: Vec<_> = store
        .positions
        .saved
        .lock()
        .iter()
        .flat_map(|saved| {
            saved
                .range(prefix.clone()..)
                .map(|(key, _)| key.clone())
                .take_while(|key| key.starts_with(&prefix))
        })
        .collect();
    remove_orphans(store, keys)
}

/// Removes those of `keys`, and those in the overflow table, whose topic does not exist.
fn remove_orphans(store: &Arc<Shared>, mut keys: Vec<String>) -> Result<()> {
    keys.retain(|key| resolve(store, key).is_none());
    if !keys.is_empty() {
        // No topic will have their id again, so they can stay until there is space.
        let removals = keys.into_iter().map(|key| (key, None));
        store.catalog.unless_disk_full(store.positions.append(&store.catalog, removals))?;
    }
    store.catalog.unless_disk_full(store.overflow.retain(|key| resolve(store, key).is_some()))
}

/// Reads the positions when the store opens. Removes those of deleted topics, and lowers those beyond the end of a
/// truncated partition. Returns a warning for each lowered position.
pub(crate) fn reconcile(store: &Arc<Shared>) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    if let Some(topic) = store.catalog.get(TOPIC) {
        let saved = read_table(&Topic { state: topic, store: store.clone() }.partition(0)?);
        let keys = saved.iter().flat_map(Table::keys).cloned().collect();
        // The topics stay usable, and `position` returns the error.
        let failure = saved.as_ref().err();
        warnings.extend(
            failure.map(|error| format!("cannot read the consumer positions; run `kseg repair`: {error}")),
        );
        *store.positions.saved.lock() = saved;
        remove_orphans(store, keys)?;
    } else {
        remove_orphans(store, Vec::new())?;
    }
    for (key, position) in store.positions.all() {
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

fn create(catalog: &Catalog) -> Result<Arc<TopicState>> {
    catalog.configure(
        TOPIC,
        &TopicConfig::new().compacted(true).segment_bytes(1 << 20).set("segment.index.bytes", 4096),
    )
}

/// Returns the queue of the internal topic, which is created if necessary.
async fn internal_queue(store: &Arc<Shared>) -> Result<Arc<Queue>> {
    let catalog = store.catalog.clone();
    let topic = match catalog.get(TOPIC) {
        Some(topic) => topic,
        None => store.catalog.worker.call(move || create(&catalog)).await?,
    };
    first_queue(&topic)
}

fn first_queue(internal: &TopicState) -> Result<Arc<Queue>> {
    let missing =
        || Error::with_kind(crate::ErrorKind::Corrupt, format!("the partition {TOPIC}-0 is missing"));
    internal.queues.get(&0).cloned().ok_or_else(missing)
}
