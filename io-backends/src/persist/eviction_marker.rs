//! The marker that lets a recovery continue an interrupted eviction.
//!
//! Between its eviction and its rewrite, a block of a failed sync exists only in the memory of the recovering process. If
//! that process stops, ext4 fails each read of the block. An empty file names the chunk meanwhile. The whole chunk was
//! readable when the file was created, so the unreadable blocks are those that were never durable.
//!
//! The file needs no sync, because such blocks read as zeros after a power loss.

use std::ops::Range;
use std::path::{Path, PathBuf};

use super::{CHUNK, rewrite};
use crate::{Backend, Entry, IoError, Op, OpenHow, RawFile, Verdict};

/// The name of the file and the position follow. Kafka would fail to parse a name that ends in `.log`.
const PREFIX: &str = "kseg-evicting.";
const SECTOR: u64 = 512;
const EIO: i32 = 5;

/// Marks the chunk of the file at `path` from `start` on, unless the disk has no inode left. Returns the marker's path.
pub(super) fn create(backend: &dyn Backend, path: &Path, start: u64) -> Result<PathBuf, IoError> {
    let name = path.file_name().unwrap_or_default().display();
    let marker = path.with_file_name(format!("{PREFIX}{name}.{start}"));

    match backend.open(&marker, OpenHow::Create) {
        Err(error) if error.verdict() != Verdict::NoSpace => Err(error),
        _ => Ok(marker),
    }
}

fn parse(entry: &Entry) -> Option<(u64, &str)> {
    let (name, start) = entry.name.to_str()?.strip_prefix(PREFIX)?.rsplit_once('.')?;
    Some((start.parse().ok()?, name))
}

/// Overwrites with zeros the blocks in `dir` that an interrupted [`persist_marked`](super::persist_marked) has left unreadable.
///
/// The files are then as a power loss would have left them. A missing `dir` is no error.
///
/// # Errors
/// Fails if `dir` cannot be listed, or a marked file cannot be written.
pub fn finish_evictions(backend: &dyn Backend, dir: &Path) -> Result<(), IoError> {
    let entries = match backend.names().list_names(dir) {
        Err(error) if error.verdict() == Verdict::Absent => return Ok(()),
        entries => entries?,
    };

    for entry in &entries {
        let Some((start, name)) = parse(entry) else { continue };
        match backend.open(&dir.join(name), OpenHow::Write) {
            Err(error) if error.verdict() == Verdict::Absent => {}
            file => zero_unreadable(&*file?, start)?,
        }
        backend.names().remove(&dir.join(&entry.name))?;
    }
    Ok(())
}

fn zero_unreadable(file: &dyn RawFile, start: u64) -> Result<(), IoError> {
    let block = u64::from(file.align().block.get()).max(SECTOR);
    let end = (start / CHUNK + 1).saturating_mul(CHUNK).min(file.len()?);

    // The write of a part of a page would have to read the rest.
    let mut unreadable: Vec<Range<u64>> = Vec::new();
    for at in (start / block * block..end).step_by(block as usize) {
        match (file.read_at(&mut [0], at), unreadable.last_mut()) {
            (Ok(_), _) => {}
            (Err(error), _) if error.io_error().raw_os_error() != Some(EIO) => return Err(error),
            (Err(_), Some(last)) if last.end == at => last.end += block,
            (Err(_), _) => unreadable.push(at..at + block),
        }
    }

    for range in unreadable {
        rewrite(file, range.start, &vec![0; (range.end.min(end) - range.start) as usize], block)?;
        file.submit(Op::Flush { metadata: true }).wait().result?;
    }
    Ok(())
}
