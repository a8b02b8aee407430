//! The reference for concurrent reads with blocking calls.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{io, thread};

/// Reads `blocks` on `threads` threads, and returns the number that `is_right` accepted. `block_bytes` is a power of two.
pub(crate) fn read_on_threads(
    file: &File,
    block_bytes: usize,
    blocks: &[u64],
    threads: usize,
    is_right: impl Fn(u64, &[u8]) -> bool + Sync,
) -> io::Result<u64> {
    let next = AtomicUsize::new(0);
    let read = || {
        let mut memory = vec![0_u8; 2 * block_bytes];
        let start = memory.as_ptr().align_offset(block_bytes);
        let buffer = &mut memory[start..][..block_bytes];

        let mut right = 0;
        // Relaxed: the counter publishes no other data.
        while let Some(&block) = blocks.get(next.fetch_add(1, Ordering::Relaxed)) {
            file.read_exact_at(buffer, block * block_bytes as u64)?;
            right += u64::from(is_right(block, buffer));
        }
        Ok(right)
    };

    thread::scope(|scope| {
        let readers: Vec<_> =
            (0..threads).map(|_| thread::Builder::new().spawn_scoped(scope, read)).collect();
        readers.into_iter().map(|reader| reader?.join().unwrap_or_else(|panic| resume_unwind(panic))).sum()
    })
}
