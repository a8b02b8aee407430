//! The temporary file with which a backend tries out a directory.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::{Backend, OpenHow, write_all};
use crate::error::{IoError, Verdict};
use crate::os::aligned_buf::aligned_bytes;
use crate::sync::{Ordering, real};

/// Creates a file with an unused name in `dir`, and returns its path and the result of `create`.
pub(crate) fn create_file<T>(
    dir: &Path,
    create: impl Fn(&Path) -> Result<T, IoError>,
) -> Result<(PathBuf, T), IoError> {
    /// Probes can run concurrently. Relaxed: it only hands out distinct numbers.
    static NEXT_ID: real::AtomicU64 = real::AtomicU64::new(0);

    loop {
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!(".kseg-probe-{}-{number}", std::process::id()));
        match create(&path) {
            // The file belongs to a process with the same ID: a dead one, or one in another namespace.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => return created.map(|file| (path, file)),
        }
    }
}

/// The default of [`Backend::check_dir`].
pub(super) fn check_by_writing(backend: &(impl Backend + ?Sized), dir: &Path) -> Result<(), IoError> {
    let names = backend.names();
    let existing = dir.ancestors().find(|dir| matches!(names.stat(dir), Ok(Some(_))));

    let created =
        create_file(existing.unwrap_or(Path::new(".")), |path| backend.open(path, OpenHow::CreateNew));
    let written = created.and_then(|(path, file)| {
        let block = aligned_bytes(file.align().block.get() as usize, |block| block.fill(1));
        let written = write_all(&*file, 0, block.into());
        // At worst, a small and clearly named file is left over.
        let _ = names.remove(&path);
        written
    });

    match written {
        Err(error) if error.verdict() == Verdict::Unsupported => Err(error),
        // The caller's own calls report a missing permission or a full disk.
        _ => Ok(()),
    }
}
