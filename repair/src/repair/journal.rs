//! Plans and applies the replay of a data directory's journal, and of the pending files in its partitions.
//!
//! | Case | Repair |
//! |---|---|
//! | A damaged frame, or an entry with a valid checksum and invalid contents | The other entries are replayed, and the files are renamed to `kseg-journal.N.cut` |
//! | An invalid last frame | Dropped, and saved to `kseg-journal-<checksum>.cut` |
//! | Journalled batches after a lost frame, journal file, segment or folder | Restored at their offsets. Empty batches cover the gap, which is reported as lost |
//! | Journalled batches at offsets that hold other records, or with `--truncate` after a gap | Saved to `<offset>.journal-<checksum>.cut` in the partition. They are known only after the replay, so they are printed then |
//! | A damaged segment in a journalled partition | Its journalled records wait in `kseg-journal-pending`. They replace the damaged batches that held them, and the rest is appended |
//! | A damaged `kseg-journal-pending` | The intact batches are restored, up to a damaged length field, and the original is saved as a `.cut` file |
//!
//! Repair does not restore a frame by changing one bit back, because other damage can have the same checksum.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::LOG_STARTS;
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Backend;
use kseg_log::Log;
use kseg_log::Result;
use kseg_log::config::ConfigSources;
use kseg_log::directory::{DirKind, parse_dir_name};
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_log::internal::inspect::is_lone_log;
use kseg_log::internal::inspect::journal::{
    Coverage, Damage, Missing, PendingFile, Summary, locate, valid_end,
};
use kseg_log::internal::inspect::{DirSnapshot, stored_deletion};
use kseg_log::internal::own_files::PENDING;
use kseg_log::internal::repair::{OfflineReplay, OnGap, is_io};

use super::Repair;
use super::action::backup_path;
use super::plan::{Draft, NEWER_FORMAT, Step, StepKind, refuse};
use crate::verify::journal::is_fixed_by_replay;
use crate::verify::{Finding, Problem, Severity, Verifier};

const MAY_BE_LOST: &str = "the extent of the damage is unknown: records that were acknowledged shortly before a power loss may be lost, their offsets reused, and their transactions incomplete";

const UNRECORDED: &str = "the other steps name the offsets that the manifest has recorded, and new records may reuse any later ones";

const GAP: &str = "neither the segments nor the journal have these records, so their transactions may be incomplete; empty batches take their offsets";

/// A replay that runs after the other actions of its plan.
#[derive(Debug)]
pub(super) struct JournalReplay {
    root: PathBuf,
    sources: ConfigSources,
    on_gap: OnGap,
    /// Whether to replay the journal itself.
    pub(super) journal: bool,
    /// The damaged partitions. Recovery would truncate them, so their records wait in a pending file for the repair.
    pub(super) deferred: BTreeSet<TopicPartition>,
    pending: Vec<TopicPartition>,
    /// The standalone logs with a pending file, which no directory opens.
    lone_pending: Vec<PathBuf>,
    /// The folders that cannot be planned before the replay.
    pub(super) incomplete: BTreeSet<PathBuf>,
}

impl JournalReplay {
    pub(super) fn new(root: &Path, sources: &ConfigSources, truncate: bool) -> Self {
        let (deferred, pending, incomplete) = Default::default();
        JournalReplay {
            root: root.to_owned(),
            sources: sources.clone(),
            on_gap: if truncate { OnGap::Truncate } else { OnGap::Fill },
            journal: false,
            deferred,
            pending,
            lone_pending: Vec::new(),
            incomplete,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.journal && self.pending.is_empty() && self.lone_pending.is_empty()
    }

    /// Plans the replay of the journal, which concerns all partitions of the directory.
    pub(super) fn plan_journal(
        &mut self,
        backend: &dyn Backend,
        snapshot: &DirSnapshot,
        repair: &Repair,
        draft: &mut Draft,
    ) -> Result<()> {
        let dry_run = repair.dry_run;
        let read = if dry_run { Summary::of_idle } else { Summary::of };
        let summary = read(backend, &self.root)?;
        let mut loss = snapshot.journal_loss(backend)?;
        if !dry_run && loss.is_none() {
            // The lock is that of this repair.
            loss = snapshot.journal_loss_without_manifest(backend)?;
        }
        if summary.is_none() && loss.is_none() {
            return Ok(());
        }
        let summary = summary.unwrap_or_default();
        if let Some(entry) =
            summary.damage.iter().find(|damage| repair.unattended.is_some() && damage.position.is_none())
        {
            return refuse(&entry.path, format!("{NEWER_FORMAT}, or remove that data with `kseg repair`"));
        }
        let lacks_frames = loss.is_some() || !summary.damage.is_empty();
        if let Some(loss) = loss {
            draft.note(StepKind::Lost, &loss.path, format!("{}; {UNRECORDED}", loss.cause()));
        }

        for entry in backend.names().list(&self.root)? {
            let folder = self.root.join(&entry.name);
            let Some(Ok((id, DirKind::Current))) = entry.name.to_str().map(parse_dir_name) else { continue };
            let mut coverage = summary.coverage(backend, &folder)?.cloned();
            if let Some(offsets) = snapshot.stored.manifest.journalled_offsets(&id) {
                coverage.get_or_insert_default().add_lost(offsets);
            }
            let Some(coverage) = coverage else { continue };

            let missing = summary.missing(backend, &folder)?;
            let is_damage = |finding: &Finding| {
                finding.severity == Severity::Error
                    && finding.problem != Problem::TornTail
                    && (finding.path.extension().is_some_and(|extension| extension == "log")
                        || matches!(finding.problem, Problem::MissingLog | Problem::OffsetGap))
                    && !missing.as_ref().is_some_and(|missing| is_fixed_by_replay(finding, missing))
            };
            let damaged =
                Verifier::new(backend).for_repair(snapshot, &folder)?.findings.iter().any(is_damage);
            if damaged
                || !snapshot.partition_losses(backend, &id)?.is_empty()
                || self.lacks_batch_across_start(backend, &folder, missing.as_ref())?
            {
                let message = "restore from the journal during the repair of the partition";
                draft.note(StepKind::Rewrite, &folder, message);
                self.deferred.insert(id);
            } else if missing.is_some() || lacks_frames {
                self.plan_restore(&folder, &coverage, log_end(backend, &folder)?, draft);
                if missing.is_some() {
                    self.incomplete.insert(folder);
                }
            }
        }

        for damage in &summary.damage {
            report_damage(damage, draft);
        }

        let lost = summary.lost_folders(backend, &self.root);
        for (folder, coverage) in &lost {
            let message = "the folder is missing, so the records that are not in the journal are lost; put it back first if you have it";
            draft.note(StepKind::Lost, folder, message);
            self.plan_restore(folder, coverage, log_end(backend, folder)?, draft);
        }

        let is_intact = !lacks_frames && lost.is_empty() && self.deferred.is_empty();
        // If the segments are complete, a dry run has found nothing wrong.
        self.journal = !dry_run || !self.incomplete.is_empty() || !is_intact;
        // Damage outside the last frame makes the repair save both files.
        let has_inner_damage = summary.damage.iter().any(|damage| !damage.is_last_frame);
        let (kind, message) = match (self.journal, has_inner_damage) {
            (false, _) => {
                (StepKind::Advice, "the segments hold all records of the journal; the next writer removes it")
            }
            (true, false) => (StepKind::Rebuild, "replay the journal and remove it"),
            (true, true) => {
                (StepKind::SetAside, "replay the readable entries, and rename the journal to .cut files")
            }
        };
        draft.note(kind, &self.root, message);
        Ok(())
    }

    /// Returns whether the log starts inside one of its `missing` batches. A replay cannot append a part of a batch.
    fn lacks_batch_across_start(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        missing: Option<&Missing>,
    ) -> Result<bool> {
        let Some(missing) = missing else { return Ok(false) };
        let start = stored_deletion(backend, folder)?;
        if start <= missing.offsets.start {
            return Ok(false);
        }

        let journalled = PendingFile::preview(backend, &self.root, folder)?;
        Ok(journalled.end_of_batch_across(start).is_some())
    }

    /// Describes the replay of `coverage` into a log that ends at `end`.
    fn plan_restore(&self, folder: &Path, coverage: &Coverage, end: Offset, draft: &mut Draft) {
        let gaps = coverage.lost_after(end);
        let truncated_at = gaps.first().map(|gap| gap.start).filter(|_| self.on_gap == OnGap::Truncate);

        for run in coverage.restored_after(end) {
            match truncated_at.is_some_and(|offset| offset < run.start) {
                true => draft.range(StepKind::Lost, folder, run, "after a gap; saved in a .cut file"),
                false => draft.range(StepKind::Rewrite, folder, run, "restore from the journal"),
            }
        }
        for gap in gaps {
            let message = if truncated_at.is_some() { "these records are missing" } else { GAP };
            draft.range(StepKind::Lost, folder, gap, message);
        }
    }

    /// Returns the journalled batches that wait for the repair of a partition.
    pub(super) fn waiting(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        id: &TopicPartition,
    ) -> Result<Option<PendingFile>> {
        match PendingFile::read(backend, folder)? {
            // A dry run and a replay on a full disk write no such file.
            None if self.deferred.contains(id) => {
                Ok(Some(PendingFile::preview(backend, &self.root, folder)?))
            }
            pending => Ok(pending),
        }
    }

    /// Plans to apply a pending file after the repair of its partition, which then ends at `end`.
    pub(super) fn plan_pending(
        &mut self,
        backend: &dyn Backend,
        folder: &Path,
        partition: &TopicPartition,
        pending: PendingFile,
        end: Offset,
        draft: &mut Draft,
    ) {
        let PendingFile { path, coverage, salvaged, .. } = pending;
        if let Some((position, valid)) = salvaged {
            let message = format!("the file is damaged at position {position}; {MAY_BE_LOST}");
            draft.note(StepKind::Lost, &path, message);
            draft.replace(
                path.clone(),
                valid,
                "keep the readable records; the original is saved in a .cut file",
            );
        }

        self.plan_restore(folder, &coverage, end, draft);
        draft.note(StepKind::Rewrite, &path, "restore the records that the log lacks, and remove the file");
        if is_lone_log(backend, folder) {
            self.lone_pending.push(folder.to_owned());
        } else {
            self.pending.push(partition.clone());
        }
    }

    /// Replays, and adds the consequences that a plan cannot predict to `draft`.
    pub(super) fn apply(&self, backend: &Arc<dyn Backend>, draft: &mut Draft) -> Result<()> {
        let mut logs = Vec::new();
        for folder in &self.lone_pending {
            let open = || {
                let log = OfflineReplay::pending_of_lone_log(Arc::clone(backend), folder, self.on_gap)?;
                logs.push(Arc::new(log));
                Ok(())
            };
            draft.merge(folder, apply_pending(&**backend, folder, open));
        }
        if self.journal || !self.pending.is_empty() {
            logs.extend(self.apply_in_dir(backend, draft)?);
        }

        logs.iter().for_each(|log| report_recovery(log, draft));
        Ok(())
    }

    /// Replays in the data directory, and returns the closed logs.
    fn apply_in_dir(&self, backend: &Arc<dyn Backend>, draft: &mut Draft) -> Result<Vec<Arc<Log>>> {
        OfflineReplay::run(Arc::clone(backend), &self.root, &self.sources, self.on_gap, |dir| {
            if self.journal && dir.journal(&self.deferred)?.rejected {
                let message = format!(
                    "a log rejected batches of the journal, which is saved in .cut files; {MAY_BE_LOST}"
                );
                draft.note(StepKind::Lost, &self.root, message);
            }
            for partition in &self.pending {
                let folder = self.root.join(partition.to_string());
                let applied = apply_pending(&**backend, &folder, || dir.pending(partition));
                draft.merge(&folder, applied);
            }
            Ok(())
        })
    }
}

/// Adds the changes that the open of `log` has made to `draft`.
fn report_recovery(log: &Log, draft: &mut Draft) {
    let report = log.load_report();
    for cut in report.cuts.iter().filter(|cut| cut.kept.is_some()) {
        draft.note(StepKind::Rewrite, &cut.path, format!("recovery: {cut}"));
    }
    for path in &report.set_aside {
        draft.note(StepKind::Lost, path, "recovery removed a segment and saved it in this file");
    }
    for path in &report.journal_conflicts {
        let message = "journalled records are saved in this file, because the log has other records at their offsets or ends before them; to read them, copy it to an empty folder named like the partition, as <offset>.log";
        draft.note(StepKind::Lost, path, message);
    }
    for gap in &report.lost_offsets {
        let is_planned = |step: &Step| {
            step.kind == StepKind::Lost && step.path == log.dir() && step.offsets.as_ref() == Some(gap)
        };
        if !draft.steps.iter().any(is_planned) {
            draft.range(StepKind::Lost, log.dir(), gap.clone(), GAP);
        }
    }
    if let Some(point) = report.missing_up_to {
        let message = "the log ends below its recovery point; new records will reuse these offsets";
        draft.range(StepKind::Lost, log.dir(), log.log_end_offset()..point, message);
    }
}

fn report_damage(damage: &Damage, draft: &mut Draft) {
    let message = match damage.position {
        Some(at) if damage.is_last_frame => {
            format!("the last frame of the journal, at position {at}, is invalid and is saved in a .cut file")
        }
        Some(at) => format!("the journal is damaged at position {at}"),
        None => "the journal has an invalid entry".to_owned(),
    };

    if damage.is_measured {
        // The steps of the partitions name the lost offsets.
        draft.note(StepKind::SetAside, &damage.path, message);
    } else {
        draft.note(StepKind::Lost, &damage.path, format!("{message}; {MAY_BE_LOST}"));
    }
}

/// Returns the offset at which a replay continues the undamaged log in `folder`, which may be missing.
pub(super) fn log_end(backend: &dyn Backend, folder: &Path) -> Result<Offset> {
    if backend.names().stat(folder)?.is_some()
        && let Some(end) = valid_end(backend, folder)?
    {
        return Ok(end);
    }

    let Some((root, id)) = locate(folder) else { return Ok(Offset::ZERO) };
    let starts = OffsetCheckpoint::new(root.join(LOG_STARTS)).read(backend.names())?;
    let own = Some(stored_deletion(backend, folder)?);
    Ok(starts.get(&id).copied().max(own).unwrap_or(Offset::ZERO))
}

/// Applies a pending file, or sets it aside if the log opens only without it.
fn apply_pending(
    backend: &dyn Backend,
    folder: &Path,
    mut open: impl FnMut() -> Result<()>,
) -> Result<Draft> {
    let (names, path, mut draft) = (backend.names(), folder.join(PENDING), Draft::default());
    match open() {
        Err(error) if !is_io(&error) => {
            let saved = backup_path(backend, &path)?;
            names.rename(&path, &saved)?;
            let opened = open();
            if opened.is_err() {
                names.rename(&saved, &path)?;
            }
            names.sync_dir(folder)?;
            opened?;
            draft.note(StepKind::Lost, &saved, format!("the log rejected the records in this file: {error}"));
        }
        opened => opened?,
    }
    Ok(draft)
}
