//! Exclusive access to a journal that has no writer, and its removal.
//!
//! Every writer locks the first file. A removal can take that file away early, so it locks the second one too.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use kseg_io_backends::{Backend, Held, IoError, Verdict};

use crate::claim;
use crate::file::{FILE_NAMES, JournalFile, exists};
use crate::frame::BLOCK;
use crate::mark::Mark;
use crate::replay::Opened;

/// Durably removes the journal in `dir`, if there is one. This discards its entries, so make their changes durable first.
///
/// After an error or a crash, a replay finds all entries, the newest ones, or none. The call works on a full disk.
///
/// # Errors
/// Kind [`WouldBlock`](ErrorKind::WouldBlock) until the [`Journal`](crate::Journal) is closed or dropped. Also fails if a
/// file cannot be removed or the directory cannot be synced.
pub fn remove(backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
    let closed = ClosedJournal::lock(backend, dir, None)?;

    // The claim of a `Journaled` would take the removal for a loss.
    claim::withdraw(backend, dir)?;
    closed.remove()
}

/// The locked files of a journal.
pub(crate) struct ClosedJournal<'a> {
    backend: &'a dyn Backend,
    dir: &'a Path,
    files: Vec<LockedFile>,
}

struct LockedFile {
    path: PathBuf,
    /// Open until after the removal. A backend frees an open file at once, instead of in steps that delay the caller.
    /// `None` if the disk is too full to open it for writing.
    file: Option<JournalFile>,
    _lock: Option<Box<dyn Held>>,
}

impl<'a> ClosedJournal<'a> {
    /// Locks the files in `dir`. `first_lock` is the lock of the first file, if the caller has it.
    pub(crate) fn lock(
        backend: &'a dyn Backend,
        dir: &'a Path,
        first_lock: Option<Box<dyn Held>>,
    ) -> Result<Self, IoError> {
        let mut closed = ClosedJournal { backend, dir, files: Vec::new() };
        if !exists(backend, dir)? {
            return Ok(closed);
        }

        // If this creates the first file, a replay treats the empty file as a missing one.
        let [first, second] = FILE_NAMES.map(|name| dir.join(name));
        closed.add(first, first_lock)?;

        // Locking the second file during its removal could create it again, and two empty files are damage.
        if backend.names().is_locked(&second) {
            let cause = io::Error::new(ErrorKind::WouldBlock, "another writer is removing the journal");
            return Err(IoError::new("lock", second, cause));
        }
        if backend.names().stat(&second)?.is_some() {
            closed.add(second, None)?;
        }
        Ok(closed)
    }

    fn add(&mut self, path: PathBuf, held: Option<Box<dyn Held>>) -> Result<(), IoError> {
        // A lock needs space only if its file is missing or in a lower layer of overlayfs. Such a file has no writer.
        let lock = if_space(held.map_or_else(|| self.backend.names().lock(&path), Ok))?;
        let file = match JournalFile::open(self.backend, &path) {
            Err(error) if error.verdict() == Verdict::Absent => return Ok(()),
            opened => if_space(opened)?,
        };

        self.files.push(LockedFile { path, file, _lock: lock });
        Ok(())
    }

    pub(crate) fn file_count(&self) -> usize {
        self.files.len()
    }

    /// Makes the entries that a replay finds durable. After a kill or a failed sync, some are only in the page cache.
    pub(crate) fn persist(&self) -> Result<(), IoError> {
        for LockedFile { path, .. } in &self.files {
            let file = JournalFile::open(self.backend, path)?;
            let Opened::Valid(mut reader) = file.reader()? else { continue };
            file.rewrite(0..BLOCK as u64)?;

            let last = reader.last_frame()?;
            if reader.read_frame(last.start)?.is_some() {
                file.rewrite(last)?;
            }
            file.sync()?;
        }
        Ok(())
    }

    /// Returns the mark of the newest frame, if that is valid and both files are.
    pub(crate) fn mark(&self) -> Result<Option<Mark>, IoError> {
        let mut readers = Vec::new();
        for LockedFile { path, .. } in &self.files {
            let Opened::Valid(reader) = Opened::at(self.backend, path)? else { return Ok(None) };
            let last = reader.last_frame()?;
            readers.push((last, reader));
        }

        readers.sort_by_key(|(last, reader)| (last.end > BLOCK as u64, reader.header));
        let [(_, other), (last, newest)] = &mut readers[..] else { return Ok(None) };
        let mark = Mark { header: newest.header, frame: last.start, other: other.header };
        Ok(newest.read_frame(last.start)?.map(|_| mark))
    }

    /// Renames the files to `.cut` files, in place of earlier ones, and returns their paths. The journal must be obsolete.
    pub(crate) fn set_aside(self) -> Result<Vec<PathBuf>, IoError> {
        let (backend, mut saved) = (self.backend, Vec::new());

        self.remove_with(|path| {
            let mut cut = path.to_owned();
            cut.as_mut_os_string().push(".cut");

            let has_entries = match Opened::at(backend, path)? {
                Opened::Absent => false,
                Opened::Valid(reader) => reader.last_frame()?.end > BLOCK as u64,
                Opened::Damaged => true,
            };
            if has_entries && if_space(backend.names().rename(path, &cut))?.is_some() {
                saved.push(cut);
                return Ok(());
            }
            backend.names().remove(path).map(drop)
        })?;
        Ok(saved)
    }

    /// Removes the files, the older entries first. Replaying only those would undo the newer ones.
    pub(crate) fn remove(self) -> Result<(), IoError> {
        let names = self.backend.names();
        self.remove_with(|path| names.remove(path).map(drop))
    }

    /// Works like [`remove`](Self::remove), and calls `dispose` to take each file away from its path.
    fn remove_with(self, mut dispose: impl FnMut(&Path) -> Result<(), IoError>) -> Result<(), IoError> {
        let names = self.backend.names();
        let mut order = Vec::new();
        for locked in &self.files {
            let (rank, header) = match Opened::at(self.backend, &locked.path)? {
                Opened::Absent => (Rank::Empty, None),
                Opened::Valid(reader) if reader.last_frame()?.end == BLOCK as u64 => {
                    (Rank::Empty, Some(reader.header))
                }
                Opened::Valid(reader) => (Rank::Used, Some(reader.header)),
                Opened::Damaged => (Rank::Damaged, None),
            };
            order.push((rank, header, locked));
        }
        order.sort_by_key(|&(rank, header, _)| (rank, header));

        let mut last_path = order.last().map(|(.., locked)| &locked.path);
        if let [(_, first_header, first), (_, last_header, last)] = order[..] {
            // While a file has an extent, the absence of the other one is damage. Real damage must stay visible.
            let is_sound = first_header.is_some() && last_header.is_some();
            let keeps_extent =
                is_sound && !last.file.as_ref().map_or(Ok(false), JournalFile::clear_extent)?;

            // A rename needs no block. A replay recognizes it, because the generation no longer fits the name.
            if keeps_extent && if_space(names.rename(&last.path, &first.path))?.is_some() {
                last_path = Some(&first.path);
            } else {
                dispose(&first.path)?;
            }
        }

        // These syncs also cover the steps of an interrupted call.
        if let Some(path) = last_path {
            names.sync_dir(self.dir)?;
            dispose(path)?;
        }
        drop(self.files);

        match names.sync_dir(self.dir) {
            Err(error) if error.verdict() == Verdict::Absent => Ok(()),
            synced => synced,
        }
    }
}

/// The contents of a file, in the order of removal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// If the checkpoint that freed it was interrupted, a power loss can bring its old entries back.
    Empty,
    Used,
    /// Its age is unknown, and a replay reports it for as long as it exists.
    Damaged,
}

/// Converts a lack of disk space to `None`.
fn if_space<T>(result: Result<T, IoError>) -> Result<Option<T>, IoError> {
    match result {
        Err(error) if error.verdict() == Verdict::NoSpace => Ok(None),
        result => result.map(Some),
    }
}
