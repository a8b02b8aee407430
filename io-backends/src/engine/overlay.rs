//! A copy-on-write layer over another backend.
//!
//! All changes stay in memory. Code that repairs files while opening them can therefore inspect a directory
//! without modifying it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use rustix::io::Errno;

use crate::align::Align;
use crate::backend::{
    Backend, Entry, FileCaps, Kind, Namespace, OpenHow, RawFile, Stat, sync_now, write_all,
};
use crate::engine::memory::MemoryBackend;
use crate::error::IoError;
use crate::op::{Done, Op};
use crate::os::lock::Held;
use crate::os::mmap::{MapAccess, MappedRegion};
use crate::os::platform;
use crate::sync::{Mutex, RwLock};
use crate::ticket::Ticket;

/// The largest file that is copied into memory for a write to it; holes do not count.
const COPIED_MAX: u64 = 256 << 20;
/// The copy unit. Holes and all-zero units are skipped.
const PART: usize = 64 << 10;

/// A copy-on-write backend that reads from another backend and keeps all changes in memory. It never modifies
/// or locks the underlying files.
///
/// Truncating or renaming a file does not copy it. Writing or mapping it copies it into memory first, up to
/// 256 MiB excluding holes.
///
/// Other programs may change the underlying files. Each file keeps the length it had when first opened, so
/// later appends are invisible. An external truncation, rename or removal can cause an error. Create
/// a new overlay to see the current state.
///
/// ```
/// use std::path::{Path, PathBuf};
/// use std::sync::Arc;
///
/// use kseg_io_backends::{Backend, Overlay, open};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let below = open("memory")?;
/// below.names().write(Path::new("/file"), b"theirs", true)?;
/// let overlay = Overlay::new(below.clone());
/// overlay.names().replace(Path::new("/file"), b"mine")?;
/// assert_eq!(overlay.names().read(Path::new("/file"), 100)?, Some(b"mine".to_vec()));
/// assert_eq!(below.names().read(Path::new("/file"), 100)?, Some(b"theirs".to_vec()));
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Overlay {
    names: Names,
}

/// The overlay's namespace. Open files hold a clone for copy-on-write.
#[derive(Debug, Clone)]
struct Names(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: String,
    below: Arc<dyn Backend>,
    above: MemoryBackend,
    /// The locks of the files below that have contents.
    locks: MemoryBackend,
    tree: Mutex<Tree>,
}

/// Changes to the lower layer's paths. Entries in the upper layer take precedence.
#[derive(Debug, Default)]
struct Tree {
    /// Removed paths, including their descendants.
    hidden: BTreeSet<PathBuf>,
    /// Renames, from the new path to the lower path. They take precedence over `hidden`.
    moved: BTreeMap<PathBuf, PathBuf>,
    /// Changes to files, by lower path.
    changed: BTreeMap<PathBuf, Arc<RwLock<Change>>>,
    /// Counts files that were copied.
    copies: u64,
}

/// The changes to one file of the lower layer.
#[derive(Debug, Default)]
struct Change {
    /// The visible length, set when the file is first opened.
    len: Option<u64>,
    modified: Option<SystemTime>,
    /// The in-memory copy, which replaces the lower file once it exists.
    copy: Option<Arc<dyn RawFile>>,
}

impl Overlay {
    /// Creates an overlay over `below` with no changes.
    pub fn new(below: Arc<dyn Backend>) -> Self {
        let name = format!("overlay of {}", below.name());
        let (above, tree) = (MemoryBackend::new(), Mutex::new(Tree::default()));
        Self { names: Names(Arc::new(Inner { name, below, above, locks: MemoryBackend::new(), tree })) }
    }

    /// Discards all changes and recorded file lengths under `dir`, so that it shows the underlying backend
    /// again. Close its files first.
    ///
    /// # Errors
    /// Kind [`NotADirectory`](io::ErrorKind::NotADirectory) for a file.
    #[doc(hidden)]
    pub fn forget(&self, dir: &Path) -> Result<(), IoError> {
        let (inner, dir) = (&self.names.0, plain(dir));
        let mut tree = inner.tree.lock();
        inner.above.names().remove_dir_all(&dir)?;
        tree.hidden.retain(|name| !name.starts_with(&dir));
        tree.moved.retain(|name, _| !name.starts_with(&dir));
        tree.changed.retain(|below, _| !below.starts_with(&dir));
        Ok(())
    }
}

impl Backend for Overlay {
    fn name(&self) -> &str {
        &self.names.0.name
    }

    fn names(&self) -> &dyn Namespace {
        &self.names
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let (inner, path) = (&self.names.0, plain(path));
        let mut tree = inner.tree.lock();
        if let Some(below) = inner.file_below(&tree, &path)? {
            if how == OpenHow::CreateNew {
                return Err(IoError::new("open", path, io::ErrorKind::AlreadyExists.into()));
            }
            let file = inner.below.open(&below, OpenHow::Read)?;
            let change = tree.change(&below);
            {
                let mut change = change.write();
                if change.len.is_none() {
                    change.len = Some(file.len()?);
                }
            }
            let names = self.names.clone();
            let writable = how != OpenHow::Read;
            return Ok(Arc::new(OverlayFile { names, path, below, file, change, writable }));
        }
        if matches!(how, OpenHow::Create | OpenHow::CreateNew) {
            inner.make_parent(&tree, "open", &path)?;
        }
        inner.above.open(&path, how)
    }

    fn check_dir(&self, _dir: &Path) -> Result<(), IoError> {
        Ok(())
    }
}

/// Normalizes a path by removing `.` components and repeated slashes.
fn plain(path: &Path) -> PathBuf {
    path.components().collect()
}

impl Tree {
    /// Resolves a path to the lower layer. Returns `None` if it is hidden.
    fn below(&self, path: &Path) -> Option<PathBuf> {
        for above in path.ancestors() {
            if let Some(to) = self.moved.get(above) {
                let rest = path.strip_prefix(above).unwrap_or(Path::new(""));
                return Some(if rest.as_os_str().is_empty() { to.clone() } else { to.join(rest) });
            }
            if self.hidden.contains(above) {
                return None;
            }
        }
        Some(path.to_path_buf())
    }

    /// Returns a file's change record, creating it if needed.
    fn change(&mut self, below: &Path) -> Arc<RwLock<Change>> {
        let new = || Arc::new(RwLock::new(Change::default()));
        self.changed.entry(below.to_path_buf()).or_insert_with(new).clone()
    }

    /// Hides a path and its descendants.
    fn hide(&mut self, path: &Path) {
        self.moved.retain(|name, _| !name.starts_with(path));
        // Descendants sort directly after their directory.
        let inside = self.hidden.range(path.to_path_buf()..).take_while(|name| name.starts_with(path));
        for name in inside.cloned().collect::<Vec<_>>() {
            self.hidden.remove(&name);
        }
        self.hidden.insert(path.to_path_buf());
    }

    /// Moves the records under `from` to `to`.
    fn rename(&mut self, from: &Path, to: &Path) {
        let renamed = |name: &Path| name.strip_prefix(from).map(|rest| to.join(rest)).ok();
        let hidden: Vec<_> = self.hidden.iter().filter(|n| *n != from).filter_map(|n| renamed(n)).collect();
        let moved: Vec<_> = self.moved.iter().filter_map(|(n, to)| Some((renamed(n)?, to.clone()))).collect();
        self.hide(from);
        self.hide(to);
        self.hidden.extend(hidden);
        self.moved.extend(moved);
    }
}

impl Inner {
    /// Returns the lower path if `path` refers to a file in the lower layer.
    fn file_below(&self, tree: &Tree, path: &Path) -> Result<Option<PathBuf>, IoError> {
        if self.above.names().stat(path)?.is_some_and(|stat| stat.kind == Kind::File) {
            return Ok(None);
        }
        let Some(below) = tree.below(path) else { return Ok(None) };
        let found = self.below.names().stat(&below)?;
        if found.as_ref().is_some_and(|stat| stat.kind == Kind::Dir) {
            return Err(IoError::new("open", path, io::ErrorKind::IsADirectory.into()));
        }
        Ok(found.map(|_| below))
    }

    fn stat(&self, tree: &Tree, path: &Path) -> Result<Option<Stat>, IoError> {
        let above = self.above.names().stat(path)?;
        // Prefer the lower layer for directories: the upper root always exists.
        let root = above.as_ref().is_some_and(|stat| stat.kind == Kind::Dir);
        if above.is_some() && !root {
            return Ok(above);
        }
        let below = match tree.below(path) {
            Some(below) => self.stat_below(tree, &below)?,
            None => None,
        };
        let Some(mut stat) = below.or(above) else { return Ok(None) };

        // Neither layer knows all changes of a directory, or of a file in the lower layer.
        stat.revision = None;
        if stat.kind == Kind::Dir {
            stat.version = None;
        }
        Ok(Some(stat))
    }

    fn stat_below(&self, tree: &Tree, below: &Path) -> Result<Option<Stat>, IoError> {
        let Some(mut stat) = self.below.names().stat(below)? else { return Ok(None) };
        if let Some(change) = tree.changed.get(below) {
            let change = change.read();
            stat.len = change.len.unwrap_or(stat.len);
            stat.modified = change.modified.unwrap_or(stat.modified);
        }
        Ok(Some(stat))
    }

    /// Creates the parent of `path` in the upper layer if it exists in the lower one.
    fn make_parent(&self, tree: &Tree, op: &'static str, path: &Path) -> Result<(), IoError> {
        let Some(parent) = path.parent() else { return Ok(()) };
        match self.stat(tree, parent)?.map(|stat| stat.kind) {
            Some(Kind::Dir) => self.above.names().create_dir_all(parent),
            Some(_) => Err(IoError::new(op, path, io::ErrorKind::NotADirectory.into())),
            None if parent.as_os_str().is_empty() => Ok(()),
            None => Err(IoError::new(op, path, io::ErrorKind::NotFound.into())),
        }
    }

    fn list(&self, tree: &Tree, dir: &Path) -> Result<Vec<Entry>, IoError> {
        let mut found = BTreeMap::new();
        let below = tree.below(dir);
        let there = match &below {
            Some(below) => self.below.names().stat(below)?.is_some(),
            None => false,
        };
        let above = self.above.names().stat(dir)?.is_some();
        if !there && !above {
            return self.above.names().list(dir);
        }
        if let Some(below) = below.filter(|_| there) {
            for entry in self.below.names().list(&below)? {
                let name = dir.join(&entry.name);
                let Some(lies) = tree.below(&name) else { continue };
                let len = tree.changed.get(&lies).and_then(|change| change.read().len).unwrap_or(entry.len);
                found.insert(entry.name.clone(), Entry::new(entry.name, entry.kind, len));
            }
        }
        for (name, below) in tree.moved.iter().filter(|(name, _)| name.parent() == Some(dir)) {
            if let (Some(name), Some(stat)) = (name.file_name(), self.stat_below(tree, below)?) {
                found.insert(name.to_owned(), Entry::new(name, stat.kind, stat.len));
            }
        }
        if above {
            for entry in self.above.names().list(dir)? {
                found.insert(entry.name.clone(), entry);
            }
        }
        Ok(found.into_values().collect())
    }
}

impl Names {
    /// Creates an existing directory in the upper layer, where locks and claims do not affect users of the lower one.
    fn mirror_dir(&self, op: &'static str, dir: &Path) -> Result<(), IoError> {
        match self.stat(dir)?.map(|stat| stat.kind) {
            Some(Kind::Dir) => self.create_dir_all(dir),
            Some(_) => Err(IoError::new(op, dir, io::ErrorKind::NotADirectory.into())),
            None => Err(IoError::new(op, dir, io::ErrorKind::NotFound.into())),
        }
    }
}

#[deny(clippy::missing_trait_methods)]
impl Namespace for Names {
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        let (inner, dir) = (&self.0, plain(dir));
        let tree = inner.tree.lock();
        for above in dir.ancestors() {
            match inner.stat(&tree, above)?.map(|stat| stat.kind) {
                Some(Kind::Dir) => break,
                Some(_) => {
                    return Err(IoError::new("make directory", dir, io::ErrorKind::NotADirectory.into()));
                }
                None => {}
            }
        }
        inner.above.names().create_dir_all(&dir)
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.list(dir)
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.0.list(&self.0.tree.lock(), &plain(dir))
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        self.0.stat(&self.0.tree.lock(), &plain(path))
    }

    fn real_path(&self, _path: &Path) -> Result<Option<PathBuf>, IoError> {
        Ok(None)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        let (inner, from, to) = (&self.0, plain(from), plain(to));
        let mut tree = inner.tree.lock();
        let refuse = |kind: io::ErrorKind| Err(IoError::new("rename", from.clone(), kind.into()));
        let Some(found) = inner.stat(&tree, &from)? else { return refuse(io::ErrorKind::NotFound) };
        if from == to {
            return Ok(());
        }
        if to.starts_with(&from) {
            return refuse(io::ErrorKind::InvalidInput);
        }
        inner.make_parent(&tree, "rename", &to)?;
        let replaced = inner.stat(&tree, &to)?;
        match (found.kind, replaced.as_ref().map(|stat| stat.kind)) {
            (Kind::Dir, Some(Kind::Dir)) if !inner.list(&tree, &to)?.is_empty() => {
                return refuse(io::ErrorKind::DirectoryNotEmpty);
            }
            (Kind::Dir, Some(Kind::Dir)) | (_, None) => {}
            (Kind::Dir, Some(_)) => return refuse(io::ErrorKind::NotADirectory),
            (_, Some(Kind::Dir)) => return refuse(io::ErrorKind::IsADirectory),
            _ => {}
        }
        let below = match tree.below(&from) {
            Some(below) if inner.below.names().stat(&below)?.is_some() => Some(below),
            _ => None,
        };
        let above = inner.above.names();
        let in_memory = above.stat(&from)?;
        match above.stat(&to)?.map(|stat| stat.kind) {
            Some(Kind::Dir) => above.remove_dir_all(&to)?,
            Some(_) => drop(above.remove(&to)?),
            None => {}
        }
        if in_memory.is_some() {
            above.rename(&from, &to)?;
        }
        tree.rename(&from, &to);
        // A file in the upper layer needs no link to the lower one.
        let copied = in_memory.is_some_and(|stat| stat.kind == Kind::File);
        if let Some(below) = below.filter(|_| !copied) {
            tree.moved.insert(to, below);
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        let (inner, path) = (&self.0, plain(path));
        let mut tree = inner.tree.lock();
        match inner.stat(&tree, &path)?.map(|stat| stat.kind) {
            None => Ok(false),
            Some(Kind::Dir) => Err(IoError::new("remove", path, io::ErrorKind::IsADirectory.into())),
            Some(_) => {
                inner.above.names().remove(&path)?;
                tree.hide(&path);
                Ok(true)
            }
        }
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        let (inner, dir) = (&self.0, plain(dir));
        let mut tree = inner.tree.lock();
        match inner.stat(&tree, &dir)?.map(|stat| stat.kind) {
            None => Ok(()),
            Some(Kind::Dir) => {
                inner.above.names().remove_dir_all(&dir)?;
                tree.hide(&dir);
                Ok(())
            }
            Some(_) => Err(IoError::new("remove directory", dir, io::ErrorKind::NotADirectory.into())),
        }
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        match self.stat(dir)?.map(|stat| stat.kind) {
            Some(Kind::Dir) => Ok(()),
            Some(_) => Err(IoError::new("sync directory", dir, io::ErrorKind::NotADirectory.into())),
            None => Err(IoError::new("sync directory", dir, io::ErrorKind::NotFound.into())),
        }
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        sync_now(self, path, kind)
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        match self.stat(path)? {
            Some(_) => Ok(()),
            None => Err(IoError::new("sync", path, io::ErrorKind::NotFound.into())),
        }
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        let (inner, path) = (&self.0, plain(path));
        let tree = inner.tree.lock();
        let Some(below) = inner.file_below(&tree, &path)? else {
            return inner.above.names().read(&path, limit);
        };
        let Some(len) = tree.changed.get(&below).and_then(|change| change.read().len) else {
            return inner.below.names().read(&below, limit);
        };
        if len > limit {
            let why = format!("the file has {len} bytes, which exceeds the read limit of {limit}");
            return Err(IoError::because("read", path, io::ErrorKind::FileTooLarge, why));
        }
        // Read only the recorded length, even if the lower file has grown.
        let file = inner.below.open(&below, OpenHow::Read)?;
        let mut bytes = Vec::new();
        let size = usize::try_from(len).unwrap_or(usize::MAX);
        if bytes.try_reserve_exact(size).is_err() {
            return Err(IoError::new("read", path, io::ErrorKind::OutOfMemory.into()));
        }
        bytes.resize(size, 0);
        let count = file.read_at(&mut bytes, 0)?;
        bytes.truncate(count);
        Ok(Some(bytes))
    }

    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        let (inner, path) = (&self.0, plain(path));
        let mut tree = inner.tree.lock();
        inner.file_below(&tree, &path)?;
        inner.make_parent(&tree, "write", &path)?;
        inner.above.names().write(&path, contents, sync)?;
        tree.hide(&path);
        Ok(())
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        let (inner, path) = (&self.0, plain(path));
        let mut tree = inner.tree.lock();
        inner.file_below(&tree, &path)?;
        inner.make_parent(&tree, "replace", &path)?;
        inner.above.names().replace(&path, contents)?;
        tree.hide(&path);
        Ok(())
    }

    fn is_locked(&self, path: &Path) -> bool {
        // A file with new contents is no longer the one that another process has locked.
        let is_replaced = matches!(self.0.above.names().stat(&plain(path)), Ok(Some(stat)) if stat.len > 0);
        !is_replaced && self.0.below.names().is_locked(path)
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        let (inner, path) = (&self.0, plain(path));
        let mut tree = inner.tree.lock();
        inner.make_parent(&tree, "lock", &path)?;
        // An empty lock file above would hide the contents.
        if let Some(below) = inner.file_below(&tree, &path)?
            && inner.below.names().stat(&below)?.is_some_and(|stat| stat.len > 0)
        {
            inner.locks.names().create_dir_all(path.parent().unwrap_or(&path))?;
            return inner.locks.names().lock(&path);
        }

        let held = inner.above.names().lock(&path)?;
        tree.hide(&path);
        Ok(held)
    }

    fn lock_dir(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.mirror_dir("lock", dir)?;
        self.0.above.names().lock_dir(&plain(dir))
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        self.mirror_dir("lock", dir)?;
        let dir = plain(dir);
        let mut tree = self.0.tree.lock();
        let held = self.0.above.names().lock_subdir(&dir, parent_lock)?;
        tree.hide(&dir.with_file_name(parent_lock));
        Ok(held)
    }

    /// Changes are kept in memory, so the disk sets no limit.
    fn available_space(&self, _path: &Path) -> Option<u64> {
        None
    }

    fn copies_on_change(&self, _path: &Path) -> bool {
        false
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.mirror_dir("claim", dir)?;
        self.0.above.names().claim(&plain(dir))
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        let (inner, path) = (&self.0, plain(path));
        let mut tree = inner.tree.lock();
        match inner.file_below(&tree, &path)? {
            Some(below) => {
                tree.change(&below).write().modified = Some(to);
                Ok(())
            }
            None => inner.above.names().set_modified(&path, to),
        }
    }
}

/// Returns the first position from `at` that is not in a hole: `len` if there is none, or `at` if holes
/// cannot be detected.
fn data_from(file: &dyn RawFile, at: u64, len: u64) -> u64 {
    // This moves the descriptor's offset, which no read in this crate uses.
    match file.as_fd().map(|fd| platform::seek_data(fd, at)) {
        Some(Ok(data)) => data,
        Some(Err(Errno::NXIO)) => len,
        Some(Err(_)) | None => at,
    }
}

/// An open file of the lower layer.
#[derive(Debug)]
struct OverlayFile {
    names: Names,
    path: PathBuf,
    below: PathBuf,
    file: Arc<dyn RawFile>,
    change: Arc<RwLock<Change>>,
    writable: bool,
}

impl OverlayFile {
    fn copied(&self) -> Option<Arc<dyn RawFile>> {
        self.change.read().copy.clone()
    }

    /// Returns the in-memory copy, creating it on first use.
    fn copy(&self) -> Result<Arc<dyn RawFile>, IoError> {
        if !self.writable {
            return Err(self.error("write", Errno::BADF.into()));
        }
        let inner = &self.names.0;
        let mut tree = inner.tree.lock();
        let mut change = self.change.write();
        if let Some(copy) = &change.copy {
            return Ok(copy.clone());
        }
        let len = change.len.map_or_else(|| self.file.len(), Ok)?;
        tree.copies += 1;
        let place = PathBuf::from(format!("/overlay-copy-{}", tree.copies));
        let copy = inner.above.open(&place, OpenHow::CreateNew)?;
        if let Err(error) = self.copy_to(&*copy, len) {
            inner.above.names().remove(&place)?;
            return Err(error);
        }
        // Store the copy under the file's current name. A removed file has none.
        let renamed =
            tree.moved.iter().find(|(_, below)| **below == self.below).map(|(name, _)| name.clone());
        let name = renamed.or_else(|| tree.below(&self.below).filter(|below| *below == self.below));
        match name {
            Some(name) => {
                inner.make_parent(&tree, "copy", &name)?;
                inner.above.names().rename(&place, &name)?;
                tree.hide(&name);
            }
            None => drop(inner.above.names().remove(&place)?),
        }
        change.copy = Some(copy.clone());
        Ok(copy)
    }

    /// Copies the first `len` bytes into the empty file `copy`.
    fn copy_to(&self, copy: &dyn RawFile, len: u64) -> Result<(), IoError> {
        copy.submit(Op::SetLen { len }).wait().result?;
        let (mut at, mut copied) = (data_from(&*self.file, 0, len), 0);
        while at < len {
            let want = usize::try_from(len - at).unwrap_or(PART).min(PART);
            copied += want as u64;
            if copied > COPIED_MAX {
                let why =
                    format!("the file exceeds the overlay's in-memory copy limit of {COPIED_MAX} bytes");
                let error = io::Error::new(io::ErrorKind::FileTooLarge, why);
                return Err(self.error("copy", error).with_range(0, len));
            }
            let mut part = vec![0; want];
            if self.file.read_at(&mut part, at)? < want {
                return Err(self
                    .error("copy", io::ErrorKind::UnexpectedEof.into())
                    .with_range(at, want as u64));
            }
            if part.iter().any(|byte| *byte != 0) {
                write_all(copy, at, Bytes::from(part).into())?;
            }
            at = data_from(&*self.file, at + want as u64, len);
        }
        Ok(())
    }

    fn error(&self, op: &'static str, source: io::Error) -> IoError {
        IoError::new(op, &*self.path, source)
    }

    fn change(&self, op: Op) -> Result<Done, IoError> {
        if let Op::SetLen { len } = op
            && self.writable
        {
            // The lock orders this truncation with a concurrent copy.
            let mut change = self.change.write();
            if change.copy.is_none() && len <= change.len.map_or_else(|| self.file.len(), Ok)? {
                change.len = Some(len);
                return Ok(Done::new(Ok(len)));
            }
        }
        Ok(self.copy()?.submit(op).wait())
    }
}

impl RawFile for OverlayFile {
    fn start(self: Arc<Self>, op: Op) -> Ticket {
        self.submit(op)
    }

    fn path(&self) -> PathBuf {
        self.path.clone()
    }

    fn align(&self) -> Align {
        Align::NONE
    }

    fn caps(&self) -> FileCaps {
        FileCaps::NONE
    }

    fn submit(&self, op: Op) -> Ticket {
        let done = match op {
            Op::Flush { .. } | Op::Advise { .. } => Done::new(Ok(0)),
            Op::Write { at, data, through } => match self.copy() {
                Ok(copy) => copy.submit(Op::Write { at, data, through }).wait(),
                Err(error) => Done::written(Err(error), data),
            },
            op => self.change(op).unwrap_or_else(|error| Done::new(Err(error))),
        };
        Ticket::ready(done)
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        if let Some(copy) = self.copied() {
            return copy.read_at(into, at);
        }
        let want = match self.change.read().len {
            Some(len) => into.len().min(usize::try_from(len.saturating_sub(at)).unwrap_or(usize::MAX)),
            None => into.len(),
        };
        self.file.read_at(&mut into[..want], at)
    }

    fn len(&self) -> Result<u64, IoError> {
        match self.copied() {
            Some(copy) => copy.len(),
            None => self.change.read().len.map_or_else(|| self.file.len(), Ok),
        }
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        match self.copied() {
            Some(copy) => copy.map(len, access),
            None if self.writable => self.copy()?.map(len, access),
            None if access == MapAccess::Read => {
                // Map a private copy: an external truncation of a mapped file would raise SIGBUS.
                let copy = MemoryBackend::new().open(Path::new("/copy"), OpenHow::CreateNew)?;
                self.copy_to(&*copy, self.len()?)?;
                copy.map(len, access)
            }
            None => Err(self.error("map", io::ErrorKind::PermissionDenied.into())),
        }
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn may_be_cached(&self, _range: Range<u64>) -> bool {
        false
    }
}
