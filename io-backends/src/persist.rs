//! Makes the device hold the unsynced bytes that recovery is about to accept.
//!
//! After a failed sync, Linux marks the pages clean and keeps their contents. Reads return them and later syncs
//! succeed, in any process, although the device never received them.
//!
//! This module is not part of the stable API.

mod device;
mod eviction_marker;

use std::ops::Range;
use std::path::Path;

use self::device::Device;
pub use self::eviction_marker::finish_evictions;
use crate::os::aligned_buf::aligned_bytes;
use crate::sync::{Mutex, on_threads};
use crate::{Advice, Backend, IoError, Op, RawFile, write_all};

/// The unit of eviction. Linux evicts only whole folios, which are at most this large with 4 KiB pages.
const CHUNK: u64 = 2 << 20;
/// The unit of comparison, which fits in the CPU's cache.
const PIECE: usize = 128 << 10;
/// The most chunks of a file that are read from the device at once.
const THREADS: usize = 4;

/// Ensures that the bytes which a read of `range` returns are durable, even after a failed sync.
///
/// Each cached chunk is compared with the device. Unless a direct read confirms it, it is evicted and read back. It is
/// written again if it differs, or if it could not be evicted or read back.
///
/// # Errors
/// Fails if `file`, which must be open for writing, cannot be read, written or synced.
pub fn persist_cached(file: &dyn RawFile, range: Range<u64>) -> Result<(), IoError> {
    persist(file, range, None)
}

/// Works like [`persist_cached`] for the `file` at `path`, and lets [`finish_evictions`] follow an interruption.
///
/// # Errors
/// The same as [`persist_cached`]. Also fails if the file's directory cannot be changed.
pub fn persist_marked(
    backend: &dyn Backend,
    path: &Path,
    file: &dyn RawFile,
    range: Range<u64>,
) -> Result<(), IoError> {
    persist(file, range, Some((backend, path)))
}

fn persist(
    file: &dyn RawFile,
    range: Range<u64>,
    place: Option<(&dyn Backend, &Path)>,
) -> Result<(), IoError> {
    let block = u64::from(file.align().block.get());
    // The eviction takes the rest of the last chunk too.
    let range = range.start / block * block..range.end.next_multiple_of(CHUNK).min(file.len()?);
    let chunks = (range.start / CHUNK..range.end.div_ceil(CHUNK))
        .map(|n| (n * CHUNK).max(range.start)..((n + 1) * CHUNK).min(range.end));
    // Collect them first, because the reads below fill the cache.
    let cached: Vec<_> =
        chunks.filter(|chunk| !chunk.is_empty() && file.may_be_cached(chunk.clone())).collect();
    if cached.is_empty() {
        return Ok(());
    }
    let sync = || file.submit(Op::Flush { metadata: false }).wait().result.map(drop);
    // Dirty pages cannot be evicted.
    sync()?;
    let device = Device::of(file);
    let (threads, queue) = (THREADS.min(cached.len().div_ceil(THREADS)), Mutex::new(cached.into_iter()));
    let work = || {
        let (mut bytes, mut piece, mut rewritten) = (Vec::new(), Vec::new(), false);
        let next = || queue.lock().next();
        while let Some(chunk) = next() {
            if device.as_ref().is_some_and(|device| device.confirms(file, &chunk, &mut piece)) {
                continue;
            }

            bytes.resize((chunk.end - chunk.start) as usize, 0);
            let count = file.read_at(&mut bytes, chunk.start)?;
            let start = chunk.start / CHUNK * CHUNK;
            let marker = place
                .map(|(backend, path)| eviction_marker::create(backend, path, chunk.start))
                .transpose()?;

            // Evict even before a rewrite: ext4 may treat the blocks of a page that stayed cached as initialized.
            advise(file, start..start + CHUNK, Advice::DontNeed)?;
            if file.may_be_cached(chunk.clone()) || !is_stored(file, chunk.start, &bytes[..count], &mut piece)
            {
                rewrite(file, chunk.start, &bytes[..count], block)?;
                rewritten = true;
            }
            if let Some(((backend, _), marker)) = place.zip(marker) {
                backend.names().remove(&marker)?;
            }
        }
        Ok(rewritten)
    };
    let results: Result<Vec<bool>, IoError> = on_threads(threads, &work).into_iter().collect();
    if results?.contains(&true) { sync() } else { Ok(()) }
}

fn advise(file: &dyn RawFile, range: Range<u64>, how: Advice) -> Result<(), IoError> {
    file.submit(Op::Advise { range, how }).wait().result.map(drop)
}

/// Returns whether the device has `bytes` at `at`. They must not be cached.
///
/// On ext4, reading a block whose first write failed returns `EIO` until it is written again. `bytes` is then the only
/// copy, so that error must not end recovery.
fn is_stored(file: &dyn RawFile, at: u64, bytes: &[u8], piece: &mut Vec<u8>) -> bool {
    let _ = advise(file, at..at + bytes.len() as u64, Advice::WillNeed);
    piece.resize(PIECE.min(bytes.len()), 0);
    bytes.chunks(PIECE).zip((at..).step_by(PIECE)).all(|(expected, at)| {
        let piece = &mut piece[..expected.len()];
        file.read_at(piece, at).is_ok_and(|count| count == piece.len()) && piece == expected
    })
}

/// Writes `bytes` at `at` in whole blocks, which a file may require. Only the file's last block can be partial.
pub fn rewrite(file: &dyn RawFile, at: u64, bytes: &[u8], block: u64) -> Result<(), IoError> {
    let padded = bytes.len().next_multiple_of(block as usize);
    let blocks = aligned_bytes(padded, |buffer| {
        buffer[..bytes.len()].copy_from_slice(bytes);
        buffer[bytes.len()..].fill(0);
    });
    let len = file.len()?.max(at + bytes.len() as u64);
    write_all(file, at, blocks.into())?;
    if at + padded as u64 > len {
        file.submit(Op::SetLen { len }).wait().result?;
    }
    Ok(())
}

#[cfg(all(test, not(loom)))]
mod tests {
    use crate::OpenHow;

    use super::*;

    #[test]
    fn rewriting_whole_blocks_keeps_the_contents_and_length() {
        let (backend, contents) = (crate::open("memory").unwrap(), vec![7; 5000]);
        backend.names().write("/0.log".as_ref(), &contents, false).unwrap();
        rewrite(&*backend.open("/0.log".as_ref(), OpenHow::Write).unwrap(), 4096, &contents[4096..], 4096)
            .unwrap();
        assert_eq!(backend.names().read("/0.log".as_ref(), 10_000).unwrap(), Some(contents));
    }
}
