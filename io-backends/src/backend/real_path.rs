//! Finds the real files of a backend that does not override [`Namespace::real_path`].

use std::fs;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use super::{Backend, Kind, Namespace, OpenHow};
use crate::error::IoError;
use crate::os::anchor::Scope;

/// Returns the path that a `stat` passes to a built-in engine, or else `path` if the backend shows the real file there.
pub(super) fn observe(names: &(impl Namespace + ?Sized), path: &Path) -> Result<Option<PathBuf>, IoError> {
    let (stat, scope) = Scope::Trace(None).run(|| names.stat(path));
    let Some(stat) = stat? else { return Ok(None) };

    match scope {
        Scope::Trace(Some(real)) => canonical(path, &real),
        _ if fs::metadata(path).and_then(|real| real.modified()).is_ok_and(|at| at == stat.modified) => {
            canonical(path, path)
        }
        _ => Ok(None),
    }
}

/// Resolves `real`, or returns `None` if it does not exist. An error names the caller's `path`.
pub(crate) fn canonical(path: &Path, real: &Path) -> Result<Option<PathBuf>, IoError> {
    match real.canonicalize() {
        Ok(real) => Ok(Some(real)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(IoError::new("stat", path, error)),
    }
}

/// Returns the real path of the folder `dir`. An engine with its own system calls and paths reveals it only by a descriptor.
pub(crate) fn locate(backend: &dyn Backend, dir: &Path) -> Result<Option<PathBuf>, IoError> {
    if let Some(real) = backend.names().real_path(dir)? {
        return Ok(Some(real));
    }

    // Closing another program's file could release this process's lock on it.
    let entries = backend.names().list_names(dir)?;
    let own = entries
        .iter()
        .find(|entry| entry.kind == Kind::File && entry.name.as_encoded_bytes().starts_with(b"kseg-"));
    let Some(own) = own else { return Ok(None) };

    let file = backend.open(&dir.join(&own.name), OpenHow::Read)?;
    let Some(descriptor) = file.as_fd() else { return Ok(None) };
    let link = PathBuf::from(format!("/proc/thread-self/fd/{}", descriptor.as_raw_fd()));
    let real = canonical(dir, &link)?.filter(|real| real.ends_with(&own.name));
    Ok(real.and_then(|real| Some(real.parent()?.to_owned())))
}
