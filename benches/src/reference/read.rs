//! The reference for sequential reads.

use std::fmt;
use std::fs::File;
use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

use super::{crc, repeat};
use crate::contest::{Slice, Work};
use crate::error::BenchError;

/// The input of a reference loop.
#[derive(Clone)]
pub(crate) enum Store {
    /// A file's path and handle.
    File(PathBuf, std::sync::Arc<File>),
    /// Bytes in memory.
    Memory(Bytes),
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Store::File(path, _) => write!(f, "File({})", path.display()),
            Store::Memory(bytes) => write!(f, "Memory({} bytes)", bytes.len()),
        }
    }
}

impl Store {
    /// Opens an existing file for reading.
    pub(crate) fn open(path: &Path) -> Result<Store, BenchError> {
        let file = File::open(path).map_err(BenchError::io("open", path))?;
        Ok(Store::File(path.to_owned(), file.into()))
    }

    /// Fills `into` from position `at` with a `pread` or a memory copy.
    #[inline]
    pub(crate) fn read(&self, into: &mut [u8], at: u64) -> Result<(), BenchError> {
        match self {
            Store::File(path, file) => file.read_exact_at(into, at).map_err(BenchError::io("read", path)),
            Store::Memory(bytes) => {
                let at = at as usize;
                into.copy_from_slice(&bytes[at..at + into.len()]);
                Ok(())
            }
        }
    }
}

/// Bytes per sequential read.
pub(crate) const READ_BYTES: usize = 1 << 20;

/// The way a read loop consumes bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// Copies them into a reused buffer.
    Copy,
    /// Copies them and computes the CRC-32C of the copy.
    CopyAndCrc,
    /// Sums them, in place if the store is in memory.
    Sum,
}

/// The read reference: repeated sequential passes over a store.
#[derive(Debug)]
pub(crate) struct ReadLoop {
    store: Store,
    len: u64,
    how: Use,
    buffer: Vec<u8>,
    at: u64,
}

impl ReadLoop {
    /// Reads the first `len` bytes of `store`.
    pub(crate) fn new(store: Store, len: u64, how: Use) -> ReadLoop {
        ReadLoop { store, len, how, buffer: vec![0; READ_BYTES], at: 0 }
    }
}

/// A sequential reader that wraps around at the end of the log.
pub(crate) trait Reader: Work {
    /// Returns whether the next step starts a pass.
    fn is_at_beginning(&self) -> bool;

    /// Reads the next chunk and returns its size.
    fn step(&mut self) -> Result<u64, BenchError>;
}

impl Reader for ReadLoop {
    fn is_at_beginning(&self) -> bool {
        self.at == 0
    }

    fn step(&mut self) -> Result<u64, BenchError> {
        let len = (self.len - self.at).min(READ_BYTES as u64) as usize;
        match (self.how, &self.store) {
            (Use::Sum, Store::Memory(bytes)) => {
                black_box(sum(&bytes[self.at as usize..][..len]));
            }
            _ => self.store.read(&mut self.buffer[..len], self.at)?,
        }
        match self.how {
            Use::Copy => drop(black_box(&self.buffer)),
            Use::CopyAndCrc => drop(black_box(crc(&self.buffer[..len]))),
            Use::Sum if matches!(self.store, Store::File(..)) => drop(black_box(sum(&self.buffer[..len]))),
            Use::Sum => (),
        }
        self.at = if self.at + len as u64 == self.len { 0 } else { self.at + len as u64 };
        Ok(len as u64)
    }
}

impl Work for ReadLoop {
    fn check(&mut self) -> Result<u64, BenchError> {
        let mut hash = 0;
        for at in (0..self.len).step_by(READ_BYTES) {
            let len = (self.len - at).min(READ_BYTES as u64) as usize;
            self.store.read(&mut self.buffer[..len], at)?;
            hash = crc32c::crc32c_append(hash, &self.buffer[..len]);
        }
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        repeat(at_least, || self.step())
    }
}

/// Returns the sum of the 8-byte words of `bytes`, which is a cheap way to load every byte.
#[inline]
pub(crate) fn sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let words = words.iter().fold(0u64, |sum, word| sum.wrapping_add(u64::from_be_bytes(*word)));
    rest.iter().fold(words, |sum, byte| sum.wrapping_add(u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::payload::Random;

    const MOMENT: Duration = Duration::from_millis(2);

    #[test]
    fn reading_a_file_and_memory_gives_one_hash() {
        let bytes = Random::new(1).noise(READ_BYTES * 2 + 12_345);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bytes");
        fs::write(&path, &bytes).unwrap();
        let len = bytes.len() as u64;
        for how in [Use::Copy, Use::CopyAndCrc, Use::Sum] {
            let mut file = ReadLoop::new(Store::open(&path).unwrap(), len, how);
            let mut memory = ReadLoop::new(Store::Memory(bytes.clone().into()), len, how);
            assert_eq!(file.check().unwrap(), u64::from(crc_fast::crc32_iscsi(&bytes)));
            assert_eq!(file.check().unwrap(), memory.check().unwrap());
            // Three chunks cover the store, then the loop wraps around.
            let pieces: Vec<u64> = (0..4).map(|_| memory.step().unwrap()).collect();
            assert_eq!(pieces, [READ_BYTES as u64, READ_BYTES as u64, 12_345, READ_BYTES as u64]);
            assert!(file.slice(MOMENT).unwrap().units > 0);
        }
    }

    #[test]
    fn the_sum_covers_every_byte() {
        let mut bytes = vec![0u8; 19];
        for i in 0..bytes.len() {
            bytes[i] = 1;
            assert_ne!(sum(&bytes), 0, "byte {i}");
            bytes[i] = 0;
        }
    }
}
