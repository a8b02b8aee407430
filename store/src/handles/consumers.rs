//! The calls for consumer positions.

use std::collections::BTreeMap;
use std::sync::Arc;

use kseg_log::TopicPartition;
use kseg_log::internal::store::ensure_durable_async;

use crate::handles::store::Shared;
use crate::tasks::worker::Lane;
use crate::topics::catalog::TopicState;
use crate::topics::positions::{Access, Key, Slot, TOPIC, create, first_queue, pending_save};
use crate::write::queue::Queue;
use crate::write::save::{Interest, Save, Saves, with_prefix};
use crate::{Error, Partition, Result};

const MAX_NAME_BYTES: usize = 255;

impl Partition {
    /// Durably saves `next_offset` as the next offset that the consumer `name` will read from this partition.
    ///
    /// The records before it are made durable first, so a crash cannot leave the position beyond the end. Saving works
    /// on a full disk. The first save of a name, and one that moves it back, take one more sync.
    ///
    /// # Errors
    /// [`Error::OffsetOutOfRange`] if `next_offset` is above [`end_offset`](Self::end_offset).
    /// [`Error::InvalidInput`] if `name` is empty or longer than 255 bytes. The kind [`Locked`](crate::ErrorKind::Locked) if a
    /// [`Consumer`](crate::Consumer) owns the position.
    pub fn save_position(&self, name: &str, next_offset: u64) -> Result<()> {
        let key = self.checked_key(name, next_offset)?;
        let _lease = self.store.positions.owners.lease(&key, Access::Shared)?;
        self.sync_below(next_offset)?;
        self.store.catalog.worker.wait_for_cancelled(Lane::Short, &key);
        save(&self.store, &key, next_offset)
    }

    /// Saves a position like [`save_position`](Self::save_position) without blocking the thread.
    ///
    /// If the future is dropped, the position may still be saved.
    ///
    /// # Errors
    /// The same as [`save_position`](Self::save_position).
    pub async fn save_position_async(&self, name: &str, next_offset: u64) -> Result<()> {
        let key = self.checked_key(name, next_offset)?;
        let _lease = self.store.positions.owners.lease(&key, Access::Shared)?;
        self.save_leased(key, next_offset).await
    }

    /// Saves a checked position on which the caller has a lease.
    pub(crate) async fn save_leased(&self, key: String, next_offset: u64) -> Result<()> {
        if !self.is_durable_below(next_offset) {
            ensure_durable_async(self.log()?).await?;
        }
        save_async(&self.store, key, next_offset).await
    }

    /// Returns the position last saved for the consumer `name`, if any.
    ///
    /// If a transaction's `Ack` or the future of a save was dropped and its commit is still running, this waits for that
    /// commit, so that a restarted worker repeats nothing. Otherwise it does no I/O.
    ///
    /// Positions do not hold back retention, so the result can be below [`start_offset`](Self::start_offset).
    ///
    /// # Errors
    /// [`Error::InvalidInput`] for an invalid name, and [`Error::Closed`] if the topic was deleted. Also fails if the
    /// positions were unreadable when the store was opened.
    pub fn position(&self, name: &str) -> Result<Option<u64>> {
        let key = self.position_key(name)?;
        self.wait_for_saves(|saves| saves.of(&key).any(Save::is_abandoned));
        self.store.positions.get(&key)
    }

    /// Returns the positions of all consumers of this partition, by name. Waits only where [`position`](Self::position) would.
    ///
    /// # Errors
    /// The same as [`position`](Self::position).
    pub fn positions(&self) -> Result<BTreeMap<String, u64>> {
        let prefix = self.position_prefix()?;
        self.wait_for_saves(|saves| saves.with_prefix(&prefix).any(Save::is_abandoned));
        self.store.positions.with_prefix(&prefix)
    }

    fn wait_for_saves(&self, select: impl Fn(&Saves) -> bool) {
        // After a failure the position is unchanged, and the next append reports the error.
        let _ = pending_save(&self.store.catalog, select).wait();
    }

    /// Durably deletes the position of the consumer `name`, and returns whether it had one.
    ///
    /// # Errors
    /// The same as [`position`](Self::position), and those of an append. Unlike a save, it can fail on a full disk.
    pub fn delete_position(&self, name: &str) -> Result<bool> {
        let key = self.position_key(name)?;
        let _lease = self.store.positions.owners.lease(&key, Access::Shared)?;
        self.store.catalog.worker.wait_for_cancelled(Lane::Short, &key);
        self.store.positions.delete(&self.store.catalog, &*self.topic_state()?, &key)
    }

    /// Deletes a position like [`delete_position`](Self::delete_position) without blocking the thread.
    ///
    /// If the future is dropped, the position may still be deleted, but not after a later save.
    ///
    /// # Errors
    /// The same as [`delete_position`](Self::delete_position).
    pub async fn delete_position_async(&self, name: &str) -> Result<bool> {
        let key = self.position_key(name)?;
        let _lease = self.store.positions.owners.lease(&key, Access::Shared)?;
        let topic = self.topic_state()?;
        let positions = Arc::clone(&self.store.positions);
        let catalog = Arc::clone(&self.store.catalog);
        self.store
            .catalog
            .worker
            .change(Lane::Short, key.clone(), move || positions.delete(&catalog, &topic, &key))
            .await
    }

    /// Makes the records below `offset` durable, unless they are. Not part of the stable API.
    #[doc(hidden)]
    pub fn sync_below(&self, offset: u64) -> Result<()> {
        if self.is_durable_below(offset) { Ok(()) } else { Ok(self.log()?.ensure_durable()?) }
    }

    pub(crate) fn is_durable_below(&self, offset: u64) -> bool {
        self.queue.as_ref().is_ok_and(|queue| offset <= queue.log().durable_offset().get().unsigned_abs())
    }

    pub(crate) fn position_key(&self, name: &str) -> Result<String> {
        let (dir, len) = (self.log()?.dir(), name.len());
        if !(1..=MAX_NAME_BYTES).contains(&len) {
            let problem = format!("expected a consumer name of 1 to {MAX_NAME_BYTES} bytes, found {len}");
            return Err(Error::invalid_at(dir, problem));
        }
        Ok(self.position_prefix()? + name)
    }

    fn topic_state(&self) -> Result<Arc<TopicState>> {
        let closed = || Error::Closed { path: self.path() };
        self.store.catalog.topic_of(self.log()?).ok_or_else(closed)
    }

    /// Returns the start of all keys of this partition.
    pub(crate) fn position_prefix(&self) -> Result<String> {
        let topic = self.topic_state()?;
        Ok(Key::partition_prefix(&topic.name, topic.id, self.index()))
    }

    /// Returns the key for saving `offset`, which must not be beyond the end.
    pub(crate) fn checked_key(&self, name: &str, offset: u64) -> Result<String> {
        let (key, end) = (self.position_key(name)?, self.end_offset());
        if offset > end {
            return Err(Error::OffsetOutOfRange { path: self.path(), offset, resume_from: end });
        }
        Ok(key)
    }
}

pub(crate) fn save(store: &Shared, key: &str, offset: u64) -> Result<()> {
    if store.overflow.overrides(key) && store.overflow.save_if_overriding(key, offset)? {
        return Ok(());
    }
    match store.positions.append(&store.catalog, [(key.to_owned(), Some(offset))]) {
        Err(error) if error.is_disk_full() => {
            store.positions.save_overflowing(&store.catalog, key.to_owned(), offset)
        }
        appended => appended,
    }
}

pub(crate) async fn save_async(store: &Arc<Shared>, key: String, offset: u64) -> Result<()> {
    let (catalog, overflow) = (&store.catalog, store.overflow.clone());
    catalog.worker.after_cancelled(Lane::Short, &key).await;
    if overflow.overrides(&key) {
        let (overflow, key) = (overflow.clone(), key.clone());
        if catalog
            .worker
            .change(Lane::Short, key.clone(), move || overflow.save_if_overriding(&key, offset))
            .await?
        {
            return Ok(());
        }
    }
    let append = async {
        let interest = Interest::default();
        let mut save = Save::new(&store.positions.saved, key.clone(), Some(offset)).watched_by(&interest);
        let queue = internal_queue(store).await?;
        store.positions.announce(catalog, &queue, std::slice::from_mut(&mut save)).await?;
        queue.append_save(save).await?.await
    };
    match append.await {
        Err(error) if error.is_disk_full() => {
            let save = {
                let (positions, catalog, key) =
                    (Arc::clone(&store.positions), Arc::clone(catalog), key.clone());
                move || positions.save_overflowing(&catalog, key, offset)
            };
            catalog.worker.change(Lane::Short, key, save).await
        }
        appended => appended.map(drop),
    }
}

/// Returns the queue of the internal topic, once the overflow table cannot override a save of any of `keys`.
/// Fails if the topic of a key has been deleted.
pub(crate) async fn prepare_transaction(
    store: &Arc<Shared>,
    mut keys: impl Iterator<Item = &String> + Clone,
) -> Result<Arc<Queue>> {
    if let Some(key) = keys.clone().find(|key| resolve(store, key).is_none()) {
        let partition = Key::parse(key).and_then(Key::partition).expect("a transaction saves only positions");
        return Err(Error::Closed { path: store.catalog.dir.path().join(partition.to_string()) });
    }
    for key in keys.clone() {
        store.catalog.worker.after_cancelled(Lane::Short, key).await;
    }
    if keys.any(|key| store.overflow.overrides(key)) {
        let (positions, catalog) = (store.positions.clone(), store.catalog.clone());
        store.catalog.worker.call(move || positions.drain(&catalog)).await?;
    }
    internal_queue(store).await
}

/// Removes the positions of a deleted topic.
pub(crate) fn forget_topic(store: &Arc<Shared>, name: &str) -> Result<()> {
    remove_unused(store, &Key::topic_prefix(name), |key| is_orphan(store, key))
}

/// Removes the saved keys that start with `prefix`, and those in the overflow table, for which `is_unused` is true.
pub(crate) fn remove_unused(store: &Shared, prefix: &str, is_unused: impl Fn(&str) -> bool) -> Result<()> {
    let mut keys = match &*store.positions.saved.lock() {
        Ok(saved) => with_prefix(saved, prefix).map(|(key, _)| key.clone()).collect(),
        Err(_) => Vec::new(),
    };
    keys.retain(|key| is_unused(key));
    if !keys.is_empty() {
        // They affect no consumer, so they can stay until there is space.
        store.catalog.unless_disk_full(store.positions.forget(&store.catalog, keys))?;
    }
    store.catalog.unless_disk_full(store.overflow.retain(|key| !is_unused(key)))
}

/// Returns whether the topic of `key` does not exist.
pub(crate) fn is_orphan(store: &Arc<Shared>, key: &str) -> bool {
    match Key::parse(key) {
        Some(Key { topic, topic_id, slot: Slot::Count, .. }) => {
            store.catalog.end_offset(topic, topic_id, 0).is_none()
        }
        _ => resolve(store, key).is_none(),
    }
}

/// Returns the partition, its end offset and the consumer name of a key, or `None` if the partition no longer exists.
pub(crate) fn resolve<'k>(store: &Arc<Shared>, key: &'k str) -> Option<(TopicPartition, u64, &'k str)> {
    let key = Key::parse(key)?;
    let partition = key.partition()?;
    let end = store.catalog.end_offset(key.topic, key.topic_id, partition.partition.unsigned_abs())?;
    Some((partition, end, key.consumer))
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
