//! Decoding a manifest, and checking its format version.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, OpenHow};

use super::codec::{self, FORMAT_VERSION, HEADER_LEN};
use super::{Accepted, Manifest};
use crate::error::{Error, Result};
use crate::files::legacy;
use crate::own_files::MANIFEST;

/// The manifest of a data directory, without the claims that another writer may have made false.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    pub manifest: Arc<Manifest>,
    pub condition: Condition,
    /// Whether the directory has a `kseg-manifest.outdated`.
    pub(crate) has_outdated_file: bool,
    /// The accepted losses that a truncation to the file's first frame keeps.
    pub(super) front_losses: Accepted,
    /// The highest sequence number that the file is known to have had.
    pub(crate) sequence: u64,
    /// The length of the file, if it holds exactly `manifest`.
    pub(crate) len: Option<u64>,
    /// The bytes from the record of a close to the end of the file, even if the journal has later frames.
    pub(crate) close_bytes: Option<Range<u64>>,
    /// Whether the file has the present format.
    pub(crate) is_converted: bool,
}

/// The state of a manifest's file, which decides whether its claims apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// There is no file, and no sign that there was one.
    #[default]
    Absent,
    /// The file is missing or cannot be decoded.
    Lost,
    /// The file is valid, but older than the store.
    Older,
    /// A writer has given up the claims on a full disk, except for the losses.
    Cleared,
    /// A writer that does not maintain the manifest may have opened the directory since.
    Visited,
    /// All claims apply.
    Current,
}

impl Condition {
    pub(crate) fn is_damaged(self) -> bool {
        matches!(self, Condition::Lost | Condition::Older)
    }
}

impl Stored {
    /// Decodes the manifest of the directory `root`. A missing or invalid file gives an empty one.
    ///
    /// Only the directory's other files can show that it is lost, older or current.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if a later release has written it.
    pub fn decode(root: &Path, file: Option<&[u8]>) -> Result<Stored> {
        let bytes = file.unwrap_or_default();
        refuse_newer(root, bytes)?;
        let version = codec::version(bytes);
        let is_converted = version > Some(legacy::MANIFEST_VERSION);

        let Some(decoded) = codec::decode(bytes) else {
            let is_cleared = bytes.len() == HEADER_LEN && version.is_some();
            let condition = if is_cleared { Condition::Cleared } else { Condition::Absent };
            return Ok(Stored { condition, is_converted, ..Stored::default() });
        };
        let front = if decoded.manifest.accepted.is_empty() { None } else { codec::front_losses(bytes) };
        let close_bytes = decoded.manifest.close.map(|_| decoded.len as u64..bytes.len() as u64);
        let is_exact = is_converted && (decoded.len == bytes.len() || close_bytes.is_some());
        Ok(Stored {
            condition: if decoded.manifest.has_only_losses() {
                Condition::Cleared
            } else {
                Condition::Visited
            },
            has_outdated_file: false,
            front_losses: front.unwrap_or_default().0,
            manifest: Arc::new(decoded.manifest),
            sequence: decoded.sequence,
            len: is_exact.then_some(decoded.len as u64),
            close_bytes,
            is_converted,
        })
    }

    /// Returns the part that still applies once the file is outdated.
    pub(crate) fn to_outdated(&self) -> Stored {
        let empty = || Manifest { is_store: self.manifest.is_store, ..Manifest::default() };
        Stored {
            manifest: Arc::new(self.manifest.only_losses().unwrap_or_else(empty)),
            condition: if self.condition == Condition::Absent {
                Condition::Absent
            } else {
                Condition::Cleared
            },
            len: None,
            close_bytes: None,
            ..self.clone()
        }
    }
}

/// Fails if a later release has written the data directory `root`. Reads only the manifest's header.
pub fn check_version(backend: &dyn Backend, root: &Path) -> Result<()> {
    let file = match backend.open(&root.join(MANIFEST), OpenHow::Read) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(()),
        file => file?,
    };
    let mut header = [0; HEADER_LEN];
    file.read_at(&mut header, 0)?;
    refuse_newer(root, &header)
}

fn refuse_newer(root: &Path, file: &[u8]) -> Result<()> {
    let Some(version) = codec::version(file).filter(|&version| version > FORMAT_VERSION) else {
        return Ok(());
    };
    let what = format!(
        "{}: the store has format version {version}, and this release supports up to {FORMAT_VERSION}; use a newer \
         release of kseg",
        root.display()
    );
    Err(Error::InvalidArgument { what })
}
