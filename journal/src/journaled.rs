//! A journal that applies its entries to the caller's files, and runs its own recovery and checkpoints.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::internal::DirAnchor;
use kseg_io_backends::{Backend, Held, IoError, Verdict};

use crate::claim::{CLAIM_NAME, Claim, Claimed};
use crate::closed::ClosedJournal;
use crate::file::{FILE_NAMES, JournalFile};
use crate::sync::{Mutex, OnceLock};
use crate::{Error, Event, Journal, Mark, replay};

/// The files that mark a data directory of `kseg-log`, whose own journal has the same file names.
const LOG_DIR_FILES: [&str; 4] =
    ["kseg-topics.json", "kseg-topics.changes", "kseg-manifest", "meta.properties"];

/// A directory lock that excludes nothing, because the journal locks its files.
#[derive(Debug)]
struct NoLock;

impl Held for NoLock {}

/// The locks that exclude other writers until the disk has space for a journal.
#[derive(Debug, Default)]
struct Unstarted {
    /// The lock of the empty first file.
    first_file: Option<Box<dyn Held>>,
    /// The lock of the claim of an earlier run, which needs no new inode.
    claim: Option<Box<dyn Held>>,
}

/// The files that a [`Journaled`] protects.
pub trait Target {
    /// Writes the change that `entry` describes, without a sync. Calls come one at a time, in commit order, on the
    /// thread of any committer. It therefore cannot call the journal, or take a lock that is held during a commit.
    ///
    /// Recovery applies the newest entries again. An entry therefore holds a result ("set to 5"), not a step ("add 1").
    ///
    /// # Errors
    /// An error stops the journal. The next [`Journaled::open`] applies the entry again, and fails until that succeeds.
    /// Check an entry before its commit, and return `Ok` for one that can never be applied.
    fn apply(&self, entry: &[u8]) -> io::Result<()>;

    /// Makes all changes that were applied before the call durable. It can run concurrently with [`apply`](Self::apply).
    ///
    /// # Errors
    /// An error stops the journal, because a second sync could succeed without the lost writes.
    fn sync(&self) -> io::Result<()>;
}

/// A [`Target`] with a journal that makes each change atomic and durable. The [crate documentation](crate) has an example.
///
/// Dropping it loses nothing, and leaves the journal for the next [`open`](Self::open).
#[derive(Debug)]
pub struct Journaled<T> {
    target: T,
    /// Empty until the disk has space for the files.
    journal: OnceLock<Journal>,
    unstarted: Mutex<Unstarted>,
    /// Locked after `unstarted` and `is_discarded`.
    claim: Mutex<Claim>,
    size_max: u64,
    backend: Arc<dyn Backend>,
    dir: PathBuf,
    skipped_last_frame: bool,
    set_aside: Vec<PathBuf>,
    /// Whether the rest of a journal that has lost a file was removed.
    is_discarded: Mutex<bool>,
    /// Ties `backend` to the directory that was opened, whatever happens to its path.
    _anchor: Box<dyn Held>,
}

impl<T: Target> Journaled<T> {
    /// Applies the entries of an earlier run in the existing directory `dir`, and starts a journal of up to `size_max` bytes.
    ///
    /// If the disk has no space for a new journal, the first commit that finds space starts it. If a closed directory was copied
    /// over `dir`, the entries that were there before are [set aside](Self::set_aside).
    ///
    /// # Errors
    /// Kind [`WouldBlock`](io::ErrorKind::WouldBlock) if the journal is in use, and [`InvalidData`](io::ErrorKind::InvalidData)
    /// if a commit is damaged or a file is lost. Nothing is applied then, until [`remove`](crate::remove) accepts the loss.
    /// Also fails on an I/O error, after which the call can be repeated.
    pub fn open(backend: Arc<dyn Backend>, dir: &Path, size_max: u64, target: T) -> Result<Self, IoError> {
        let (anchor, held) = DirAnchor::lock(&backend, dir, |_| Ok(Box::new(NoLock)))?;
        let backend = anchor.wrap_relieved(backend);
        for name in LOG_DIR_FILES {
            if backend.names().stat(&dir.join(name))?.is_some() {
                let cause = "this is a data directory of kseg-log; give the journal a directory of its own";
                return Err(IoError::new("open", dir, io::Error::new(io::ErrorKind::InvalidInput, cause)));
            }
        }

        let claim_path = dir.join(CLAIM_NAME);
        let claim_lock = match backend.names().stat(&claim_path)?.map(|_| backend.names().lock(&claim_path)) {
            // A file in a lower layer of overlayfs needs space for its lock.
            Some(Err(error)) if error.verdict() == Verdict::NoSpace => None,
            locked => locked.transpose()?,
        };
        let earlier = ClosedJournal::lock(&*backend, dir, None)?;
        let (mut claim, claimed) = Claim::open(Arc::clone(&backend), dir)?;
        let skipped_last_frame = check_frames(&*backend, dir, claimed)?;

        if earlier.file_count() > 0 && claimed != Claimed::Obsolete {
            earlier.persist()?;
            // A crash may have preceded the claim to the last frame.
            earlier.mark()?.map_or(Ok(()), |mark| claim.raise(mark))?;

            apply_entries(&*backend, dir, &target)?;
            target.sync().map_err(|error| IoError::new("sync", dir, error))?;
        }
        let mut set_aside = Vec::new();
        match earlier.file_count() {
            0 => earlier.remove()?,
            _ if claimed == Claimed::Obsolete => {
                claim.declare_obsolete(&*backend, dir)?;
                set_aside = earlier.set_aside()?;
            }
            _ => claim.retire(earlier, &*backend, dir)?,
        }

        let journaled = Journaled {
            target,
            journal: OnceLock::new(),
            unstarted: Mutex::new(Unstarted { first_file: None, claim: claim_lock }),
            claim: Mutex::new(claim),
            size_max,
            backend,
            dir: dir.to_owned(),
            skipped_last_frame,
            set_aside,
            is_discarded: Mutex::new(false),
            _anchor: held,
        };
        journaled.start()?;
        Ok(journaled)
    }

    /// Returns the journal, and creates it if necessary. Returns `None` if the disk has no space for it.
    fn start(&self) -> Result<Option<&Journal>, IoError> {
        let mut locks = self.unstarted.lock();
        if let Some(journal) = self.journal.get() {
            return Ok(Some(journal));
        }

        // The new journal takes this lock itself.
        locks.first_file = None;
        match Journal::create_files(Arc::clone(&self.backend), &self.dir, self.size_max) {
            Ok(journal) => {
                locks.claim = None;
                // This claim is durable, so that the loss of both files shows even after a power loss.
                let claimed = self.claim.lock().start(journal.mark(), &*self.backend, &self.dir);
                if claimed.is_err() {
                    journal.stop();
                }
                let journal = self.journal.get_or_init(|| journal);
                claimed.map(|()| Some(journal))
            }
            Err(error) if error.verdict() == Verdict::NoSpace => {
                match JournalFile::create_locked(&*self.backend, &self.dir.join(FILE_NAMES[0])) {
                    Err(error) if error.verdict() == Verdict::NoSpace && locks.claim.is_some() => {}
                    created => locks.first_file = Some(created?.1),
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the target, for reading. Recovery can undo a change that bypasses [`commit`](Self::commit).
    pub fn target(&self) -> &T {
        &self.target
    }

    /// Returns whether [`open`](Self::open) skipped an [invalid last frame](Event::InvalidLastFrame) whose commit is not known to
    /// have succeeded, as after a power loss during its write.
    pub fn skipped_last_frame(&self) -> bool {
        self.skipped_last_frame
    }

    /// Returns the `.cut` files with the entries that [`open`](Self::open) did not apply, because the directory had been closed.
    ///
    /// They remain from an interrupted [`close`](Self::close), or from before a closed directory was copied over this one.
    pub fn set_aside(&self) -> &[PathBuf] {
        &self.set_aside
    }

    /// Makes `entry` durable and then applies it. Concurrent calls share a sync. A full journal gets a checkpoint first.
    ///
    /// # Errors
    /// [`Error::Full`] if the entry is too large or the disk is full. It is then never applied. After any other error the
    /// journal is stopped, and the next [`open`](Self::open) applies the entry whole or not at all.
    pub fn commit(&self, entry: &[u8]) -> Result<(), Error> {
        if entry.len() > Journal::ENTRY_MAX {
            return Err(Error::Full);
        }
        let journal = match self.journal.get() {
            Some(journal) => journal,
            None => self.start()?.ok_or(Error::Full)?,
        };

        let apply = |mark, entries: &mut dyn Iterator<Item = &[u8]>| self.apply(mark, entries);

        let mut frames_freed = None;
        loop {
            let result = journal.commit_and_apply(entry, Some(&apply));
            match result {
                Err(Error::Full) => {}
                Err(Error::Removed(_)) => return self.discard().and(result),
                _ => return result,
            }

            // Another checkpoint helps only if other commits have taken the space.
            let (frames, _) = journal.syncs();
            if frames_freed.replace(frames) == Some(frames) {
                return result;
            }
            self.checkpoint()?;
        }
    }

    /// Claims a durable frame, and then applies its entries.
    fn apply(&self, mark: Mark, entries: &mut dyn Iterator<Item = &[u8]>) -> Result<(), Error> {
        self.claim.lock().raise(mark)?;
        for entry in entries {
            self.target.apply(entry).map_err(|error| self.fatal("apply", error))?;
        }
        Ok(())
    }

    /// Returns whether half of the journal is full. A [`checkpoint`](Self::checkpoint) now spares a later commit the wait.
    pub fn needs_checkpoint(&self) -> bool {
        self.journal.get().is_some_and(Journal::needs_checkpoint)
    }

    /// Syncs the target and frees all earlier entries. Commits continue meanwhile.
    ///
    /// # Errors
    /// The error of [`Target::sync`] or of the journal.
    pub fn checkpoint(&self) -> Result<(), Error> {
        self.journal.get().map_or(Ok(()), |journal| journal.checkpoint(|| self.sync()))
    }

    /// Syncs the target, removes the journal, and returns the target. The small file `kseg-journal.mark` stays.
    ///
    /// # Errors
    /// Fails if the journal has stopped, or on an I/O error. No committed entry is lost.
    pub fn close(self) -> Result<T, Error> {
        self.sync()?;

        let lock = match self.journal.get() {
            Some(journal) => journal.take_lock()?,
            None => self.unstarted.lock().first_file.take(),
        };
        drop(self.journal);

        // Without the lock, the files can be those of another writer.
        if lock.is_none() {
            return Ok(self.target);
        }
        let closed = ClosedJournal::lock(&*self.backend, &self.dir, lock)?;
        self.claim.lock().retire(closed, &*self.backend, &self.dir)?;
        Ok(self.target)
    }

    /// Saves the applied entries of a journal that has lost a file, and removes the rest, whose replay would undo later ones.
    fn discard(&self) -> Result<(), Error> {
        let mut is_discarded = self.is_discarded.lock();
        // Only one attempt is made, because a second sync could succeed without the lost writes.
        if std::mem::replace(&mut *is_discarded, true) {
            return Ok(());
        }
        self.sync()?;

        // Another writer may have started a journal in place of this one, and then holds the lock.
        self.journal.get().expect("a commit has failed").stop();
        let remove = || {
            let closed = ClosedJournal::lock(&*self.backend, &self.dir, None)?;
            self.claim.lock().retire(closed, &*self.backend, &self.dir)
        };
        match remove() {
            // The whole directory is gone.
            Err(error) if error.verdict() == Verdict::Absent => Ok(()),
            removed => removed.map_err(|error| Error::Io(Arc::new(error))),
        }
    }

    fn sync(&self) -> Result<(), Error> {
        let Err(error) = self.target.sync() else { return Ok(()) };
        let error = self.fatal("sync", error);
        Err(match self.journal.get() {
            Some(journal) => journal.fail(error),
            None => error,
        })
    }

    /// Converts an error of the target to one that stops the journal, even if its cause is a shortage.
    fn fatal(&self, op: &'static str, error: io::Error) -> Error {
        Error::Io(Arc::new(IoError::new(op, &self.dir, error).with_verdict(Verdict::Damaged)))
    }
}

/// Fails if a committed frame is damaged or lost, because a replay of the others could undo a part of it. Returns whether the
/// last frame is torn.
fn check_frames(backend: &dyn Backend, dir: &Path, claimed: Claimed) -> Result<bool, IoError> {
    match claimed {
        Claimed::Obsolete => return Ok(false),
        Claimed::Nothing => {}
        Claimed::Reached(mark) => {
            if let Some((name, position)) = mark.find_loss(backend, dir, |_, _| Ok(false))? {
                return Err(lost(&dir.join(name), position));
            }
        }
    }

    let mut is_torn = false;
    replay(backend, dir, |event| match event {
        Event::Damage { path, position, is_last_frame: false, .. } => Err(lost(path, position)),
        // A power loss can undo the latest claims, and a journal from before 0.2 has none.
        Event::InvalidLastFrame { path, position, was_complete, may_be_torn, .. } => {
            is_torn = if claimed == Claimed::Nothing { !was_complete } else { may_be_torn };
            if is_torn { Ok(()) } else { Err(lost(path, position)) }
        }
        Event::Entry(_) | Event::LostEntry(_) | Event::Damage { .. } => Ok(()),
    })?;
    Ok(is_torn)
}

fn lost(path: &Path, position: u64) -> IoError {
    let cause = format!(
        "missing or damaged at position {position}, so nothing was applied; restore the file, or compare your files with the \
         entries of `replay` and then call `remove`"
    );
    IoError::new("replay", path, io::Error::new(io::ErrorKind::InvalidData, cause))
        .with_verdict(Verdict::Damaged)
}

fn apply_entries(backend: &dyn Backend, dir: &Path, target: &dyn Target) -> Result<(), IoError> {
    let mut number = 0;
    replay(backend, dir, |event| {
        let Event::Entry(entry) = event else { return Ok(()) };
        number += 1;

        let Err(source) = target.apply(entry) else { return Ok(()) };
        let cause = format!(
            "the target rejects entry {number} of the journal ({} bytes): {source}; remove the cause, or let \
             `Target::apply` skip that entry",
            entry.len()
        );
        let error = IoError::new("apply", dir, source);
        Err(IoError::new("apply", dir, io::Error::new(error.kind(), cause)).with_verdict(error.verdict()))
    })
}
