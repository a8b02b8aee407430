//! Atomic writes to several partitions and consumer positions.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use kseg_log::TopicPartition;

use crate::handles::consumers;
use crate::handles::store::Shared;
use crate::sync::{block_on, note_drops};
use crate::topics::positions::{self, Access, Lease};
use crate::upkeep::deletion;
use crate::write::queue::{Part, Queue, TRANSACTION_BYTES_MAX};
use crate::write::save::{Interest, Save};
use crate::{Ack, Error, Partition, Record, Result, Store, Topic};

/// The room that [`Transaction::fits`] leaves for positions and for the header of a batch.
pub(crate) const SPARE_BYTES: usize = 128 << 10;

impl Store {
    /// Starts a transaction. It takes no lock and writes nothing until it is committed.
    pub fn transaction(&self) -> Transaction {
        Transaction::new(&self.shared)
    }
}

/// Records, consumer positions and deletions that become durable together or not at all, in one sync of the journal.
///
/// ```
/// # use kseg_store::{Record, Store};
/// # fn main() -> kseg_store::Result<()> {
/// # let store = Store::builder().backend("memory").open("data")?;
/// let (orders, invoices) = (store.topic("orders")?.partition(0)?, store.topic("invoices")?.partition(0)?);
/// # orders.append(Record::new("2 coffees"))?.wait()?;
/// for order in orders.read_from(orders.position("billing")?.unwrap_or(0))? {
///     let order = order?;
///     let mut transaction = store.transaction();
///     transaction.append(&invoices, Record::new(format!("invoice for order {}", order.offset())))?;
///     transaction.save_position(&orders, "billing", order.offset() + 1)?;
///     transaction.commit()?.wait()?;
/// }
/// # assert_eq!((invoices.end_offset(), orders.position("billing")?), (1, Some(1)));
/// # Ok(())
/// # }
/// ```
///
/// A transaction holds up to 4 MiB before compression. Each record counts 12 bytes more than its
/// contents, and each partition 256. It is synced whatever the [`Durability`](crate::Durability) of its topics.
///
/// Readers see no record of a transaction until all of them are durable. Its records in one partition are consecutive
/// and appear at once. The partitions follow each other within microseconds, before the [`Ack`] completes, so a reader of
/// two partitions can briefly see only one. A [backup](Store::backup) cannot.
///
/// The sync is shared with concurrent appends. The files hold ordinary batches, without Kafka's transaction markers.
///
/// Dropping a transaction discards it. After a call has failed, [`commit`](Self::commit) fails too.
#[must_use = "a transaction writes nothing until it is committed"]
pub struct Transaction {
    _drop_step: DropStep,
    store: Arc<Shared>,
    parts: BTreeMap<TopicPartition, Part>,
    saves: BTreeMap<String, u64>,
    /// The partition of the first record.
    first: Option<TopicPartition>,
    size: usize,
    failed: Option<Error>,
    /// Whether it has only positions, which are [quiet](Save::is_quiet).
    pub(crate) is_quiet: bool,
}

/// Stands in for a destructor of [`Transaction`], whose commit moves its fields.
struct DropStep;

note_drops!(DropStep);

impl Transaction {
    pub(crate) fn new(store: &Arc<Shared>) -> Transaction {
        let (parts, saves) = Default::default();
        Transaction {
            _drop_step: DropStep,
            store: Arc::clone(store),
            parts,
            saves,
            first: None,
            size: 0,
            failed: None,
            is_quiet: false,
        }
    }

    /// Creates a transaction for positions alone, whose failure only its `Ack` reports.
    pub(crate) fn for_positions(store: &Arc<Shared>) -> Transaction {
        Transaction { is_quiet: true, ..Transaction::new(store) }
    }

    /// Returns whether the transaction has room for `record`, and then for 100 positions or those of a consumer's batch.
    ///
    /// The size limit of the record's topic applies too.
    pub fn fits(&self, record: &Record<'_>) -> bool {
        self.size + record.size() + SPARE_BYTES <= TRANSACTION_BYTES_MAX
    }

    /// Appends a record to the partition that [`Topic::append`] would select.
    ///
    /// # Errors
    ///
    /// The same as [`append`](Self::append).
    pub fn append_to(&mut self, topic: &Topic, record: Record<'_>) -> Result<()> {
        let partition = self.note(topic.partition(topic.state.partitioner.select(record.key_bytes())))?;
        self.append(&partition, record)
    }

    /// Validates a record and copies it into the transaction. Never waits.
    ///
    /// # Errors
    /// [`Error::RecordTooLarge`] if the record or the transaction is too large. [`Error::InvalidInput`] if the topic does
    /// not accept the record, or if the partition belongs to another store.
    pub fn append(&mut self, partition: &Partition, record: Record<'_>) -> Result<()> {
        let size = record.size();
        if size > TRANSACTION_BYTES_MAX {
            // This fails, although the topic may accept such a record.
            return self.check_store(partition).and_then(|()| self.grow(size));
        }

        self.change(partition, |part| {
            let before = part.size();
            part.push(&record).map(|()| part.size() - before)
        })?;
        self.first.get_or_insert_with(|| partition.name().clone());
        Ok(())
    }

    /// Adds a position, like [`Partition::save_position`]. The records before it become durable too. Never waits.
    ///
    /// # Errors
    /// The same as [`Partition::save_position`] and [`append`](Self::append).
    pub fn save_position(&mut self, partition: &Partition, name: &str, next_offset: u64) -> Result<()> {
        let key = self.note(partition.checked_key(name, next_offset))?;
        let size = if self.saves.contains_key(&key) { 0 } else { positions::record_size(&key) };
        if partition.is_durable_below(next_offset) {
            self.check_store(partition)?;
            self.grow(size)?;
        } else {
            self.change(partition, |_| Ok(size))?;
        }
        self.saves.insert(key, next_offset);
        Ok(())
    }

    /// Adds a deletion, like [`Partition::delete_before`]. Never waits.
    ///
    /// `offset` cannot pass the records that are visible now. A later transaction or maintenance frees the space, in the
    /// background. The deletion makes no room for this transaction's own records below a size cap. On a full disk, the
    /// commit fails like that of any transaction: use [`Partition::delete_before`] to free space.
    ///
    /// # Errors
    /// The same as [`Partition::delete_before`] and [`append`](Self::append).
    pub fn delete_before(&mut self, partition: &Partition, offset: u64) -> Result<()> {
        self.change(partition, |part| {
            let before = part.size();
            part.delete_before(deletion::check(partition.queue()?, offset)?);
            Ok(part.size() - before)
        })
    }

    /// Makes the commit depend on `offset` being the next offset of `partition`, like [`Partition::append_at`].
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if the partition belongs to another store, or if another offset is already expected.
    pub fn expect_offset(&mut self, partition: &Partition, offset: u64) -> Result<()> {
        self.change(partition, |part| match *part.expected.get_or_insert(offset) {
            first if first == offset => Ok(0),
            first => Err(Error::invalid(format!(
                "{}: the transaction cannot expect both offset {first} and offset {offset}",
                partition.path().display()
            ))),
        })
    }

    /// Queues the transaction after all earlier appends. The [`Ack`] returns the offset of the first record, if any.
    ///
    /// This blocks while other transactions fill the next journal entry, and for one sync if it adds or lowers a position.
    /// Dropping the `Ack` does not cancel the commit.
    ///
    /// # Errors
    /// Those of [`Partition::append`], also for a record that has become too old or that new settings reject.
    /// [`Error::InvalidInput`] if the store's journal is disabled. The `Ack` fails with
    /// [`Error::UnexpectedOffset`] if an expected offset differs, and after an I/O error. Nothing is written in these cases,
    /// unless the error requires reopening the store, which then has all of the transaction or none.
    pub fn commit(self) -> Result<Ack> {
        block_on(self.commit_async())
    }

    /// Commits like [`commit`](Self::commit) without blocking the thread.
    ///
    /// If the future is dropped before it completes, nothing is committed.
    ///
    /// # Errors
    /// The same as [`commit`](Self::commit).
    pub async fn commit_async(self) -> Result<Ack> {
        let _leases = self.lease_positions()?;
        self.commit_leased().await
    }

    /// Keeps consumers from taking the positions that were added so far.
    pub(crate) fn lease_positions(&self) -> Result<Vec<Lease>> {
        self.saves.keys().map(|key| self.store.positions.owners.lease(key, Access::Shared)).collect()
    }

    /// Commits while the caller has a lease on each position.
    pub(crate) async fn commit_leased(mut self) -> Result<Ack> {
        let interest = Interest::default();
        self.failed.take().map_or(Ok(()), Err)?;
        let store = &self.store;
        let Some(committer) = &store.catalog.committer else {
            let problem = "a transaction requires a journal_size above zero";
            return Err(Error::invalid_at(store.catalog.dir.path(), problem));
        };
        if !self.saves.is_empty() {
            let queue = consumers::prepare_transaction(store, self.saves.keys()).await?;
            let save =
                |(key, offset)| Save::new(&store.positions.saved, key, Some(offset)).watched_by(&interest);
            let mut saves: Vec<_> = self.saves.into_iter().map(save).collect();
            store.positions.announce(&store.catalog, &queue, &mut saves).await?;

            let part = part_of(&mut self.parts, &queue)?;
            for mut save in saves {
                save.is_quiet = self.is_quiet;
                part.push_save(save)?;
            }
        }
        if self.parts.is_empty() {
            return Ok(Ack::empty());
        }

        for queue in self.parts.values().filter_map(Part::deleting) {
            deletion::reclaim_later(&store.catalog, queue);
        }
        let lead = self.parts.keys().position(|partition| Some(partition) == self.first.as_ref());
        let ack = committer.submit(self.parts.into_values().collect(), lead.unwrap_or(0)).await?;
        let ack = if self.is_quiet { ack.quiet() } else { ack };
        Ok(ack.with_interest(interest))
    }

    /// Applies `change`, which returns the number of bytes that it added, to the part for `partition`.
    fn change(
        &mut self,
        partition: &Partition,
        change: impl FnOnce(&mut Part) -> Result<usize>,
    ) -> Result<()> {
        self.check_store(partition)?;
        let added = partition.queue().and_then(|queue| part_of(&mut self.parts, queue)).and_then(change);
        let added = self.note(added)?;
        self.grow(added)
    }

    fn check_store(&mut self, partition: &Partition) -> Result<()> {
        if !Arc::ptr_eq(&self.store, &partition.store) {
            let problem = "the partition belongs to another store than the transaction";
            return self.note(Err(Error::invalid_at(&partition.path(), problem)));
        }
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn grow(&mut self, bytes: usize) -> Result<()> {
        self.size += bytes;
        if self.size <= TRANSACTION_BYTES_MAX {
            return Ok(());
        }
        let (path, size) = (self.store.catalog.dir.path().to_owned(), self.size);
        self.note(Err(Error::RecordTooLarge { path, size, limit: TRANSACTION_BYTES_MAX }))
    }

    /// Remembers the first error, so that an incomplete transaction is never committed.
    fn note<T>(&mut self, result: Result<T>) -> Result<T> {
        result.inspect_err(|error| _ = self.failed.get_or_insert_with(|| error.clone()))
    }
}

fn part_of<'p>(parts: &'p mut BTreeMap<TopicPartition, Part>, queue: &Arc<Queue>) -> Result<&'p mut Part> {
    let key = queue.log().partition();
    // `entry` would copy the topic's name for each record.
    if !parts.contains_key(key) {
        parts.insert(key.clone(), Part::new(queue));
    }
    // The topic was deleted and created again, so one of the two handles is closed.
    parts
        .get_mut(key)
        .filter(|part| part.is_of(queue))
        .ok_or_else(|| Error::Closed { path: queue.log().dir().into() })
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction")
            .field("partitions", &self.parts.keys())
            .field("size", &self.size)
            .finish_non_exhaustive()
    }
}
