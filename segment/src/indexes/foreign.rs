//! Recognizes a file that has the name of an index, but other contents. Other programs also name their files after offsets.

use std::path::Path;

use kseg_format::transaction_index::AbortedTransaction;
use kseg_io_backends::{Backend, IoError, OpenHow, Verdict};

use crate::FileKind;
use crate::recovery::truncate_torn_tail::unused_cut_name;

/// The number of entries that are examined.
const SAMPLE_ENTRIES: usize = 64;

/// Returns whether the file at `path` cannot be an index of this `kind`. Other kinds and a missing file give `false`.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn is_foreign_index(backend: &dyn Backend, path: &Path, kind: FileKind) -> Result<bool, IoError> {
    let entry_len = match kind {
        FileKind::OffsetIndex => 8,
        FileKind::TimeIndex => 12,
        FileKind::TxnIndex => AbortedTransaction::LEN,
        FileKind::Log | FileKind::Snapshot => return Ok(false),
    };
    let file = match backend.open(path, OpenHow::Read) {
        Err(error) if error.verdict() == Verdict::Absent => return Ok(false),
        file => file?,
    };

    let mut sample = vec![0; SAMPLE_ENTRIES * entry_len];
    file.read_at(&mut sample, 0)?;
    let entries =
        Vec::from_iter(sample.chunks(entry_len).take_while(|entry| entry.iter().any(|&byte| byte != 0)));

    let has_own_entries = match kind {
        FileKind::TxnIndex => entries.iter().all(|entry| entry.starts_with(&[0, 0])),
        // The fields are big-endian, and ascend. The last one is a position or an offset in a segment.
        _ => entries.is_sorted() && entries.iter().map(|entry| &entry[entry_len - 4..]).is_sorted(),
    };
    let is_blank = sample.iter().all(|&byte| byte == 0);
    let has_own_size = file.len()? % entry_len as u64 == 0;
    let is_own = has_own_entries && has_own_size && !entries.is_empty();
    Ok(!is_blank && !is_own)
}

/// Renames the file at `path` to a `.cut` file if it is [foreign](is_foreign_index).
pub(crate) fn set_aside_if_foreign(
    backend: &dyn Backend,
    path: &Path,
    kind: FileKind,
) -> Result<(), IoError> {
    if is_foreign_index(backend, path, kind)? {
        backend.names().rename(path, &unused_cut_name(backend.names(), path)?)?;
    }
    Ok(())
}

/// Frees `path` for the file of this `kind` of a new segment, and returns whether it was taken.
///
/// A stale index or an empty file is removed. Anything else is renamed to a `.cut` file.
///
/// # Errors
/// Fails on an I/O error.
pub fn clear_name(backend: &dyn Backend, path: &Path, kind: FileKind) -> Result<bool, IoError> {
    let names = backend.names();
    let Some(stat) = names.stat(path)? else { return Ok(false) };

    if stat.len > 0 && (kind == FileKind::Log || is_foreign_index(backend, path, kind)?) {
        names.rename(path, &unused_cut_name(names, path)?)?;
    } else {
        names.remove(path)?;
    }
    Ok(true)
}
