//! The records that a consumer delivers and commits together.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Deref;

use super::Consumer;
use crate::handles::transaction::SPARE_BYTES;
use crate::sync::block_on;
use crate::{Result, StoredRecord, Transaction};

/// An upper bound for the size of a position in a transaction, without the names of its consumer and its topic.
const POSITION_OVERHEAD: usize = 100;

/// Records of a [`Consumer`], each with the index of its partition. They are delivered again unless the batch is committed.
#[derive(Debug)]
#[must_use = "the records are delivered again unless the batch is committed"]
pub struct ConsumerBatch<'c> {
    consumer: &'c mut Consumer,
    len: usize,
}

impl<'c> ConsumerBatch<'c> {
    pub(super) fn new(consumer: &'c mut Consumer, max: usize) -> Self {
        // The positions must fit in the room that `Transaction::fits` leaves.
        let partitions_max =
            SPARE_BYTES / (POSITION_OVERHEAD + consumer.name.len() + consumer.topic.name().len());
        let turns = consumer.buffer.make_contiguous().chunk_by(|a, b| a.0 == b.0).take(partitions_max);
        let len = max.min(turns.map(<[_]>::len).sum());
        ConsumerBatch { consumer, len }
    }

    /// Keeps the first `len` records, and leaves the others to the next batch. Use it when no more [fit](Transaction::fits).
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// Returns the positions that a commit of the batch changes, by partition. They can pass a gap after the last record.
    pub fn positions(&self) -> BTreeMap<u32, u64> {
        self.consumer.unsaved(self.len)
    }

    /// Counts the records as received, and calls [`Consumer::commit`].
    ///
    /// # Errors
    ///
    /// The same as [`Consumer::commit`].
    pub fn commit(self) -> Result<()> {
        block_on(self.commit_async())
    }

    /// Works like [`commit`](Self::commit) without blocking the thread.
    ///
    /// # Errors
    ///
    /// The same as [`Consumer::commit`].
    pub async fn commit_async(self) -> Result<()> {
        for _ in 0..self.len {
            self.consumer.finish_record();
        }
        self.consumer.commit_async().await
    }

    /// Commits `transaction` together with the positions after the records, and waits until both are durable.
    ///
    /// # Errors
    ///
    /// Those of [`Transaction::commit`] and its `Ack`. The records are then delivered again.
    pub fn commit_with(self, transaction: Transaction) -> Result<()> {
        block_on(self.consumer.begin_commit(self.len, transaction))?;
        self.consumer.wait_for_commit()
    }

    /// Works like [`commit_with`](Self::commit_with) without blocking the thread.
    ///
    /// If the future is dropped, this consumer or the next one delivers the records again exactly if they were not committed.
    ///
    /// # Errors
    ///
    /// The same as [`commit_with`](Self::commit_with).
    pub async fn commit_with_async(self, transaction: Transaction) -> Result<()> {
        self.consumer.begin_commit(self.len, transaction).await?;
        poll_fn(|context| self.consumer.poll_commit(context)).await
    }
}

impl Deref for ConsumerBatch<'_> {
    type Target = [(u32, StoredRecord)];

    fn deref(&self) -> &Self::Target {
        &self.consumer.buffer.as_slices().0[..self.len]
    }
}

impl<'b> IntoIterator for &'b ConsumerBatch<'_> {
    type Item = &'b (u32, StoredRecord);
    type IntoIter = std::slice::Iter<'b, (u32, StoredRecord)>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
