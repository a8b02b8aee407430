//! Backups through backends of other crates, which implement only the required methods.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kseg_io_backends::{Backend, Entry, Held, IoError, Namespace, OpenHow, RawFile, Stat, StdBackend};
use kseg_store::TopicConfig;

use super::access::{mode, set_mode};
use crate::topics::{append, builder, first, memory, offsets, open};

/// A backend that keeps its files below `root` of another one.
#[derive(Debug)]
struct Rooted {
    inner: Arc<dyn Backend>,
    root: PathBuf,
    /// Whether `stat` runs on another thread, which hides the inner backend as a system call of its own would.
    hides_inner: bool,
}

impl Rooted {
    fn at(&self, path: &Path) -> PathBuf {
        self.root.join(path.strip_prefix("/").unwrap())
    }
}

impl Backend for Rooted {
    fn name(&self) -> &str {
        "rooted"
    }

    fn names(&self) -> &dyn Namespace {
        self
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        self.inner.open(&self.at(path), how)
    }
}

/// Implements methods whose first argument is their only path.
macro_rules! forward {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, path: &Path, $($argument: $kind),*) -> $result {
            self.inner.names().$name(&self.at(path), $($argument),*)
        })*
    };
}

impl Namespace for Rooted {
    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        let stat = || self.inner.names().stat(&self.at(path));
        if self.hides_inner { std::thread::scope(|scope| scope.spawn(stat).join().unwrap()) } else { stat() }
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        self.inner.names().rename(&self.at(from), &self.at(to))
    }

    forward! {
        create_dir_all() -> Result<(), IoError>;
        list() -> Result<Vec<Entry>, IoError>;
        remove() -> Result<bool, IoError>;
        remove_dir_all() -> Result<(), IoError>;
        sync_dir() -> Result<(), IoError>;
        sync_file() -> Result<(), IoError>;
        read(limit: u64) -> Result<Option<Vec<u8>>, IoError>;
        write(contents: &[u8], sync: bool) -> Result<(), IoError>;
        replace(contents: &[u8]) -> Result<(), IoError>;
        lock() -> Result<Box<dyn Held>, IoError>;
        is_locked() -> bool;
        lock_subdir(parent_lock: &str) -> Result<Box<dyn Held>, IoError>;
        claim() -> Result<Box<dyn Held>, IoError>;
        set_modified(to: SystemTime) -> Result<(), IoError>;
        available_space() -> Option<u64>;
        copies_on_change() -> bool;
    }
}

#[test]
fn a_backend_without_real_files_backs_up_and_leaves_real_ones_alone() {
    let real = tempfile::tempdir().unwrap();
    set_mode(real.path(), 0o755);
    let backend = Arc::new(Rooted { inner: memory(), root: "/".into(), hides_inner: false });
    let store = open(backend.clone());
    append(&first(&store, "events", TopicConfig::new()), 0);

    for path in [Path::new("/copy"), real.path()] {
        store.backup(path).unwrap();

        let copy = builder(backend.clone()).open(path).unwrap();
        assert_eq!(offsets(&first(&copy, "events", TopicConfig::new())), [0]);
    }

    assert_eq!(mode(real.path()), 0o755);
    assert_eq!(fs::read_dir(real.path()).unwrap().count(), 0);
}

#[test]
fn a_backend_that_translates_paths_keeps_a_backup_private() {
    for hides_inner in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let copy = root.path().join("copy");
        fs::create_dir(&copy).unwrap();
        set_mode(root.path(), 0o755);
        set_mode(&copy, 0o755);

        let inner = Arc::new(StdBackend::new());
        let store = open(Arc::new(Rooted { inner, root: root.path().to_owned(), hides_inner }));
        append(&first(&store, "events", TopicConfig::new()), 0);
        set_mode(&root.path().join("data"), 0o750);

        store.backup("/copy").unwrap();

        assert_eq!(mode(&copy), 0o750, "{hides_inner}");
    }
}
