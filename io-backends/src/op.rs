//! File operations, their data and their results.

use std::ops::Range;

use bytes::{Buf, Bytes};

use crate::error::IoError;

/// The data of one write: one or more immutable buffers, written consecutively.
///
/// A blocking engine passes the buffers to the system call without copying. An asynchronous engine owns them
/// until the kernel has finished.
#[derive(Debug, Clone)]
pub enum Gather {
    /// A single buffer. This common case needs no allocation.
    One(Bytes),
    /// Several buffers, in write order. Empty buffers are allowed.
    Many(Vec<Bytes>),
}

impl Gather {
    /// Returns the total number of bytes.
    #[inline]
    pub fn len(&self) -> u64 {
        match self {
            Gather::One(part) => part.len() as u64,
            Gather::Many(parts) => parts.iter().map(|part| part.len() as u64).sum(),
        }
    }

    /// Returns whether all buffers are empty.
    pub fn is_empty(&self) -> bool {
        self.parts().iter().all(Bytes::is_empty)
    }

    /// Returns the buffers in write order.
    pub fn parts(&self) -> &[Bytes] {
        match self {
            Gather::One(part) => std::slice::from_ref(part),
            Gather::Many(parts) => parts,
        }
    }

    /// Removes the first `count` bytes, for example after a short write.
    ///
    /// # Panics
    /// Panics if there are fewer than `count` bytes.
    pub(crate) fn advance(&mut self, count: u64) {
        match self {
            Gather::One(part) => part.advance(usize::try_from(count).expect("count is within the buffers")),
            Gather::Many(parts) => {
                let mut left = count;
                let mut whole = 0;
                while let Some(part) = parts.get(whole) {
                    if (part.len() as u64) > left {
                        break;
                    }
                    left -= part.len() as u64;
                    whole += 1;
                }
                parts.drain(..whole);
                match parts.first_mut() {
                    Some(part) => part.advance(left as usize),
                    None => assert_eq!(left, 0, "advanced by more bytes than there are"),
                }
            }
        }
    }
}

impl From<Bytes> for Gather {
    #[inline]
    fn from(part: Bytes) -> Self {
        Gather::One(part)
    }
}

/// Copies the bytes. [`Gather::from_vec`] does not.
impl From<&[u8]> for Gather {
    fn from(bytes: &[u8]) -> Self {
        Gather::One(Bytes::copy_from_slice(bytes))
    }
}

impl Gather {
    /// Takes the bytes of a vector without a copy.
    // A second `From<Vec<_>>` would break the type inference of existing calls, such as `vec![part.into()].into()`.
    pub fn from_vec(bytes: Vec<u8>) -> Self {
        Gather::One(bytes.into())
    }
}

impl From<Vec<Bytes>> for Gather {
    fn from(parts: Vec<Bytes>) -> Self {
        Gather::Many(parts)
    }
}

/// The write-through mode: whether a write is durable without a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Through {
    /// The write may stay in a cache until a flush.
    No,
    /// Once the write completes, its bytes and any increase in file length survive power loss. Other writes
    /// are not covered.
    Data,
}

/// The way in which [`Op::Reserve`] preallocates space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Reserve {
    /// Allocates blocks without changing the file length. Writes to them do not run out of space, except on
    /// copy-on-write file systems such as ZFS.
    Blocks,
    /// Allocates blocks and extends the file to the end of the range. The new bytes read as zeros.
    BlocksAndLen,
    /// Like `BlocksAndLen`, but also writes zeros, so that later writes change no metadata. Overwrites any
    /// data in the range.
    Zeroed,
}

/// A hint about how a file range will be used. It affects only performance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Advice {
    /// No particular access pattern. Resets earlier hints.
    Normal,
    /// Sequential reads: increase readahead.
    Sequential,
    /// Random reads: disable readahead.
    Random,
    /// The range will be read soon: start loading it.
    WillNeed,
    /// The range will not be read again: its clean pages can be evicted.
    DontNeed,
    /// Starts writing the range's dirty pages to the device, without waiting. Does not make them durable.
    WriteBack,
    /// The file is written by background work, whatever the range. With `dirty` or direct I/O, its writes slow down while
    /// other files have small syncs.
    Background,
    /// The range holds written zeros, which small writes will replace in ascending order. The `mmap` engine copies those writes
    /// into a map, until the next sync or change of length.
    WillWrite,
}

/// An operation on one file, as given to [`RawFile::submit`](crate::RawFile::submit).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Op {
    /// Writes `data` at position `at` with one call. The result is the number of bytes written, at least 1
    /// unless `data` is empty.
    ///
    /// As with `pwrite(2)`, the write can be short. [`write_all`](crate::write_all) handles that. A gap
    /// between the old end of the file and `at` reads as zeros. Concurrent readers can see a partial write.
    /// After an error, the contents of the range are unspecified and all other bytes are unchanged.
    Write {
        /// Position of the first byte.
        at: u64,
        /// The bytes to write.
        data: Gather,
        /// Whether the write is durable without a flush.
        through: Through,
    },
    /// Makes all previously completed writes durable, including the file length needed to read them. The
    /// result is 0.
    ///
    /// After an error, any of those writes may be lost even if they are still readable. Do not retry: a
    /// second flush can succeed without saving them.
    Flush {
        /// Whether to also sync timestamps and a reduced length (`fsync` instead of `fdatasync`).
        metadata: bool,
    },
    /// Truncates the file or extends it with zeros. The result is the new length.
    ///
    /// Fails with [`Verdict::Misuse`](crate::Verdict::Misuse) if it would remove bytes of a live
    /// [`RawFile::map_view`](crate::RawFile::map_view) view.
    SetLen {
        /// The new length in bytes.
        len: u64,
    },
    /// Preallocates disk space for `range`. The result is the new file length.
    Reserve {
        /// The byte range to allocate.
        range: Range<u64>,
        /// The preallocation mode.
        how: Reserve,
    },
    /// Gives a hint about how `range` will be used. The result is 0, even if the engine ignores the hint.
    Advise {
        /// The byte range that the hint applies to.
        range: Range<u64>,
        /// The expected use.
        how: Advice,
    },
}

/// The result of a completed [`Op`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Done {
    /// The number of bytes written or read, the new file length, or 0, depending on the [`Op`].
    pub result: Result<u64, IoError>,
    /// The unchanged buffers of a write, returned so that the caller can resume a short write, or the bytes of a
    /// successful read. `None` for other operations.
    pub data: Option<Gather>,
}

impl Done {
    /// Creates the result of an operation other than a write.
    pub fn new(result: Result<u64, IoError>) -> Self {
        Self { result, data: None }
    }

    /// Creates the result of a write, which returns its buffers to the caller.
    pub fn written(result: Result<u64, IoError>, data: Gather) -> Self {
        Self { result, data: Some(data) }
    }

    /// Creates the result of a [read](crate::RawFile::start_read).
    pub fn read(result: Result<Bytes, IoError>) -> Self {
        match result {
            Ok(bytes) => Self { result: Ok(bytes.len() as u64), data: Some(bytes.into()) },
            Err(error) => Self::new(Err(error)),
        }
    }

    /// Returns the bytes of a [read](crate::RawFile::start_read).
    ///
    /// # Errors
    /// Returns the error of the read.
    pub fn into_bytes(self) -> Result<Bytes, IoError> {
        self.result?;
        Ok(match self.data {
            Some(Gather::One(bytes)) => bytes,
            Some(Gather::Many(parts)) => parts.concat().into(),
            None => Bytes::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(gather: &Gather) -> Vec<u8> {
        gather.parts().concat()
    }

    #[test]
    fn advance_leaves_exactly_the_rest() {
        let parts = ["", "abc", "", "d", "efgh", ""].map(|part| Bytes::from_static(part.as_bytes()));
        for count in 0..=8 {
            let mut gather = Gather::from(parts.to_vec());
            gather.advance(count);
            assert_eq!(joined(&gather), &b"abcdefgh"[count as usize..]);
            assert_eq!(gather.len(), 8 - count);
            assert_eq!(gather.is_empty(), count == 8);
        }
        let mut one = Gather::from(Bytes::from_static(b"abc"));
        one.advance(2);
        assert_eq!(joined(&one), b"c");
    }

    #[test]
    #[should_panic(expected = "more bytes than there are")]
    fn advance_past_the_end_panics() {
        Gather::from(vec![Bytes::from_static(b"a")]).advance(2);
    }
}
