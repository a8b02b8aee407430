//! Renaming a folder whose data must be kept.
//!
//! overlayfs refuses to rename a folder of a lower layer with `EXDEV`, unless `redirect_dir` is on. The folder is then
//! copied, which a rename of each file would do too. The copy has a `-delete` name until it is durable, so a crash leaves
//! the original, a whole copy, or both.

use std::io::ErrorKind;
use std::path::Path;

use bytes::Bytes;
use kseg_format::TopicPartition;
use kseg_io_backends::{Backend, IoError, Kind, Namespace, Op, OpenHow, write_all};

use crate::kafka::topic_name::{DirKind, dir_name};
use crate::runtime::random::unique;

/// The number of bytes that are copied at once.
const CHUNK: u64 = 1 << 20;

/// Renames a file or folder that no log uses under its old name. A crash can leave a part of a folder there too.
///
/// # Errors
/// Those of a rename, or of a copy if the file system cannot rename the folder.
pub fn move_entry(backend: &dyn Backend, from: &Path, to: &Path) -> Result<(), IoError> {
    if try_rename(backend.names(), from, to)? {
        return Ok(());
    }

    copy_atomically(backend, from, to)?;
    backend.names().remove_dir_all(from)
}

/// Renames `from`, or returns `false` if it is a folder that the file system cannot rename.
pub(super) fn try_rename(names: &dyn Namespace, from: &Path, to: &Path) -> Result<bool, IoError> {
    match names.rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => match names.stat(from)? {
            Some(stat) if stat.kind == Kind::Dir => Ok(false),
            _ => Err(error),
        },
        renamed => renamed.map(|()| true),
    }
}

/// Durably creates `to` as a copy of the folder `from`.
pub(super) fn copy_atomically(backend: &dyn Backend, from: &Path, to: &Path) -> Result<(), IoError> {
    let names = backend.names();
    let temporary =
        to.with_file_name(dir_name(&TopicPartition::new("kseg-copy", 0), DirKind::Deleted, unique()));

    let copied = copy_folder(backend, from, &temporary).and_then(|()| names.rename(&temporary, to));
    if copied.is_err() {
        // Otherwise, the next open removes it.
        let _ = names.remove_dir_all(&temporary);
    }
    copied?;

    names.sync_dir(to.parent().unwrap_or(to))
}

fn copy_folder(backend: &dyn Backend, from: &Path, to: &Path) -> Result<(), IoError> {
    let names = backend.names();
    names.create_dir_all(to)?;

    for entry in names.list_names(from)? {
        let source = from.join(&entry.name);
        let target = to.join(&entry.name);
        match entry.kind {
            Kind::Dir => copy_folder(backend, &source, &target)?,
            Kind::File => copy_file(backend, &source, &target)?,
            Kind::Other => {
                let why = "not a file or a folder; move it away";
                return Err(IoError::new("copy", source, std::io::Error::new(ErrorKind::InvalidInput, why)));
            }
        }
    }
    names.sync_dir(to)
}

/// Copies a file with its modification time, which retention can depend on. Chunks of zeros stay sparse.
fn copy_file(backend: &dyn Backend, from: &Path, to: &Path) -> Result<(), IoError> {
    let source = backend.open(from, OpenHow::Read)?;
    let target = backend.open(to, OpenHow::CreateNew)?;
    let len = source.len()?;

    for at in (0..len).step_by(CHUNK as usize) {
        let mut chunk = vec![0; CHUNK.min(len - at) as usize];
        if source.read_at(&mut chunk, at)? < chunk.len() {
            return Err(IoError::new("read", from, ErrorKind::UnexpectedEof.into()));
        }
        if chunk.iter().any(|&byte| byte != 0) {
            write_all(&*target, at, Bytes::from(chunk).into())?;
        }
    }
    target.submit(Op::SetLen { len }).wait().result?;

    if let Some(stat) = backend.names().stat(from)? {
        backend.names().set_modified(to, stat.modified)?;
    }
    target.submit(Op::Flush { metadata: true }).wait().result.map(drop)
}
