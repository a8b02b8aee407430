//! Records that own their bytes.

use bytes::Bytes;

use super::{Header, Headers, Record};
use crate::error::DecodeError;
use crate::number::{Offset, Sequence, Timestamp};

/// The size up to which a record is copied without checks. It has too few bytes to exceed the limit on headers.
const UNCHECKED_MAX: usize = 256 << 10;

/// A record that owns its data, so it can outlive its batch or be sent to another thread.
///
/// With the `serde` feature, keys and values serialize as byte strings, or as lists of numbers in formats
/// such as JSON. `None` serializes as null.
///
/// ```
/// use bytes::BytesMut;
/// use kseg_format::{Batch, BatchOptions, OwnedRecord, RecordBatchBuilder};
///
/// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
/// builder.append(None, Some(b"key"), None, &[(b"why", Some(b"old"))])?;
/// let mut bytes = BytesMut::new();
/// builder.finish(&mut bytes)?;
///
/// let mut scratch = Vec::new();
/// let records: Vec<OwnedRecord> = Batch::parse(&bytes)?
///     .records(&mut scratch, 1 << 20)?
///     .map(|record| record.map(OwnedRecord::from))
///     .collect::<Result<_, _>>()?;
/// assert_eq!(records[0].key.as_deref(), Some(&b"key"[..]));
///
/// builder.append_owned(&records[0])?;
/// let mut again = BytesMut::new();
/// builder.finish(&mut again)?;
/// assert_eq!(again, bytes);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[allow(
    clippy::exhaustive_structs,
    reason = "a record has these parts; to be used with `..OwnedRecord::default()`"
)]
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct OwnedRecord {
    /// The record's offset in the partition.
    pub offset: Offset,
    /// The record's timestamp, or the batch's append time for a `LogAppendTime` batch.
    pub timestamp: Option<Timestamp>,
    /// The producer sequence number, if any.
    pub sequence: Option<Sequence>,
    /// The key.
    pub key: Option<Bytes>,
    /// The value, or `None` for a tombstone.
    pub value: Option<Bytes>,
    /// The headers, in order. Those of a copied record share one allocation.
    pub headers: Vec<OwnedHeader>,
}

impl OwnedRecord {
    /// The most headers that [`try_copy`](Self::try_copy) accepts. Each takes 64 bytes here, but as few as two in a batch.
    pub const HEADERS_MAX: usize = 1 << 20;

    /// Copies `record` like [`From`], but in bounded memory and without aborting the process if a large record does not fit.
    ///
    /// # Errors
    /// [`DecodeError::TooManyHeaders`] or [`DecodeError::OutOfMemory`]. The borrowed record is still valid.
    #[inline]
    pub fn try_copy(record: Record<'_>) -> Result<OwnedRecord, DecodeError> {
        if record.size() <= UNCHECKED_MAX { Ok(record.into()) } else { OwnedRecord::copy_large(record) }
    }

    #[inline(never)]
    fn copy_large(record: Record<'_>) -> Result<OwnedRecord, DecodeError> {
        let count = record.header_count();
        if count > Self::HEADERS_MAX {
            return Err(DecodeError::TooManyHeaders {
                offset: record.offset(),
                count,
                limit: Self::HEADERS_MAX,
            });
        }

        let mut headers = try_with_capacity(count)?;
        share_headers(Bytes::from(try_copy(record.headers)?), record.header_count, &mut headers);

        Ok(OwnedRecord {
            offset: record.offset(),
            timestamp: record.timestamp(),
            sequence: record.sequence(),
            key: record.key().map(try_copy).transpose()?.map(Bytes::from),
            value: record.value().map(try_copy).transpose()?.map(Bytes::from),
            headers,
        })
    }
}

/// Appends the `count` headers in `encoded` to `headers`. Their keys and values share its allocation.
fn share_headers(encoded: Bytes, count: u32, headers: &mut Vec<OwnedHeader>) {
    let share = |field: &[u8]| encoded.slice_ref(field);
    for header in (Headers { bytes: &encoded, left: count }) {
        headers.push(OwnedHeader { key: share(header.key), value: header.value.map(share) });
    }
}

#[inline(never)]
fn copy_headers(encoded: &[u8], count: u32) -> Vec<OwnedHeader> {
    let mut headers = Vec::with_capacity(count as usize);
    share_headers(Bytes::copy_from_slice(encoded), count, &mut headers);
    headers
}

/// Copies `bytes`, or fails if there is no memory for them.
pub(crate) fn try_copy(bytes: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let mut copy = try_with_capacity(bytes.len())?;
    copy.extend_from_slice(bytes);
    Ok(copy)
}

fn try_with_capacity<T>(len: usize) -> Result<Vec<T>, DecodeError> {
    let mut items = Vec::new();
    items
        .try_reserve_exact(len)
        .map_err(|_| DecodeError::OutOfMemory { size: len.checked_mul(size_of::<T>()) })?;
    Ok(items)
}

/// A record's header that owns its bytes.
#[allow(clippy::exhaustive_structs, reason = "fixed by the record format")]
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct OwnedHeader {
    /// The header key. It should be UTF-8, but this is not checked.
    pub key: Bytes,
    /// The header value, or `None` if it is null.
    pub value: Option<Bytes>,
}

impl From<Header<'_>> for OwnedHeader {
    fn from(header: Header<'_>) -> OwnedHeader {
        OwnedHeader {
            key: Bytes::copy_from_slice(header.key),
            value: header.value.map(Bytes::copy_from_slice),
        }
    }
}

impl From<Record<'_>> for OwnedRecord {
    #[inline]
    fn from(record: Record<'_>) -> OwnedRecord {
        OwnedRecord {
            offset: record.offset(),
            timestamp: record.timestamp(),
            sequence: record.sequence(),
            key: record.key().map(Bytes::copy_from_slice),
            value: record.value().map(Bytes::copy_from_slice),
            headers: match record.header_count {
                0 => Vec::new(),
                count => copy_headers(record.headers, count),
            },
        }
    }
}
