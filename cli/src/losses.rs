//! Finds the losses that a directory's own evidence proves, without reading its records.
//!
//! A command that covers a whole directory or partition ends with [`report`], so that it does not succeed over a loss that
//! its own reads did not reach.
//!
//! A partition folder that was moved or removed counts as lost while an offset checkpoint file lists it. Without reading records, a
//! broker's inner segment that is gone with its indexes is not noticed.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use kseg_io_backends::StdBackend;
use kseg_log::config::ConfigSources;
use kseg_log::directory::DirKind;
use kseg_log::internal::inspect::{DirSnapshot, FolderState, has_own_checkpoint};
use kseg_log::read::{ReadError, ReadEvent, ReadWarning};
use kseg_log::{LogReader, TopicPartition};

use crate::changes::{Change, Kind, unexplained_gaps};
use crate::config::newer_node;
use crate::data_dir::Access;
use crate::error::{Error, Result};
use crate::stderr::errln;
use crate::target::{Partition, Target};
use crate::{read, ui};

/// Prints the losses in `target`, or only in its `topics` if there are any. Returns whether there are none.
pub(crate) fn report(target: &Target, topics: &[String]) -> Result<bool> {
    for log in target.lone_logs().iter().filter(|_| topics.is_empty()) {
        errln!("kseg: {}: skipped this standalone log; pass its folder to include it", ui::path(&log.path));
    }

    let losses = find(target, |partition| topics.is_empty() || topics.contains(&partition.topic))?;
    losses.iter().for_each(|loss| loss.report(Access::ReadOnly));
    Ok(losses.is_empty())
}

/// Returns the losses of the `selected` partitions in `target`.
pub(crate) fn find(target: &Target, selected: impl Fn(&TopicPartition) -> bool) -> Result<Vec<Change>> {
    match target {
        Target::File(_) => Ok(Vec::new()),
        Target::Partition(partition) => Ok(of_log(&partition.path)),
        Target::DataDir { path, partitions } => {
            let mut losses = of_directory(path, partitions, &selected)?;
            for log in target.lone_logs().iter().filter(|log| selected(&TopicPartition::new(&*log.name, 0))) {
                losses.extend(of_log(&log.path));
            }
            Ok(losses)
        }
    }
}

/// Compares the folders with the manifest or Kafka's checkpoints. It opens only the logs that have other evidence.
fn of_directory(
    root: &Path,
    partitions: &[Partition],
    selected: impl Fn(&TopicPartition) -> bool,
) -> Result<Vec<Change>> {
    let mut losses = missing_folders(root, &selected)?;

    let disk = StdBackend::new();
    let snapshot = DirSnapshot::load(&disk, root)?.assume_store(&disk)?;
    for partition in partitions.iter().filter(|partition| partition.kind == DirKind::Current) {
        let Some(id) = partition.id.as_ref().filter(|id| selected(id)) else { continue };
        if !partition.path.is_dir() {
            continue;
        }

        if has_own_evidence(&partition.path) {
            losses.extend(of_log(&partition.path));
            continue;
        }
        for loss in snapshot.partition_losses(&disk, id)?.into_iter().filter(|loss| !loss.offsets.is_empty())
        {
            let (start, end) = (loss.offsets.start, loss.offsets.end);
            let message = format!("offsets {start} to {} are missing; {}", end.get() - 1, remedy(root));
            losses.push(Change::new(Kind::Missing, &loss.path, message).offsets(start, Some(end)));
        }
    }
    Ok(losses)
}

/// Returns whether `folder` has the checkpoint of a standalone log, or an index without its `.log` file.
fn has_own_evidence(folder: &Path) -> bool {
    let entries = folder.read_dir().into_iter().flatten().flatten();
    let names = HashSet::<PathBuf>::from_iter(entries.map(|entry| entry.file_name().into()));

    let is_orphan = |name: &PathBuf| {
        name.extension().is_some_and(|extension| extension == "index")
            && !names.contains(&name.with_extension("log"))
    };
    has_own_checkpoint(&StdBackend::new(), folder) || names.iter().any(is_orphan)
}

/// Returns the `selected` partitions that had records and have no folder in the data directory `root`.
pub(crate) fn missing_folders(
    root: &Path,
    selected: impl Fn(&TopicPartition) -> bool,
) -> Result<Vec<Change>> {
    let disk = StdBackend::new();
    let snapshot = DirSnapshot::load(&disk, root)?.infer_if_store(&disk)?;
    let folders = snapshot.folders().map_err(kseg_log::Error::from)?;
    let mut missing = snapshot.checkpointed_without_folder(&folders);

    for folder in folders.into_iter().filter(|folder| folder.state == FolderState::Lost) {
        let loss = snapshot.partition_losses(&disk, &folder.partition)?.pop();
        let end = loss.and(snapshot.durable_end(&folder.partition));
        missing.extend(end.map(|end| (folder.partition, end)));
    }

    // A newer Kafka may have given a folder a name that this release does not know.
    if missing.is_empty() || newer_node(root, &ConfigSources::default()).is_some() {
        return Ok(Vec::new());
    }

    let mut losses = Vec::new();
    for (partition, end) in missing {
        if selected(&partition) {
            let message = format!(
                "the folder is missing, but the partition had records up to offset {end}; {}",
                remedy(root)
            );
            losses.push(Change::new(Kind::Missing, &root.join(partition.to_string()), message));
        }
    }
    Ok(losses)
}

/// Returns the losses before, between and after the segments in `folder`. A read of the records reports damage.
pub(crate) fn of_log(folder: &Path) -> Vec<Change> {
    inspect(folder, read::inspect(folder)).losses
}

/// The findings of a reader about the offsets that a log lacks.
pub(crate) struct Inspection {
    pub(crate) losses: Vec<Change>,
    /// The gaps between segments that are neither losses nor explained by compaction.
    pub(crate) gaps: Vec<Change>,
}

/// Inspects the log in `folder` with the reader that was `opened` on it.
pub(crate) fn inspect(folder: &Path, opened: Result<LogReader, ReadError>) -> Inspection {
    let between = Vec::from_iter(opened.iter().flat_map(LogReader::gaps).flatten());
    let gaps = unexplained_gaps(folder, &between);

    let losses = of_warnings(folder, opened.and_then(|reader| read_ends(reader, between)));
    Inspection { losses, gaps }
}

fn of_warnings(folder: &Path, warnings: Result<Vec<ReadWarning>, ReadError>) -> Vec<Change> {
    let warnings = match warnings {
        Ok(warnings) => warnings,
        Err(ReadError::Log(kseg_log::Error::Lost { path, cause, .. })) => {
            return vec![Change::new(Kind::Missing, &path, cause)];
        }
        Err(_) => return Vec::new(),
    };

    let mut losses = Vec::new();
    for warning in warnings {
        if let ReadWarning::MissingSegment { from, until } = warning {
            let message = format!("{warning}; {}", remedy(folder));
            losses.push(Change::new(Kind::Missing, folder, message).offsets(from, until));
        }
    }
    losses
}

/// Reads the start and the end of the log, and adds the reader's warnings to `warnings`.
fn read_ends(mut reader: LogReader, mut warnings: Vec<ReadWarning>) -> Result<Vec<ReadWarning>, ReadError> {
    while let Ok(Some(ReadEvent::Warning(warning))) = reader.next_event() {
        warnings.push(warning);
    }

    if let Ok(end) = reader.log_end_offset() {
        reader.seek(end)?;
        while let Some(ReadEvent::Warning(warning)) = reader.next_event()? {
            warnings.push(warning);
        }
        reader.check_end()?;
    }

    let mut distinct = Vec::new();
    for warning in warnings {
        if !distinct.contains(&warning) {
            distinct.push(warning);
        }
    }
    Ok(distinct)
}

/// Passes each of `losses` to `report`, and fails if there are any. `path` is what the command was about to change.
pub(crate) fn refuse(losses: Vec<Change>, path: &Path, report: impl FnMut(Change)) -> Result<()> {
    if losses.is_empty() {
        return Ok(());
    }

    losses.into_iter().for_each(report);
    Err(Error::invalid(path, "durable records are missing, so the command did not continue"))
}

fn remedy(path: &Path) -> String {
    format!("put the files back, or accept the loss with `kseg repair {}`", ui::shell_word(path))
}
