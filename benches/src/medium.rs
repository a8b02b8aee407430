//! The storage medium of a backend.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, OpenHow};

use crate::error::BenchError;

/// The storage medium of a backend, which determines its bare loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Medium {
    /// Operating system files.
    File,
    /// The process's memory.
    Memory,
}

impl Medium {
    pub(crate) fn place(self) -> &'static str {
        match self {
            Medium::File => "files",
            Medium::Memory => "memory",
        }
    }

    /// Detects the medium by creating a temporary file in `dir`, and checking whether the operating system has it.
    pub(crate) fn of(backend: &Arc<dyn Backend>, dir: &Path) -> Result<Medium, BenchError> {
        let path = dir.join("medium-probe");
        backend.names().create_dir_all(dir)?;
        let file = backend.open(&path, OpenHow::Create)?;
        let medium = if file.as_fd().is_some() || path.exists() { Medium::File } else { Medium::Memory };
        drop(file);
        backend.names().remove(&path)?;
        Ok(medium)
    }
}
