//! The steps that clean one log. `run` executes them on the disk and `plan` executes them on a [`Scratch`] backend.

use kseg_cleaner::diagnostics::{Next, Status};
use kseg_cleaner::{Cleaner, Dirty, Manager, Pace, Round};
use kseg_format::{Offset, Timestamp};
use kseg_log::{Log, TopicPartition};

use super::output::Output;
use super::scratch::Scratch;
use super::{CleanCommand, Mode};
use crate::changes::{Change, Kind};
use crate::data_dir::DataDir;
use crate::error::Result;
use crate::signal::StopSignal;

/// Returns why the partition is not compacted, or `None` if it is.
pub(super) fn exclusion(data: &DataDir, partition: &TopicPartition) -> Option<String> {
    let config = data.config.partition(partition);
    if is_offloaded(data, partition) {
        Some(
            "not cleaned: older segments are only in an archive, so only the store applies retention"
                .to_owned(),
        )
    } else if config.compacts() {
        None
    } else if config.effective().remote_storage_enable {
        let doubt = if config.get("remote.storage.enable").is_some() { "uses" } else { "seems to use" };
        Some(format!("not compacted: the topic {doubt} tiered storage"))
    } else if config.get("cleanup.policy").is_some() && !config.effective().cleanup_policy.compact {
        Some(Next::NotCompacted.to_string())
    } else {
        let keys = config.missing_for_cleanup().join(", ");
        Some(match config.withheld() {
            Some(cause) => format!("not compacted: {cause}; use a newer kseg, or confirm {keys} with --set"),
            None => format!("not compacted: configuration unknown ({keys}); {}", data.known.hint(true)),
        })
    }
}

/// Reports a partition that is not compacted. It is an error if the command may have been meant to erase its keys.
pub(super) fn report_exclusion(
    work: &CleanCommand<'_>,
    data: &DataDir,
    partition: &TopicPartition,
    reason: &str,
    out: &mut Output,
) {
    let is_named = !work.common.partitions.is_empty();
    let is_unknown = !data.config.partition(partition).missing_for_cleanup().is_empty();
    if work.erases() && (is_named || is_unknown) {
        out.error(partition, format!("no key is erased: {reason}"));
    } else if work.mode == Mode::Plan || is_named || is_unknown || work.all() || is_offloaded(data, partition)
    {
        out.skipped(partition, reason);
    }
}

/// Returns whether the partition has a retention limit that `kseg trim` applies and cleaning does not.
pub(super) fn needs_trim(data: &DataDir, partition: &TopicPartition) -> bool {
    let config = data.config.partition(partition);
    let effective = config.effective();
    let only_deletes = effective.cleanup_policy.delete && !effective.cleanup_policy.compact;
    let has_limit = effective.retention_ms >= 0 || effective.retention_bytes >= 0;

    only_deletes && has_limit && !effective.remote_storage_enable && !is_offloaded(data, partition)
}

/// Returns whether cleaning leaves the partition unopened. Opening could truncate a log that its broker would recover.
pub(super) fn is_untouched(data: &DataDir, partition: &TopicPartition) -> bool {
    data.config.is_broker_dir() && exclusion(data, partition).is_some()
}

pub(super) fn is_offloaded(data: &DataDir, partition: &TopicPartition) -> bool {
    crate::read::is_offloaded(&data.dir.path().join(partition.to_string()))
}

/// Applies the command line to an open log, rolls it if asked, and commits it if it is to be compacted.
pub(super) fn prepare(work: &CleanCommand<'_>, data: &DataDir, log: &Log, out: &mut Output) -> Result<()> {
    let mut config = (*log.config()).clone();
    if work.all() && !work.sources.overrides.contains_key("min.cleanable.dirty.ratio") {
        config.min_cleanable_dirty_ratio = 0.0;
    }
    // The process exits before a delayed deletion would run.
    config.file_delete_delay_ms = 0;
    log.update_config(config)?;
    let mut report = |kind, message| out.change(Change::new(kind, log.dir(), message));
    let (committed, end) = (log.high_watermark(), log.log_end_offset());
    if work.roll && log.active_size()? > 0 {
        log.roll(None)?;
        report(Kind::Maintenance, format!("rolled a new segment at offset {end}"));
    }
    if exclusion(data, log.partition()).is_some() {
        return Ok(());
    }
    if log.config().cleanup_policy.compact {
        log.keep_tombstones_from(work.slowest_consumer(log.partition())?.map(|slowest| slowest.position));
    }
    if data.commit(log) {
        report(Kind::Maintenance, format!("raised the high watermark from {committed} to {end}"));
    }
    let known = data.config.partition(log.partition());
    let deletes = known.effective().cleanup_policy.delete;
    for (key, applies, consequence) in [
        ("retention.ms", deletes, "records of any age are kept"),
        ("retention.bytes", deletes, "the log size is not limited"),
        ("min.compaction.lag.ms", true, "compaction uses Kafka's default"),
        ("delete.retention.ms", true, "compaction uses Kafka's default"),
    ] {
        if applies && known.get(key).is_none() {
            report(Kind::Warning, format!("{key} is unknown, so {consequence}; {}", data.known.hint(true)));
        }
    }
    Ok(())
}

/// Alternates compaction and retention until `log` needs neither. `log` must be the only unpaused log of `manager`.
///
/// Returns whether a round ran, or `None` after a failure.
pub(super) fn clean(
    manager: &Manager,
    cleaner: &mut Cleaner,
    log: &Log,
    scratch: Option<&Scratch>,
    out: &mut Output,
) -> Option<bool> {
    let mut compacted = false;
    loop {
        let start = log.log_start_offset();
        let pass = manager.pass(cleaner);
        if let Some((partition, first, round)) = &pass.cleaned {
            compacted = true;
            let more = || manager.status().iter().any(|status| matches!(status.next, Next::Waiting { .. }));
            out.round(partition, *first, round, scratch.is_some() && more());
        }
        // A deletion that fails halfway has already moved the log start offset.
        if pass.deleted > 0 || log.log_start_offset() > start {
            out.change(retention(log, start, pass.deleted));
        }
        for (partition, error) in &pass.failed {
            out.error(partition, error);
        }
        if let Some(scratch) = scratch {
            scratch.prune();
        }
        if !pass.failed.is_empty() || (!pass.did_something() && pass.deleted == 0) {
            return pass.failed.is_empty().then_some(compacted);
        }
    }
}

fn retention(log: &Log, from: Offset, segments: usize) -> Change {
    let (to, config) = (log.log_start_offset(), log.config());
    let message = if to > from {
        let limits = [("retention.ms", config.retention_ms), ("retention.bytes", config.retention_bytes)];
        let limits = limits.iter().filter(|(_, limit)| config.cleanup_policy.delete && *limit >= 0);
        let limits: String = limits.map(|(key, limit)| format!(", {key}={limit}")).collect();
        format!("retention deleted offsets {from}..{} ({segments} segments{limits})", to.get() - 1)
    } else {
        format!("retention deleted {segments} segments below the log start offset {to}")
    };
    Change::new(Kind::Retention, log.dir(), message).offsets(from, Some(to))
}

/// Returns the first dirty offset and the result of the next round, if [`clean`] would do that round and nothing else.
///
/// No later step depends on the output of such a round, so a plan does not need temporary files for it.
pub(super) fn only_round(
    cleaner: &mut Cleaner,
    log: &Log,
    status: &Status,
    stop: &StopSignal,
) -> Result<Option<(Offset, Round)>> {
    let (Next::Waiting { .. }, Some(sections)) = (&status.next, status.sections) else { return Ok(None) };
    let config = log.config();
    let expires = config.cleanup_policy.delete && (config.retention_ms >= 0 || config.retention_bytes >= 0);
    let trimmed =
        log.sealed_segments()?.0.first().is_some_and(|first| first.base_offset() < log.log_start_offset());
    if expires || trimmed {
        return Ok(None);
    }
    let (first, first_uncleanable) = (sections.first_dirty.offset, sections.first_uncleanable_offset);
    let round =
        cleaner.plan(log, Dirty { first, first_uncleanable, now: Timestamp::new(log.now_ms()) }, stop)?;
    Ok((round.end >= Some(first_uncleanable)).then_some((first, round)))
}

impl Pace for StopSignal {
    fn check(&self) -> kseg_cleaner::Result<()> {
        self.received().map_or(Ok(()), |_| Err(kseg_cleaner::Error::ShuttingDown))
    }

    fn moved(&self, _bytes: u64) {}
}
