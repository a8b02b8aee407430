//! Acknowledgements of queued records.

use std::mem;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use kseg_log::internal::store::StoreLog;

use crate::error::{Error, Result};
use crate::sync::{AtomicU64, OnceLock, Ordering, may_block};
use crate::write::queue::Queue;
use crate::write::save::Interest;

/// The results of a queue's commits, which its `Ack`s read without a lock.
///
/// A failure also fails all later records in the queue, and their offsets are then used again. A ledger therefore ends with
/// its first failure, and the queue starts a new one.
#[derive(Debug)]
pub(crate) struct Ledger {
    queue: Weak<Queue>,
    /// The number of the last commit that has finished. Stored with Release, after `failure`.
    finished: AtomicU64,
    failure: OnceLock<Failure>,
    partition: u32,
    path: PathBuf,
}

#[derive(Debug)]
pub(crate) struct Failure {
    /// The number of the commit that failed.
    pub(crate) commit: u64,
    /// The offset after the records that succeeded.
    pub(crate) end: u64,
    pub(crate) error: Arc<Error>,
}

impl Ledger {
    pub(crate) fn new(queue: Weak<Queue>, log: &StoreLog) -> Arc<Ledger> {
        Arc::new(Ledger {
            queue,
            finished: AtomicU64::new(0),
            failure: OnceLock::new(),
            partition: log.partition().partition.unsigned_abs(),
            path: log.dir().to_owned(),
        })
    }

    /// Records a failure, unless there is an earlier one.
    pub(crate) fn fail(&self, failure: Failure) {
        let _ = self.failure.set(failure);
    }

    /// Publishes the results of all commits up to `commit`.
    #[inline]
    pub(crate) fn finish(&self, commit: u64) {
        self.finished.store(commit, Ordering::Release);
    }

    #[inline]
    pub(crate) fn has_finished(&self, commit: u64) -> bool {
        self.finished.load(Ordering::Acquire) >= commit
    }
}

/// A pending acknowledgement of an append. Call [`wait`](Self::wait) or await it to get the offset.
///
/// An acknowledged record is visible to readers and, with the default [`Durability`](crate::Durability), survives a
/// power failure. The future works on any executor and does not block it.
///
/// Dropping an `Ack` does not cancel the append: the write starts within about 10 ms. If it fails, the partition's next
/// append, its next flush and [`Store::close`](crate::Store::close) return [`Error::RecordsLost`].
#[derive(Debug)]
#[must_use = "the record is not durable yet: call `wait`, await this, or flush the partition later"]
pub struct Ack {
    /// `None` if there is nothing to wait for.
    ledger: Option<Arc<Ledger>>,
    /// The number of the commit that has the records.
    commit: u64,
    offset: u64,
    records: u64,
    /// The place of the task's waker among the commit's waiters.
    slot: Option<usize>,
    special: Option<Box<Special>>,
}

#[derive(Debug)]
enum Special {
    /// The append was refused, because the next offset was not this one.
    Conflict { expected: u64 },
    /// The other partitions of a transaction, and the token of its positions.
    Parts { parts: Vec<Ack>, interest: Option<Interest> },
}

impl Ack {
    #[inline]
    pub(crate) fn new(ledger: Arc<Ledger>, commit: u64, offset: u64, records: u64) -> Ack {
        Ack { ledger: Some(ledger), commit, offset, records, slot: None, special: None }
    }

    /// Returns an `Ack` that has succeeded with the offset 0.
    pub(crate) fn empty() -> Ack {
        Ack { ledger: None, commit: 0, offset: 0, records: 0, slot: None, special: None }
    }

    pub(crate) fn conflicting(self, expected: u64) -> Ack {
        Ack { special: Some(Box::new(Special::Conflict { expected })), ..self }
    }

    pub(crate) fn with_parts(self, parts: Vec<Ack>) -> Ack {
        Ack { special: Some(Box::new(Special::Parts { parts, interest: None })), ..self }
    }

    /// Marks all records as [quiet saves](super::save::Save::is_quiet), which the queues do not count as lost.
    pub(crate) fn quiet(mut self) -> Ack {
        self.records = 0;
        self.parts().iter_mut().for_each(|part| part.records = 0);
        self
    }

    /// Makes the `Ack` of a transaction hold `token`.
    pub(crate) fn with_interest(mut self, token: Interest) -> Ack {
        if let Some(Special::Parts { interest, .. }) = self.special.as_deref_mut() {
            *interest = Some(token);
        }
        self
    }

    /// Returns the index of the partition that the first record was appended to.
    pub fn partition(&self) -> u32 {
        self.ledger.as_ref().map_or(0, |ledger| ledger.partition)
    }

    /// Blocks until the append is acknowledged, and returns the offset of its first record.
    ///
    /// # Errors
    /// Fails if the write or sync failed, or if that of an earlier queued record did. A record whose sync failed may
    /// still be stored. After a full disk, free some space and append again. After a device error, reopen the store.
    ///
    /// A copy-on-write file system cannot reserve space, so with `uring` or `+direct` a record that failed on a full one may be
    /// stored too. Repeat it with [`append_at`](crate::Partition::append_at) to avoid a duplicate.
    pub fn wait(mut self) -> Result<u64> {
        self.block();
        for part in self.parts() {
            part.block();
        }
        self.result()
    }

    fn parts(&mut self) -> &mut [Ack] {
        match self.special.as_deref_mut() {
            Some(Special::Parts { parts, .. }) => parts,
            _ => &mut [],
        }
    }

    /// Returns the queue, unless the commit has finished.
    #[inline]
    fn queue_to_wait_for(&self) -> Option<Arc<Queue>> {
        let ledger = self.ledger.as_ref().filter(|ledger| !ledger.has_finished(self.commit))?;
        ledger.queue.upgrade()
    }

    #[inline]
    fn block(&self) {
        if let (Some(queue), Some(ledger)) = (self.queue_to_wait_for(), &self.ledger) {
            queue.wait_for(self.commit, ledger);
        }
    }

    fn poll_commit(&mut self, context: &Context<'_>) -> Poll<()> {
        if may_block(context) {
            self.block();
            return Poll::Ready(());
        }

        match self.queue_to_wait_for() {
            Some(queue) => queue.poll_commit(self.commit, &mut self.slot, context.waker()),
            None => Poll::Ready(()),
        }
    }

    /// Returns the result of this append, once there is nothing to wait for.
    #[inline]
    fn result(&mut self) -> Result<u64> {
        let Some(ledger) = &self.ledger else { return Ok(self.offset) };
        if !ledger.has_finished(self.commit) {
            // The queue was dropped.
            return Err(Error::Closed { path: ledger.path.clone() });
        }

        if let Some(failure) = ledger.failure.get()
            && self.commit >= failure.commit
            && self.offset >= failure.end
        {
            let error = Error::clone(&failure.error);
            self.note_reported();
            return Err(error);
        }

        match self.special.as_deref() {
            Some(&Special::Conflict { expected }) => {
                Err(Error::UnexpectedOffset { path: ledger.path.clone(), expected, actual: self.offset })
            }
            _ => Ok(self.offset),
        }
    }

    /// Stops the queues from reporting the failure of these records again.
    #[cold]
    fn note_reported(&mut self) {
        let records = mem::take(&mut self.records);
        if let Some(queue) = self.ledger.as_ref().and_then(|ledger| ledger.queue.upgrade()) {
            queue.reported(records);
        }
        self.parts().iter_mut().for_each(Ack::note_reported);
    }
}

impl Future for Ack {
    type Output = Result<u64>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<u64>> {
        ready!(self.poll_commit(context));
        for part in self.parts() {
            ready!(part.poll_commit(context));
        }
        Poll::Ready(self.result())
    }
}
