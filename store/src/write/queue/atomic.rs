//! Queuing the records of a transaction.
//!
//! A transaction locks all of its queues at once and adds a [`Part`] to the next commit of each. Those commits are then
//! *atomic*: the committer takes all of them together, and from the first part on they succeed or fail as one.
//!
//! A transaction is validated before it is queued, and never again, because it shares its entry with others. For the same reason,
//! one that depends on a segment that may be damaged gets an entry of its own.

use std::mem;
use std::sync::Arc;

use kseg_format::{BATCH_OVERHEAD, Timestamp};
use kseg_log::internal::store::SHARED_BYTES_MAX;
use kseg_log::runtime::{Clock, SystemClock};
use kseg_log::{LogConfig, Offset};

use super::batches::{WholeBatch, batch_limit};
use super::pause::Attempt;
use super::{Committer, Queue, State};
use crate::error::{Error, Result};
use crate::write::ack::Ack;
use crate::write::record::Record;
use crate::write::save::Save;

/// The size limit of a transaction.
pub(crate) const SIZE_MAX: usize = 4 << 20;
/// The size limit of all atomic commits together. With any encoding, they fit in one journal entry.
pub(super) const GROUP_BYTES_MAX: usize = 2 * SIZE_MAX;
/// The bytes counted for each batch of a transaction, which covers its headers in the journal and in a codec.
const BATCH_BYTES: usize = 256;

/// The state of a commit that holds part of a transaction.
#[derive(Debug, Default)]
pub(super) struct Atomic {
    /// The index of the first batch of a transaction. Earlier batches do not share its fate.
    pub(super) first_batch: usize,
    /// Whether its transaction is [at risk](Queue::endangers_transaction), and so the only one in its entry.
    pub(super) is_at_risk: bool,

    /// Whether the size limit keeps further records out.
    pub(super) is_full: bool,
    /// The error of the queue's previous commit, which fails this one and so all atomic ones.
    pub(super) cancelled: Option<Arc<Error>>,
}

/// The share of one partition in a transaction.
pub(crate) struct Part {
    queue: Arc<Queue>,
    batches: Vec<WholeBatch>,
    records: u64,
    bytes: usize,
    saves: Vec<Save>,
    /// The offset below which it deletes records.
    deletion: Option<Offset>,
    /// The offset that the first record must get.
    pub(crate) expected: Option<u64>,
    accepted: Accepted,
}

/// The properties of a part's records that time or a change of settings can make invalid.
struct Accepted {
    /// The topic's settings before the first record.
    config: Arc<LogConfig>,
    /// The oldest and the newest timestamp.
    times: Option<[Timestamp; 2]>,
    all_have_keys: bool,
}

impl Part {
    pub(crate) fn new(queue: &Arc<Queue>) -> Part {
        let accepted = Accepted { config: queue.log.config(), times: None, all_have_keys: true };
        let queue = Arc::clone(queue);
        Part {
            queue,
            batches: Vec::new(),
            records: 0,
            bytes: 0,
            saves: Vec::new(),
            deletion: None,
            expected: None,
            accepted,
        }
    }

    pub(crate) fn is_of(&self, queue: &Arc<Queue>) -> bool {
        Arc::ptr_eq(&self.queue, queue)
    }

    /// Returns the size that counts towards [`SIZE_MAX`].
    pub(crate) fn size(&self) -> usize {
        let chunks = self.batches.len() + usize::from(self.deletion.is_some());
        self.bytes + chunks * BATCH_BYTES
    }

    /// Adds a checked deletion.
    pub(crate) fn delete_before(&mut self, offset: Offset) {
        self.deletion = self.deletion.max(Some(offset));
    }

    /// Returns the queue if the part has a deletion.
    pub(crate) fn deleting(&self) -> Option<&Arc<Queue>> {
        self.deletion.map(|_| &self.queue)
    }

    /// Validates and copies a record. After an error, the part is unchanged.
    pub(crate) fn push(&mut self, record: &Record<'_>) -> Result<()> {
        let (time, size) = (record.timestamp_or(|| SystemClock.now_ms()), record.size());
        if let Some(last) = self.batches.last_mut()
            && record.add_to(&mut last.batch.writer, time)?
        {
            last.size += size;
        } else {
            let Queue { log, limits, state, .. } = &*self.queue;
            let mut batch = state.lock().batches.empty_batch(log, limits.batch_bytes.max(64 << 10));
            // An empty batch is never full.
            record.add_to(&mut batch.writer, time)?;
            self.batches.push(WholeBatch { batch, size: BATCH_OVERHEAD + size });
        }
        self.records += 1;
        self.bytes += size;
        let [oldest, newest] = self.accepted.times.unwrap_or([time; 2]);
        self.accepted.times = Some([oldest.min(time), newest.max(time)]);
        self.accepted.all_have_keys &= record.key_bytes().is_some();
        Ok(())
    }

    /// Checks that the topic still accepts the records. Once they are queued, they share their fate with other transactions.
    fn validate(&self) -> Result<()> {
        let (log, Accepted { config: before, times, all_have_keys }) = (&self.queue.log, &self.accepted);
        let config = log.config();
        if let Some(offset) = self.deletion {
            log.check_deletion(offset).map_err(Error::of_deletion)?;
        }
        if Arc::ptr_eq(&config, before) && config.message_timestamp_before_max_ms == i64::MAX {
            return Ok(());
        }
        let mut probe = self.queue.state.lock().batches.empty_batch(log, usize::MAX);
        for &time in times.iter().flatten() {
            probe.writer.try_buffer(Some(time), all_have_keys.then_some(b""), Some(b""), &[])?;
        }
        let limit = batch_limit(&config);
        match self.batches.iter().map(|whole| whole.size).max() {
            Some(size) if size > limit && limit < batch_limit(before) => {
                Err(Error::RecordTooLarge { path: log.dir().into(), size, limit })
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn push_save(&mut self, save: Save) -> Result<()> {
        self.push(&save.record())?;
        self.saves.push(save);
        Ok(())
    }

    fn stored_size(&self) -> usize {
        self.batches.iter().map(|whole| whole.size).sum()
    }

    /// Moves the records to the queue's next commit, and makes that commit atomic.
    fn join(&mut self, state: &mut State, atomic_queues: &mut Vec<Arc<Queue>>, is_at_risk: bool) -> Ack {
        if state.next.atomic.is_none() {
            let first_batch = state.batches.seal();
            state.next.atomic = Some(Box::new(Atomic { first_batch, is_at_risk, ..Atomic::default() }));
            atomic_queues.push(Arc::clone(&self.queue));
        }

        state.next.deletions.atomic = state.next.deletions.atomic.max(self.deletion);
        let bytes = self.stored_size();
        let offsets = state.next.offsets.end..;
        for (offset, save) in offsets.zip(mem::take(&mut self.saves)) {
            state.next.saves.push(offset, save);
        }
        for whole in self.batches.drain(..) {
            state.batches.push_whole(whole);
        }
        self.queue.join(state, self.records, bytes)
    }
}

impl Committer {
    /// Queues `parts`, which must be in partition order. The `Ack` returns the first offset of `parts[lead]`.
    pub(crate) async fn submit(&self, mut parts: Vec<Part>, lead: usize) -> Result<Ack> {
        let mut attempt = Attempt::First;
        loop {
            match self.try_submit(&mut parts, lead, attempt)? {
                Ok(ack) => return Ok(ack),
                Err(full) => attempt = full.space(attempt).await,
            }
        }
    }

    /// Queues `parts`, or returns a queue to wait for.
    fn try_submit(
        &self,
        parts: &mut [Part],
        lead: usize,
        attempt: Attempt,
    ) -> Result<Result<Ack, Arc<Queue>>> {
        parts.iter().try_for_each(Part::validate)?;

        let mut atomic_queues = self.atomic_queues.lock();
        let queues: Vec<_> = parts.iter().map(|part| Arc::clone(&part.queue)).collect();
        let mut states = queues.iter().map(|queue| queue.lock_open()).collect::<Result<Vec<_>>>()?;

        for (part, state) in parts.iter().zip(&mut states) {
            if let Some(conflict) = part.queue.conflict(state, part.expected) {
                return Ok(Ok(conflict));
            }
        }
        for (part, state) in parts.iter().zip(&mut states) {
            part.queue.check_cap(state, part.stored_size())?;
        }
        // Positions and deletions can free space, so only records wait.
        let is_paused =
            |part: &Part, state: &State| state.is_paused(attempt) && part.records > part.saves.len() as u64;
        if let Some((paused, _)) = parts.iter().zip(&states).find(|(part, state)| is_paused(part, state)) {
            return Ok(Err(Arc::clone(&paused.queue)));
        }

        // A transaction that is likely to fail takes a whole group, so that no other one shares its fate.
        let is_at_risk = queues.iter().zip(&states).any(|(queue, state)| queue.endangers_transaction(state));
        let bytes = if is_at_risk { GROUP_BYTES_MAX } else { parts.iter().map(Part::size).sum() };
        if !self.take_room(bytes)
            && let Some(queue) = atomic_queues.first()
        {
            drop(states);
            if let Some(atomic) = &mut queue.state.lock().next.atomic {
                atomic.is_full = true;
            }
            return Ok(Err(Arc::clone(queue)));
        }

        let joined = parts
            .iter_mut()
            .zip(&mut states)
            .map(|(part, state)| part.join(state, &mut atomic_queues, is_at_risk));
        let mut acks: Vec<_> = joined.collect();
        Ok(Ok(acks.swap_remove(lead).with_parts(acks)))
    }
}

impl Queue {
    /// Returns whether a transaction could fail because of this partition's files.
    ///
    /// Its own records need only the journal, but the earlier records of the partition can need the segment.
    fn endangers_transaction(&self, state: &State) -> bool {
        if !self.is_writable(state) || self.log.check_usable().is_err() {
            return true;
        }

        let is_writing = state.running.as_ref().is_some_and(|running| !running.is_shared);
        let has_large_prefix = state.next.atomic.is_none() && state.batches.size >= SHARED_BYTES_MAX;
        let needs_segment =
            is_writing || has_large_prefix || self.log.durable_offset() < self.log.log_end_offset();
        needs_segment && self.log.has_closed_segment()
    }

    /// Counts `bytes` that follow a transaction in its commit. Returns `false` if they must wait for the next commit.
    #[cold]
    pub(super) fn admit_atomic(&self, state: &mut State, bytes: usize) -> bool {
        let (Some(committer), Some(atomic)) = (&self.committer, &mut state.next.atomic) else { return true };
        // Each record may end up in a batch of its own.
        atomic.is_full = !committer.take_room(bytes + BATCH_BYTES);
        !atomic.is_full
    }
}
