//! The file that marks a partition whose older segments are only in an archive. `docs/on-disk-format.md` describes it.

use std::path::Path;

use kseg_format::Offset;
use kseg_io_backends::Backend;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::own_files;

const VERSION: u32 = 1;

/// The part of a partition that is only in an archive: the offsets from `start` to the log start offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offloaded {
    /// The first offset that has not been deleted.
    pub start: Offset,
    /// The URL of the archive, without credentials.
    pub archive: String,
    /// An upper bound for the timestamps of those records.
    pub newest_ms: i64,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u32,
    start: i64,
    archive: String,
    newest_ms: i64,
}

impl Offloaded {
    /// The name of the file in the partition's folder.
    pub const FILE_NAME: &str = own_files::OFFLOADED;

    /// Reads the file in `folder`, if there is one. Later deletions do not change it.
    pub(crate) fn read_file(backend: &dyn Backend, folder: &Path) -> Result<Option<Offloaded>> {
        let path = folder.join(Self::FILE_NAME);
        let Some(bytes) = backend.names().read(&path, 64 << 10)? else { return Ok(None) };
        let invalid = |cause: &dyn std::fmt::Display| Error::Metadata {
            path: path.clone(),
            cause: format!("{cause}; copy the file from a backup, or restore the store from its archive"),
        };
        let Contents { version, start, archive, newest_ms } =
            serde_json::from_slice(&bytes).map_err(|error| invalid(&error))?;
        if version != VERSION || start < 0 {
            return Err(invalid(&format_args!("unsupported version {version} or start offset {start}")));
        }
        Ok(Some(Offloaded { start: Offset::new(start), archive, newest_ms }))
    }

    /// Returns whether `folder` has the file, valid or not. Any missing first segment then counts as offloaded.
    ///
    /// Also returns `true` if the check fails, because callers use it to decide whether segments may be deleted.
    pub fn is_marked(backend: &dyn Backend, folder: &Path) -> bool {
        !matches!(backend.names().stat(&folder.join(Self::FILE_NAME)), Ok(None))
    }

    /// Returns the contents of the file.
    pub fn to_bytes(&self) -> Vec<u8> {
        let (start, archive) = (self.start.get(), self.archive.clone());
        let contents = Contents { version: VERSION, start, archive, newest_ms: self.newest_ms };
        format!("{}\n", serde_json::json!(contents)).into_bytes()
    }
}
