//! Truncates a torn or corrupt tail, after saving the removed bytes to a `.cut` file.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::Offset;
use kseg_io_backends::{Backend, Gather, Namespace, Op, OpenHow, RawFile, write_all};

use crate::error::{Error, Result};
use crate::recovery::{Checked, Recovered, TailScan};
use crate::scan::ReadAt;
use crate::segment::Segment;

/// Why a segment was cut.
#[derive(Debug)]
#[non_exhaustive]
pub enum CutReason {
    /// The last bytes are the beginning of a batch.
    TornTail,
    /// All bytes from there on are zero: space that was set aside and never written.
    ZeroTail,
    /// A batch is not what a batch must be; the error says what was expected and found.
    Corrupt(Error),
    /// The offsets of a batch go back, or lie outside the segment.
    OffsetsGoBack {
        /// Last offset of the batch before it, or the base offset.
        after: Offset,
        /// The first or last offset of the batch, the one that is too low.
        found: Offset,
    },
    /// The last offset of a batch is farther from the base offset than any batch of the segment can be.
    TooFar {
        /// The segment's base offset.
        base: Offset,
        /// Last offset of the batch.
        found: Offset,
    },
}

impl fmt::Display for CutReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CutReason::TornTail => f.write_str("the last batch is incomplete"),
            CutReason::ZeroTail => f.write_str("only zeros follow"),
            CutReason::Corrupt(e) => write!(f, "{e}"),
            CutReason::OffsetsGoBack { after, found } => {
                write!(f, "offsets go back: expected offsets above {after}, found {found}")
            }
            CutReason::TooFar { base, found } => {
                write!(f, "expected a last offset of at most {} above {base}, found {found}", i32::MAX)
            }
        }
    }
}

/// A cut: what was dropped from a `.log` file, and where it went.
#[derive(Debug)]
pub struct Cut {
    /// The file that was cut.
    pub path: PathBuf,
    /// Its new length: the position of the first byte that went.
    pub position: u64,
    /// How many bytes went.
    pub len: u64,
    /// The first offset that the segment no longer has.
    pub offset: Offset,
    /// Why.
    pub reason: CutReason,
    /// The file that holds them now; `None` where they were all zero.
    pub kept: Option<PathBuf>,
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, position, len) = (self.path.display(), self.position, self.len);
        write!(
            f,
            "{path}: cut {len} bytes at position {position} (offset {}): {}",
            self.offset, self.reason
        )?;
        match &self.kept {
            Some(kept) => write!(f, "; kept in {}", kept.display()),
            None => Ok(()),
        }
    }
}

impl Segment {
    /// Cuts off what [`check`](Self::check) found wanting; the bytes are kept in a file beside it, `<name>.cut`, before
    /// they go.
    ///
    /// # Errors
    /// [`Error::Io`]: nothing is cut then.
    pub fn cut(&self, checked: Checked) -> Result<Recovered> {
        let Checked { valid_bytes, next_offset, damage } = checked;
        let cut = match damage {
            Some(reason) => Some(self.cut_at(valid_bytes, next_offset, reason)?),
            None => None,
        };
        Ok(Recovered { valid_bytes, next_offset, cut })
    }

    /// After a clean stop: walks the framing of the batches behind the last index entry, and cuts what is no whole
    /// batch. Checksums are not looked at, and batches are not cut for them.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn recover_tail(&self) -> Result<Recovered> {
        let TailScan { next_offset, valid_bytes, fault, .. } = self.walk_tail()?;
        let size = self.size();
        let cut = if valid_bytes < size {
            let reason = fault.map_or(CutReason::TornTail, CutReason::Corrupt);
            Some(self.cut_at(valid_bytes, next_offset, reason)?)
        } else {
            None
        };
        Ok(Recovered { valid_bytes, next_offset, cut })
    }

    /// Keeps the bytes from `position` on aside, then cuts them off.
    fn cut_at(&self, position: u64, offset: Offset, reason: CutReason) -> Result<Cut> {
        let (path, len) = (self.path(), self.size() - position);
        let file = self.log.open()?;
        let kept = keep_aside(&*self.backend, &*file, &path, position, self.size())?;
        let reason = if kept.is_none() { CutReason::ZeroTail } else { reason };
        self.forget_next_offset();
        self.log.truncate(position)?;
        Ok(Cut { path, position, len, offset, reason, kept })
    }

    /// Takes a whole segment out of its log: its batches are kept as `<name>.cut` (or `<name>.cut.1` and so on), which is the
    /// `.log` file itself, its indexes are removed. Returns the file, or `None` where there were no batches or all bytes were
    /// zero. The names are durable after a sync of the directory.
    ///
    /// # Errors
    /// [`Error::Io`]: the batches are under the one name or the other.
    pub fn set_aside(&self) -> Result<Option<PathBuf>> {
        let path = self.path();
        let kept = if self.has_bytes()? { Some(free_name(self.backend.names(), &path)?) } else { None };
        if let Some(kept) = &kept {
            self.backend.names().rename(&path, kept)?;
        }
        self.remove()?;
        Ok(kept)
    }

    /// Whether a byte is not zero.
    fn has_bytes(&self) -> Result<bool> {
        let mut found = false;
        each_chunk(&*self.log.open()?, 0..self.size(), |_, bytes| {
            found = !is_zero(bytes);
            Ok(!found)
        })?;
        Ok(found)
    }
}

/// Bytes that are looked at, or copied, at once.
const CHUNK: u64 = 256 * 1024;

/// Copies `[from, to)` of a file into a new one beside it, `<name>.cut` (or `<name>.cut.1` and so on where that
/// exists), and makes the copy durable. Returns its path, or `None`, with nothing made, where all bytes are zero. Long stretches
/// of zeros take no space: what was cut may be space that was set aside and never written.
///
/// Kafka ignores files of such names.
///
/// # Errors
/// [`Error::Io`]; a copy that is not complete is removed.
fn keep_aside<F: ReadAt + ?Sized>(
    backend: &dyn Backend,
    file: &F,
    path: &Path,
    from: u64,
    to: u64,
) -> Result<Option<PathBuf>> {
    let names = backend.names();
    let mut kept: Option<(PathBuf, Arc<dyn RawFile>)> = None;
    let mut copy = || -> Result<()> {
        let read = each_chunk(file, from..to, |at, bytes| {
            if is_zero(bytes) {
                return Ok(true);
            }
            if kept.is_none() {
                let name = free_name(names, path)?;
                let out = backend.open(&name, OpenHow::CreateNew)?;
                kept = Some((name, out));
            }
            if let Some((_, out)) = &kept {
                write_all(&**out, at - from, Gather::from(Bytes::copy_from_slice(bytes)))?;
            }
            Ok(true)
        })?;
        if let Some((_, out)) = &kept {
            out.submit(Op::SetLen { len: read - from }).wait().result?;
            out.submit(Op::Flush { metadata: true }).wait().result?;
        }
        Ok(())
    };
    let copied = copy();
    let Some((name, _)) = kept else { return copied.map(|()| None) };
    if let Err(e) = copied {
        // What is left of it says nothing, and the error that is told is the one that matters.
        let _ = names.remove(&name);
        return Err(e);
    }
    if let Some(dir) = name.parent() {
        names.sync_dir(dir)?;
    }
    Ok(Some(name))
}

/// Gives `each` the bytes of `range`, with their position, a chunk after the other, for as long as it returns `true`. Returns where
/// that ended: before the end of the range also where the file does.
fn each_chunk<F: ReadAt + ?Sized>(
    file: &F,
    range: Range<u64>,
    mut each: impl FnMut(u64, &[u8]) -> Result<bool>,
) -> Result<u64> {
    let mut chunk = vec![0; range.end.saturating_sub(range.start).min(CHUNK) as usize];
    let mut at = range.start;
    while at < range.end {
        let want = (range.end - at).min(CHUNK) as usize;
        let got = file.read_at(&mut chunk[..want], at)?;
        if got == 0 || !each(at, &chunk[..got])? {
            break;
        }
        at += got as u64;
    }
    Ok(at)
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|&b| b == 0)
}

/// The first of the names for what is cut off `path` that nothing has.
fn free_name(names: &dyn Namespace, path: &Path) -> Result<PathBuf> {
    let mut number = 0;
    loop {
        let mut name = path.as_os_str().to_os_string();
        name.push(if number == 0 { ".cut".to_string() } else { format!(".cut.{number}") });
        let name = PathBuf::from(name);
        if names.stat(&name)?.is_none() {
            return Ok(name);
        }
        number += 1;
    }
}
