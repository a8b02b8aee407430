//! A backend whose calls pass through a [`Wrapper`].

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use super::file::WrappedFile;
use super::request::{Call, Outcome, Request};
use super::{Wrapper, intercept, intercept_start};
use crate::backend::{Backend, Entry, Kind, Namespace, OpenHow, RawFile, Stat, sync_now};
use crate::error::IoError;
use crate::os::lock::Held;
use crate::ticket::Ticket;

/// A backend that passes every call, including those of its [`Namespace`] and its files, through a [`Wrapper`].
#[derive(Debug)]
pub struct Wrapped<W> {
    inner: Arc<dyn Backend>,
    wrapper: Arc<W>,
}

impl<W: Wrapper> Wrapped<W> {
    /// Puts `wrapper` in front of `inner`.
    pub fn new(inner: Arc<dyn Backend>, wrapper: W) -> Self {
        Wrapped { inner, wrapper: Arc::new(wrapper) }
    }

    /// Returns the wrapper, which all files of this backend share.
    pub fn wrapper(&self) -> &W {
        &self.wrapper
    }

    fn run<T: Outcome>(
        &self,
        request: Request<'_>,
        call: impl Fn(&dyn Namespace) -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        intercept(self.wrapper(), request, || call(self.inner.names()))
    }

    /// Asks for a hint. If the wrapper refuses the call, the answer is unknown.
    fn hint<T: Outcome + Default>(&self, path: &Path, ask: impl Fn(&dyn Namespace) -> T) -> T {
        self.run(Request::on_path(Call::Hint, path), |names| Ok(ask(names))).unwrap_or_default()
    }
}

#[deny(clippy::missing_trait_methods)]
impl<W: Wrapper> Backend for Wrapped<W> {
    fn name(&self) -> &str {
        W::NAME.unwrap_or_else(|| self.inner.name())
    }

    fn is_built_in(&self) -> bool {
        false
    }

    fn names(&self) -> &dyn Namespace {
        self
    }

    fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
        let request = Request { is_read_only: how == OpenHow::Read, ..Request::on_path(Call::Open, path) };
        let file = intercept(self.wrapper(), request, || self.wrapper.open(&*self.inner, path, how))?;

        Ok(if W::WRAPS_FILES {
            Arc::new(WrappedFile::sharing(file, Arc::clone(&self.wrapper)))
        } else {
            file
        })
    }

    fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
        intercept(self.wrapper(), Request::on_path(Call::CheckDir, dir), || self.inner.check_dir(dir))
    }
}

#[deny(clippy::missing_trait_methods)]
impl<W: Wrapper> Namespace for Wrapped<W> {
    fn create_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.run(Request::on_path(Call::CreateDir, dir), |names| names.create_dir_all(dir))
    }

    fn list(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.run(Request::on_path(Call::List, dir), |names| names.list(dir))
    }

    fn list_names(&self, dir: &Path) -> Result<Vec<Entry>, IoError> {
        self.run(Request::on_path(Call::List, dir), |names| names.list_names(dir))
    }

    fn stat(&self, path: &Path) -> Result<Option<Stat>, IoError> {
        self.run(Request::on_path(Call::Stat, path), |names| names.stat(path))
    }

    fn real_path(&self, path: &Path) -> Result<Option<PathBuf>, IoError> {
        self.run(Request::on_path(Call::Stat, path), |names| names.real_path(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IoError> {
        let request = Request { new_path: Some(to), ..Request::on_path(Call::Rename, from) };
        self.run(request, |names| self.wrapper.rename(names, from, to))
    }

    fn remove(&self, path: &Path) -> Result<bool, IoError> {
        self.run(Request::on_path(Call::Remove, path), |names| self.wrapper.remove(names, path))
    }

    fn remove_dir_all(&self, dir: &Path) -> Result<(), IoError> {
        self.run(Request::on_path(Call::RemoveDir, dir), |names| self.wrapper.remove_dir_all(names, dir))
    }

    fn sync_dir(&self, dir: &Path) -> Result<(), IoError> {
        self.run(Request::on_path(Call::SyncDir, dir), |names| names.sync_dir(dir))
    }

    fn sync_file(&self, path: &Path) -> Result<(), IoError> {
        self.run(Request::on_path(Call::SyncFile, path), |names| names.sync_file(path))
    }

    fn start_sync(&self, path: &Path, kind: Kind) -> Ticket {
        if W::IS_REPEATABLE {
            return sync_now(self, path, kind);
        }

        let call = if kind == Kind::Dir { Call::SyncDir } else { Call::SyncFile };
        let start = || self.inner.names().start_sync(path, kind);
        intercept_start(self.wrapper(), Request::on_path(call, path), start)
    }

    fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, IoError> {
        self.run(Request::on_path(Call::ReadFile, path), |names| self.wrapper.read(names, path, limit))
    }

    fn write(&self, path: &Path, contents: &[u8], sync: bool) -> Result<(), IoError> {
        let written = contents.len() as u64;
        let request = Request { written, syncs: sync.into(), ..Request::on_path(Call::WriteFile, path) };
        self.run(request, |names| self.wrapper.write(names, path, contents, sync))
    }

    fn replace(&self, path: &Path, contents: &[u8]) -> Result<(), IoError> {
        let request = Request { written: contents.len() as u64, ..Request::on_path(Call::Replace, path) };
        self.run(request, |names| self.wrapper.replace(names, path, contents))
    }

    fn lock(&self, path: &Path) -> Result<Box<dyn Held>, IoError> {
        self.run(Request::on_path(Call::Lock, path), |names| self.wrapper.lock(names, path))
    }

    fn lock_dir(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.run(Request::on_path(Call::Lock, dir), |names| names.lock_dir(dir))
    }

    fn lock_subdir(&self, dir: &Path, parent_lock: &str) -> Result<Box<dyn Held>, IoError> {
        self.run(Request::on_path(Call::Lock, dir), |names| names.lock_subdir(dir, parent_lock))
    }

    fn claim(&self, dir: &Path) -> Result<Box<dyn Held>, IoError> {
        self.run(Request::on_path(Call::Claim, dir), |names| names.claim(dir))
    }

    fn set_modified(&self, path: &Path, to: SystemTime) -> Result<(), IoError> {
        self.run(Request::on_path(Call::SetModified, path), |names| names.set_modified(path, to))
    }

    fn is_locked(&self, path: &Path) -> bool {
        self.hint(path, |names| names.is_locked(path))
    }

    fn available_space(&self, path: &Path) -> Option<u64> {
        self.hint(path, |names| self.wrapper.available_space(names, path))
    }

    fn copies_on_change(&self, path: &Path) -> bool {
        self.hint(path, |names| self.wrapper.copies_on_change(names, path))
    }
}
