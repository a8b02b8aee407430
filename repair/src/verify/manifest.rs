//! Findings for the data that a store's manifest lists and its files lack.

use std::path::Path;

use kseg_format::metadata_files::MetaProperties;
use kseg_io_backends::Backend;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::internal::files::SavedConfig;
use kseg_log::internal::inspect::journal::locate;
use kseg_log::internal::inspect::{DirSnapshot, Loss, LossKind};
use kseg_log::internal::own_files::{CONFIG, MANIFEST, STORE_ID, TOPICS};
use kseg_log::{Error, Result};

use super::problem::Problem;
use super::report::{Finding, Report, Severity};

/// Reports a lost journal.
pub(super) fn journal(backend: &dyn Backend, snapshot: &DirSnapshot, report: &mut Report) {
    let loss = or_report(snapshot.journal_loss(backend), snapshot.root(), report);
    add(loss, report);
}

/// Reports a damaged manifest, damaged defaults, lost entries of topics, and lost folders.
pub(super) fn directory(backend: &dyn Backend, snapshot: &DirSnapshot, report: &mut Report) {
    let root = snapshot.root();
    if let Some(message) = snapshot.manifest_damage() {
        report.add(Finding::new(Problem::Content, &root.join(MANIFEST), message));
    }
    if snapshot.stored.manifest.is_store
        && let Err(Error::Topics { path, what }) = SavedConfig::read(backend, root)
    {
        report.add(Finding::new(Problem::Content, &path, what));
    }
    let lost_topics = or_report(snapshot.topic_losses(backend), root, report);
    if lost_topics.is_empty() && or_report(lacks_topics_file(backend, snapshot), root, report) {
        let message = "the file is missing, so the store does not open";
        report.add(Finding::new(Problem::Content, &root.join(TOPICS), message));
    }
    add(lost_topics, report);

    for partition in snapshot.stored.manifest.partitions.keys() {
        let folder = root.join(partition.to_string());
        if matches!(backend.names().stat(&folder), Ok(None)) {
            add(or_report(snapshot.partition_losses(backend, partition), &folder, report), report);
        }
    }
}

/// Returns whether the directory is a store whose folders pass for those of a broker, because no file lists their topics.
fn lacks_topics_file(backend: &dyn Backend, snapshot: &DirSnapshot) -> Result<bool> {
    let entries = snapshot.entries()?;
    let has = |name: &str| entries.iter().any(|entry| entry.name == name);
    if has(TOPICS) || has(MetaProperties::FILE_NAME) || !has(CONFIG) || !has(STORE_ID) {
        return Ok(false);
    }

    Ok(ConfigResolver::read(backend, snapshot.root(), &ConfigSources::default())?.is_broker_dir())
}

/// Adds the losses of the partition in `folder` to its `report`.
pub(super) fn partition(backend: &dyn Backend, snapshot: &DirSnapshot, folder: &Path, report: &mut Report) {
    let Some((_, partition)) = locate(folder) else { return };
    add(or_report(snapshot.partition_losses(backend, &partition), folder, report), report);
}

fn add(losses: impl IntoIterator<Item = Loss>, report: &mut Report) {
    for loss in losses {
        let problem = match loss.kind {
            LossKind::Folder | LossKind::Segment => Problem::MissingLog,
            LossKind::SegmentEnd => Problem::OffsetGap,
            LossKind::Journal | LossKind::Manifest => Problem::JournalDamage,
            LossKind::Pending => Problem::ReplayNeeded,
            LossKind::TopicId(_) => Problem::TopicId,
            LossKind::Topic(_) => Problem::Content,
        };

        // The manifest decides a gap that the other checks could not, and knows the extent of a missing file.
        let is_same_file = |finding: &Finding| finding.path.file_name() == loss.path.file_name();
        let overlaps =
            |finding: &Finding| finding.offsets.as_ref().is_some_and(|offsets| loss.overlaps(offsets));
        report.retain(|finding| match (finding.problem, finding.severity) {
            (Problem::OffsetGap, Severity::Warning) => !overlaps(finding),
            (Problem::MissingLog, _) => !is_same_file(finding) || loss.offsets.is_empty(),
            _ => true,
        });

        // Lost offsets may never have been uploaded.
        let offloaded = report.findings.iter_mut().filter(|finding| finding.problem == Problem::Offloaded);
        for offsets in offloaded.filter_map(|finding| finding.offsets.as_mut()) {
            if loss.overlaps(offsets) && offsets.start < loss.offsets.start {
                offsets.end = loss.offsets.start;
            }
        }

        let is_reported = report.findings.iter().any(|finding| {
            (finding.problem, finding.severity) == (problem, Severity::Error)
                && is_same_file(finding)
                && (overlaps(finding) || matches!(loss.kind, LossKind::Journal | LossKind::Folder))
        });
        if !is_reported {
            let offsets = loss.offsets.start.get()..loss.offsets.end.get();
            report.add(Finding::new(problem, &loss.path, loss.cause()).covering(offsets));
        }
    }
}

/// Returns the value, or reports the error as a finding about `path`.
pub(super) fn or_report<T: Default>(result: Result<T>, path: &Path, report: &mut Report) -> T {
    match result {
        Ok(value) => value,
        Err(Error::Io(error)) => report.readable(Err(error)).unwrap_or_default(),
        Err(error) => {
            report.add(Finding::new(Problem::Unreadable, path, error.to_string()));
            T::default()
        }
    }
}
