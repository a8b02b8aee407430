//! Opening a log that the manifest may have a claim about.

use std::sync::Arc;

use kseg_format::TopicPartition;
use kseg_io_backends::Entry;

use super::left_over::{report_left_over, set_aside};
use super::manifest::check_claim;
use crate::error::{Error, Result};
use crate::files::manifest::PartitionClaim;
use crate::files::segment_names::list_folder;
use crate::inspect::read_only::left_over::take_left_over_paths;
use crate::inspect::read_only::losses::{self, first_epoch_start};
use crate::inspect::read_only::snapshot::copied::if_final;
use crate::inspect::read_only::snapshot::log_start;
use crate::kafka::dir::DirInner;
use crate::kafka::dir_shared::policy::{RecoveryMode, space_for_repair};
use crate::kafka::partition::Inner;
use crate::kafka::partition::Log;
use crate::kafka::partition::open::OpenOptions;
use crate::sync::Ordering;

/// Calls [`DirInner::open_at`], and checks the log against its `claim`. The claim corrects the checkpointed offsets in `options`.
pub(crate) fn open_claimed(
    dir: &DirInner,
    partition: &TopicPartition,
    claim: Option<&PartitionClaim>,
    mut options: OpenOptions,
    mut mode: RecoveryMode,
    mut listed: Option<Vec<Entry>>,
) -> Result<Arc<Log>> {
    let folder = dir.folder(partition);
    let backend = &*dir.options.backend;
    let was_closed = dir.clean && dir.store.was_current;
    let has_segment_list = claim.is_some_and(|claim| claim.segments.is_some());
    mode.has_closed_folder = was_closed && has_segment_list && !dir.store.compared.lock().contains(partition);
    if was_closed {
        dir.set_aside_left_over(partition, claim, &options, &mut listed)?;
    }

    if let Some(claim) = claim {
        mode.indexed_end = Some(options.recovery_point);
        options.recovery_point = options.recovery_point.max(claim.offsets.end);
    }
    let losses = dir.shared.store.manifest.read(|manifest| manifest.current_losses(partition).to_vec());
    let log_start_offset =
        log_start(claim, &losses, options.log_start_offset, || first_epoch_start(backend, &folder))?;
    options.log_start_offset = log_start_offset;
    options.clean |= dir.store.untouched.lock().remove(partition);

    if let (Some(claim), false) = (claim, was_closed) {
        dir.check_unclaimed_start(partition, claim, log_start_offset)?;
    }

    let log = dir.open_at(&folder, options, mode, listed)?;
    dir.recheck_claim(&log, claim).inspect_err(|_| log.abandon())?;
    let log = Arc::new(log);
    dir.adopt_log(&log, claim, mode.on_gap)?;
    dir.store.journal.admit_kept(&log.inner);
    log.inner.store.opened_end.store(log.log_end_offset().get(), Ordering::Relaxed);
    if !log.load_report().has_no_changes() {
        dir.shared.begin_changes().inspect_err(|_| log.abandon())?;
    }
    Ok(log)
}

/// Fails if the last claimed batch has other offsets than it was written with. Returns `true` instead if no repair would fit.
pub(crate) fn check_last_batch(log: &Inner, mode: RecoveryMode) -> Result<bool> {
    let Some(shared) = &log.shared else { return Ok(false) };
    let claim = shared.store.manifest.read(|manifest| manifest.partitions.get(&log.partition).cloned());
    let lacks_room = || {
        let last = claim.as_ref().and_then(|claim| claim.segments.as_ref()?.last());
        let free = log.backend.names().available_space(&log.dir);
        last.zip(free).is_some_and(|(last, free)| free < space_for_repair(last.size))
    };

    match losses::check_last_batch(&*log.backend, &log.dir, claim.as_ref()) {
        // Recovery can leave the batch in place. Otherwise, `recheck_claim` reports it.
        Err(Error::Metadata { .. }) if mode.repairer.is_some() && lacks_room() => Ok(true),
        checked => checked.map(|()| false),
    }
}

impl DirInner {
    /// Sets aside the files that the `claim` of the last shutdown does not vouch for, unless the log was opened since.
    fn set_aside_left_over(
        &self,
        partition: &TopicPartition,
        claim: Option<&PartitionClaim>,
        options: &OpenOptions,
        listed: &mut Option<Vec<Entry>>,
    ) -> Result<()> {
        let is_unresolved =
            self.shared.store.manifest.read(|manifest| manifest.unresolved.contains_key(partition));
        let claim = claim.and_then(|claim| if_final(claim, options.log_start_offset, options.recovery_point));
        if claim.is_some() && !is_unresolved && !self.store.compared.lock().contains(partition) {
            let backend = &*self.options.backend;
            let folder = self.folder(partition);
            let entries = listed.take().map_or_else(|| list_folder(backend, &folder), Ok)?;
            let entries = listed.insert(entries);
            let saved = set_aside(backend, &take_left_over_paths(backend, &folder, claim, entries)?)?;
            report_left_over(self, &saved);
        }

        self.store.compared.lock().insert(partition.clone());
        Ok(())
    }

    /// Fails if the files have stopped meeting their `claim` between its check and the opening of `log`.
    fn recheck_claim(&self, log: &Log, claim: Option<&PartitionClaim>) -> Result<()> {
        let report = log.load_report();
        let last = claim.and_then(|claim| claim.segments.as_ref()?.last());
        let is_known = last.is_some_and(|last| {
            report.damaged_segments.contains(&last.offsets.start)
                && log.inner.segments().get(last.offsets.end).is_some()
        });
        if (report.has_suspect_end || report.left_at.is_some()) && !is_known {
            losses::check_last_batch(&*self.options.backend, log.dir(), claim)?;
        }

        // Recovery reports the segments that it has removed itself.
        let segments = log.inner.segments();
        let mut claimed = claim.iter().flat_map(|claim| claim.segments.iter().flatten());
        let lacks_data = claimed.any(|claim| {
            segments
                .get(claim.offsets.start)
                .is_none_or(|segment| report.cuts.is_empty() && segment.size() < claim.size)
        });
        if report.set_aside.is_empty() && lacks_data {
            check_claim(self, log.partition(), &mut None)?;
        }
        Ok(())
    }
}
