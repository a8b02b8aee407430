//! The namespace of the `memory` engine: a sorted map from paths to directories and files.
//!
//! Paths sort by their bytes, which is faster than by component. A directory's descendants are still adjacent.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::ops::Bound;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;

use crate::backend::{Entry, Kind, Namespace, OpenHow, Stat, combine, sync_now};
use crate::engine::memory::Inode;
use crate::engine::memory::contents::{Times, new_version};
use crate::engine::memory::lock::{Guard, Lock};
use crate::engine::std_namespace::dir_and_temp_path;
use crate::error::IoError;
use crate::os::lock::{Held, LockMode, claimed};
use crate::sync::{AtomicBool, DiskMutex as Mutex, Ordering, now};
use crate::ticket::Ticket;

#[derive(Debug)]
pub(super) struct Tree {
    /// Keyed by normalized path. The root (the empty path) and the parent of every entry always exist.
    nodes: Mutex<Nodes>,
}

#[derive(Debug, Clone)]
enum Node {
    Dir(Dir),
    File(Arc<Inode>),
}

#[derive(Debug, Clone)]
struct Dir {
    times: Times,
    version: u64,
    /// Follows the directory when it is renamed.
    claimed: Arc<AtomicBool>,
    lock: Lock,
}

impl Dir {
    fn new() -> Self {
        Self {
            times: Times::at(now()),
            version: new_version(),
            claimed: Arc::new(AtomicBool::new(false)),
            lock: Lock::default(),
        }
    }
}

#[derive(Debug)]
struct MemoryClaim(Arc<AtomicBool>);

impl Held for MemoryClaim {}

impl Drop for MemoryClaim {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

type Nodes = BTreeMap<OsString, Node>;

impl Tree {
    /// Gives an existing `path` the times of `other`.
    pub(super) fn copy_times(&self, path: &Path, other: Stat) {
        let times = Times { modified: other.modified, changed: other.changed.unwrap_or(other.modified) };
        self.set_times(path, times).expect("the path exists");
    }

    fn set_times(&self, path: &Path, times: Times) -> Result<(), IoError> {
        match self.nodes.lock().get_mut(normal(path).as_os_str()) {
            Some(Node::File(file)) => file.contents.write().times = times,
            Some(Node::Dir(dir)) => dir.times = times,
            None => return Err(IoError::new("set time", path, io::ErrorKind::NotFound.into())),
        }
        Ok(())
    }

    pub(super) fn new() -> Self {
        let root = (OsString::new(), Node::Dir(Dir::new()));
        Self { nodes: Mutex::new(BTreeMap::from([root])) }
    }

    pub(super) fn open(&self, path: &Path, how: OpenHow) -> io::Result<Arc<Inode>> {
        let path = normal(path);
        let mut nodes = self.nodes.lock();
        match nodes.get(path.as_os_str()) {
            Some(Node::Dir(_)) => Err(io::ErrorKind::IsADirectory.into()),
            Some(Node::File(_)) if how == OpenHow::CreateNew => Err(io::ErrorKind::AlreadyExists.into()),
            Some(Node::File(file)) => Ok(Arc::clone(file)),
            None if matches!(how, OpenHow::Read | OpenHow::Write) => {
                parent_is_dir(&nodes, &path)?;
                Err(io::ErrorKind::NotFound.into())
            }
            None => {
                parent_is_dir(&nodes, &path)?;
                let file = Arc::new(Inode::new());
                self.touch_parent(&mut nodes, &path);
                nodes.insert(path.into(), Node::File(Arc::clone(&file)));
                Ok(file)
            }
        }
    }

    /// Records that the entry at `path` has been added or removed.
    fn touch_parent(&self, nodes: &mut Nodes, path: &Path) {
        if let Some(Node::Dir(dir)) = path.parent().and_then(|parent| nodes.get_mut(parent.as_os_str())) {
            dir.times = Times::at(now());
            dir.version = new_version();
        }
    }

    fn lock_dir_as(&self, path: &Path, mode: LockMode) -> Result<Guard, IoError> {
        let guard = self.dir(path).and_then(|dir| dir.lock.take(mode));
        guard.map_err(|source| IoError::new("lock", path, source))
    }

    fn dir(&self, path: &Path) -> io::Result<Dir> {
        match self.nodes.lock().get(normal(path).as_os_str()) {
            Some(Node::Dir(dir)) => Ok(dir.clone()),
            Some(Node::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn lock_file(&self, path: &Path, mode: LockMode) -> Result<Guard, IoError> {
        let file = self.open(path, OpenHow::Create);
        file.and_then(|file| file.lock.take(mode)).map_err(|source| IoError::new("lock", path, source))
    }

    fn file(&self, path: &Path) -> io::Result<Option<Arc<Inode>>> {
        match self.open(path, OpenHow::Read) {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

#[deny(clippy::missing_trait_methods)]
impl Namespace for Tree {
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        let path = normal(dir);
        let mut nodes = self.nodes.lock();
        let mut above: Vec<&Path> = path.ancestors().collect();
        above.reverse();
        if above.iter().any(|dir| matches!(nodes.get(dir.as_os_str()), Some(Node::File(_)))) {
            return Err(IoError::new("make directory", dir, io::ErrorKind::NotADirectory.into()));
        }
        for dir in above {
            if !nodes.contains_key(dir.as_os_str()) {
                self.touch_parent(&mut nodes, dir);
                nodes.insert(dir.into(), Node::Dir(Dir::new()));
            }
        }
        Ok(())
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.list(dir)
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        let path = normal(dir);
        let nodes = self.nodes.lock();
        match nodes.get(path.as_os_str()) {
            Some(Node::Dir(_)) => {}
            Some(Node::File(_)) => {
                return Err(IoError::new("list", dir, io::ErrorKind::NotADirectory.into()));
            }
            None => return Err(IoError::new("list", dir, io::ErrorKind::NotFound.into())),
        }
        let mut entries: Vec<Entry> = below(&nodes, &path)
            .filter(|(name, _)| {
                !name.as_os_str().as_encoded_bytes()[path.as_os_str().len() + 1..].contains(&b'/')
            })
            .map(|(name, node)| {
                let stat = node.stat();
                Entry {
                    name: name.file_name().unwrap_or_default().to_owned(),
                    kind: stat.kind,
                    len: stat.len,
                }
            })
            .collect();
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        // A simulated reboot builds a new tree, so only the path can identify an entry.
        let path = normal(path);
        let identity = Some(combine(path.as_os_str().as_encoded_bytes().iter().map(|&byte| byte.into())));
        Ok(self.nodes.lock().get(path.as_os_str()).map(|node| Stat { identity, ..node.stat() }))
    }

    fn real_path(&self, _path: &Path) -> Result<Option<PathBuf>, IoError> {
        Ok(None)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        let failed = |kind: io::ErrorKind| Err(IoError::new("rename", from, kind.into()));
        let (old, new) = (normal(from), normal(to));
        let mut nodes = self.nodes.lock();
        let Some(node) = nodes.get(old.as_os_str()).cloned() else { return failed(io::ErrorKind::NotFound) };
        if let Err(error) = parent_is_dir(&nodes, &new) {
            return Err(IoError::new("rename", from, error));
        }
        if old == new {
            return Ok(());
        }
        if new.starts_with(&old) || old.as_os_str().is_empty() {
            return failed(io::ErrorKind::InvalidInput);
        }
        match (&node, nodes.get(new.as_os_str())) {
            (Node::File(_), Some(Node::Dir(_))) => return failed(io::ErrorKind::IsADirectory),
            (Node::Dir(_), Some(Node::File(_))) => return failed(io::ErrorKind::NotADirectory),
            (Node::Dir(_), Some(Node::Dir(_))) if below(&nodes, &new).next().is_some() => {
                return failed(io::ErrorKind::DirectoryNotEmpty);
            }
            _ => {}
        }
        let moved: Vec<PathBuf> = below(&nodes, &old).map(|(name, _)| name.to_owned()).collect();
        self.touch_parent(&mut nodes, &old);
        self.touch_parent(&mut nodes, &new);
        nodes.remove(old.as_os_str());
        nodes.insert(new.clone().into(), node);
        for name in moved {
            if let (Some(node), Ok(rest)) = (nodes.remove(name.as_os_str()), name.strip_prefix(&old)) {
                nodes.insert(new.join(rest).into(), node);
            }
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        let name = normal(path);
        let mut nodes = self.nodes.lock();
        match nodes.get(name.as_os_str()) {
            None => Ok(false),
            Some(Node::Dir(_)) => Err(IoError::new("remove", path, io::ErrorKind::IsADirectory.into())),
            Some(Node::File(_)) => {
                self.touch_parent(&mut nodes, &name);
                Ok(nodes.remove(name.as_os_str()).is_some())
            }
        }
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        let path = normal(dir);
        let mut nodes = self.nodes.lock();
        if let Some(Node::File(_)) = nodes.get(path.as_os_str()) {
            return Err(IoError::new("remove directory", dir, io::ErrorKind::NotADirectory.into()));
        }
        let gone: Vec<PathBuf> = below(&nodes, &path).map(|(name, _)| name.to_owned()).collect();
        for name in gone {
            nodes.remove(name.as_os_str());
        }
        if !path.as_os_str().is_empty() {
            self.touch_parent(&mut nodes, &path);
            nodes.remove(path.as_os_str());
        }
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        let kind = match self.nodes.lock().get(normal(dir).as_os_str()) {
            Some(Node::Dir(_)) => return Ok(()),
            Some(Node::File(_)) => io::ErrorKind::NotADirectory,
            None => io::ErrorKind::NotFound,
        };
        Err(IoError::new("open", dir, kind.into()))
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        sync_now(self, path, kind)
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        match self.stat(path)? {
            Some(_) => Ok(()),
            None => Err(IoError::new("open", path, io::ErrorKind::NotFound.into())),
        }
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        let read = || {
            let Some(file) = self.file(path)? else { return Ok(None) };
            let contents = file.contents.read();
            let len = contents.len();
            if len > limit {
                let why = format!("the file has {len} bytes, which exceeds the read limit of {limit}");
                return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
            }
            contents.copy(0, len).map(Some)
        };
        read().map_err(|source| IoError::new("read", path, source))
    }

    fn write(&self, path: &Path, contents: &[u8], _sync: bool) -> Result<(), IoError> {
        let write = || {
            let file = self.open(path, OpenHow::Create)?;
            let now = now();
            let mut old = file.contents.write();
            let len = old.len().min(contents.len() as u64);
            old.set_len(len)?;
            old.write(0, &[Bytes::copy_from_slice(contents)])?;
            old.times = Times::at(now);
            old.version = new_version();
            Ok(())
        };
        write().map_err(|source| IoError::new("write", path, source))
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        let (_, temporary) = dir_and_temp_path(path)?;
        self.write(&temporary, contents, true)?;
        self.rename(&temporary, path)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        Ok(Box::new(self.lock_file(path, LockMode::Exclusive)?))
    }

    fn lock_dir(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        Ok(Box::new(self.lock_dir_as(dir, LockMode::Exclusive)?))
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        let own = self.lock_dir_as(dir, LockMode::Exclusive)?;
        let parent_file = self.lock_file(&dir.with_file_name(parent_lock), LockMode::Shared)?;
        let parent = self.lock_dir_as(dir.parent().unwrap_or(dir), LockMode::Shared)?;
        Ok(Box::new([own, parent, parent_file]))
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.open(path, OpenHow::Read).is_ok_and(|file| file.lock.is_exclusive())
            || self.dir(path).is_ok_and(|dir| dir.lock.is_exclusive())
    }

    fn available_space(&self, _path: &Path) -> Option<u64> {
        None
    }

    fn copies_on_change(&self, _path: &Path) -> bool {
        false
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        let failed = |source: io::Error| IoError::new("claim", dir, source);
        let flag = self.dir(dir).map_err(failed)?.claimed;
        // The usual lock ordering: acquire here, release on drop.
        if flag.swap(true, Ordering::Acquire) {
            return Err(failed(claimed()));
        }
        Ok(Box::new(MemoryClaim(flag)))
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        self.set_times(path, Times { modified: to, changed: now() })
    }
}

impl Node {
    fn stat(&self) -> Stat {
        match self {
            Node::Dir(dir) => Stat {
                version: Some(dir.version),
                revision: Some(dir.version),
                changed: Some(dir.times.changed),
                ..Stat::new(Kind::Dir, 0, dir.times.modified)
            },
            Node::File(file) => {
                let contents = file.contents.read();
                Stat {
                    version: Some(contents.version),
                    revision: Some(contents.version),
                    changed: Some(contents.times.changed),
                    ..Stat::new(Kind::File, contents.len(), contents.times.modified)
                }
            }
        }
    }
}

/// The path from the root, without `.` and `..`.
fn normal(path: &Path) -> PathBuf {
    let mut normal = PathBuf::with_capacity(path.as_os_str().len());
    for part in path.components() {
        match part {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => drop(normal.pop()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    normal
}

fn parent_is_dir(nodes: &Nodes, path: &Path) -> io::Result<()> {
    match path.parent().map(|dir| nodes.get(dir.as_os_str())) {
        Some(Some(Node::Dir(_))) => Ok(()),
        Some(Some(Node::File(_))) => Err(io::ErrorKind::NotADirectory.into()),
        Some(None) => Err(io::ErrorKind::NotFound.into()),
        None => Err(io::ErrorKind::IsADirectory.into()),
    }
}

/// Returns all descendants of a directory.
fn below<'a>(nodes: &'a Nodes, dir: &'a Path) -> impl Iterator<Item = (&'a Path, &'a Node)> {
    let prefix = dir.join("").into_os_string();
    nodes
        .range((Bound::Excluded(prefix.clone()), Bound::Unbounded))
        .take_while(move |(name, _)| name.as_encoded_bytes().starts_with(prefix.as_encoded_bytes()))
        .map(|(name, node)| (Path::new(name), node))
}
