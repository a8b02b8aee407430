//! The backend of a dry run: an overlay that keeps compacted segments in temporary files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use kseg_io_backends::{Backend, IoError, Namespace, OpenHow, Overlay, RawFile, StdBackend};
use tempfile::TempPath;

/// A backend that leaves the data directory untouched.
///
/// A plain [`Overlay`] holds new files in memory, and a compacted log can be larger than memory.
#[derive(Debug)]
pub(super) struct Scratch {
    disk: Arc<StdBackend>,
    overlay: Overlay,
    /// Temporary files by the final path of their segment, oldest first.
    segments: Mutex<BTreeMap<PathBuf, Vec<TempPath>>>,
}

impl Scratch {
    pub(super) fn new() -> Scratch {
        let disk = Arc::new(StdBackend::new());
        Scratch { overlay: Overlay::new(disk.clone()), disk, segments: Mutex::default() }
    }

    /// Removes the temporary files of replaced and deleted segments. Must not be called during a round.
    pub(super) fn prune(&self) {
        self.segments.lock().unwrap_or_else(PoisonError::into_inner).retain(|path, versions| {
            versions.drain(..versions.len().saturating_sub(1));
            !matches!(self.names().stat(path), Ok(None))
        });
    }

    /// Discards all changes to the folder of a closed log.
    pub(super) fn forget(&self, folder: &Path) -> Result<(), IoError> {
        self.segments
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|path, _| !path.starts_with(folder));
        self.overlay.forget(folder)
    }
}

impl Backend for Scratch {
    fn name(&self) -> &str {
        self.overlay.name()
    }

    fn names(&self) -> &dyn Namespace {
        self.overlay.names()
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let new_segment = matches!(how, OpenHow::Create | OpenHow::CreateNew)
            && path.to_string_lossy().ends_with(".log.cleaned")
            && self.names().stat(path)?.is_none();
        if !new_segment {
            return self.overlay.open(path, how);
        }
        let temporary = (tempfile::Builder::new().prefix("kseg-plan-").rand_bytes(16).tempfile())
            .map_err(|error| {
                IoError::new("create a temporary file (see TMPDIR)", std::env::temp_dir(), error)
            })?
            .into_temp_path();
        let file = self.disk.open(&temporary, OpenHow::Write)?;
        // The overlay only records the rename, so `path` becomes an alias of the temporary file.
        self.names().rename(&temporary, path)?;
        let mut segments = self.segments.lock().unwrap_or_else(PoisonError::into_inner);
        segments.entry(path.with_extension("")).or_default().push(temporary);
        Ok(file)
    }
}
