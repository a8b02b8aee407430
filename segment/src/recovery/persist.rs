//! Makes the device hold the unsynced bytes that recovery is about to accept.
//!
//! After a failed sync, Linux marks the pages clean and keeps their contents. Reads return them and later syncs
//! succeed, in any process, although the device never received them.

use std::ops::Range;

use kseg_io_backends::{Advice, IoError, Op, RawFile, aligned_bytes, write_all};

/// The unit of eviction. Linux evicts only whole folios, which are at most this large with 4 KiB pages.
const CHUNK: u64 = 2 << 20;

/// Ensures that the bytes which a read of `range` returns are durable, even after a failed sync.
///
/// Each cached chunk is evicted and read back from the device. It is written again if it differs, or if it could
/// not be evicted or read back.
///
/// # Errors
/// Fails if `file`, which must be open for writing, cannot be read, written or synced.
pub fn persist_cached(file: &dyn RawFile, range: Range<u64>) -> Result<(), IoError> {
    let block = u64::from(file.align().block.get());
    let range = range.start / block * block..range.end;
    let chunks = (range.start / CHUNK..range.end.div_ceil(CHUNK))
        .map(|n| (n * CHUNK).max(range.start)..((n + 1) * CHUNK).min(range.end));
    // Collect them first, because the reads below fill the cache.
    let cached: Vec<_> =
        chunks.filter(|chunk| !chunk.is_empty() && file.may_be_cached(chunk.clone())).collect();
    if cached.is_empty() {
        return Ok(());
    }
    let sync = || file.submit(Op::Flush { metadata: false }).wait().result.map(drop);
    let read = |chunk: &Range<u64>| {
        let mut bytes = vec![0; (chunk.end - chunk.start) as usize];
        let count = file.read_at(&mut bytes, chunk.start)?;
        bytes.truncate(count);
        Ok::<_, IoError>(bytes)
    };
    // Dirty pages cannot be evicted.
    sync()?;
    let mut rewritten = false;
    for chunk in cached {
        let bytes = read(&chunk)?;
        let start = chunk.start / CHUNK * CHUNK;
        // Evict even before a rewrite: ext4 may treat the blocks of a page that stayed cached as initialized.
        file.submit(Op::Advise { range: start..start + CHUNK, how: Advice::DontNeed }).wait().result?;
        // On ext4, reading a block whose first write failed returns `EIO` until it is written again. `bytes` is now
        // the only copy, so that error must not end recovery.
        if file.may_be_cached(chunk.clone()) || !read(&chunk).is_ok_and(|stored| stored == bytes) {
            rewrite(file, chunk.start, &bytes, block)?;
            rewritten = true;
        }
    }
    if rewritten { sync() } else { Ok(()) }
}

/// Writes `bytes` at `at` in whole blocks, which a file may require. Only the file's last block can be partial.
fn rewrite(file: &dyn RawFile, at: u64, bytes: &[u8], block: u64) -> Result<(), IoError> {
    let padded = bytes.len().next_multiple_of(block as usize);
    let blocks = aligned_bytes(padded, |buffer| {
        buffer[..bytes.len()].copy_from_slice(bytes);
        buffer[bytes.len()..].fill(0);
    });
    let len = file.len()?;
    write_all(file, at, blocks.into())?;
    if at + padded as u64 > len {
        file.submit(Op::SetLen { len }).wait().result?;
    }
    Ok(())
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_io_backends::OpenHow;

    use super::*;

    #[test]
    fn rewriting_whole_blocks_keeps_the_contents_and_length() {
        let (backend, contents) = (kseg_io_backends::open("memory").unwrap(), vec![7; 5000]);
        backend.names().write("/0.log".as_ref(), &contents, false).unwrap();
        rewrite(&*backend.open("/0.log".as_ref(), OpenHow::Write).unwrap(), 4096, &contents[4096..], 4096)
            .unwrap();
        assert_eq!(backend.names().read("/0.log".as_ref(), 10_000).unwrap(), Some(contents));
    }
}
