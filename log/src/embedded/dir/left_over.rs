//! Setting aside the files that are [left over](crate::inspect::read_only::left_over) from another moment.
//!
//! The evidence is in the files of the closed state, which no step here changes. An interrupted call can therefore be repeated.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use kseg_io_backends::Backend;
use kseg_segment::internal::unused_cut_name;
use kseg_segment::{FileKind, Suffix, parse_file_name};
use tracing::warn;

use crate::error::Result;
use crate::error::class::is_permission_denied;
use crate::files::manifest::Condition;
use crate::inspect::read_only::left_over::{LEFT_OVER, left_over_in};
use crate::inspect::read_only::snapshot::{DirSnapshot, FolderState};
use crate::kafka::dir::DirInner;
use crate::kafka::dir::remove_in_place::move_partition_folder;
use crate::kafka::topic_name::{DirKind, dir_name, parse_dir_name};
use crate::own_files::parent_of;
use crate::own_files::{self, PENDING, Place};
use crate::runtime::random::unique;

/// Returns the paths of everything that is left over in a data directory, in the order for [`set_aside`].
///
/// # Errors
/// Fails if a file cannot be read. A folder without permission is skipped, because opening its log reports that.
pub fn left_over_in_dir(backend: &dyn Backend, snapshot: &DirSnapshot) -> Result<Vec<PathBuf>> {
    let is_over_other_run = snapshot.stored.condition == Condition::Current && snapshot.may_be_copied();

    let mut paths = Vec::new();
    for folder in snapshot.folders()? {
        let is_partition =
            folder.kind == DirKind::Current && folder.path.ends_with(folder.partition.to_string());
        let claim = snapshot.final_claim(&folder.partition);
        if !is_partition || folder.state != FolderState::Present || claim.is_none() {
            continue;
        }

        match left_over_in(backend, &folder.path, claim.as_ref()) {
            Err(error) if is_permission_denied(&error) => {}
            found => paths.extend(found?),
        }

        let pending = folder.path.join(PENDING);
        if is_over_other_run
            && !paths.contains(&pending)
            && matches!(backend.names().stat(&pending), Ok(Some(_)))
        {
            paths.push(pending);
        }
    }

    paths.extend(snapshot.left_over_names().iter().map(|name| snapshot.root().join(name)));
    Ok(paths)
}

/// Sets aside what is left over in a directory that may be a copy. Call it while the directory is still closed.
pub(crate) fn set_aside_if_copied(backend: &dyn Backend, snapshot: &DirSnapshot) -> Result<Vec<PathBuf>> {
    if !snapshot.may_be_copied() {
        return Ok(Vec::new());
    }
    set_aside(backend, &left_over_in_dir(backend, snapshot)?)
}

/// Durably renames each file to a `.cut` file, and each folder to a stray one. Returns the new paths of those that hold data.
///
/// # Errors
/// Fails on an I/O error.
pub fn set_aside(backend: &dyn Backend, paths: &[PathBuf]) -> Result<Vec<PathBuf>> {
    let names = backend.names();
    let (of_segments, others): (Vec<_>, Vec<_>) =
        paths.iter().partition(|path| is_side_file_of_segment(path));

    // These go first, because an index without its segment would look like a loss.
    for path in &of_segments {
        names.rename(path, &unused_cut_name(names, path)?)?;
    }
    for folder in BTreeSet::from_iter(of_segments.iter().map(|path| parent_of(path))) {
        names.sync_dir(folder)?;
    }

    let mut saved = Vec::new();
    for path in others {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let target = match parse_dir_name(&name) {
            Ok((partition, _)) if !own_files::contains(Place::DataDir, &name) => {
                path.with_file_name(dir_name(&partition, DirKind::Stray, unique()))
            }
            _ => unused_cut_name(names, path)?,
        };
        move_partition_folder(backend, path, &target)?;
        names.sync_dir(parent_of(path))?;

        warn!(from = %path.display(), to = %target.display(), "renamed, because {LEFT_OVER}");
        saved.push(target);
    }
    Ok(saved)
}

/// Returns whether `path` is an index or a producer snapshot.
fn is_side_file_of_segment(path: &Path) -> bool {
    let file = path.file_name().and_then(|name| parse_file_name(name.to_str()?));
    file.is_some_and(|file| file.kind != FileKind::Log && file.suffix == Suffix::None)
}

/// Reports the `saved` files and folders among the warnings of the open.
pub(crate) fn report_left_over(dir: &DirInner, saved: &[PathBuf]) {
    for path in saved {
        let warning = format!("{}: set aside, because {LEFT_OVER}", path.display());
        dir.store.left_over.lock().push(warning.clone());
        dir.warn(warning);
    }
}
