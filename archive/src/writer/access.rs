//! Keeps a `file://` archive from being more readable than its source.
//!
//! If the archive's folder has other contents, only the archive's own subfolders are changed.

use kseg_io_backends::{Backend, IoError, StdBackend};
use kseg_store::internal::{Readers, Source};

use super::Writer;
use crate::manifest::{FILES, MANIFESTS, TOPICS};

const FOLDERS: [&str; 3] = [MANIFESTS, TOPICS, FILES];

impl Writer {
    /// Takes the access to a local archive from the users who cannot read `source`.
    ///
    /// Each upload calls this, because the previous one may have removed an empty folder.
    pub(super) fn restrict_access(&mut self, source: &dyn Source) -> Result<(), IoError> {
        let Some(root) = &self.head.bucket.location.directory else { return Ok(()) };
        let readers = *self.readers.get_or_insert_with(|| Readers::of(source.backend(), source.path()));
        if readers == Readers::Everyone {
            return Ok(());
        }

        let backend = StdBackend::new();
        let names = backend.names();
        names.create_dir_durably(root)?;
        let entries = names.list_names(root)?;
        if entries.iter().all(|entry| FOLDERS.iter().any(|name| entry.name == *name)) {
            return readers.restrict(&backend, root);
        }

        // Other users may need the rest of a shared folder.
        for folder in FOLDERS.map(|name| root.join(name)) {
            names.create_dir_durably(&folder)?;
            readers.restrict(&backend, &folder)?;
        }
        Ok(())
    }
}
