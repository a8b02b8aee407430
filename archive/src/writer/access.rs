//! Keeps a `file://` archive from being more readable than its source.
//!
//! If the archive's folder has other contents, only the archive's own subfolders are changed.

use kseg_io_backends::internal::Readers;
use kseg_io_backends::{Backend, IoError, StdBackend};
use kseg_store::internal::{Source, readers_of};

use super::Writer;
use crate::manifest::{FILES, MANIFESTS, TOPICS};

const FOLDERS: [&str; 3] = [MANIFESTS, TOPICS, FILES];

impl Writer {
    /// Restricts a local archive that does not exist yet, before the first object is stored. An existing one may belong to
    /// another directory, so it waits for the claim.
    pub(super) fn restrict_new(&mut self, source: &dyn Source) -> Result<(), IoError> {
        let Some(root) = &self.head.bucket.location.directory else { return Ok(()) };

        // The claim reports an archive that cannot be examined.
        let is_new = matches!(StdBackend::new().names().stat(&root.join(MANIFESTS)), Ok(None));
        if is_new { self.restrict_access(source) } else { Ok(()) }
    }

    /// Takes the access to a local archive from the users who cannot read `source`.
    ///
    /// Each upload calls this, because the previous one may have removed an empty folder.
    pub(super) fn restrict_access(&mut self, source: &dyn Source) -> Result<(), IoError> {
        let Some(root) = &self.head.bucket.location.directory else { return Ok(()) };
        let readers = self.readers.get_or_insert_with(|| readers_of(source.backend(), source.path()));
        if *readers == Readers::EVERYONE {
            return Ok(());
        }

        let backend = StdBackend::new();
        let names = backend.names();
        let entries = if names.stat(root)?.is_some() { names.list_names(root)? } else { Vec::new() };
        let is_own = entries.iter().all(|entry| FOLDERS.iter().any(|name| entry.name == *name));

        // Other users may need the rest of a shared folder.
        let folders = if is_own { vec![root.clone()] } else { FOLDERS.map(|name| root.join(name)).into() };
        for folder in folders {
            let is_new = names.stat(&folder)?.is_none();
            readers.create(&backend, &folder)?;
            if is_new {
                names.sync_ancestors(&folder)?;
            }
        }
        Ok(())
    }
}
