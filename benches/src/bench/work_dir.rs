//! The working directory of a run, and the removal of those that killed runs have left.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use tempfile::TempDir;

const PREFIX: &str = "kseg-bench-";
/// The file that marks a working directory. It is locked while the run lasts.
const LOCK: &str = "kseg-bench.lock";

/// A directory that is removed on drop. Its name is random, because containers repeat process ids.
#[derive(Debug)]
pub(crate) struct WorkDir {
    data: PathBuf,
    _lock: File,
    _root: TempDir,
}

impl WorkDir {
    pub(crate) fn create(parent: &Path) -> io::Result<WorkDir> {
        let root = tempfile::Builder::new().prefix(PREFIX).tempdir_in(parent.canonicalize()?)?;

        // The file gets its name only once it is locked, so a live run never looks abandoned.
        let unmarked = root.path().join("starting");
        let lock = File::create_new(&unmarked)?;
        if try_lock(&lock) {
            fs::rename(&unmarked, root.path().join(LOCK))?;
        }

        let data = root.path().join("data");
        fs::create_dir(&data)?;
        Ok(WorkDir { data, _lock: lock, _root: root })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.data
    }

    /// Removes the working directories in `parent` whose process has ended.
    pub(crate) fn remove_abandoned(parent: &Path) {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            if !is_dir || !entry.file_name().to_string_lossy().starts_with(PREFIX) {
                continue;
            }

            let lock = File::options().read(true).write(true).open(entry.path().join(LOCK));
            if lock.is_ok_and(|lock| try_lock(&lock)) {
                // A directory that remains only takes space.
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        // The data is removed before the mark, so that the next run can finish an interrupted removal.
        let _ = fs::remove_dir_all(&self.data);
    }
}

fn try_lock(file: &File) -> bool {
    flock(file, FlockOperation::NonBlockingLockExclusive).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directories_of_live_runs_are_not_abandoned() {
        let parent = tempfile::tempdir().unwrap();
        // These share a process id, as runs in containers do.
        let live = [(); 2].map(|()| WorkDir::create(parent.path()).unwrap());

        WorkDir::remove_abandoned(parent.path());

        assert_ne!(live[0].path(), live[1].path());
        assert!(live.iter().all(|dir| dir.path().is_dir()));
    }
}
