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

/// How often this process has asked about a directory.
static NEXT_PROBE_ID: real::AtomicU64 = real::AtomicU64::new(0);

/// Asks whether files in `dir` can be written past the page cache, or out of it, by means of one that is removed again.
/// Where `dir` is not there yet, its nearest parent that is stands for it. A full disk says nothing against it: each file is
/// asked once more when it is opened.
///
/// # Errors
/// They cannot, or no file can be made there.
pub(super) fn check(dir: &Path, direct: bool, without_cache: bool) -> Result<(), IoError> {
    let there = dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    let modes = FileModes { direct, dont_cache: without_cache, ..FileModes::default() };
    let probed = loop {
        // A name of its own: others may ask at the same moment.
        let number = NEXT_PROBE_ID.fetch_add(1, Ordering::Relaxed);
        let path = there.join(format!(".kseg-probe-{}-{number}", std::process::id()));
        match StdFile::open(&path, OpenHow::CreateNew, modes) {
            // A process of this number, elsewhere or one that was killed, has it.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => break Err(error),
            Ok(file) => {
                let probed = try_out(&file);
                // What is left behind is a file of a page, whose name says what it was.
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

/// One write, in the unit that the file asks for, and a look at what came of it.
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
    let why = "what was written was not read back";
    Err(IoError::because("probe", file.path(), io::ErrorKind::InvalidData, why))
}
