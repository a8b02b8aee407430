//! Keeps files readable for a backup while the store renames and deletes them, without a descriptor for each.
//!
//! The store's backend reports every rename and removal here. A held file is followed through the renames of itself and
//! of its folder. When it would be removed or replaced, it moves to the store's directory until its last [`Hold`] is
//! dropped. Only files that existed when they were held can stay, which bounds the space.
//!
//! A backup thus never blocks a deletion, and finishes under any load. A backup by another process cannot use this, so it
//! takes a new cut and keeps the segments at risk open.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::{Entry, IoError, OpenHow, RawFile};
use kseg_log::internal::own_files;

use crate::Backend;
use crate::space::reserve::Permit;
use crate::sync::{Mutex, random};

/// The prefix of the deleted files that are still held.
const PREFIX: &str = own_files::BACKUP_HELD_PREFIX;

/// A rename that bypasses [`Holds`].
type Rename<'r> = &'r dyn Fn(&Path, &Path) -> Result<(), IoError>;

/// The held files of a store.
#[derive(Debug)]
pub(crate) struct Holds {
    dir: PathBuf,
    /// Locked while a held file is renamed, and during no other I/O.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The location and the number of holds of each file, by id.
    files: BTreeMap<u64, (Location, usize)>,
    /// The ids of the files that the store has not deleted, by their current path.
    live: BTreeMap<PathBuf, u64>,
    next_id: u64,
}

#[derive(Clone, Debug, PartialEq)]
enum Location {
    Live(PathBuf),
    /// The store has deleted the file, and it was moved here.
    Deleted(PathBuf),
    /// The file did not exist, or could not be moved.
    Lost,
}

impl State {
    /// Returns the live files that are `path` or are in that folder.
    fn below(&self, path: &Path) -> Vec<(PathBuf, u64)> {
        let files = self.live.range(path.to_owned()..).take_while(|(file, _)| file.starts_with(path));
        files.map(|(file, &id)| (file.clone(), id)).collect()
    }

    fn relocate(&mut self, (from, id): (PathBuf, u64), to: Location) {
        self.live.remove(&from);
        if let Location::Live(path) = &to {
            self.live.insert(path.clone(), id);
        }
        self.files.entry(id).and_modify(|file| file.0 = to);
    }
}

impl Holds {
    pub(crate) fn new(dir: &Path) -> Arc<Holds> {
        Arc::new(Holds { dir: dir.to_owned(), state: Mutex::default() })
    }

    /// Removes the files that were held when the store crashed. The directory must be locked.
    pub(crate) fn remove_leftovers(&self, backend: &dyn Backend, entries: &[Entry]) -> Result<(), IoError> {
        let (names, _permit) = (backend.names(), Permit::new());
        let is_held = |entry: &&Entry| entry.name.to_str().is_some_and(|name| name.starts_with(PREFIX));
        entries
            .iter()
            .filter(is_held)
            .try_for_each(|entry| names.remove(&self.dir.join(&entry.name)).map(drop))
    }

    /// Holds the file at `path`. The caller must exclude its rename and removal during the call. Does no I/O.
    pub(crate) fn hold(self: &Arc<Self>, backend: &Arc<dyn Backend>, path: &Path) -> Hold {
        let state = &mut *self.state.lock();
        state.next_id += 1;
        let id = *state.live.entry(path.to_owned()).or_insert(state.next_id);
        state.files.entry(id).or_insert_with(|| (Location::Live(path.to_owned()), 0)).1 += 1;
        Hold { holds: self.clone(), backend: backend.clone(), id }
    }

    /// Renames a file or folder, and follows the held files that this moves or replaces.
    pub(crate) fn rename(&self, from: &Path, to: &Path, rename: Rename<'_>) -> Result<(), IoError> {
        if from != to {
            self.move_away(to, rename);
        }
        let mut state = self.state.lock();
        let moved = state.below(from);
        if moved.is_empty() {
            drop(state);
            return rename(from, to);
        }
        rename(from, to)?;
        for file in moved {
            let path = to.components().chain(file.0.components().skip(from.components().count())).collect();
            state.relocate(file, Location::Live(path));
        }
        Ok(())
    }

    /// Moves the held files out of a file or folder that is about to be removed. Returns whether it moved any.
    pub(crate) fn move_away(&self, path: &Path, rename: Rename<'_>) -> bool {
        let (mut state, mut moved) = (self.state.lock(), false);
        for file in state.below(path) {
            // A random name cannot belong to a store that has opened the directory since.
            let kept = self.dir.join(format!("{PREFIX}{:016x}", random()));
            // The deletion matters more than the backup, which reports the missing file.
            let result = rename(&file.0, &kept);
            if let Some(error) = result.as_ref().err().filter(|error| error.kind() != ErrorKind::NotFound) {
                tracing::warn!(%error, "cannot keep a deleted file for a running backup");
            }
            moved |= result.is_ok();
            state.relocate(file, result.map_or(Location::Lost, |()| Location::Deleted(kept)));
        }
        moved
    }
}

/// A guard that keeps one file of a store readable.
pub(crate) struct Hold {
    holds: Arc<Holds>,
    backend: Arc<dyn Backend>,
    id: u64,
}

impl Hold {
    fn location(&self) -> Location {
        self.holds.state.lock().files.get(&self.id).map_or(Location::Lost, |file| file.0.clone())
    }

    /// Opens the file that was held at `path`. The descriptor then takes the place of the hold.
    pub(crate) fn open(self, path: &Path) -> Result<Arc<dyn RawFile>, IoError> {
        // A file moves only a few times, and never back.
        loop {
            let location = self.location();
            let (Location::Live(current) | Location::Deleted(current)) = &location else {
                return Err(IoError::new("open", path, ErrorKind::NotFound.into()));
            };
            let opened = self.backend.open(current, OpenHow::Read);
            if self.location() == location {
                return opened;
            }
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut state = self.holds.state.lock();
        let Some((_, count)) = state.files.get_mut(&self.id) else { return };
        *count -= 1;
        if *count > 0 {
            return;
        }
        match state.files.remove(&self.id) {
            Some((Location::Live(path), _)) => drop(state.live.remove(&path)),
            Some((Location::Deleted(path), _)) => {
                drop(state);
                let _permit = Permit::new();
                if let Err(error) = self.backend.names().remove(&path) {
                    tracing::warn!(%error, "cannot remove a deleted file until the store is reopened");
                }
            }
            _ => {}
        }
    }
}
