//! The I/O backend for replays, selected once per process.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use kseg_io_backends::{Backend, BackendSpec, Cache, Engine, Kind, Namespace, StdBackend};

use crate::Outcome;

/// A read limit larger than any file in a scenario.
pub(super) const FILE_MAX: u64 = 1 << 31;

static CHOSEN: OnceLock<BackendSpec> = OnceLock::new();

/// Returns the selected backend specification.
fn chosen() -> BackendSpec {
    CHOSEN.get().copied().unwrap_or_default()
}

/// Applies `--backend` to every replay in this process.
pub(crate) fn select_backend(spec: Option<BackendSpec>) -> Outcome {
    let Some(spec) = spec else { return Ok(()) };
    CHOSEN.set(spec).map_err(|spec| format!("--backend {spec}: a backend is already selected"))
}

/// Returns whether the backend buffers appends or preallocates space, so that an open file can be shorter or
/// longer than its segment.
pub(crate) fn buffers_or_preallocates() -> bool {
    let spec = chosen();
    spec.engine == Engine::Uring || spec.cache == Cache::Direct || spec.options.zeroed.is_some()
}

/// A backend whose files can be imported from and exported to the file system.
#[derive(Debug)]
pub(crate) struct Storage {
    backend: Arc<dyn Backend>,
    /// Whether the files exist only in this process.
    in_memory: bool,
}

impl Storage {
    /// Opens the selected backend. Fails if it is unavailable.
    pub(crate) fn new() -> Result<Storage, String> {
        let spec = chosen();
        let backend = spec.open().map_err(|e| e.to_string())?.backend;
        Ok(Storage { backend, in_memory: spec.engine == Engine::Memory })
    }

    pub(crate) fn backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    pub(crate) fn names(&self) -> &dyn Namespace {
        self.backend.names()
    }

    /// Copies a directory tree into an in-memory backend. Does nothing for other backends.
    pub(crate) fn import(&self, folder: &Path) -> Outcome {
        if self.in_memory { copy_dir(StdBackend::new().names(), self.names(), folder) } else { Ok(()) }
    }

    /// Copies a directory tree from an in-memory backend to the file system. Does nothing for other backends.
    pub(crate) fn export(&self, folder: &Path) -> Outcome {
        if self.in_memory { copy_dir(self.names(), StdBackend::new().names(), folder) } else { Ok(()) }
    }
}

/// Copies a directory tree to the same path in another namespace.
fn copy_dir(from: &dyn Namespace, to: &dyn Namespace, folder: &Path) -> Outcome {
    let failed = |e: kseg_io_backends::IoError| e.to_string();
    to.create_dir_all(folder).map_err(failed)?;
    for entry in from.list(folder).map_err(failed)? {
        let path = folder.join(&entry.name);
        match entry.kind {
            Kind::Dir => copy_dir(from, to, &path)?,
            Kind::File => {
                let bytes = from.read(&path, FILE_MAX).map_err(failed)?;
                let bytes =
                    bytes.ok_or_else(|| format!("{}: file disappeared while copying", path.display()))?;
                to.write(&path, &bytes, false).map_err(failed)?;
            }
            Kind::Other => return Err(format!("{}: neither a file nor a folder", path.display())),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{StdBackend, Storage};

    #[test]
    fn in_memory_files_survive_import_and_export() {
        let memory = || {
            let backend = kseg_io_backends::open("memory").unwrap();
            Storage { backend, in_memory: true }
        };
        let folder = tempfile::tempdir().unwrap();
        let deep = folder.path().join("t-0/deep");
        std::fs::create_dir_all(&deep).unwrap();
        std::fs::write(deep.join("a"), b"contents").unwrap();
        let storage = memory();
        storage.import(folder.path()).unwrap();
        std::fs::remove_dir_all(folder.path().join("t-0")).unwrap();
        storage.export(folder.path()).unwrap();
        assert_eq!(std::fs::read(deep.join("a")).unwrap(), b"contents");
        // A file system backend needs no copy.
        let plain = Storage { backend: std::sync::Arc::new(StdBackend::new()), in_memory: false };
        plain.import(folder.path()).unwrap();
        assert_eq!(plain.names().list(folder.path()).unwrap().len(), 1);
    }
}
