//! Loading the positions past damage, and restoring the internal topic and the snapshot from memory.
//!
//! - A lost snapshot is written again, and a topic that is lost while the store runs is restored from memory.
//! - The snapshot restores the lost records that it covers. That needs a repair only if a segment is missing, shortened or zeroed, and
//!   the topic has later records.
//! - If later records are lost, a repair returns the consumer to its last intact save, or to the start without one. A save that moved it
//!   backwards still applies.
//! - If both are lost, a repair returns consumers to the start, unless they have a later save. Until the next open, new consumers also
//!   begin there.
//!
//! A consumer that returns to deleted records skips them, and `take_skipped` returns their offsets. `position_losses` lists a consumer
//! until it starts or saves again, but a position that was lowered to the end of its partition is reported only by that open.
//! A backup or a plain copy can lack the snapshot until its first open. A record that is not a position is ignored with a warning.

use std::ops::Range;
use std::sync::Arc;

use kseg_log::{Offset, TopicPartition};
use kseg_repair::internal::unattended::Extent;

use crate::sync::block_on;
use crate::topics::catalog::Catalog;
use crate::topics::positions::replay::StartOf;
use crate::topics::positions::snapshot::end_offset;
use crate::topics::positions::{
    Doubts, Positions, ReadTopic, Replay, Snapshot, TOPIC, ensure_queue, first_queue, wait_for_all,
};
use crate::write::queue::Queue;
use crate::{Error, ErrorKind, Result};

/// The number of positions that are saved again in one commit.
const RESTORE_STEP: usize = 1024;

impl Positions {
    /// Reads the positions when the store opens, and returns warnings. If they are unreadable, later calls return the error.
    pub(crate) fn load(&self, catalog: &Catalog, start_of: StartOf<'_>) -> Result<Vec<String>> {
        let queue = catalog.get(TOPIC).map(|topic| first_queue(&topic)).transpose()?;
        let has_none = catalog.dir.trusts_folders() && queue.is_none() && catalog.failure(TOPIC).is_none();
        let snapshot = match if has_none {
            Ok(None)
        } else {
            Snapshot::read(&*catalog.backend, catalog.dir.path())
        } {
            Err(error)
                if error.kind() != ErrorKind::ProcessLimit && self.is_intact(catalog, queue.as_ref())? =>
            {
                tracing::warn!(%error, "cannot read the second copy of the consumer positions; rebuilding it");
                None
            }
            read => read?,
        };

        let warnings = match catalog.failure(TOPIC) {
            Some(cause) => {
                *self.saved.lock() = Err(Error::with_kind(ErrorKind::Corrupt, cause));
                Vec::new()
            }
            None => self.load_table(catalog, queue.as_ref(), snapshot.as_ref(), start_of).unwrap_or_else(
                |error| {
                    let error = error.without_resume_offset();
                    let warning = format!("cannot read the consumer positions; run `kseg repair`: {error}");
                    *self.saved.lock() = Err(error);
                    vec![warning]
                },
            ),
        };

        if let Some(snapshot) = &snapshot {
            let end = queue.as_deref().map_or(0, end_offset);
            let mut writer = self.snapshot.lock();
            writer.resume(snapshot, &self.saved.lock(), end);
            writer.fit_reserve(catalog);
        }
        Ok(warnings)
    }

    /// Returns whether the internal topic has all of its saves, so that the snapshot is redundant.
    fn is_intact(&self, catalog: &Catalog, queue: Option<&Arc<Queue>>) -> Result<bool> {
        let (replay, _) = replay(self.read_topic, catalog, queue, None)?;
        Ok(queue.is_some() && replay.lost_until == 0 && replay.foreign_keys().next().is_none())
    }

    fn load_table(
        &self,
        catalog: &Catalog,
        queue: Option<&Arc<Queue>>,
        snapshot: Option<&Snapshot>,
        start_of: StartOf<'_>,
    ) -> Result<Vec<String>> {
        let (replay, damage) = replay(self.read_topic, catalog, queue, snapshot)?;
        let mut replayed = replay.positions(start_of);
        replayed.uncertain.retain(|key| self.overflow.get(key).is_none());
        let lacks_names = snapshot.is_none() && replay.lost_until > 0;

        let mut warnings = Vec::new();
        if let Some(damage) = damage {
            // Only a repair or the store's options may accept a loss.
            if !catalog.limits.self_repair && (lacks_names || !replayed.uncertain.is_empty()) {
                return Err(damage);
            }
            warnings
                .push(format!("read the consumer positions past damage: {}", damage.without_resume_offset()));
        }
        for key in replay.foreign_keys() {
            warnings.push(format!(
                "{TOPIC}-0: ignored the record with key {key:?}, which is no consumer position"
            ));
        }

        if replay.outdated_keys(&replayed.table).is_empty() {
            *self.restored.lock() = Some(losses(catalog));
        }

        let mut positions = snapshot.map(|snapshot| snapshot.doubts.clone()).unwrap_or_default();
        positions.extend(replayed.uncertain.iter().map(|key| (key.clone(), replayed.table[key])));
        *self.doubts.lock() = Doubts { positions, are_new: !replayed.uncertain.is_empty(), lacks_names };
        *self.saved.lock() = Ok(replayed.table);
        Ok(warnings)
    }

    /// Repairs the known damage of the internal topic, and calls [`restore`](Self::restore). The caller must exclude compaction.
    ///
    /// Returns whether a segment has changed. All positions are in memory, so this loses none and needs no `self_repair`.
    pub(crate) fn repair(&self, catalog: &Catalog, queue: &Arc<Queue>) -> Result<bool> {
        let mut has_changed = false;
        if !queue.damage.list(queue.log()).is_empty() && self.saved.lock().is_ok() {
            // A crash may follow the repair.
            self.snapshot.lock().rewrite(catalog, queue, &self.saved)?;

            let _reclaiming = queue.reclaiming.lock();
            has_changed = queue.damage.repair(queue.log(), Extent::Damaged)?;
        }

        catalog.unless_disk_full(self.restore(catalog))?;
        Ok(has_changed)
    }

    /// Works like [`restore`](Self::restore), and only logs an error. Maintenance or the next open repeats the work.
    pub(crate) fn try_restore(&self, catalog: &Catalog) {
        if let Err(error) = self.restore(catalog) {
            tracing::warn!(%error, "cannot update the second copy of the consumer positions");
        }
    }

    /// Brings both copies up to date, and rejects later writes of the files.
    pub(crate) fn close(&self, catalog: &Catalog) -> Result<()> {
        if let Some(topic) = catalog.get(TOPIC) {
            topic.queues().for_each(Queue::commit_queued);
            // This also removes damage that the file has suffered since it was written.
            self.snapshot.lock().end_updates();
            self.try_restore(catalog);
        }

        self.snapshot.lock().is_closed = true;
        self.overflow.close()
    }

    /// Saves the positions that the topic has lost, and updates the snapshot.
    fn restore(&self, catalog: &Catalog) -> Result<()> {
        let is_empty = match &*self.saved.lock() {
            Ok(table) => table.is_empty(),
            Err(_) => return Ok(()),
        };
        if is_empty && catalog.get(TOPIC).is_none() {
            return Ok(());
        }

        let queue = ensure_queue(catalog)?;
        let restored = self.restore_topic(catalog, &queue);
        // Without a recorded loss, the old snapshot is the only evidence that the topic is incomplete.
        if restored.is_ok() || !losses(catalog).is_empty() {
            self.snapshot.lock().update(catalog, &queue, &self.saved)?;
        }
        restored
    }

    fn restore_topic(&self, catalog: &Catalog, queue: &Arc<Queue>) -> Result<()> {
        let lost = Some(losses(catalog));
        if *self.restored.lock() == lost {
            return Ok(());
        }

        self.snapshot.lock().add_doubts(catalog, queue, &self.saved)?;

        let (replay, _) = replay(self.read_topic, catalog, Some(queue), None)?;
        let table = self.saved.lock().clone()?;
        let keys = Vec::from_iter(replay.outdated_keys(&table));

        let mut is_complete = true;
        for keys in keys.chunks(RESTORE_STEP) {
            let acks =
                keys.iter().filter_map(|key| block_on(queue.repeat_save(&self.saved, key)).transpose());
            let acks: Vec<_> = acks.collect();
            // An owner's running save can still fail.
            is_complete &= acks.len() == keys.len();
            wait_for_all(acks)?;
        }

        if is_complete {
            *self.restored.lock() = lost;
        }
        Ok(())
    }
}

/// Reads all intact records of the internal topic. Also returns the error for its first unrepaired damage.
fn replay(
    read: ReadTopic,
    catalog: &Catalog,
    queue: Option<&Arc<Queue>>,
    snapshot: Option<&Snapshot>,
) -> Result<(Replay, Option<Error>)> {
    let mut replay = Replay::new(snapshot.cloned());
    let mut damage = None;
    let end = queue.map_or(0, |queue| end_offset(queue));

    if let Some(queue) = queue {
        let mut next = queue.start_offset().get().unsigned_abs();
        while next < end {
            let Err(error) = read(&mut replay, queue, next..end) else { break };
            let Some(after) = error.resume_offset().filter(|&after| after > next) else { return Err(error) };

            next = after;
            replay.lost_until = after;
            damage.get_or_insert(error);
        }
    }

    // With `self_repair`, the read itself records losses.
    replay.add_losses(&losses(catalog));
    replay.end_at(end);
    Ok((replay, damage))
}

fn losses(catalog: &Catalog) -> Vec<Range<Offset>> {
    catalog.dir.accepted_losses().remove(&TopicPartition::new(TOPIC, 0)).unwrap_or_default()
}
