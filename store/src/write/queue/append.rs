//! Adding records to a queue, and its back-pressure.

use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::task::Poll;

use super::Refused;
use kseg_format::BATCH_OVERHEAD;
use kseg_log::Offset;
use kseg_log::runtime::{Clock, SystemClock};

use super::batches::WholeBatch;
use super::pause::Attempt;
use super::waiters::register;
use super::{Demand, Queue, State};
use crate::error::{Error, Result};
use crate::sync::{MutexGuard, block_on};
use crate::write::ack::Ack;
use crate::write::record::Record;
use crate::write::save::{Save, Saved};

/// A durable commit costs a sync, so it starts early only if it fills one part in this many of the queue.
const EARLY_START_PARTS: usize = 4;

impl Queue {
    #[inline]
    pub(crate) fn append(self: &Arc<Self>, record: &Record<'_>) -> Result<Ack> {
        let mut attempt = Attempt::First;
        loop {
            match self.try_append(record, attempt)? {
                Some(ack) => return Ok(ack),
                None => attempt = block_on(self.space(attempt)),
            }
        }
    }

    pub(crate) async fn append_async(self: &Arc<Self>, record: &Record<'_>) -> Result<Ack> {
        let mut attempt = Attempt::First;
        loop {
            if let Some(ack) = self.try_append(record, attempt)? {
                return Ok(ack);
            }
            attempt = self.space(attempt).await;
        }
    }

    /// Queues records as one batch, provided that the first one gets the offset `expected`.
    pub(crate) async fn append_all<'a>(
        self: &Arc<Self>,
        expected: Option<u64>,
        records: impl IntoIterator<Item = Record<'a>>,
    ) -> Result<Ack> {
        let batch = self.state.lock().batches.empty_batch(&self.log, usize::MAX);
        let whole = WholeBatch::new(batch, records)?;
        let (records, bytes) = (whole.batch.writer.waiting() as u64, whole.size);

        let mut attempt = Attempt::First;
        loop {
            {
                let mut state = self.lock_open()?;
                if let Some(conflict) = self.conflict(&mut state, expected) {
                    return Ok(conflict);
                }
                if self.admit(&mut state, bytes, attempt)? {
                    state.batches.push_whole(whole);
                    return Ok(self.join(&mut state, records, bytes));
                }
            }
            attempt = self.space(attempt).await;
        }
    }

    /// Queues a position for the internal topic. It takes effect in memory when it is committed.
    pub(crate) async fn append_save(self: &Arc<Self>, save: Save) -> Result<Ack> {
        let mut attempt = Attempt::First;
        loop {
            {
                let record = save.record();
                let mut state = self.lock_open()?;
                if let Some(size) = self.try_buffer_save(&mut state, &record, attempt)? {
                    return Ok(self.join_save(&mut state, save, size));
                }
            }
            attempt = self.space(attempt).await;
        }
    }

    /// Queues the current position of `key` again. Returns `None` if that would undo an unfinished save.
    pub(crate) async fn repeat_save(self: &Arc<Self>, saved: &Arc<Saved>, key: &str) -> Result<Option<Ack>> {
        let mut attempt = Attempt::First;
        loop {
            {
                let mut state = self.lock_open()?;
                let is_running =
                    state.running.as_ref().is_some_and(|running| running.commit.saves.contains(key));
                if is_running || state.next.saves.contains(key) {
                    return Ok(None);
                }

                let position = saved.lock().as_ref().map_err(Error::clone)?.get(key).copied();
                let save = Save::new(saved, key.to_owned(), position);
                let size = self.try_buffer_save(&mut state, &save.record(), attempt)?;
                if let Some(size) = size {
                    return Ok(Some(self.join_save(&mut state, save, size)));
                }
            }
            attempt = self.space(attempt).await;
        }
    }

    /// Adds the record of a save to the next batch and returns its size, unless the queue is full.
    fn try_buffer_save(
        self: &Arc<Self>,
        state: &mut State,
        record: &Record<'_>,
        attempt: Attempt,
    ) -> Result<Option<usize>> {
        let size = record.size();
        if !self.admit(state, size, attempt)? {
            return Ok(None);
        }

        let time = record.timestamp_or(|| SystemClock.now_ms());
        state.batches.push(&self.log, &self.limits, (record, size), time).map(Some)
    }

    fn join_save(self: &Arc<Self>, state: &mut State, mut save: Save, size: usize) -> Ack {
        save.is_quiet = true;
        let offset = state.next.offsets.end;
        state.next.saves.push(offset, save);
        self.join(state, 1, size).quiet()
    }

    /// Adds a checked deletion to the next commit. Returns `None` if that commit cannot go through the journal.
    ///
    /// The commit can still fall back to its segment, which leaves the deletion out.
    pub(crate) fn begin_deletion(self: &Arc<Self>, offset: Offset) -> Option<Ack> {
        let mut state = self.state.lock();
        let earlier = state.next.deletions.plain;
        state.next.deletions.plain = earlier.max(Some(offset));
        if state.closed || !self.shares_next(&state) {
            state.next.deletions.plain = earlier;
            return None;
        }

        Some(self.join(&mut state, 0, 0))
    }

    /// Returns an `Ack` that fails, unless the next record gets the offset `expected`.
    ///
    /// The `Ack` waits for the queued records, because the offset that it reports depends on them.
    pub(super) fn conflict(self: &Arc<Self>, state: &mut State, expected: Option<u64>) -> Option<Ack> {
        let expected = expected.filter(|&expected| expected != state.next.offsets.end)?;
        Some(self.join(state, 0, 0).conflicting(expected))
    }

    /// Queues a record, or returns `None` if the queue is full.
    #[inline(always)]
    pub(super) fn try_append(self: &Arc<Self>, record: &Record<'_>, attempt: Attempt) -> Result<Option<Ack>> {
        let time = record.timestamp_or(|| SystemClock.now_ms());
        let size = record.size();

        let mut state = self.lock_open()?;
        if !self.admit(&mut state, size, attempt)? {
            return Ok(None);
        }
        let size = state.batches.push(&self.log, &self.limits, (record, size), time)?;
        let ack = self.join(&mut state, 1, size);

        if state.batches.has_full_batch()
            && state.demand != Demand::Due
            && (!state.durable || state.batches.size >= self.limits.queue_bytes / EARLY_START_PARTS)
        {
            self.request(state);
        }
        Ok(Some(ack))
    }

    /// Locks the queue for an append.
    #[inline]
    pub(super) fn lock_open(&self) -> Result<MutexGuard<'_, State>> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(self.closed());
        }
        if mem::take(&mut state.lost.fail_append) {
            self.check_lost(&state.lost)?;
        }
        Ok(state)
    }

    /// Returns whether the queue can take `bytes` now. The caller must wait for [`space`](Self::space) otherwise.
    #[inline]
    fn admit(&self, state: &mut State, bytes: usize, attempt: Attempt) -> Result<bool> {
        if state.cap.is_some() {
            self.check_cap(state, bytes)?;
        }
        Ok(!state.is_paused(attempt)
            && self.has_space(state)
            && (state.next.atomic.is_none() || self.admit_atomic(state, bytes)))
    }

    pub(super) fn check_cap(&self, state: &mut State, bytes: usize) -> Result<()> {
        let Some(limit) = state.cap.filter(|_| bytes > 0) else { return Ok(()) };
        let size = bytes + BATCH_OVERHEAD;
        if size as u64 > limit {
            return Err(Error::RecordTooLarge { path: self.log.dir().into(), size, limit: limit as usize });
        }

        let sizes = self.log.sizes();
        let mut stored = sizes.readable;
        if let Some(running) = &state.running
            && sizes.end.get().unsigned_abs() < running.commit.offsets.end
        {
            // The log may have some batches of the commit already.
            stored = stored.min(running.stored_before) + (running.commit.bytes + BATCH_OVERHEAD) as u64;
        }

        if stored.saturating_add((state.next.bytes + size) as u64) > limit {
            let refused = Refused { bytes: size as u64, end: state.next.offsets.end };
            let larger = state.refused.partition_point(|earlier| earlier.bytes > refused.bytes);
            state.refused.truncate(larger);
            if state.refused.last().is_none_or(|earlier| earlier.end < refused.end) {
                state.refused.push(refused);
            }
            return Err(Error::PartitionFull { path: self.log.dir().into(), limit });
        }
        Ok(())
    }

    #[inline]
    fn has_space(&self, state: &State) -> bool {
        let is_full = state.next.atomic.as_ref().is_some_and(|atomic| atomic.is_full);
        (state.batches.size < self.limits.queue_bytes && !is_full) || state.demand == Demand::Empty
    }

    /// Waits until the queue has had space after a failed `attempt`. Returns the next one.
    pub(super) async fn space(self: &Arc<Self>, attempt: Attempt) -> Attempt {
        self.resumed(attempt).await;

        let mut full_commit = None;
        let mut slot = None;
        poll_fn(|context| {
            let mut state = self.state.lock();
            if self.has_space(&state) || *full_commit.get_or_insert(state.next.number) != state.next.number {
                return Poll::Ready(());
            }

            let waiters = state.next.waiters.get_or_insert_default();
            let _replaced = register(&mut waiters.blocked, &mut slot, context.waker());
            self.request(state);
            Poll::Pending
        })
        .await;
        Attempt::Later
    }

    /// Adds the last `records` queued records to the next commit.
    #[inline]
    pub(super) fn join(self: &Arc<Self>, state: &mut State, records: u64, bytes: usize) -> Ack {
        if state.demand == Demand::Empty {
            state.demand = Demand::Lingering;
            if state.unflushed_key.is_none() && self.committer.is_some() {
                self.list_unflushed(state);
            }
        }
        if !state.timer_armed {
            self.arm_timer(state);
        }
        if !state.is_listed && state.durable {
            self.list(state);
        }

        let next = &mut state.next;
        let offset = next.offsets.end;
        next.offsets.end += records;
        next.bytes += bytes;
        Ack::new(Arc::clone(&state.ledger), next.number, offset, records)
    }
}
