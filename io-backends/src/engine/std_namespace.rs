//! Directory and whole-file operations for the `std` and `uring` engines.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::panic::RefUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustix::fs::{FileType, OFlags};

use crate::backend::real_path::canonical;
use crate::backend::{Entry, Kind, Namespace, Stat, combine};
use crate::engine::std_file::read_full;
use crate::error::{IoError, Verdict};
use crate::op::Done;
use crate::os::anchor::{Loan, borrow_or_open, disk_at, file_system_at, is_host_root, resolve};
use crate::os::create;
use crate::os::file_sync::FileSync;
use crate::os::inode::Inode;
use crate::os::located::{Link, Located};
use crate::os::lock::{Claim, DirLock, Held, LockMode, SubdirLock, lock_file};
use crate::os::platform;
use crate::os::unlink;
use crate::os::writeback::DirtyLimit;
use crate::sync::{DiskId, gives_way};
use crate::ticket::Ticket;

#[derive(Debug, Clone, Default)]
pub(crate) struct StdNames {
    /// Set with the option `dirty` or with direct I/O. Large files are then freed gradually.
    pub(crate) writeback: Option<Arc<DirtyLimit>>,
    /// The engine's own way to run concurrent syncs. Without one, they run on threads.
    pub(crate) queue: Option<Arc<dyn SyncQueue>>,
}

/// An engine that runs syncs asynchronously.
pub(crate) trait SyncQueue: Debug + Send + Sync + RefUnwindSafe {
    fn start_sync(&self, disk: DiskId, sync: FileSync) -> Ticket;
}

impl StdNames {
    fn sync_path(&self, path: &Path, kind: Kind) -> Result<(), IoError> {
        let sync = open_for_sync(path, kind)?;
        if let Some(limit) =
            self.writeback.as_deref().filter(|limit| !gives_way() && limit.has_durable_writer())
        {
            limit.of(disk_at(path, &sync.file)).note_path_sync();
        }
        sync.run().result.map(drop)
    }

    fn remove_file(&self, file: &Located<'_>) -> io::Result<()> {
        let Some(limit) = self.writeback.as_deref().filter(|limit| limit.has_durable_writer()) else {
            return file.remove_file();
        };

        let account = limit.of(DiskId::of_device(file.attributes(Link::Keep)?.device));
        let take_turn = || (account.take_turn(), account.steps_per_turn());
        unlink::gradually(file, || account.has_durable_writer().then(take_turn))
    }
}

#[deny(clippy::missing_trait_methods)]
impl Namespace for StdNames {
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        named("make directory", dir, create::dir_all)
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        named("list", dir, |dir| list(dir, true))
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        named("list", dir, |dir| list(dir, false))
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        named("stat", path, stat)
    }

    fn real_path(&self, path: &Path) -> Result<Option<PathBuf>, IoError> {
        canonical(path, &platform::path_to(&resolve(path)))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        named("rename", from, |from| from.rename(&resolve(to)))
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        named("remove", path, |path| present(self.remove_file(path)))
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        named("remove directory", dir, |dir| {
            present(dir.remove_tree(&|file| self.remove_file(file))).map(drop)
        })
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.sync_path(dir, Kind::Dir)
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        self.sync_path(path, Kind::File)
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        let sync = match open_for_sync(path, kind) {
            Ok(sync) => sync,
            Err(error) => return Ticket::ready(Done::new(Err(error))),
        };

        let disk = disk_at(path, &sync.file);
        if let Some(slot) = self.writeback.as_ref().and_then(|limit| limit.of(disk).pace_sync()) {
            return Ticket::spawn(disk, move || {
                let _slot = slot;
                sync.run()
            });
        }

        match &self.queue {
            Some(queue) => queue.start_sync(disk, sync),
            None => Ticket::spawn(disk, move || sync.run()),
        }
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        let read = |path: &Located<'_>| {
            let file = match path.open(OFlags::RDONLY) {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                Err(error) => return Err(error),
            };
            let len = file.metadata()?.len();
            let mut contents = Vec::new();
            if len == 0 {
                // A file without a length, such as a pipe, gets one extra byte to show that it exceeds the limit.
                file.take(limit.saturating_add(1)).read_to_end(&mut contents)?;
            } else if len <= limit {
                let size = usize::try_from(len).map_err(|_| io::ErrorKind::OutOfMemory)?;
                contents.try_reserve_exact(size).map_err(|_| io::ErrorKind::OutOfMemory)?;
                contents.resize(size, 0);
                let count = read_full(&mut contents, 0, |into, _| (&file).read(into))?;
                contents.truncate(count);
            }
            let len = len.max(contents.len() as u64);
            if len > limit {
                let why = format!("the file has {len} bytes, which exceeds the read limit of {limit}");
                return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
            }
            Ok(Some(contents))
        };
        named("read", path, read)
    }

    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        let file = named("write", path, |path| {
            if let Some(file) = create::in_new_dir(path) {
                return file.write_all_at(contents, 0).map(|()| file);
            }

            let create::Opened { file, metadata, .. } = create::open_or_create(path, OFlags::WRONLY)?;
            let inode = Inode::of(&metadata);
            let len = contents.len() as u64;
            if metadata.len() > len {
                inode.resize(len, || file.set_len(len))?;
            }
            let _writing = Inode::writing(&*inode, 0)?;
            file.write_all_at(contents, 0)?;
            Ok(file)
        })?;
        if sync {
            full_sync(file, path, "fsync").run().result?;
        }
        Ok(())
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        // A leftover temporary file would pass on its own owner and mode. If it cannot be removed, the rename fails too.
        let _ = resolve(&dir_and_temp_path(path)?.1).remove_file();
        replace_by(self, path, contents)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        named("lock", path, |path| lock_file(path, LockMode::Exclusive))
    }

    // Closing a descriptor of the file would release this process's lock.
    #[cfg(portable)]
    fn is_locked(&self, _path: &Path) -> bool {
        false
    }

    #[cfg(not(portable))]
    fn is_locked(&self, path: &Path) -> bool {
        crate::os::lock::is_locked(&resolve(path)).unwrap_or(false)
    }

    fn lock_dir(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        Ok(Box::new(named("lock", dir, |dir| DirLock::take(dir, LockMode::Exclusive))?))
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        Ok(Box::new(SubdirLock::take(dir, parent_lock)?))
    }

    fn copies_on_change(&self, path: &Path) -> bool {
        file_system_at(path).copies_on_change()
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        named("claim", dir, Claim::take).map(|claim| Box::new(claim) as Box<dyn Held>)
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        named("set time", path, |path| path.open(OFlags::RDONLY)?.set_modified(to))
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        let stat = platform::space_at(&resolve(path)).ok()?;
        usable_bytes(&stat, is_host_root)
    }
}

/// Opens a file, or a directory if `kind` says so.
fn open_for_sync(path: &Path, kind: Kind) -> Result<FileSync, IoError> {
    if kind == Kind::Dir {
        let dir = named("sync directory", path, |dir| dir.open(OFlags::DIRECTORY))?;
        return Ok(full_sync(dir, path, "sync directory"));
    }

    let file = named("fsync", path, |path| path.open(OFlags::RDONLY))?;
    Ok(full_sync(file, path, "fsync"))
}

fn full_sync(file: File, path: &Path, op: &'static str) -> FileSync {
    FileSync { file: Arc::new(file), path: path.into(), op, metadata: true, account: None }
}

/// Returns the bytes that this process can still write, or `None` if the file system does not count its blocks.
fn usable_bytes(stat: &rustix::fs::StatVfs, is_root: impl FnOnce() -> bool) -> Option<u64> {
    // Examples are ramfs, a tmpfs without a limit, and FUSE without `statfs`.
    if stat.f_blocks == 0 || stat.f_frsize == 0 {
        return None;
    }

    // ext4 withholds 2% of the device, up to 4096 blocks, even from root. The device is larger than `f_blocks`.
    let withheld = (stat.f_blocks / 32).min(4096);
    let for_root = stat.f_bfree.saturating_sub(withheld);
    // btrfs, which counts no inodes, has no blocks for root. Its other free blocks are for metadata.
    let has_root_blocks = stat.f_files > 0 && for_root > stat.f_bavail;

    let blocks = if has_root_blocks && is_root() { for_root } else { stat.f_bavail };
    Some(blocks.saturating_mul(stat.f_frsize))
}

/// Writes and syncs a temporary file, renames it to `path` and syncs the directory.
fn replace_by(names: &dyn Namespace, path: &Path, contents: &[u8]) -> Result<(), IoError> {
    let (dir, temporary) = dir_and_temp_path(path)?;
    if let Err(error) = names.write(&temporary, contents, true) {
        // The partial file would keep the last free blocks.
        if error.verdict() == Verdict::NoSpace {
            drop(names.remove(&temporary));
        }
        return Err(error);
    }

    names.rename(&temporary, path)?;
    names.sync_dir(&dir)
}

/// Returns the directory of `path` and the temporary path used to replace it.
///
/// Source: Kafka `CheckpointFile`, whose temporary files are `<name>.tmp`.
pub(crate) fn dir_and_temp_path(path: &Path) -> Result<(PathBuf, PathBuf), IoError> {
    let Some(name) = path.file_name() else {
        return Err(IoError::because(
            "replace",
            path,
            io::ErrorKind::InvalidInput,
            "the path has no file name",
        ));
    };
    let mut temporary = name.to_os_string();
    temporary.push(".tmp");
    let dir = match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir.to_path_buf(),
        _ => PathBuf::from("."),
    };
    Ok((dir, path.with_file_name(temporary)))
}

/// Passes the resolved form of `path` to `call`. An error names `path` itself.
fn named<T>(
    op: &'static str,
    path: &Path,
    call: impl FnOnce(&Located<'_>) -> io::Result<T>,
) -> Result<T, IoError> {
    call(&resolve(path)).map_err(|source| IoError::new(op, path, source))
}

/// Maps success to `true` and `NotFound` to `false`.
fn present(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

fn list(dir: &Located<'_>, with_lengths: bool) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let file = borrow_or_open(dir, Loan::Listing)?;
    for (name, file_type) in platform::list(&file)? {
        // The type usually comes with the name.
        let found = match file_type {
            FileType::Directory => Some((Kind::Dir, 0)),
            FileType::RegularFile if !with_lengths => Some((Kind::File, 0)),
            _ => stat(&dir.with(&dir.path.join(&name)))?.map(|stat| (stat.kind, stat.len)),
        };
        entries.extend(found.map(|(kind, len)| Entry { name, kind, len }));
    }
    entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(entries)
}

fn stat(path: &Located<'_>) -> io::Result<Option<Stat>> {
    let found = match path.attributes(Link::Keep) {
        Ok(link) if link.kind == FileType::Symlink => match path.attributes(Link::Follow) {
            // A dangling symbolic link counts as existing.
            Err(error) if error.kind() == io::ErrorKind::NotFound => link,
            target => target?,
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        found => found?,
    };
    let kind = match found.kind {
        FileType::RegularFile => Kind::File,
        FileType::Directory => Kind::Dir,
        _ => Kind::Other,
    };

    // The device's number can change at a reboot, and an inode's number is reused.
    let created = found.created.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    let (seconds, nanos) = found.changed;
    let since_epoch = u64::try_from(seconds).ok().map(|seconds| Duration::new(seconds, nanos));
    Ok(Some(Stat {
        kind,
        len: found.len,
        modified: found.modified,
        changed: since_epoch.and_then(|time| SystemTime::UNIX_EPOCH.checked_add(time)),
        created: found.created,
        allocated: Some(found.allocated),
        identity: Some(combine([found.inode, created.unwrap_or_default().as_nanos() as u64])),
        version: Some(combine([found.device, found.inode, seconds as u64, nanos.into()])),
        revision: None,
        inode: Some(found.inode),
    }))
}

#[cfg(all(test, feature = "testing", not(loom)))]
mod tests {
    use std::fs;
    use std::sync::Mutex;

    use super::*;
    use crate::backend::Backend;
    use crate::testing::watched::{Moment, Watched};
    use crate::wrapper::request::Call;

    #[test]
    fn zero_available_blocks_do_not_always_mean_a_full_disk() {
        let mut stat = rustix::fs::statvfs(".").unwrap();
        stat.f_frsize = 1000;
        stat.f_files = 100;
        for (blocks, for_user, for_root) in [
            ([0, 0, 0], None, None),
            ([1 << 20, 5096, 0], Some(0), Some(1_000_000)),
            ([1 << 20, 4096, 0], Some(0), Some(0)),
            ([1 << 20, 7, 7], Some(7000), Some(7000)),
        ] {
            [stat.f_blocks, stat.f_bfree, stat.f_bavail] = blocks;
            assert_eq!(usable_bytes(&stat, || false), for_user);
            assert_eq!(usable_bytes(&stat, || true), for_root);
        }
    }

    #[test]
    #[cfg(not(portable))]
    fn root_of_a_user_namespace_has_no_reserved_blocks() {
        use std::os::unix::process::CommandExt;
        use std::process::Command;

        const CHILD: &str = "KSEG_IN_USER_NAMESPACE";
        let is_root = rustix::process::geteuid().is_root();
        if std::env::var_os(CHILD).is_some() {
            assert!(is_root && !platform::is_host_root());
            return;
        }

        let in_namespace = |program: &str| {
            let mut command = Command::new("unshare");
            command.args(["--map-root-user", program]).current_dir("/");
            if is_root {
                command.uid(65534).gid(65534);
            }
            command
        };
        if !in_namespace("true").output().is_ok_and(|output| output.status.success()) {
            return crate::skip::skip("user-namespaces", "`unshare` fails");
        }

        // The other user may be unable to reach the program by its path.
        let program = File::open(std::env::current_exe().unwrap()).unwrap();
        let mut child = in_namespace("/proc/self/fd/0");
        child.stdin(program).args(["--exact", std::thread::current().name().unwrap()]).env(CHILD, "1");

        let output = child.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    }

    #[test]
    fn replace_writes_then_renames_then_syncs_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("checkpoint");
        let calls = Arc::new(Mutex::new(Vec::new()));
        let notes = calls.clone();
        let watched = Watched::new(Arc::new(crate::StdBackend::new()), move |moment, call, path| {
            if moment == Moment::Done {
                notes.lock().unwrap().push((call, path.to_path_buf()));
            }
        });
        replace_by(watched.names(), &path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        let temporary = dir.path().join("checkpoint.tmp");
        let expected = [
            (Call::WriteFile, temporary.clone()),
            (Call::Rename, temporary),
            (Call::SyncDir, dir.path().to_path_buf()),
        ];
        assert_eq!(*calls.lock().unwrap(), expected);
    }
}
