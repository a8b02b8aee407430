//! `kseg clean status` and `plan`: inspects partitions without locking or changing them.
//!
//! Partitions are opened one at a time on an overlay that absorbs recovery's writes and fixes each file's
//! length at first access. If another process deletes, replaces or truncates a segment, the inspection is
//! retried.
//!
//! A later run also deletes what has expired since the plan. Its sizes can differ by a few bytes, because batches with tombstones
//! store the time of compaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kseg_cleaner::Cleaner;
use kseg_cleaner::diagnostics::Next;
use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_io_backends::{Backend, StdBackend};
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_log::{Log, LogDirOptions, TopicPartition};
use kseg_repair::internal::FolderStamps;

use super::output::Output;
use super::scratch::Scratch;
use super::{CleanCommand, Mode, end_rounds, steps, tombstones};
use crate::data_dir::{self, Access, DataDir};
use crate::error::Result;
use crate::signal::StopSignal;

/// The maximum number of attempts per partition. The last result is reported even if files changed.
const MAX_ATTEMPTS: u32 = 30;
/// The maximum delay between attempts.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Prints the status or plan of each selected partition. Returns whether all of them could be read.
pub(super) fn run(work: &CleanCommand<'_>, stop: &StopSignal) -> Result<bool> {
    let path = &work.common.dir;
    let disk = StdBackend::new();
    let cleaner = (work.mode == Mode::Plan).then(|| work.cleaner()).transpose()?;
    data_dir::check(path, Access::ReadOnly, &disk)?;
    let mut view = View::open(work)?;
    view.data.report_opening();
    let mut all = Output::new(work);
    let mut left = work.partitions(&view.data, &mut all)?;
    let mut inspector = Inspector { work, stop, cleaner, damage_reported: false };
    let mut outputs = BTreeMap::new();
    for attempt in 1..=MAX_ATTEMPTS {
        let mut again = Vec::new();
        for partition in left {
            let folder = path.join(partition.to_string());
            let before = FolderStamps::of(&disk, &folder);
            let mut out = Output::new(work);
            if let Err(error) = inspector.partition(&view, &partition, &mut out) {
                out.error(&partition, error);
            }
            view.scratch.forget(&folder).map_err(kseg_log::Error::from)?;
            if stop.received().is_some() {
                return Ok(false);
            }
            let after = FolderStamps::of(&disk, &folder);
            // Any concurrent change may have caused a failure.
            if attempt < MAX_ATTEMPTS
                && (if out.failed { before != after } else { !keeps_segments(&before, &after) })
            {
                again.push(partition);
            } else {
                outputs.insert(partition, out);
            }
        }
        if again.is_empty() {
            break;
        }
        left = again;
        thread::sleep(PAUSE_MAX.min(Duration::from_millis(5) * attempt));
        view = View::open(work)?;
    }
    outputs.into_values().for_each(|out| all.extend(out));
    all.print()
}

/// Returns whether no `.log` file was deleted, replaced or truncated between the two listings.
fn keeps_segments(before: &FolderStamps, after: &FolderStamps) -> bool {
    let mut logs = before.0.iter().filter(|(name, _)| name.as_encoded_bytes().ends_with(b".log"));
    logs.all(|(name, stamp)| stamp.is_continued_by(&after.0.get(name).copied().unwrap_or_default()))
}

/// The data directory, opened on a backend that leaves it untouched.
struct View {
    scratch: Arc<Scratch>,
    data: DataDir,
    /// The cleaner's checkpoint when the directory was opened.
    compacted: BTreeMap<TopicPartition, Offset>,
}

impl View {
    fn open(work: &CleanCommand<'_>) -> Result<View> {
        let path = &work.common.dir;
        let disk = StdBackend::new();
        let mut attempt = 1;
        loop {
            let before = FolderStamps::of(&disk, path);
            let scratch = Arc::new(Scratch::new());
            match DataDir::open(path, Access::ReadOnly, LogDirOptions::new(scratch.clone()), &work.sources) {
                Ok(data) => {
                    // The cleaner reports an unreadable file.
                    let mut checkpoint = OffsetCheckpoint::new(path.join(CLEANER_OFFSETS));
                    let compacted = checkpoint.read(scratch.names()).unwrap_or_default();
                    return Ok(View { scratch, data, compacted });
                }
                Err(_) if attempt < MAX_ATTEMPTS && FolderStamps::of(&disk, path) != before => attempt += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Leaves only the entry of `partition` in the simulated checkpoint, which the cleaner parses for each log.
    fn select(&self, partition: &TopicPartition) -> Result<()> {
        if self.compacted.is_empty() {
            return Ok(());
        }
        let entry = self.compacted.get(partition).map(|&offset| (partition, offset));
        let mut checkpoint = OffsetCheckpoint::new(self.data.dir.path().join(CLEANER_OFFSETS));
        Ok(checkpoint.write(self.scratch.names(), entry)?)
    }
}

/// State shared by the inspections of all partitions.
struct Inspector<'a> {
    work: &'a CleanCommand<'a>,
    stop: &'a StopSignal,
    /// `None` for `status`.
    cleaner: Option<Cleaner>,
    damage_reported: bool,
}

impl Inspector<'_> {
    fn partition(&mut self, view: &View, partition: &TopicPartition, out: &mut Output) -> Result<()> {
        if self.work.mode == Mode::Plan
            && let Some(reason) = steps::exclusion(&view.data, partition)
        {
            steps::report_exclusion(self.work, &view.data, partition, &reason, out);
            if steps::is_untouched(&view.data, partition) {
                return Ok(());
            }
        }
        view.select(partition)?;
        let log = view.data.open_log(partition, |change| out.change(change))?;
        let done = self.log(view, &log, out);
        log.abandon();
        done
    }

    fn log(&mut self, view: &View, log: &Arc<Log>, out: &mut Output) -> Result<()> {
        let (data, partition) = (&view.data, log.partition());
        steps::prepare(self.work, data, log, out)?;
        let manager = self.work.manager(view.scratch.clone())?;
        manager.add(data.dir.path(), log.clone())?;
        let Some(status) = manager.status().pop() else { return Ok(()) };
        if !self.damage_reported {
            for damage in manager.damaged_checkpoints() {
                data_dir::warn_damaged(&damage, Access::ReadOnly);
                self.damage_reported = true;
            }
        }
        out.failed |= matches!(status.next, Next::Unknown { .. });
        match (&mut self.cleaner, steps::exclusion(data, partition)) {
            (None, reason) => out.status(&status, &reason.unwrap_or_else(|| status.next.to_string())),
            (Some(_), Some(_)) => {}
            (Some(cleaner), None) => {
                if !self.work.purges()
                    && let Some((first, round)) = steps::only_round(cleaner, log, &status, self.stop)?
                {
                    out.round(partition, first, &round, false);
                    return Ok(());
                }
                if !matches!(status.next, Next::Waiting { .. }) {
                    out.skipped(partition, &status.next.to_string());
                }
                let cleaned = self.stop.run_cancellable(
                    || end_rounds(&manager),
                    || steps::clean(&manager, cleaner, log, Some(&view.scratch), out),
                );
                if cleaned.is_some() {
                    tombstones::purge(self.work, &manager, cleaner, log, self.stop, out)?;
                }
            }
        }
        Ok(())
    }
}
