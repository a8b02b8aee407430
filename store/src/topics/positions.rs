//! Named consumer positions, stored in an internal compacted topic.
//!
//! Each record has a [`Key`], and a decimal offset as its value.
//!
//! On a full disk a position goes to the [`Overflow`] table, and so do its later saves until the table is drained.
//! The [`Snapshot`] replaces saves that the topic has lost.

mod encoding;
mod key;
mod overflow;
mod owners;
pub(crate) mod replay;
pub(crate) mod snapshot;
mod snapshot_writer;

use std::mem;
use std::ops::Range;
use std::sync::Arc;

pub use self::key::Key;
pub(crate) use self::key::Slot;
pub(crate) use self::overflow::Overflow;
pub(crate) use self::owners::{Access, Lease, Owners};
pub use self::replay::Replay;
pub(crate) use self::snapshot::Snapshot;
use self::snapshot_writer::{Announcement, SnapshotWriter};
use crate::sync::{Mutex, block_on};
use crate::topics::catalog::{Catalog, TopicState};
use crate::write::queue::Queue;
use crate::write::save::{Save, Saved, Saves, Table, with_prefix};
use crate::{Ack, Error, Result, TopicConfig};

use kseg_log::Offset;

/// The internal topic. The first save creates it.
pub const TOPIC: &str = kseg_log::internal::own_files::POSITIONS_TOPIC;

/// The doubts that a loss has left when the store was opened.
#[derive(Default)]
pub(crate) struct Doubts {
    /// The positions that may have moved back. Each counts until it changes or its consumer starts, also after a restart.
    pub(crate) positions: Table,
    /// Whether this open has found any of them.
    pub(crate) are_new: bool,
    /// Whether the snapshot was missing too, so that a consumer without a position may have had one.
    pub(crate) lacks_names: bool,
}

/// A function that adds records of the internal topic to a replay. Readers belong to a higher layer.
pub(crate) type ReadTopic = fn(&mut Replay, &Arc<Queue>, Range<u64>) -> Result<()>;

/// The saved positions. A commit of the internal topic updates them, so reading them needs no I/O.
pub(crate) struct Positions {
    pub(crate) saved: Arc<Saved>,
    pub(crate) overflow: Arc<Overflow>,
    pub(crate) owners: Arc<Owners>,
    /// Held during a write of the file. Locked after the overflow table, and before the queue and `saved`.
    pub(crate) snapshot: Mutex<SnapshotWriter>,
    /// The notices that the next write of the snapshot adds with one sync. Never held across I/O.
    unwritten: Mutex<Vec<Arc<Announcement>>>,
    /// The losses of the internal topic when it was last known to have all positions.
    pub(crate) restored: Mutex<Option<Vec<Range<Offset>>>>,
    pub(crate) doubts: Arc<Mutex<Doubts>>,
    /// Held while an unused [count](Slot::Count) is found and removed. Locked first.
    retiring: Mutex<()>,
    pub(crate) read_topic: ReadTopic,
}

impl Positions {
    pub(crate) fn new(overflow: Arc<Overflow>, read_topic: ReadTopic) -> Arc<Self> {
        let doubts = Arc::default();
        Arc::new(Positions {
            // The shutdown after a failed open would restore the topic from an empty table.
            saved: Saved::new(Err(Error::storage("the consumer positions are not loaded yet"))),
            overflow,
            owners: Arc::default(),
            snapshot: Mutex::new(SnapshotWriter::new(&doubts)),
            unwritten: Mutex::default(),
            restored: Mutex::default(),
            doubts,
            retiring: Mutex::default(),
            read_topic,
        })
    }

    /// Returns whether a loss may have moved the consumer of `key` back to `position`.
    pub(crate) fn is_in_doubt(&self, key: &str, position: u64) -> bool {
        self.doubts.lock().positions.get(key) == Some(&position)
    }

    /// Notes that the consumer of `key` has started.
    pub(crate) fn clear_doubt(&self, key: &str) {
        let removed = self.doubts.lock().positions.remove_entry(key);
        if let Some((key, _)) = removed {
            self.saved.changed.lock().insert(key);
        }
    }

    /// Returns all positions that are known, by key.
    pub(crate) fn all(&self) -> Table {
        // A drain moves positions in the other direction.
        let overflow = self.overflow.table();
        let mut all = self.saved.lock().clone().unwrap_or_default();
        all.extend(overflow);
        all
    }

    /// Returns the positions whose keys start with `prefix`, by the rest of the key.
    pub(crate) fn with_prefix(&self, prefix: &str) -> Result<Table> {
        // A drain moves positions in the other direction.
        let overflow = by_consumer(&self.overflow.table(), prefix);
        let mut found = by_consumer(self.saved.lock().as_ref().map_err(Error::clone)?, prefix);
        found.extend(overflow);
        Ok(found)
    }

    pub(crate) fn get(&self, key: &str) -> Result<Option<u64>> {
        if let Some(position) = self.overflow.get(key) {
            return Ok(Some(position));
        }
        Ok(self.saved.lock().as_ref().map_err(Error::clone)?.get(key).copied())
    }
}

/// Returns the positions in `table` of the partition with this key `prefix`, by the name of their consumer.
pub(crate) fn by_consumer(table: &Table, prefix: &str) -> Table {
    with_prefix(table, prefix).map(|(key, &offset)| (key[prefix.len()..].to_owned(), offset)).collect()
}

/// Returns the name and contents of a file from which a store loads `positions` when it opens, unless there are none.
pub fn positions_file(positions: &Table) -> Option<(&'static str, Vec<u8>)> {
    Overflow::files(positions).into_iter().find(|(_, contents)| !contents.is_empty())
}

/// Returns an upper bound for the size of the record that saves the position `key`.
pub(crate) fn record_size(key: &str) -> usize {
    key.len() + 40
}

impl Positions {
    /// Appends to the internal topic, creating it if necessary, and waits for every record.
    pub(crate) fn append(
        self: &Arc<Self>,
        catalog: &Catalog,
        changes: impl IntoIterator<Item = (String, Option<u64>)>,
    ) -> Result<()> {
        let queue = ensure_queue(catalog)?;
        let mut saves: Vec<_> =
            changes.into_iter().map(|(key, offset)| Save::new(&self.saved, key, offset)).collect();

        if let Some(announcement) = self.queue_notice(&queue, &mut saves) {
            self.write_notice(catalog, &queue, &announcement)?;
        }
        wait_for_all(saves.into_iter().map(|save| block_on(queue.append_save(save))).collect())
    }

    /// Saves a position in the overflow table, after the topic has had no space for it.
    pub(crate) fn save_overflowing(&self, catalog: &Catalog, key: String, offset: u64) -> Result<()> {
        let exists = self.saved.lock().as_ref().is_ok_and(|saved| saved.contains_key(&key));
        // The reserve has grown with the existing positions, unless the disk was full by then.
        let is_covered = exists && catalog.reserve.can_extend_positions();
        let size_max =
            if is_covered { usize::MAX } else { Overflow::size_max(catalog.partitions_with_spares()) };
        self.overflow.save(key, offset, size_max)
    }

    /// Removes keys of deleted topics and consumers. The loss of such a removal is harmless, so it needs no notice.
    pub(crate) fn forget(&self, catalog: &Catalog, keys: Vec<String>) -> Result<()> {
        let queue = ensure_queue(catalog)?;
        let saves = keys.into_iter().map(|key| Save::new(&self.saved, key, None));
        wait_for_all(saves.map(|save| block_on(queue.append_save(save))).collect())
    }

    /// Prepares `saves` for `queue`. Does no I/O if they only advance existing positions.
    pub(crate) async fn announce(
        self: &Arc<Self>,
        catalog: &Arc<Catalog>,
        queue: &Arc<Queue>,
        saves: &mut [Save],
    ) -> Result<()> {
        let Some(announcement) = self.queue_notice(queue, saves) else { return Ok(()) };

        let write = {
            let (this, catalog, queue) = (Arc::clone(self), Arc::clone(catalog), Arc::clone(queue));
            move || this.write_notice(&catalog, &queue, &announcement)
        };
        catalog.worker.call(write).await
    }

    /// Queues a notice of `saves`, if they need one.
    fn queue_notice(&self, queue: &Queue, saves: &mut [Save]) -> Option<Arc<Announcement>> {
        let table = self.to_announce(queue, saves);
        if table.is_empty() {
            return None;
        }

        let announcement = Announcement::new(queue, &table);
        for save in saves {
            save.notice = Some(Arc::clone(&announcement.notice));
        }
        self.unwritten.lock().push(Arc::clone(&announcement));
        Some(announcement)
    }

    /// Makes `own` durable together with all other queued notices, unless another caller has written it.
    fn write_notice(&self, catalog: &Catalog, queue: &Arc<Queue>, own: &Announcement) -> Result<()> {
        let mut writer = self.snapshot.lock();
        if own.result.get().is_none() {
            let group = mem::take(&mut *self.unwritten.lock());
            let result = writer.announce(catalog, queue, &self.saved, &group);
            for announcement in group {
                let is_first = announcement.result.set(result.clone()).is_ok();
                debug_assert!(is_first, "a notice is in one group");
            }
        }

        let panicked =
            || Err(Error::storage("a write of the consumer positions panicked; save the position again"));
        own.result.get().cloned().unwrap_or_else(panicked)
    }

    /// Returns those of `saves` that may add, lower or delete a position.
    fn to_announce(&self, queue: &Queue, saves: &[Save]) -> Table {
        // The queue comes first, because a commit moves its saves from there to the table.
        let is_undone = |queued: &Saves| {
            saves.iter().any(|save| queued.of(&save.key).any(|earlier| !save.advances(earlier.offset)))
        };
        let undoes_queued = queue.pending_save(is_undone).is_some();

        let saved = self.saved.lock();
        let current = |save: &Save| saved.as_ref().ok()?.get(&save.key).copied();
        let selected = saves.iter().filter(|save| undoes_queued || !save.advances(current(save)));
        selected.map(|save| (save.key.clone(), save.offset.unwrap_or(0))).collect()
    }

    /// Durably removes a position in `topic`, and the consumer's count with its last one. Returns whether it existed.
    pub(crate) fn delete(self: &Arc<Self>, catalog: &Catalog, topic: &TopicState, key: &str) -> Result<bool> {
        let existed = self.remove(catalog, key)?;

        // The next open removes a count that remains.
        let consumer = Key::parse(key).expect("the caller has encoded the key").consumer;
        catalog.unless_disk_full(self.retire(catalog, topic, consumer))?;
        Ok(existed)
    }

    /// Removes the count of `consumer`, unless it has a position or is about to save one.
    fn retire(self: &Arc<Self>, catalog: &Catalog, topic: &TopicState, consumer: &str) -> Result<()> {
        let key_of = |slot| Key::encode(&topic.name, topic.id, slot, consumer);
        let count_key = key_of(Slot::Count);
        if self.get(&count_key)?.is_none() {
            return Ok(());
        }

        let queue = ensure_queue(catalog)?;
        let _retiring = self.retiring.lock();
        for &index in topic.slots.keys().rev() {
            // A first save passes through these states in this order.
            let key = key_of(Slot::Partition(index));
            if self.owners.is_owned(&key)
                || queue.pending_save(|saves| saves.contains(&key)).is_some()
                || self.get(&key)?.is_some()
            {
                return Ok(());
            }
        }
        self.remove(catalog, &count_key).map(drop)
    }

    /// Waits for a running removal of a count. A later one sees the caller's leases.
    pub(crate) async fn after_retirement(self: &Arc<Self>, catalog: &Catalog) {
        let is_running = self.retiring.try_lock().is_none();
        if is_running {
            let this = Arc::clone(self);
            catalog.worker.call(move || drop(this.retiring.lock())).await;
        }
    }

    /// Durably removes a key. Returns whether it existed.
    fn remove(self: &Arc<Self>, catalog: &Catalog, key: &str) -> Result<bool> {
        // A cancelled save may still be queued, and a failed one may be stored.
        let is_in_doubt = catalog.get(TOPIC).is_some_and(|topic| topic.queues().any(Queue::settle));

        let existed = self.get(key)?.is_some();
        let remove_from_topic = || {
            let is_in_topic = self.saved.lock().as_ref().is_ok_and(|saved| saved.contains_key(key));
            if is_in_topic || is_in_doubt { self.append(catalog, [(key.to_owned(), None)]) } else { Ok(()) }
        };

        self.overflow.remove(key, remove_from_topic)?;
        Ok(existed)
    }

    /// Moves the positions in the overflow table to the internal topic, if the disk has space.
    pub(crate) fn drain_if_space(self: &Arc<Self>, catalog: &Catalog) -> Result<()> {
        if catalog.is_unavailable(TOPIC) {
            return Ok(());
        }
        catalog.unless_disk_full(self.drain(catalog))
    }

    pub(crate) fn drain(self: &Arc<Self>, catalog: &Catalog) -> Result<()> {
        self.overflow.drain(|table| self.append(catalog, table.into_iter().map(|(key, at)| (key, Some(at)))))
    }
}

/// Returns an `Ack` for the last commit in flight for whose saves `select` is true.
pub(crate) fn pending_save(catalog: &Catalog, select: impl Fn(&Saves) -> bool) -> Ack {
    let internal = catalog.get(TOPIC);
    internal.and_then(|topic| topic.queue(0)?.pending_save(select)).unwrap_or_else(Ack::empty)
}

pub(crate) fn wait_for_all(acks: Vec<Result<Ack>>) -> Result<()> {
    // No save may still be running when an error is returned.
    let results: Vec<_> = acks.into_iter().map(|ack| ack?.wait()).collect();
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// Returns the queue of the internal topic, which is created if necessary.
pub(crate) fn ensure_queue(catalog: &Catalog) -> Result<Arc<Queue>> {
    first_queue(&*catalog.get(TOPIC).map_or_else(|| create(catalog), Ok)?)
}

pub(crate) fn create(catalog: &Catalog) -> Result<Arc<TopicState>> {
    catalog.configure(
        TOPIC,
        &TopicConfig::new().compacted(true).segment_bytes(1 << 20).set("segment.index.bytes", 4096),
    )
}

pub(crate) fn first_queue(internal: &TopicState) -> Result<Arc<Queue>> {
    let missing =
        || Error::with_kind(crate::ErrorKind::Corrupt, format!("the partition {TOPIC}-0 is missing"));
    internal.queue(0).cloned().ok_or_else(missing)
}
