//! Detection of batch boundaries in a file.
//!
//! A file that ends in the middle of a batch yields [`Framed::Torn`]. Preallocated zeros are an error,
//! because 0 is not a valid length. In-memory buffers follow slightly different rules: see
//! [`Batches`](crate::Batches).

use crate::batch::header::{
    HEADER_UP_TO_MAGIC, LENGTH, LOG_OVERHEAD, MAGIC, checked_size, i32_at, short, size_field, wrong_magic,
};
use crate::codec::Magic;
use crate::error::DecodeError;

/// The result of [`frame`]: a complete batch, an incomplete batch or the end of the region.
#[allow(clippy::exhaustive_enums, reason = "no other outcome is possible")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Framed {
    /// A complete batch. Only its length and magic have been checked.
    Whole {
        /// The size of the batch in bytes.
        size: usize,
        /// The format version of the batch.
        magic: Magic,
    },
    /// An incomplete batch that extends past the end of the region.
    Torn {
        /// The full size of the batch in bytes, or `None` if fewer than 18 bytes remain.
        needed: Option<u64>,
    },
    /// The end of the region.
    End,
}

/// Determines whether a complete batch starts at a position in a file.
///
/// `prefix` must hold at least the next 17 bytes, or all remaining bytes if there are fewer. `remaining` is
/// the number of bytes up to the end of the region. As in Kafka, 1 to 17 remaining bytes are always
/// [`Framed::Torn`].
///
/// # Errors
/// [`DecodeError::Corrupt`] if the length field is below 14, or if a complete batch has a magic other than 0,
/// 1 or 2. Kafka does not check the magic here.
///
/// ```
/// use bytes::BytesMut;
/// use kseg_format::{BatchOptions, Magic, RecordBatchBuilder};
/// use kseg_format::framing::{Framed, frame};
///
/// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
/// builder.append(None, None, Some(b"value"), &[])?;
/// let mut file = BytesMut::new();
/// let size = builder.finish(&mut file)?.unwrap();
/// // Only the first 17 bytes and the remaining length are needed.
/// assert_eq!(frame(&file[..17], size as u64)?, Framed::Whole { size, magic: Magic::V2 });
/// assert_eq!(frame(&file[..17], 40)?, Framed::Torn { needed: Some(size as u64) });
/// assert_eq!(frame(&[], 0)?, Framed::End);
/// assert!(frame(&[0; 17], 4096).is_err(), "zeros are not a valid batch");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Source: Kafka `FileLogInputStream.nextBatch`.
#[inline]
pub fn frame(prefix: &[u8], remaining: u64) -> Result<Framed, DecodeError> {
    if remaining <= HEADER_UP_TO_MAGIC as u64 {
        return Ok(if remaining == 0 { Framed::End } else { Framed::Torn { needed: None } });
    }
    let Some(start) = prefix.first_chunk::<HEADER_UP_TO_MAGIC>() else {
        return Err(short("batch prefix", HEADER_UP_TO_MAGIC, prefix.len()));
    };
    let size = LOG_OVERHEAD as u64 + u64::from(size_field(start)?);
    if size > remaining {
        return Ok(Framed::Torn { needed: Some(size) });
    }
    match (Magic::from_byte(start[MAGIC]), usize::try_from(size)) {
        (Some(magic), Ok(size)) => Ok(Framed::Whole { size, magic }),
        (None, _) => Err(wrong_magic(start[MAGIC])),
        (_, Err(_)) => Ok(Framed::Torn { needed: Some(size) }),
    }
}

/// Returns the size of the first batch in `bytes`, even if it is incomplete. Returns `None` if `bytes` is
/// shorter than 17 bytes.
///
/// # Errors
/// [`DecodeError::Corrupt`] if the magic is not 0, 1 or 2, or the length field is below 14. The length is
/// checked as soon as 12 bytes are available.
///
/// Source: Kafka `MemoryRecords.firstBatchSize`.
pub fn first_batch_size(bytes: &[u8]) -> Result<Option<u64>, DecodeError> {
    if bytes.len() < LOG_OVERHEAD {
        return Ok(None);
    }
    let size = LOG_OVERHEAD as u64 + u64::from(checked_size(i32_at(bytes, LENGTH))?);
    match bytes.get(MAGIC) {
        None => Ok(None),
        Some(magic) if Magic::from_byte(*magic).is_some() => Ok(Some(size)),
        Some(magic) => Err(wrong_magic(*magic)),
    }
}
