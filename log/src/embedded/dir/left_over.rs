//! Setting aside the files that remain when a store is copied over an earlier copy, as by two runs of `rsync`.

use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_io_backends::Backend;
use kseg_segment::internal::unused_cut_name;
use kseg_segment::{FileKind, Suffix, file_name};
use tracing::warn;

use crate::error::Result;
use crate::files::manifest::PartitionClaim;
use crate::files::start_file::StartFile;
use crate::inspect::read_only::snapshot::{DirSnapshot, DirState, take_left_over};
use crate::kafka::dir::remove_in_place::move_partition_folder;
use crate::kafka::topic_name::{DirKind, dir_name};
use crate::own_files::LOG_START;
use crate::runtime::random::unique;

/// The reason that is reported for each such file.
pub const LEFT_OVER: &str = "it remains from an earlier copy of the store";

/// Sets aside the shared files and the folders of an earlier copy, and returns whether `snapshot` is outdated.
pub fn set_aside_left_over(backend: &dyn Backend, snapshot: &DirSnapshot) -> Result<bool> {
    let is_copy = snapshot.state() == DirState::CopyOverOpen;
    if !snapshot.may_have_left_over_starts() {
        return Ok(false);
    }

    for folder in snapshot.folders()? {
        if folder.kind != DirKind::Current {
            continue;
        }

        if snapshot.is_left_over(&folder.partition) {
            let name = dir_name(&folder.partition, DirKind::Stray, unique());
            rename(backend, &folder.path, &folder.path.with_file_name(name))?;
            continue;
        }

        let offset = match StartFile::read(backend, &folder.path) {
            // Opening the log reports this, and the other topics stay usable.
            Err(_) if !is_copy => None,
            file => file?.offset(),
        };
        if snapshot.is_left_over_start(&folder.partition, offset) {
            set_aside(backend, vec![folder.path.join(LOG_START)])?;
        }
        if let Some(base) = snapshot.left_over_base(&folder.partition) {
            set_aside_segment(backend, &folder.path, base)?;
        }
    }
    set_aside(backend, snapshot.left_over_files().iter().map(|name| snapshot.root().join(name)).collect())?;
    Ok(is_copy)
}

/// Sets aside the segment at `base` unless it is empty. Its log file goes last, so that an interrupted call is repeated.
fn set_aside_segment(backend: &dyn Backend, folder: &Path, base: Offset) -> Result<()> {
    let path = |kind| folder.join(file_name(base, kind, Suffix::None));
    if backend.names().stat(&path(FileKind::Log))?.is_none_or(|log| log.len == 0) {
        return Ok(());
    }

    for kind in FileKind::OF_SEGMENT.into_iter().filter(|&kind| kind != FileKind::Log) {
        backend.names().remove(&path(kind))?;
    }
    set_aside(backend, vec![path(FileKind::Log)])
}

/// Returns the files of an earlier copy in the `folder` of a closed store.
pub fn left_over_in(
    backend: &dyn Backend,
    folder: &Path,
    claim: Option<&PartitionClaim>,
) -> Result<Vec<PathBuf>> {
    let mut entries = if claim.is_some() { backend.names().list(folder)? } else { Vec::new() };
    Ok(take_left_over(claim, &mut entries).iter().map(|entry| folder.join(&entry.name)).collect())
}

/// Renames each file to a `.cut` file.
pub(super) fn set_aside(backend: &dyn Backend, paths: Vec<PathBuf>) -> Result<()> {
    paths.iter().try_for_each(|path| rename(backend, path, &unused_cut_name(backend.names(), path)?))
}

fn rename(backend: &dyn Backend, from: &Path, to: &Path) -> Result<()> {
    move_partition_folder(backend, from, to)?;
    backend.names().sync_dir(from.parent().unwrap_or(from))?;

    warn!(from = %from.display(), to = %to.display(), "renamed, because {LEFT_OVER}");
    Ok(())
}
