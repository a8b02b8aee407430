//! The file in which a [`Journaled`](crate::Journaled) records the last frame that it has started to apply.
//!
//! The journal alone cannot show whether an invalid last frame is damaged or torn, or whether it has lost both files. The claim
//! is a [`Mark`] that may lag behind the journal, but never has more than is durable. Before the journal is removed,
//! the claim says that the target no longer needs it.
//!
//! The file stays after a close. A copy of the closed directory then voids any journal that it is copied over, and an open has a
//! file to lock on a disk without free inodes.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::internal::{SlotFile, Slots};
use kseg_io_backends::{Backend, IoError};

use crate::closed::ClosedJournal;
use crate::error::is_shortage;
use crate::mark::Mark;

/// The name of the file in the journal's directory.
pub const CLAIM_NAME: &str = "kseg-journal.mark";

const VERSION: u8 = 1;

/// The contents of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claimed {
    /// The file is missing or damaged.
    Nothing,
    /// The journal has reached this mark.
    Reached(Mark),
    /// The target has all entries durably, so any files of the journal are the rest of a removal, or from another moment.
    Obsolete,
}

#[derive(Debug)]
pub(crate) struct Claim(SlotFile);

impl Claim {
    /// Reads the file in `dir`.
    pub(crate) fn open(backend: Arc<dyn Backend>, dir: &Path) -> Result<(Claim, Claimed), IoError> {
        let slots = SlotFile::read(backend.names(), &dir.join(CLAIM_NAME))?;
        let file = SlotFile::new(backend, dir.join(CLAIM_NAME));
        let Slots::Record(record) = slots else { return Ok((Claim(file), Claimed::Nothing)) };

        let claimed = match record.strip_prefix(&[VERSION]).map(|rest| (rest, rest.first_chunk())) {
            Some(([], _)) => Claimed::Obsolete,
            Some((_, Some(mark))) => Claimed::Reached(Mark::from_bytes(mark)),
            _ => {
                let cause = io::Error::new(
                    ErrorKind::Unsupported,
                    "the file has an unknown format; use a newer kseg",
                );
                return Err(IoError::new("read", dir.join(CLAIM_NAME), cause));
            }
        };
        Ok((Claim(file), claimed))
    }

    /// Durably records the `mark` of a new journal. On a full disk, it removes the file instead.
    pub(crate) fn start(&mut self, mark: Mark, backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
        self.store(&encode(mark), backend, dir)
    }

    /// Records a later `mark`, without a sync. On a full disk, the previous one can stay.
    pub(crate) fn raise(&mut self, mark: Mark) -> Result<(), IoError> {
        match self.0.write(&encode(mark)) {
            Err(error) if is_shortage(&error) => Ok(()),
            written => written,
        }
    }

    /// Durably declares the journal obsolete. The target must have all entries durably.
    ///
    /// Call it also if the file already says so. After a failed sync, that may be only in the page cache.
    pub(crate) fn declare_obsolete(&mut self, backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
        self.store(&[VERSION], backend, dir)
    }

    /// Declares `journal` obsolete, and durably removes it.
    pub(crate) fn retire(
        &mut self,
        journal: ClosedJournal<'_>,
        backend: &dyn Backend,
        dir: &Path,
    ) -> Result<(), IoError> {
        self.declare_obsolete(backend, dir)?;
        journal.remove()
    }

    /// Replaces the claim with `record`, or on a full disk with nothing. The caller holds the lock of the journal.
    fn store(&mut self, record: &[u8], backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
        match self.0.store(record) {
            Err(error) if is_shortage(&error) => Claim::remove(backend, dir),
            stored => stored,
        }
    }

    fn remove(backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
        backend.names().remove(&dir.join(CLAIM_NAME))?;
        backend.names().sync_dir(dir)
    }
}

/// Durably removes the claim in `dir`, if there is one.
pub(crate) fn withdraw(backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
    let path = dir.join(CLAIM_NAME);
    if backend.names().stat(&path)?.is_some() {
        backend.names().remove(&path)?;
        backend.names().sync_dir(dir)?;
    }
    Ok(())
}

fn encode(mark: Mark) -> [u8; 1 + Mark::LEN] {
    let mut record = [VERSION; 1 + Mark::LEN];
    record[1..].copy_from_slice(&mark.to_bytes());
    record
}
