//! `kseg clean run`: cleans the logs of a locked data directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use kseg_cleaner::diagnostics::Status;
use kseg_cleaner::{Cleaner, Manager};
use kseg_log::cleanup::Compaction;
use kseg_log::{Log, LogDirOptions, TopicPartition};

use super::output::Output;
use super::{CleanCommand, end_rounds, steps, tombstones};
use crate::data_dir::{self, Access, DataDir};
use crate::error::Result;
use crate::signal::StopSignal;
use crate::stderr::errln;
use crate::ui;

/// Opens the directory, cleans it and shuts it down. Returns whether every log succeeded.
pub(super) fn run(work: &CleanCommand<'_>, stop: &StopSignal) -> Result<bool> {
    // Invalid options are refused before anything is changed.
    let mut cleaner = work.cleaner()?;
    let mut options = LogDirOptions::new(Access::Write.backend());
    // Folders of deleted partitions are not part of the plan, however long the run takes.
    options.config.file_delete_delay_ms = i64::MAX;
    let manager = work.manager(options.backend.clone())?;
    let mut out = Output::new(work);
    let done = data_dir::with(&work.common.dir, Access::Write, options, &work.sources, |data| {
        let logs = open_logs(work, data, &manager, &mut out)?;
        let (cleaned, unwritten) = manager.sharing_writes(|| {
            stop.run_cancellable(
                || end_rounds(&manager),
                || clean_logs(work, &manager, &mut cleaner, &logs, stop, &mut out),
            )
        });

        for (partition, error) in unwritten {
            out.error(&partition, error);
        }
        cleaned
    });
    done.and(out.print())
}

/// Opens and prepares the selected logs. Returns those that are compacted.
fn open_logs(
    work: &CleanCommand<'_>,
    data: &DataDir,
    manager: &Manager,
    out: &mut Output,
) -> Result<BTreeMap<TopicPartition, Arc<Log>>> {
    manager.attached(data.dir.path(), &data.dir.partitions()?);
    let mut logs = BTreeMap::new();
    let mut untrimmed = 0;
    for partition in work.partitions(data, out)? {
        untrimmed += u64::from(steps::needs_trim(data, &partition));
        let exclusion = steps::exclusion(data, &partition);
        if let Some(reason) = &exclusion {
            steps::report_exclusion(work, data, &partition, reason, out);
        }
        if steps::is_untouched(data, &partition) {
            continue;
        }
        let opened = data.open_log(&partition, |change| out.change(change)).and_then(|log| {
            steps::prepare(work, data, &log, out)?;
            if exclusion.is_none() {
                manager.add(data.dir.path(), log.clone())?;
                logs.insert(partition.clone(), log);
            }
            Ok(())
        });
        match opened {
            Ok(()) => {}
            Err(error) if data.dir.offline().is_some() => return Err(error),
            Err(error) => out.error(&partition, error),
        }
    }

    if untrimmed > 0 {
        errln!(
            "kseg: clean does not apply the retention of {} with cleanup.policy=delete; use `kseg trim {} --retention`",
            ui::count(untrimmed, "partition"),
            ui::shell_word(&work.common.dir)
        );
    }
    Ok(logs)
}

/// Cleans one log at a time, the dirtiest first, so that the result for a log does not depend on the others.
fn clean_logs(
    work: &CleanCommand<'_>,
    manager: &Manager,
    cleaner: &mut Cleaner,
    logs: &BTreeMap<TopicPartition, Arc<Log>>,
    stop: &StopSignal,
    out: &mut Output,
) -> Result<()> {
    let ratio = |status: &Status| status.sections.map_or(0.0, |sections| sections.cleanable_ratio());
    let mut order = manager.status();
    order.sort_by(|a, b| ratio(b).total_cmp(&ratio(a)));
    for damage in manager.damaged_checkpoints() {
        data_dir::warn_damaged(&damage, Access::Write);
    }
    // Pauses nest, so a log paused by a signal stays paused after `resume`.
    end_rounds(manager);
    for (status, log) in order.iter().filter_map(|status| Some((status, logs.get(&status.partition)?))) {
        manager.resume(log.partition())?;
        let compacted = steps::clean(manager, cleaner, log, None, out);
        if stop.received().is_some() {
            break;
        }
        if compacted == Some(false) && work.all() && !work.purges() {
            out.skipped(log.partition(), &format!("nothing to compact: {}", status.next));
        }
        if compacted.is_some()
            && let Err(error) = tombstones::purge(work, manager, cleaner, log, stop, out)
        {
            out.error(log.partition(), error);
        }
        manager.pause(log.partition());
    }
    Ok(())
}
