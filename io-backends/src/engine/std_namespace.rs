//! Directory and whole-file operations for the `std` and `uring` engines.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::panic::RefUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustix::fs::OFlags;

use crate::backend::real_path::canonical;
use crate::backend::{Entry, Kind, Namespace, Stat, combine};
use crate::error::{IoError, Verdict};
use crate::op::Done;
use crate::os::anchor::{file_system_at, resolve};
use crate::os::create;
use crate::os::file_sync::FileSync;
use crate::os::inode::Inode;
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
            && let Ok(metadata) = sync.file.metadata()
        {
            limit.of(DiskId::of(&metadata)).note_path_sync();
        }
        sync.run().result.map(drop)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let Some(limit) = self.writeback.as_deref().filter(|limit| limit.has_durable_writer()) else {
            return fs::remove_file(path);
        };

        let account = limit.of(DiskId::of(&fs::symlink_metadata(path)?));
        let take_turn = || (account.take_turn(), account.steps_per_turn());
        unlink::gradually(path, || account.has_durable_writer().then(take_turn))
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
        canonical(path, &resolve(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        named("rename", from, |from| fs::rename(from, resolve(to)))
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        named("remove", path, |path| present(self.remove_file(path)))
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        named("remove directory", dir, |dir| {
            if self.writeback.is_some() && fs::symlink_metadata(dir).is_ok_and(|metadata| metadata.is_dir()) {
                // The call below reports any error.
                let entries = fs::read_dir(dir).into_iter().flatten().flatten();
                entries.for_each(|entry| drop(self.remove_file(&entry.path())));
            }
            present(fs::remove_dir_all(dir)).map(drop)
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

        let disk = sync.file.metadata().map_or(DiskId::UNKNOWN, |metadata| DiskId::of(&metadata));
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
        let read = |path: &Path| {
            let file = match File::open(path) {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                Err(error) => return Err(error),
            };
            let len = file.metadata()?.len();
            let mut contents = Vec::new();
            if len <= limit {
                let size = usize::try_from(len).map_err(|_| io::ErrorKind::OutOfMemory)?;
                contents.try_reserve_exact(size).map_err(|_| io::ErrorKind::OutOfMemory)?;
                // Read one extra byte to detect a file that exceeds the limit.
                file.take(limit.saturating_add(1)).read_to_end(&mut contents)?;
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
            let create::Opened { file, metadata, .. } =
                create::open_or_create(path, OpenOptions::new().write(true))?;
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
        let _ = fs::remove_file(resolve(&dir_and_temp_path(path)?.1));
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
        named("set time", path, |path| File::open(path)?.set_modified(to))
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        let stat = rustix::fs::statvfs(&*resolve(path)).ok()?;
        usable_bytes(&stat, platform::is_host_root)
    }
}

/// Opens a file, or a directory if `kind` says so.
fn open_for_sync(path: &Path, kind: Kind) -> Result<FileSync, IoError> {
    if kind == Kind::Dir {
        let dir = named("sync directory", path, |dir| create::open_dir(dir, OFlags::empty()))?;
        return Ok(full_sync(dir, path, "sync directory"));
    }

    let file = named("fsync", path, |path| File::open(path))?;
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
fn named<T>(op: &'static str, path: &Path, call: impl FnOnce(&Path) -> io::Result<T>) -> Result<T, IoError> {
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

fn list(dir: &Path, with_lengths: bool) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // The type usually comes with the name. Unlike `stat`, the metadata does not resolve the path again.
        let found = match entry.file_type() {
            Ok(kind) if kind.is_dir() => Some((Kind::Dir, 0)),
            Ok(kind) if kind.is_file() && !with_lengths => Some((Kind::File, 0)),
            _ => match entry.metadata() {
                Ok(metadata) if metadata.is_file() => Some((Kind::File, metadata.len())),
                _ => stat(&entry.path())?.map(|stat| (stat.kind, stat.len)),
            },
        };
        entries.extend(found.map(|(kind, len)| Entry { name: entry.file_name(), kind, len }));
    }
    entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(entries)
}

fn stat(path: &Path) -> io::Result<Option<Stat>> {
    let metadata = match fs::symlink_metadata(path) {
        Ok(link) if link.is_symlink() => match fs::metadata(path) {
            // A dangling symbolic link counts as existing.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(link),
            target => target,
        },
        result => result,
    };
    match metadata {
        Ok(metadata) => {
            let kind = if metadata.is_file() {
                Kind::File
            } else if metadata.is_dir() {
                Kind::Dir
            } else {
                Kind::Other
            };
            // `st_blocks` counts units of 512 bytes on every file system.
            let allocated = Some(metadata.blocks().saturating_mul(512));

            // The device's number can change at a reboot, and an inode's number is reused.
            let created =
                metadata.created().ok().and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
            let identity = Some(combine([metadata.ino(), created.unwrap_or_default().as_nanos() as u64]));
            let version = Some(combine([
                metadata.dev(),
                metadata.ino(),
                metadata.ctime() as u64,
                metadata.ctime_nsec() as u64,
            ]));
            let changed = u64::try_from(metadata.ctime()).ok().and_then(|seconds| {
                SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds, metadata.ctime_nsec() as u32))
            });
            Ok(Some(Stat {
                kind,
                len: metadata.len(),
                modified: metadata.modified()?,
                changed,
                created: metadata.created().ok(),
                allocated,
                identity,
                version,
                revision: None,
                inode: Some(metadata.ino()),
            }))
        }
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(all(test, feature = "testing", not(loom)))]
mod tests {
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
