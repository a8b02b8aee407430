//! Noticing that the files of a folder have changed.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use kseg_io_backends::{Backend, Entry, IoError};
use kseg_log::internal::inspect::Stamp;

/// The stamps of the files in a folder, by name.
#[derive(Debug, Default, PartialEq)]
pub struct FolderStamps(pub BTreeMap<OsString, Stamp>);

impl FolderStamps {
    /// Lists `dir`, and returns its entries with their stamps.
    pub(crate) fn list(backend: &dyn Backend, dir: &Path) -> Result<(Vec<Entry>, FolderStamps), IoError> {
        let entries = backend.names().list(dir)?;
        let stamps = FolderStamps::of_entries(backend, dir, &entries);
        Ok((entries, stamps))
    }

    fn of_entries(backend: &dyn Backend, dir: &Path, entries: &[Entry]) -> FolderStamps {
        let stamp = |entry: &Entry| {
            (entry.name.clone(), Stamp::of(backend, &dir.join(&entry.name)).unwrap_or_default())
        };
        FolderStamps(entries.iter().map(stamp).collect())
    }

    /// Returns the stamps of `dir`, or none if it cannot be listed.
    pub fn of(backend: &dyn Backend, dir: &Path) -> FolderStamps {
        let names = backend.names().list_names(dir).unwrap_or_default();
        FolderStamps::of_entries(backend, dir, &names)
    }

    pub(crate) fn get(&self, name: impl Into<OsString>) -> Stamp {
        self.0.get(&name.into()).copied().unwrap_or_default()
    }
}
