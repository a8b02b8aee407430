//! The rule that an update removes records from a backup only if the store has deleted them.

use std::error::Error;
use std::ops::Range;

use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_log::Log;
use kseg_log::internal::files::Condition;
use kseg_log::internal::inspect::{DECOMPRESSED_MAX, DirSnapshot, Loss, gap_at_start};
use kseg_log::read::{ReadEvent, ReadWarning};

use super::cut::{Cut, Source};
use super::manifest::PartitionCopy;
use super::target::{Target, refusal};
use crate::Result;

impl Target {
    /// Checks that the store has deleted everything that the previous backup has and `cut` lacks.
    pub(super) fn check_removals(
        &self,
        source: &dyn Source,
        cut: &Cut,
        snapshot: &DirSnapshot,
    ) -> Result<()> {
        for (name, old) in
            self.previous.topics.iter().filter(|(_, old)| old.registered && old.id != Uuid::ZERO)
        {
            if cut.topics.get(name).is_none_or(|new| new.id != old.id)
                && self.previous.deletions.is_some_and(|count| !snapshot.may_have_deleted(old.id, count))
            {
                let reason =
                    format!("it has a topic {name} that the store lacks and has no record of deleting");
                return Err(refusal(&self.path, &reason));
            }
        }

        for partition in cut.partitions.keys() {
            let Some(copy) = self.previous_copy(cut, partition) else { continue };

            let mut lost = accepted_losses(snapshot, partition);
            lost.retain(|offsets| !copy.lost.contains(offsets));
            lost.extend(unexplained_start(source, cut, partition, copy));
            let is_copied = |lost: &&Range<i64>| {
                let offsets = Offset::new(lost.start.max(copy.start))..Offset::new(lost.end.min(copy.end));
                !offsets.is_empty() && !matches!(self.lacks_records(partition, offsets), Ok(true))
            };
            if let Some(offsets) = lost.iter().find(is_copied) {
                let (first, last) = (offsets.start, offsets.end - 1);
                let reason = format!(
                    "it may be the last copy of offsets {first} to {last}, which {partition} has lost"
                );
                return Err(refusal(&self.path, &reason));
            }
        }
        Ok(())
    }

    /// Returns whether the previous backup is known to have no record at `offsets`.
    ///
    /// Its list of losses is incomplete if the store's manifest was missing when it was made.
    fn lacks_records(
        &self,
        partition: &TopicPartition,
        offsets: Range<Offset>,
    ) -> Result<bool, Box<dyn Error>> {
        let mut reader = Log::open_read_only(&self.path.join(partition.to_string()), self.backend.clone())?;
        reader.seek(offsets.start)?;

        let mut scratch = Vec::new();
        while reader.position() < offsets.end {
            let Some(ReadEvent::Batch { batch, .. }) = reader.next_event()? else { return Ok(false) };
            for record in batch.records(&mut scratch, DECOMPRESSED_MAX)? {
                if offsets.contains(&record?.offset()) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

/// Fails if a compacted partition lacks records that the store's manifest claims. The copy took them for a gap of the cleaner.
pub(super) fn check_compacted<'p>(
    source: &dyn Source,
    snapshot: &DirSnapshot,
    partitions: impl Iterator<Item = &'p TopicPartition>,
) -> Result<()> {
    let mut partitions = partitions.peekable();
    if partitions.peek().is_none() {
        return Ok(());
    }

    let snapshot = snapshot.clone().assume_store(source.backend())?;
    partitions
        .try_for_each(|partition| check_no_loss(snapshot.partition_losses(source.backend(), partition)?))
}

/// Fails with the first of `losses`.
pub(super) fn check_no_loss(losses: Vec<Loss>) -> Result<()> {
    losses.into_iter().next().map_or(Ok(()), |loss| Err(kseg_log::Error::from(loss).into()))
}

/// Returns the number of deleted topics, or `None` if the manifest may not know all topics.
pub(super) fn deletions(snapshot: &DirSnapshot) -> Option<u64> {
    (snapshot.stored.condition == Condition::Current).then_some(snapshot.stored.manifest.deletions)
}

/// Returns the offsets that the store has given up in repairs.
pub(super) fn accepted_losses(snapshot: &DirSnapshot, partition: &TopicPartition) -> Vec<Range<i64>> {
    snapshot.accepted_losses(partition).iter().map(to_numbers).collect()
}

/// Returns the missing offsets before the first segment of a topic without retention. No manifest may have listed them.
fn unexplained_start(
    source: &dyn Source,
    cut: &Cut,
    partition: &TopicPartition,
    copy: &PartitionCopy,
) -> Option<Range<i64>> {
    let span = &cut.partitions[partition];
    let settings = &cut.topics[&partition.topic].config;
    let has_limit = settings.iter().any(|(key, value)| key.starts_with("retention.") && value != "-1");
    if span.start.get() <= copy.start || span.offloaded.is_some() || has_limit {
        return None;
    }

    // The copy is complete, so an error here means that the writer has changed the folder since.
    match gap_at_start(source.shared_backend(), &source.path().join(partition.to_string())).ok()?? {
        ReadWarning::UnexplainedGap(gap) if gap.end == span.start => Some(to_numbers(&gap)),
        _ => None,
    }
}

fn to_numbers(offsets: &Range<Offset>) -> Range<i64> {
    offsets.start.get()..offsets.end.get()
}
