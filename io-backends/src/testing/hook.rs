//! The base of the test wrappers: a backend that invokes a [`Hook`] before and after each call.
//!
//! Calls are classified by [`Call`] and by file extension. Loads, stores and flushes of a mapped region
//! bypass the hook.

use std::fmt;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use crate::align::Align;
use crate::backend::{
    Backend, Entry, FileCaps, Kind, Namespace, OpenHow, RawFile, Stat, sync_now, write_all,
};
use crate::engine::std_namespace::dir_and_temp_path;
use crate::error::{IoError, Verdict};
use crate::op::{Done, Gather, Op};
use crate::os::lock::Held;
use crate::os::mmap::{MapAccess, MappedRegion};
use crate::sync::sleep;
use crate::ticket::Ticket;

/// A kind of backend call, which the test wrappers use to count, observe or disrupt calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Call {
    /// A write to an open file: [`Op::Write`].
    Write,
    /// A sync of an open file: [`Op::Flush`].
    Flush,
    /// A change of a file's length: [`Op::SetLen`].
    SetLen,
    /// A preallocation of disk space: [`Op::Reserve`].
    Reserve,
    /// A page cache hint: [`Op::Advise`].
    Advise,
    /// A call to [`RawFile::read_at`].
    Read,
    /// A call to [`RawFile::len`].
    Len,
    /// A call to [`RawFile::map`].
    Map,
    /// A call to [`RawFile::map_bytes`].
    MapBytes,
    /// A call to [`Backend::open`].
    Open,
    /// A call to [`Namespace::create_dir_all`].
    CreateDir,
    /// A call to [`Namespace::list`].
    List,
    /// A call to [`Namespace::stat`].
    Stat,
    /// A call to [`Namespace::rename`]. It is matched and counted by the source path.
    Rename,
    /// A call to [`Namespace::remove`].
    Remove,
    /// A call to [`Namespace::remove_dir_all`].
    RemoveDir,
    /// A call to [`Namespace::sync_dir`].
    SyncDir,
    /// A call to [`Namespace::sync_file`].
    SyncFile,
    /// A call to [`Namespace::read`].
    ReadFile,
    /// A call to [`Namespace::write`].
    WriteFile,
    /// A call to [`Namespace::replace`].
    Replace,
    /// A call to [`Namespace::lock`] or [`Namespace::lock_subdir`].
    Lock,
    /// A call to [`Namespace::set_modified`].
    SetModified,
}

/// Returns the part of the file name after the last dot, or an empty string if there is no dot.
pub(crate) fn role(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    name.rsplit_once('.').map_or("", |(_, role)| role)
}

/// An interceptor that observes or alters backend calls.
pub(crate) trait Hook: fmt::Debug + Send + Sync + 'static {
    /// Chooses the action for a call that will transfer `size` bytes, or 0 if it transfers no data.
    fn before(&self, call: Call, path: &Path, size: u64) -> Plan;

    /// Receives the outcome of a call: the bytes transferred, or `None` if it failed.
    fn after(&self, call: Call, path: &Path, bytes: Option<u64>);

    /// Returns whether to report that a change copies any file.
    fn copies_on_change(&self) -> bool {
        false
    }

    /// Returns the free space to report in place of the real one.
    fn available_space(&self) -> Option<u64> {
        None
    }
}

/// The action to take on an intercepted call.
#[derive(Debug)]
pub(crate) enum Plan {
    /// Run the call normally.
    Go,
    /// Transfer at most this many bytes and succeed.
    Short(u64),
    /// Transfer the first `first` bytes, then fail.
    Fail { first: u64, error: io::Error },
    /// Run the call after a delay.
    Late(Duration),
    /// Skip the call and report success. Calls that return data still run.
    Lose,
}

/// A backend whose calls pass through a hook.
#[derive(Debug)]
pub(crate) struct Hooked<H> {
    inner: Arc<dyn Backend>,
    names: HookedNames<H>,
}

#[derive(Debug)]
struct HookedNames<H> {
    inner: Arc<dyn Backend>,
    hook: Arc<H>,
}

#[derive(Debug)]
struct HookedFile<H> {
    inner: Arc<dyn RawFile>,
    hook: Arc<H>,
    path: PathBuf,
}

impl<H: Hook> Hooked<H> {
    pub(crate) fn new(inner: Arc<dyn Backend>, hook: H) -> Self {
        let names = HookedNames { inner: Arc::clone(&inner), hook: Arc::new(hook) };
        Self { inner, names }
    }

    pub(crate) fn hook(&self) -> &H {
        &self.names.hook
    }
}

/// Runs a call that transfers no data.
fn simple<H: Hook, T>(
    hook: &H,
    call: Call,
    path: &Path,
    make: impl FnOnce() -> Result<T, IoError>,
) -> Result<T, IoError> {
    sized(hook, call, path, 0, |_| 0, |_| make())
}

/// Runs a call that returns no value and can therefore be skipped by [`Plan::Lose`].
fn losable<H: Hook>(
    hook: &H,
    call: Call,
    path: &Path,
    size: u64,
    make: impl FnOnce(u64) -> Result<(), IoError>,
) -> Result<(), IoError> {
    let result = match hook.before(call, path, size) {
        Plan::Lose => Ok(()),
        plan => execute(plan, call, path, size, make),
    };
    hook.after(call, path, result.as_ref().ok().map(|()| size));
    result
}

fn execute<T>(
    plan: Plan,
    call: Call,
    path: &Path,
    size: u64,
    make: impl FnOnce(u64) -> Result<T, IoError>,
) -> Result<T, IoError> {
    match plan {
        Plan::Go | Plan::Lose => make(size),
        Plan::Late(delay) => {
            sleep(delay);
            make(size)
        }
        Plan::Short(first) => make(first.min(size)),
        Plan::Fail { first: 0, error } => Err(failed(call, path, error)),
        Plan::Fail { first, error } => make(first.min(size)).and(Err(failed(call, path, error))),
    }
}

/// Runs a call that transfers up to `size` bytes. `make` receives the limit, and `moved` extracts the actual
/// count.
fn sized<H: Hook, T>(
    hook: &H,
    call: Call,
    path: &Path,
    size: u64,
    moved: impl FnOnce(&T) -> u64,
    make: impl FnOnce(u64) -> Result<T, IoError>,
) -> Result<T, IoError> {
    let result = execute(hook.before(call, path, size), call, path, size, make);
    hook.after(call, path, result.as_ref().ok().map(moved));
    result
}

impl Call {
    /// Returns the kind of call that submits `op`.
    pub(crate) fn of(op: &Op) -> Call {
        match op {
            Op::Write { .. } => Call::Write,
            Op::Flush { .. } => Call::Flush,
            Op::SetLen { .. } => Call::SetLen,
            Op::Reserve { .. } => Call::Reserve,
            Op::Advise { .. } => Call::Advise,
        }
    }

    /// Returns the operation name used in errors.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Call::Write | Call::WriteFile => "write",
            Call::Read | Call::ReadFile => "read",
            Call::Flush | Call::SyncFile => "sync",
            Call::SyncDir => "sync directory",
            Call::SetLen => "set length",
            Call::Reserve => "reserve",
            Call::Advise => "advise",
            Call::Len => "length",
            Call::Map | Call::MapBytes => "map",
            Call::Open => "open",
            Call::CreateDir => "make directory",
            Call::List => "list",
            Call::Stat => "stat",
            Call::Rename => "rename",
            Call::Remove => "remove",
            Call::RemoveDir => "remove directory",
            Call::Replace => "replace",
            Call::Lock => "lock",
            Call::SetModified => "set time",
        }
    }
}

fn failed(call: Call, path: &Path, error: io::Error) -> IoError {
    let error = IoError::new(call.name(), path, error);
    match call {
        // These open the path first. Only that step can run out of descriptors.
        Call::SyncFile | Call::SyncDir if error.is_descriptor_limit() => error,
        Call::Flush | Call::SyncFile | Call::SyncDir => error.with_verdict(Verdict::Damaged),
        _ => error,
    }
}

impl<H: Hook> Backend for Hooked<H> {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn names(&self) -> &dyn Namespace {
        &self.names
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let hook = &self.names.hook;
        let inner = simple(&**hook, Call::Open, path, || self.inner.open(path, how))?;
        Ok(Arc::new(HookedFile { inner, hook: Arc::clone(hook), path: path.to_path_buf() }))
    }

    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.inner.check_dir(dir)
    }

    fn drive(&self, max_wait: Duration) -> Result<usize, IoError> {
        self.inner.drive(max_wait)
    }
}

impl<H: Hook> HookedNames<H> {
    fn names(&self) -> &dyn Namespace {
        self.inner.names()
    }

    fn simple<T>(
        &self,
        call: Call,
        path: &Path,
        make: impl FnOnce(&dyn Namespace) -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        simple(&*self.hook, call, path, || make(self.names()))
    }

    fn losable(
        &self,
        call: Call,
        path: &Path,
        make: impl FnOnce(&dyn Namespace) -> Result<(), IoError>,
    ) -> Result<(), IoError> {
        losable(&*self.hook, call, path, 0, |_| make(self.names()))
    }
}

#[deny(clippy::missing_trait_methods)]
impl<H: Hook> Namespace for HookedNames<H> {
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.losable(Call::CreateDir, dir, |names| names.create_dir_all(dir))
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.simple(Call::List, dir, |names| names.list_names(dir))
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.simple(Call::List, dir, |names| names.list(dir))
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        self.simple(Call::Stat, path, |names| names.stat(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        self.losable(Call::Rename, from, |names| names.rename(from, to))
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        self.simple(Call::Remove, path, |names| names.remove(path))
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.losable(Call::RemoveDir, dir, |names| names.remove_dir_all(dir))
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.losable(Call::SyncDir, dir, |names| names.sync_dir(dir))
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        sync_now(self, path, kind)
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        self.losable(Call::SyncFile, path, |names| names.sync_file(path))
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        let moved = |bytes: &Option<Vec<u8>>| bytes.as_ref().map_or(0, Vec::len) as u64;
        sized(&*self.hook, Call::ReadFile, path, 0, moved, |_| self.names().read(path, limit))
    }

    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        let size = contents.len() as u64;
        losable(&*self.hook, Call::WriteFile, path, size, |count| {
            if count == size {
                return self.names().write(path, contents, sync);
            }
            // An interrupted overwrite leaves the old bytes after the new ones.
            let old = self.names().read(path, u64::MAX)?.unwrap_or_default();
            let rest = old.get(count as usize..old.len().min(contents.len())).unwrap_or_default();
            self.names().write(path, &[&contents[..count as usize], rest].concat(), sync)
        })
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        let size = contents.len() as u64;
        losable(&*self.hook, Call::Replace, path, size, |count| {
            if count == size {
                return self.names().replace(path, contents);
            }
            // An interrupted replace leaves the old file and a partial temporary file.
            let (_, temporary) = dir_and_temp_path(path)?;
            self.names().write(&temporary, &contents[..count as usize], false)
        })
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        self.simple(Call::Lock, path, |names| names.lock(path))
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        self.simple(Call::Lock, dir, |names| names.lock_subdir(dir, parent_lock))
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.names().is_locked(path)
    }

    fn copies_on_change(&self, path: &Path) -> bool {
        self.hook.copies_on_change() || self.names().copies_on_change(path)
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        // Claims are local to the process, so they are not intercepted.
        self.names().claim(dir)
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        self.losable(Call::SetModified, path, |names| names.set_modified(path, to))
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        self.hook.available_space().or_else(|| self.names().available_space(path))
    }
}

impl<H: Hook> HookedFile<H> {
    /// Writes only the first `first` bytes of `op`.
    fn write_first(&self, op: &Op, first: u64) -> Result<u64, IoError> {
        let Op::Write { at, data, .. } = op else { return Ok(0) };
        let mut parts = Vec::new();
        let mut left = first;
        for part in data.parts() {
            let count = left.min(part.len() as u64);
            parts.push(part.slice(..count as usize));
            left -= count;
        }
        write_all(&*self.inner, *at, Gather::from(parts)).map(|_| first)
    }

    /// Submits `op` and notifies the hook. An operation that is still pending is reported as 0 bytes.
    fn forward(&self, call: Call, op: Op) -> Ticket {
        let mut ticket = self.inner.submit(op);
        match ticket.try_take() {
            Some(done) => {
                let bytes = if call == Call::Write { done.result.as_ref().ok().copied() } else { Some(0) };
                self.hook.after(call, &self.path, done.result.as_ref().ok().and(bytes));
                Ticket::ready(done)
            }
            None => {
                self.hook.after(call, &self.path, Some(0));
                ticket
            }
        }
    }
}

impl<H: Hook> RawFile for HookedFile<H> {
    fn path(&self) -> PathBuf {
        self.inner.path()
    }

    fn align(&self) -> Align {
        self.inner.align()
    }

    fn caps(&self) -> FileCaps {
        self.inner.caps()
    }

    fn submit(&self, op: Op) -> Ticket {
        let call = Call::of(&op);
        let size = if let Op::Write { data, .. } = &op { data.len() } else { 0 };
        let result = match self.hook.before(call, &self.path, size) {
            Plan::Go => return self.forward(call, op),
            Plan::Late(delay) => {
                sleep(delay);
                return self.forward(call, op);
            }
            Plan::Short(first) if first >= size => return self.forward(call, op),
            Plan::Short(first) => self.write_first(&op, first),
            Plan::Lose => match &op {
                Op::SetLen { len } => Ok(*len),
                Op::Reserve { .. } => self.inner.len(),
                _ => Ok(size),
            },
            Plan::Fail { first, error } => {
                if call == Call::Flush {
                    self.inner.sync_failed();
                }
                self.write_first(&op, first.min(size)).and(Err(failed(call, &self.path, error)))
            }
        };
        self.hook.after(call, &self.path, result.as_ref().ok().copied());
        Ticket::ready(match op {
            Op::Write { data, .. } => Done::written(result, data),
            _ => Done::new(result),
        })
    }

    // The hook sees the calls in the order in which they were started, so that a test can be repeated.
    fn start(self: Arc<Self>, op: Op) -> Ticket {
        self.submit(op)
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let size = into.len() as u64;
        sized(
            &*self.hook,
            Call::Read,
            &self.path,
            size,
            |count| *count as u64,
            |count| self.inner.read_at(&mut into[..count as usize], at),
        )
    }

    fn len(&self) -> Result<u64, IoError> {
        simple(&*self.hook, Call::Len, &self.path, || self.inner.len())
    }

    fn map(&self, len: usize, access: MapAccess) -> Result<MappedRegion, IoError> {
        simple(&*self.hook, Call::Map, &self.path, || self.inner.map(len, access))
    }

    #[allow(deprecated, reason = "forwards the call")]
    fn map_bytes(&self, range: Range<u64>) -> Result<Bytes, IoError> {
        simple(&*self.hook, Call::MapBytes, &self.path, || self.inner.map_bytes(range))
    }

    fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.inner.as_fd()
    }

    fn may_be_cached(&self, range: Range<u64>) -> bool {
        self.inner.may_be_cached(range)
    }

    fn sync_failed(&self) {
        self.inner.sync_failed();
    }
}

/// Implements `Backend` for a wrapper by delegating to a field.
macro_rules! backend_by_field {
    ($wrapper:ty, $field:ident) => {
        impl Backend for $wrapper {
            fn name(&self) -> &str {
                self.$field.name()
            }

            fn names(&self) -> &dyn Namespace {
                self.$field.names()
            }

            fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
                self.$field.open(path, how)
            }

            fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
                self.$field.check_dir(dir)
            }

            fn drive(&self, max_wait: Duration) -> Result<usize, IoError> {
                self.$field.drive(max_wait)
            }
        }
    };
}
pub(crate) use backend_by_field;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_of_a_file_is_its_last_extension() {
        for (path, expected) in [
            ("d-0/00000000000000000000.log", "log"),
            ("00000000000000000000.timeindex", "timeindex"),
            ("d.d/00000000000000000000.log.deleted", "deleted"),
            ("d/.lock", "lock"),
            ("d.d/recovery-point-offset-checkpoint", ""),
            ("", ""),
        ] {
            assert_eq!(role(Path::new(path)), expected);
        }
    }
}
