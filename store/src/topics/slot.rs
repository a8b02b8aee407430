//! The partitions of an open topic. One that has not changed since a clean shutdown is opened when it is first used.

use std::sync::Arc;

use kseg_format::{Offset, Uuid};
use kseg_log::directory::LoadOptions;
use kseg_log::internal::own_files::POSITIONS_TOPIC;
use kseg_log::internal::store::{ClosedLog, StoreLog};
use kseg_log::{Isolation, TopicPartition};

use crate::space::offload::Offload;
use crate::sync::{Mutex, MutexGuard, OnceLock};
use crate::topics::catalog::{Catalog, LOAD_THREADS, TopicState};
use crate::write::queue::{Cleanup, Queue};
use crate::{Error, Result};

/// A partition of an open topic.
pub(crate) struct PartitionSlot {
    /// Set while the topic's `is_ended` lock is held.
    queue: OnceLock<Arc<Queue>>,
    /// The log at its last shutdown. It applies until the queue is set.
    pub(crate) closed: ClosedLog,
    /// The error of the last attempt to open the log.
    failure: Mutex<Option<Error>>,
}

impl PartitionSlot {
    pub(super) fn unopened(closed: ClosedLog) -> Self {
        PartitionSlot { queue: OnceLock::new(), closed, failure: Mutex::new(None) }
    }

    pub(super) fn opened(queue: Arc<Queue>) -> Self {
        let slot = PartitionSlot::unopened(ClosedLog::default());
        slot.queue.get_or_init(|| queue);
        slot
    }

    /// Returns the queue if the partition is open.
    #[inline]
    pub(crate) fn queue(&self) -> Option<&Arc<Queue>> {
        self.queue.get()
    }

    /// Returns the reason why the partition could not be opened.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.failure.lock().clone()
    }

    pub(crate) fn start_offset(&self) -> Offset {
        self.queue().map_or(self.closed.start, |queue| queue.start_offset())
    }

    pub(crate) fn end_offset(&self) -> Offset {
        self.queue().map_or(self.closed.end, |queue| queue.log().readable_end(Isolation::HighWatermark))
    }
}

impl TopicState {
    /// Returns the queue of a partition if it is open.
    #[inline]
    pub(crate) fn queue(&self, index: u32) -> Option<&Arc<Queue>> {
        self.slots.get(&index)?.queue()
    }

    /// Returns the queues of the open partitions in index order.
    pub(crate) fn queues(&self) -> impl Iterator<Item = &Arc<Queue>> {
        self.slots.values().filter_map(|slot| slot.queue())
    }

    /// Returns the logs of the open partitions in index order.
    pub(crate) fn logs(&self) -> impl Iterator<Item = &StoreLog> {
        self.queues().map(|queue| queue.log())
    }

    /// Returns the partitions that are not open, in index order.
    pub(crate) fn unopened(&self) -> impl Iterator<Item = (u32, &PartitionSlot)> {
        self.slots.iter().map(|(&index, slot)| (index, slot)).filter(|(_, slot)| slot.queue().is_none())
    }

    /// Waits for the partitions that are being opened, and lets no other one open.
    pub(super) fn end(&self) {
        *self.is_ended.lock() = true;
    }

    /// Returns whether all partitions are open.
    pub(crate) fn is_whole(&self) -> bool {
        self.unopened().next().is_none()
    }

    pub(crate) fn partition(&self, index: u32) -> TopicPartition {
        TopicPartition::new(&self.name, index.cast_signed())
    }
}

impl Catalog {
    /// Creates the queue of a log of the topic `id`. The caller applies the topic's settings.
    pub(super) fn new_queue(&self, log: StoreLog, id: Uuid) -> Result<Arc<Queue>> {
        // After a crash the high watermark is stale, and records may be only in the page cache.
        log.ensure_durable()?;
        log.advance_high_watermark(log.log_end_offset());

        let offload = Offload::open(&log, id, self.archive.as_ref())?;
        // Saving a position never slows down, because a consumer may be about to free space.
        let compaction = self.compaction.get().filter(|_| log.partition().topic != POSITIONS_TOPIC).cloned();
        let cleanup = Cleanup { compaction, alarm: Arc::clone(&self.alarm) };

        let queue =
            Queue::new(log, self.timer.clone(), self.committer.clone(), self.limits, offload, cleanup);
        queue.damage.load(queue.log());
        Ok(queue)
    }

    /// Opens an existing partition of `topic`, unless it is open.
    pub(crate) fn open_partition<'t>(&self, topic: &'t TopicState, index: u32) -> Result<&'t Arc<Queue>> {
        let _opening = self.begin_opening(topic)?;
        self.fill_slot(topic, index)
    }

    /// Opens all partitions of `topic` that can be opened, and returns the first error.
    pub(crate) fn open_partitions(&self, topic: &TopicState) -> Result<()> {
        if topic.is_whole() {
            return Ok(());
        }

        let _opening = self.begin_opening(topic)?;
        let indexes: Vec<_> = topic.unopened().map(|(index, _)| index).collect();
        if indexes.len() > 1 {
            let partitions: Vec<_> = indexes.iter().map(|&index| topic.partition(index)).collect();
            // The loop below reports a partition that fails.
            self.dir.load_partitions(
                &partitions,
                LoadOptions { threads: LOAD_THREADS, ..LoadOptions::default() },
            )?;
        }

        indexes.into_iter().map(|index| self.fill_slot(topic, index).map(drop)).fold(Ok(()), Result::and)
    }

    /// Excludes the end of `topic`, or fails if it has been deleted or closed. Another topic may have taken its name.
    fn begin_opening<'t>(&self, topic: &'t TopicState) -> Result<MutexGuard<'t, bool>> {
        let is_ended = topic.is_ended.lock();
        if *is_ended { Err(Error::Closed { path: self.dir.path().join(&topic.name) }) } else { Ok(is_ended) }
    }

    fn fill_slot<'t>(&self, topic: &'t TopicState, index: u32) -> Result<&'t Arc<Queue>> {
        let slot = &topic.slots[&index];
        if let Some(queue) = slot.queue() {
            return Ok(queue);
        }

        let opened = self.open_dormant(&topic.partition(index)).and_then(|log| {
            let queue = self.new_queue(log, topic.id)?;
            topic.apply_settings_to(&queue)?;
            Ok(queue)
        });

        if opened.as_ref().err().is_none_or(super::dormant::is_lasting) {
            *slot.failure.lock() = opened.as_ref().err().cloned();
        }
        opened.map(|queue| slot.queue.get_or_init(|| queue))
    }
}
