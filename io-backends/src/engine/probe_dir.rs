//! Checks that a directory supports a cache mode by writing a temporary file.

use std::io;
use std::path::Path;

use bytes::Bytes;

use crate::backend::{OpenHow, RawFile, probe, write_all};
use crate::engine::std_file::{FileModes, StdFile};
use crate::error::{IoError, Verdict};
use crate::os::aligned_buf::shared_buffer;
use crate::os::probe::Unavailable;

/// Checks that `dir`, or its nearest existing ancestor, supports the cache mode. A full disk passes, because
/// each file is checked again when it is opened.
///
/// # Errors
/// Fails if the mode is unsupported or the temporary file cannot be created.
pub(crate) fn check(dir: &Path, modes: &FileModes) -> Result<(), IoError> {
    let FileModes { direct, dont_cache, mapped, .. } = *modes;
    if !direct && !dont_cache && !mapped {
        return Ok(());
    }

    let there = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    let modes = FileModes { direct, dont_cache, mapped, ..FileModes::default() };
    let created = probe::create_file(there, |path| StdFile::open(path, OpenHow::CreateNew, modes));
    let probed = created.and_then(|(path, file)| {
        // At worst, an empty and clearly named file is left over.
        let _ = std::fs::remove_file(&path);
        try_out(&file)
    });
    match probed {
        Err(error) if error.verdict() == Verdict::NoSpace => Ok(()),
        probed => probed,
    }
}

/// Implements [`Backend::check_dir`](crate::Backend::check_dir).
pub(super) fn refuse_unsupported(dir: &Path, modes: &FileModes) -> Result<(), IoError> {
    let Err(error) = check(dir, modes) else { return Ok(()) };
    match error.io_error().get_ref().and_then(|source| source.downcast_ref::<Unavailable>()) {
        Some(unavailable) => Err(IoError::new("open", dir, unavailable.clone().into())),
        // The caller's own calls report a missing permission, for example.
        None => Ok(()),
    }
}

/// Writes one block and reads it back.
fn try_out(file: &StdFile) -> Result<(), IoError> {
    let size = file.align().block.get().max(512) as usize;
    let mut written = shared_buffer(size);
    written.fill(0x5a);
    let data = Bytes::from_owner(written);
    write_all(file, 0, data.clone().into())?;
    let mut read = vec![0; size];
    let count = file.read_at(&mut read, 0)?;
    if count == size && read == data {
        return Ok(());
    }
    let why = "the data read back differs from the data written";
    Err(IoError::because("probe", file.path(), io::ErrorKind::InvalidData, why))
}
