//! Finishing or rolling back interrupted deletions, compactions, swaps and splits.
//!
//! | File | Action |
//! |---|---|
//! | `*.deleted` | Deleted |
//! | `*.cleaned` | The swap is incomplete. These files are deleted, with every `*.swap` at or above their lowest base offset |
//! | `*.sources.cleaned` | The swap was not committed. The manifest and every `*.cleaned` and `*.swap` are deleted |
//! | `*.sources.swap` | The swap was committed. The old segments are deleted, the new ones are renamed, and then the manifest is deleted |
//! | `*.sources` | Kafka finished the swap. The manifest is deleted |
//! | `*.swap` with no manifest and no lower `*.cleaned` | Segments whose base offsets are within its offset range are deleted, and then it is renamed |
//! | `.index`, `.timeindex` or `.txnindex` without a `.log` | Deleted, unless its contents are not those of an index |
//! | An unrecognized name (`abc.log`, `notes.txt`), a `20270101.log` without batches, or a subdirectory | Left in place and reported |
//! | `*.cut`, `*.cut.N` | Left in place |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::{CLEANER_OFFSETS, LEADER_EPOCHS};
use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::{Backend, Entry, Kind};
use kseg_segment::internal::is_foreign_index;
use kseg_segment::{FileKind, FileName, Suffix, file_name, parse_file_name};

use super::LoadReport;
use crate::error::Result;
use crate::files::offloaded::Offloaded;
use crate::files::segment_names::parse_own_name;
use crate::files::start_file::StartFile;
use crate::files::state::LogState;
use crate::files::swap_list::outcome::SwapOutcome;
use crate::files::swap_list::parse_list_name;
use crate::files::unsynced_roll::UnsyncedRoll;
use crate::own_files::STATE;
use crate::own_files::{self, Place};

/// The name of a segment's file, its parsed form, and the file's size.
pub(crate) type SegmentFile = (String, FileName, u64);

/// A partition folder whose segments are not open.
pub(crate) struct Folder<'a> {
    pub(crate) backend: &'a dyn Backend,
    pub(crate) dir: &'a Path,
    pub(crate) report: &'a mut LoadReport,
    /// Whether to remove temporary indexes and snapshots, and the indexes before the first segment.
    pub(crate) removes_leftover_indexes: bool,
}

impl Folder<'_> {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Lists the segment files with their parsed names and sizes. Reports unrecognized files and
    /// subdirectories.
    fn files_among(&mut self, entries: Vec<Entry>) -> Result<Vec<SegmentFile>> {
        let mut files: Vec<SegmentFile> = Vec::new();
        let mut unknown = Vec::new();
        for entry in entries {
            let Some(name) = entry.name.to_str().filter(|_| entry.kind == Kind::File) else {
                unknown.push(self.dir.join(&entry.name));
                continue;
            };
            let marked = name.strip_prefix(own_files::DAMAGED_PREFIX).and_then(|base| base.parse().ok());
            self.report.damaged_segments.extend(marked.map(Offset::new));
            self.report.has_needs |= name == own_files::NEEDS;
            self.report.has_pending_file |= name == own_files::PENDING;
            self.report.is_offloaded |= name == Offloaded::FILE_NAME;
            self.report.has_topic_id |= name == PartitionMetadata::FILE_NAME;
            self.report.unsynced_rolls.extend(UnsyncedRoll::parse(name));

            match parse_own_name(self.backend, self.dir, &entry)? {
                Some(parsed) => files.push((name.to_string(), parsed, entry.len)),
                // An unfinished checkpoint write. The original file is still valid.
                None if name.strip_suffix(".tmp") == Some(LEADER_EPOCHS) => self.remove(name)?,
                // A store's reserve writes these on a full disk. Kafka leaves such a file alone.
                None if self.removes_leftover_indexes
                    && name.strip_suffix(".tmp").is_some_and(is_index_or_snapshot) =>
                {
                    self.remove(name)?
                }
                None if is_auxiliary_file(name) || parse_list_name(name).is_some() => {}
                None => unknown.push(self.path(name)),
            }
        }

        // Other programs also name an index after an offset.
        let bases = BTreeSet::from_iter(
            files.iter().filter(|file| file.1.kind == FileKind::Log).map(|file| file.1.offset),
        );
        let orphans = Vec::from_iter(
            files.extract_if(.., |file| file.1.suffix == Suffix::None && !bases.contains(&file.1.offset)),
        );
        for orphan in orphans {
            let path = self.path(&orphan.0);
            if is_foreign_index(self.backend, &path, orphan.1.kind)? {
                unknown.push(path)
            } else {
                files.push(orphan)
            }
        }

        unknown.sort();
        self.report.unknown = unknown;
        files.sort();
        Ok(files)
    }

    /// Resolves interrupted operations as [`SwapOutcome`] decides. Returns the files that remain.
    pub(crate) fn finish_replacements(&mut self) -> Result<Vec<SegmentFile>> {
        self.finish_swaps(self.backend.names().list(self.dir)?).map(|(files, _)| files)
    }

    /// Works like [`finish_replacements`](Self::finish_replacements). Also returns the log start offset if a swap has lowered it.
    pub(super) fn finish_swaps(&mut self, entries: Vec<Entry>) -> Result<(Vec<SegmentFile>, Option<Offset>)> {
        let names = self.backend.names();
        let list = |name: &str| Some((parse_list_name(name)?.1, name.to_owned()));
        let lists: Vec<_> = entries.iter().filter_map(|entry| list(entry.name.to_str()?)).collect();
        let mut files = self.files_among(entries)?;
        if lists.is_empty() && files.iter().all(|file| file.1.suffix == Suffix::None) {
            return Ok((files, None));
        }
        let outcome = SwapOutcome::read(
            self.backend,
            self.dir,
            files.iter().map(|(name, file, _)| (name.as_str(), *file)),
            lists.iter().map(|(suffix, name)| (name.as_str(), *suffix)),
        )?;
        // After another crash, a `.cleaned` file must still mark the `.swap` files that are incomplete.
        files.sort_by_key(|(_, file, _)| (file.suffix == Suffix::Cleaned, *file));
        let (mut kept, discarded): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|file| outcome.keeps(file.1));
        if self.removes_leftover_indexes {
            // Without the `.deleted` file, the indexes before the first segment would look like a loss after another crash.
            let first = kept.iter().find(|file| file.1.kind == FileKind::Log).map(|file| file.1.offset);
            let is_orphan =
                |file: &mut SegmentFile| file.1.kind != FileKind::Snapshot && Some(file.1.offset) < first;
            kept.extract_if(.., is_orphan).try_for_each(|(name, ..)| self.remove(&name))?;
        }
        for (name, ..) in discarded {
            self.remove(&name)?;
        }
        kept.retain(|file| file.1.suffix == Suffix::Swap);
        for (name, file, _) in &kept {
            let to = self.path(&file_name(file.offset, file.kind, Suffix::None));
            names.rename(&self.path(name), &to)?;
            self.report.completed.push(to);
        }
        let start = if let SwapOutcome::Listed(list) = &outcome { list.start } else { None };
        if let Some(start) = start {
            self.lower_stored_start(start)?;
        }
        // Make the outcome durable before deleting the manifests.
        if !kept.is_empty() || !lists.is_empty() {
            names.sync_dir(self.dir)?;
        }
        if !lists.is_empty() {
            lists.iter().try_for_each(|(_, name)| names.remove(&self.path(name)).map(drop))?;
            names.sync_dir(self.dir)?;
        }
        Ok((self.files_among(names.list(self.dir)?)?, start))
    }

    /// Lowers the offsets in the folder's own files to `start`, where the log is now empty.
    fn lower_stored_start(&self, start: Offset) -> Result<()> {
        if StartFile::read(self.backend, self.dir)?.offset() > Some(start) {
            StartFile::create(self.backend, self.dir, start)?;
        }
        if let Some(state) = LogState::read(self.backend, self.dir)? {
            self.backend.names().replace(&self.path(STATE), &state.changed_to(start))?;
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) -> Result<()> {
        let path = self.path(name);
        self.backend.names().remove(&path)?;
        self.report.removed.push(path);
        Ok(())
    }
}

/// Finishes or rolls back the interrupted swaps of the closed log in `dir`, as its next open would.
pub fn finish_folder(backend: &dyn Backend, dir: &Path) -> Result<()> {
    let report = &mut LoadReport::default();
    Folder { backend, dir, report, removes_leftover_indexes: false }.finish_replacements()?;
    Ok(backend.names().sync_dir(dir)?)
}

/// Returns whether `name` is a known non-segment file: metadata, a checkpoint, its temporary file or a `.cut`
/// file.
fn is_auxiliary_file(name: &str) -> bool {
    let base = name.strip_suffix(".tmp").unwrap_or(name);
    base == LEADER_EPOCHS
        || base == PartitionMetadata::FILE_NAME
        || name.starts_with(CLEANER_OFFSETS)
        || own_files::contains(Place::Partition, name)
        || name.ends_with(".checkpoint")
        || is_cut(base)
}

fn is_index_or_snapshot(name: &str) -> bool {
    parse_file_name(name).is_some_and(|file| file.kind != FileKind::Log)
}

/// Returns whether `name` ends in `.cut` or `.cut.N`.
fn is_cut(name: &str) -> bool {
    let base = match name.rsplit_once('.') {
        Some((base, number)) if !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit()) => base,
        _ => name,
    };
    base.ends_with(".cut")
}
