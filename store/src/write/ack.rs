//! Acknowledgements of queued records.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::{fmt, mem};

use kseg_log::TopicPartition;

use crate::error::{Error, Result};
use crate::sync::{Mutex, OnceLock};
use crate::write::queue::Queue;

/// The records that are written and synced together, as seen by their waiters.
pub(crate) struct Commit {
    /// `None` for an empty transaction.
    queue: Option<Arc<Queue>>,
    /// Threads block on this, so that one system call wakes them all.
    outcome: OnceLock<Outcome>,
    /// The waiting tasks. Taken after `outcome` is set.
    wakers: Mutex<Vec<Waker>>,
}

#[derive(Clone, Default)]
pub(crate) struct Outcome {
    pub(crate) first_offset: u64,
    /// The number of leading records that succeeded. The rest failed with `error`.
    pub(crate) committed: u64,
    pub(crate) error: Option<Arc<Error>>,
}

impl Commit {
    pub(crate) fn new(queue: Arc<Queue>) -> Arc<Commit> {
        Arc::new(Commit { queue: Some(queue), outcome: OnceLock::new(), wakers: Mutex::default() })
    }

    fn start(self: &Arc<Self>, may_block: bool) {
        self.queue.iter().for_each(|queue| queue.start(self, may_block));
    }

    fn partition(&self) -> Option<&TopicPartition> {
        self.queue.as_ref().map(|queue| queue.log().partition())
    }

    /// Blocks until the commit has finished. Does not start it.
    pub(crate) fn wait(&self) -> &Outcome {
        self.outcome.wait()
    }

    pub(crate) fn finish(&self, outcome: Outcome) {
        // A commit is taken from the queue once, so this cannot fail.
        let _ = self.outcome.set(outcome);
        let wakers = mem::take(&mut *self.wakers.lock());
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl fmt::Debug for Commit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Commit").field("partition", &self.partition()).finish_non_exhaustive()
    }
}

/// Stores a future's waker, reusing its `slot` from an earlier poll. Returns the old waker, to drop after unlocking.
pub(crate) fn register(wakers: &mut Vec<Waker>, slot: &mut Option<usize>, waker: &Waker) -> Option<Waker> {
    let slot = *slot.get_or_insert(wakers.len());
    if let Some(old) = wakers.get_mut(slot) {
        return Some(mem::replace(old, waker.clone()));
    }
    wakers.push(waker.clone());
    None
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
    commit: Arc<Commit>,
    /// The position of the first record in the commit.
    index: u64,
    records: u64,
    slot: Option<usize>,
    special: Option<Box<Special>>,
}

#[derive(Debug)]
enum Special {
    /// The append was refused, because the next offset was not this one.
    Conflict { expected: u64 },
    /// The other partitions of a transaction.
    Parts(Vec<Ack>),
}

impl Ack {
    pub(crate) fn new(commit: Arc<Commit>, index: u64, records: u64) -> Ack {
        Ack { commit, index, records, slot: None, special: None }
    }

    /// Returns the `Ack` of an empty transaction.
    pub(crate) fn empty() -> Ack {
        let commit = Commit { queue: None, outcome: OnceLock::new(), wakers: Mutex::default() };
        commit.finish(Outcome::default());
        Ack::new(Arc::new(commit), 0, 0)
    }

    pub(crate) fn conflicting(self, expected: u64) -> Ack {
        Ack { special: Some(Box::new(Special::Conflict { expected })), ..self }
    }

    pub(crate) fn with_parts(self, parts: Vec<Ack>) -> Ack {
        Ack { special: Some(Box::new(Special::Parts(parts))), ..self }
    }

    /// Returns the index of the partition that the first record was appended to.
    pub fn partition(&self) -> u32 {
        self.commit.partition().map_or(0, |partition| partition.partition.unsigned_abs())
    }

    /// Blocks until the append is acknowledged, and returns the offset of its first record.
    ///
    /// # Errors
    /// Fails if the write or sync failed, or if that of an earlier queued record did. A record whose sync failed may
    /// still be stored. After a full disk, free some space and append again. After a device error, reopen the store.
    pub fn wait(mut self) -> Result<u64> {
        if self.commit.outcome.get().is_none() {
            self.commit.start(true);
        }
        self.result()
    }

    /// Blocks until the commit has finished, and returns this append's result.
    fn result(&mut self) -> Result<u64> {
        let outcome = self.commit.wait();
        let offset = outcome.first_offset + self.index;
        let Some(queue) = &self.commit.queue else { return Ok(offset) };
        match (&outcome.error, self.special.as_deref_mut()) {
            (Some(error), special) if self.index >= outcome.committed => {
                queue.reported(mem::take(&mut self.records));
                // The other parts were counted as lost before any waiter was woken.
                if let Some(Special::Parts(parts)) = special {
                    for part in parts.drain(..) {
                        part.commit.queue.iter().for_each(|queue| queue.reported(part.records));
                    }
                }
                Err(Error::clone(error))
            }
            (_, Some(&mut Special::Conflict { expected })) => {
                Err(Error::UnexpectedOffset { path: queue.log().dir().into(), expected, actual: offset })
            }
            _ => Ok(offset),
        }
    }
}

impl Future for Ack {
    type Output = Result<u64>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<u64>> {
        let Ack { commit, slot, .. } = &mut *self;
        if commit.outcome.get().is_none() {
            let mut wakers = commit.wakers.lock();
            // Check again under the lock, because `finish` may have taken the wakers.
            if commit.outcome.get().is_none() {
                let first = wakers.is_empty();
                let _replaced = register(&mut wakers, slot, context.waker());
                drop(wakers);
                if first {
                    commit.start(false);
                }
                return Poll::Pending;
            }
        }
        Poll::Ready(self.result())
    }
}
