//! Truncates a torn or corrupt tail, after saving the removed bytes to a `.cut` file.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::Offset;
use kseg_io_backends::{Backend, Gather, IoError, Namespace, Op, OpenHow, RawFile, Verdict, write_all};

use crate::error::{Error, Result};
use crate::recovery::{Checked, Recovered, TailScan};
use crate::scan::ReadAt;
use crate::segment::Segment;
use crate::sync::Ordering;

/// The reason why recovery truncated a segment.
#[derive(Debug)]
#[non_exhaustive]
pub enum CutReason {
    /// The file ends with an incomplete batch.
    TornTail,
    /// The rest of the file is all zeros, typically preallocated space that was never written.
    ZeroTail,
    /// A batch is corrupt. The error gives the details.
    Corrupt(Error),
    /// A batch's offsets are out of order or outside the segment.
    OffsetsGoBack {
        /// The last offset of the previous batch, or the segment's base offset if there is none.
        after: Offset,
        /// The out-of-order offset, which is the batch's first or last.
        found: Offset,
    },
    /// A batch's last offset exceeds the segment's base offset by more than `i32::MAX`.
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
            CutReason::ZeroTail => f.write_str("the rest of the file is all zeros"),
            CutReason::Corrupt(e) => write!(f, "{e}"),
            CutReason::OffsetsGoBack { after, found } => {
                write!(f, "offsets are out of order: expected offsets above {after}, found {found}")
            }
            CutReason::TooFar { base, found } => {
                write!(
                    f,
                    "last offset {found} exceeds the segment's base offset {base} by more than {}",
                    i32::MAX
                )
            }
        }
    }
}

/// A report of the bytes that recovery truncated from a `.log` file.
#[derive(Debug)]
pub struct Cut {
    /// The truncated file.
    pub path: PathBuf,
    /// The position of the first removed byte, which is the file's new length.
    pub position: u64,
    /// The number of bytes removed.
    pub len: u64,
    /// The offset after the last remaining batch.
    pub offset: Offset,
    /// The reason for the truncation.
    pub reason: CutReason,
    /// The `.cut` file that contains the removed bytes, or `None` if they were all zero, were an interrupted
    /// write for which the disk had no space, or were removed by [`Segment::cut_unsaved`].
    pub kept: Option<PathBuf>,
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, position, len) = (self.path.display(), self.position, self.len);
        write!(
            f,
            "{path}: truncated {len} bytes at position {position} (offset {}): {}",
            self.offset, self.reason
        )?;
        match &self.kept {
            Some(kept) => write!(f, "; saved to {}", kept.display()),
            None => Ok(()),
        }
    }
}

impl Segment {
    /// Truncates the invalid data found by [`check`](Self::check), after saving it to `<name>.cut` in the
    /// same directory.
    ///
    /// # Errors
    /// [`Error::Io`] if saving or truncating fails. Data that could not be saved is not truncated, except for one
    /// incomplete batch on a full disk. [`Error::InvalidArgument`] if an append has followed the check.
    pub fn cut(&self, checked: Checked) -> Result<Recovered> {
        let Checked { valid_bytes, next_offset, damage } = checked;
        let _change = if damage.is_some() { Some(self.begin_cut(valid_bytes)?) } else { None };
        let cut = match damage {
            Some(reason) => Some(self.save_and_truncate(valid_bytes, next_offset, reason)?),
            None => None,
        };
        Ok(Recovered { valid_bytes, next_offset, cut })
    }

    /// Works like [`cut`](Self::cut) without a `.cut` file, for a caller that has another copy of the records.
    ///
    /// # Errors
    /// [`Error::Io`] if truncating fails.
    #[doc(hidden)]
    pub fn cut_unsaved(&self, checked: Checked) -> Result<Recovered> {
        let Checked { valid_bytes, next_offset, damage } = checked;
        let _change = if damage.is_some() { Some(self.begin_cut(valid_bytes)?) } else { None };
        let cut = damage.map(|reason| self.truncate_invalid(valid_bytes, next_offset, reason)).transpose()?;
        Ok(Recovered { valid_bytes, next_offset, cut })
    }

    /// Truncates an incomplete or malformed tail. This is the fast recovery used after a clean shutdown.
    ///
    /// It scans only the headers after the last index entry, and does not verify checksums.
    ///
    /// # Errors
    /// [`Error::Io`] if the tail cannot be read, saved or truncated.
    #[doc(hidden)]
    pub fn recover_tail(&self) -> Result<Recovered> {
        let _change = self.begin_change()?;
        let TailScan { next_offset, valid_bytes, fault, .. } = self.scan_tail()?;
        let size = self.size();
        let cut = if valid_bytes < size {
            let reason = fault.map_or(CutReason::TornTail, CutReason::Corrupt);
            Some(self.save_and_truncate(valid_bytes, next_offset, reason)?)
        } else {
            None
        };
        self.rules.has_known_end.store(true, Ordering::Relaxed);
        Ok(Recovered { valid_bytes, next_offset, cut })
    }

    /// Saves the bytes from `position` onward to a `.cut` file, then truncates them.
    fn save_and_truncate(&self, position: u64, offset: Offset, mut reason: CutReason) -> Result<Cut> {
        let kept = self.save_tail(position, &mut reason)?;
        Ok(Cut { kept, ..self.truncate_invalid(position, offset, reason)? })
    }

    /// Saves the bytes from `position` onward to a `.cut` file. If they need none, changes `reason` to say why.
    pub(super) fn save_tail(&self, position: u64, reason: &mut CutReason) -> Result<Option<PathBuf>> {
        let path = self.path();
        let file = self.log.open()?;
        *reason = match save_to_cut_file(&*self.backend, &*file, &path, position, self.size()) {
            Ok(None) => CutReason::ZeroTail,
            // The start of one batch holds nothing that could be recovered, so it must not block opening.
            Err(Error::Io(full))
                if full.verdict() == Verdict::NoSpace && self.is_unwritten_from(position, TORN_MAX)? =>
            {
                CutReason::TornTail
            }
            kept => return kept,
        };
        Ok(None)
    }

    pub(super) fn truncate_invalid(&self, position: u64, offset: Offset, reason: CutReason) -> Result<Cut> {
        let (path, len) = (self.path(), self.size() - position);
        self.forget_next_offset();
        self.log.truncate(position)?;
        // Otherwise, a power loss could bring back removed batches directly after newly appended ones.
        self.log.flush()?;
        Ok(Cut { path, position, len, offset, reason, kept: None })
    }

    /// Removes the segment but preserves its data: renames the `.log` file to `<name>.cut` and deletes the
    /// indexes.
    ///
    /// If that name exists, it uses `<name>.cut.1` and so on. Returns the new path, or `None` if the file was
    /// deleted because it was empty or all zeros. Sync the directory to make the change durable.
    ///
    /// # Errors
    /// [`Error::Io`] if a file operation fails. The data is then under either the old or the new name.
    #[doc(hidden)]
    pub fn set_aside(&self) -> Result<Option<PathBuf>> {
        let path = self.path();
        let kept = if self.has_nonzero_bytes()? {
            Some(unused_cut_name(self.backend.names(), &path)?)
        } else {
            None
        };
        if let Some(kept) = &kept {
            self.backend.names().rename(&path, kept)?;
        }
        self.remove()?;
        Ok(kept)
    }

    /// Returns whether the file contains a nonzero byte.
    fn has_nonzero_bytes(&self) -> Result<bool> {
        let mut found = false;
        each_chunk(&*self.log.open()?, 0..self.size(), |_, bytes| {
            found = !is_zero(bytes);
            Ok(!found)
        })?;
        Ok(found)
    }
}

/// The size of the largest incomplete batch that is dropped unsaved on a full disk.
const TORN_MAX: u64 = 64 << 20;

/// The number of bytes scanned or copied at a time.
const CHUNK: u64 = 256 * 1024;

/// Durably copies `from..to` of a file to a new `.cut` file, which Kafka ignores. Returns its path, or `None`
/// without creating it if all bytes are zero.
///
/// The copy is sparse, because the range may include unwritten preallocated space.
///
/// # Errors
/// [`Error::Io`] if copying fails. The incomplete copy is removed.
fn save_to_cut_file<F: ReadAt + ?Sized>(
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
                let name = unused_cut_name(names, path)?;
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
        // Best effort: the copy error is the one to report.
        let _ = names.remove(&name);
        return Err(e);
    }
    if let Some(dir) = name.parent() {
        names.sync_dir(dir)?;
    }
    Ok(Some(name))
}

/// Calls `each` with the position and bytes of each chunk in `range`, until it returns `false` or the file
/// ends. Returns the position reached.
pub(super) fn each_chunk<F: ReadAt + ?Sized>(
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

pub(super) fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|&b| b == 0)
}

/// Returns the first unused name among `<path>.cut`, `<path>.cut.1` and so on.
pub fn unused_cut_name(names: &dyn Namespace, path: &Path) -> std::result::Result<PathBuf, IoError> {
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
