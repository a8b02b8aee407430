//! Checks that a directory supports a cache mode by writing a temporary file.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::backend::{OpenHow, RawFile, write_all};
use crate::engine::std_file::{FileModes, StdFile};
use crate::error::{IoError, Verdict};
use crate::os::aligned_buf::Pool;
use crate::sync::{Ordering, real};

/// A counter that makes probe file names unique within the process.
static NEXT_PROBE_ID: real::AtomicU64 = real::AtomicU64::new(0);

/// Checks that `dir`, or its nearest existing ancestor, supports the cache mode. A full disk passes, because
/// each file is checked again when it is opened.
///
/// # Errors
/// Fails if the mode is unsupported or the temporary file cannot be created.
pub(super) fn check(dir: &Path, direct: bool, without_cache: bool) -> Result<(), IoError> {
    let there = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    let modes = FileModes { direct, dont_cache: without_cache, ..FileModes::default() };
    let probed = loop {
        // Use a unique name, because probes can run concurrently.
        let number = NEXT_PROBE_ID.fetch_add(1, Ordering::Relaxed);
        let path = there.join(format!(".kseg-probe-{}-{number}", std::process::id()));
        match StdFile::open(&path, OpenHow::CreateNew, modes) {
            // The file belongs to a process with the same ID: a dead one, or one in another namespace.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => break Err(error),
            Ok(file) => {
                let probed = try_out(&file);
                // At worst, a small and clearly named file is left over.
                let _ = std::fs::remove_file(&path);
                break probed;
            }
        }
    };
    match probed {
        Err(error) if error.verdict() == Verdict::NoSpace => Ok(()),
        probed => probed,
    }
}

/// Writes one block and reads it back.
fn try_out(file: &StdFile) -> Result<(), IoError> {
    let size = file.align().block.get().max(512) as usize;
    let mut written = Arc::new(Pool::default()).take(size);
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
