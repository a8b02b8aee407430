//! Repairing a partition that cannot be opened, while the others work.

use std::sync::Arc;

use kseg_log::TopicPartition;
use kseg_log::internal::own_files::POSITIONS_TOPIC;
use kseg_log::internal::store::{ErrorClass, StoreLog};
use kseg_repair::internal::unattended::{Extent, limit_saved_files, repair_unopened};
use kseg_repair::{Step, StepKind};

use super::catalog::Catalog;
use super::positions::Snapshot;
use crate::Error;
use crate::space::reserve::{Permit, ReserveBackend};

impl Catalog {
    /// Repairs a partition that has failed to open with `error`, as far as the store's options allow, and opens it.
    ///
    /// Adds the changes to `warnings`. Damage to deleted records is always repaired, and is worth no warning.
    pub(crate) fn repair_and_open(
        &self,
        partition: &TopicPartition,
        error: kseg_log::Error,
        warnings: &mut Vec<String>,
    ) -> kseg_log::Result<StoreLog> {
        if ErrorClass::of(&error) != ErrorClass::Corrupt {
            return Err(error);
        }

        let repair = |extent| self.repair_files(partition, extent);
        let is_strict = !self.limits.self_repair;
        if is_strict && !self.has_current_copy(partition) {
            return match repair(Extent::Deleted) {
                Ok(steps) if !steps.is_empty() => self.dir.get_or_create(partition),
                Err(failure) if ErrorClass::of(&failure) != ErrorClass::Corrupt => Err(failure),
                _ => Err(error),
            };
        }

        let steps = repair(if is_strict { Extent::Redundant } else { Extent::Damaged })?;
        warnings.push(format!("accepted this loss: {error}"));
        warnings.extend(describe(&steps));
        self.dir.get_or_create(partition)
    }

    /// Returns whether `partition` holds the consumer positions, and their snapshot covers all saves in its segments.
    fn has_current_copy(&self, partition: &TopicPartition) -> bool {
        if partition.topic != POSITIONS_TOPIC {
            return false;
        }
        // Loading the positions reports a read error.
        let Ok(Some(snapshot)) = Snapshot::read(&*self.backend, self.dir.path()) else { return false };

        let claimed = self.dir.claimed_logs();
        claimed.iter().any(|(other, log)| other == partition && log.end.get().unsigned_abs() <= snapshot.end)
    }

    /// Repairs a partition that is not open, and remembers a lack of space.
    fn repair_files(&self, partition: &TopicPartition, extent: Extent) -> kseg_log::Result<Vec<Step>> {
        // The reserve covers side files and empty batches. A repair copies a segment only into free space.
        let _permit = Permit::new();
        let repaired =
            repair_unopened(&self.dir, Arc::new(ReserveBackend::buffered(&self.reserve)), partition, extent);

        if repaired.as_ref().is_err_and(|error| ErrorClass::of(error) == ErrorClass::DiskFull) {
            let free = self.available_space().unwrap_or(0);
            self.topics.lock().awaiting_space.insert(partition.topic.clone(), free);
        }
        repaired
    }

    /// Opens the topics whose repair has failed for lack of space, if the disk has more now. An attempt reads all their records.
    pub(crate) fn resume_repairs(&self) -> Vec<Error> {
        let mut waiting = self.topics.lock().awaiting_space.clone();
        // The positions are read only while the store opens.
        waiting.remove(POSITIONS_TOPIC);

        let mut errors = Vec::new();
        for (name, earlier) in waiting {
            if self.available_space().is_none_or(|free| free > earlier) {
                self.topics.lock().awaiting_space.remove(&name);
                errors.extend(self.wake(&name).err());
            }
        }
        errors
    }

    /// Keeps the `.cut` files of a store that repairs itself within their limit. Returns a warning for each that it removes.
    pub(crate) fn limit_saved_files(&self) -> Vec<String> {
        if !self.limits.self_repair {
            return Vec::new();
        }

        let warnings: Vec<_> = match limit_saved_files(&*self.backend, self.dir.path()) {
            Ok(removed) => removed
                .iter()
                .map(|path| format!("{}: removed to limit the size of the .cut files", path.display()))
                .collect(),
            Err(error) => vec![format!("cannot limit the size of the .cut files: {error}")],
        };
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        warnings
    }
}

/// Returns a warning for each step that changes records.
pub(crate) fn describe(steps: &[Step]) -> impl Iterator<Item = String> {
    steps.iter().filter(|step| !matches!(step.kind, StepKind::Rebuild | StepKind::Advice)).map(|step| {
        let lost = step.offsets.as_ref().filter(|_| step.kind == StepKind::Lost);
        let offsets = lost.map(|lost| format!("lost offsets {} to {}: ", lost.start, lost.end.get() - 1));
        format!("{}: {}{}", step.path.display(), offsets.unwrap_or_default(), step.message)
    })
}
