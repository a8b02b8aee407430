//! Iteration over the batches in a buffer.

use std::hint::black_box;
use std::iter::FusedIterator;

use crate::batch::Batch;
use crate::batch::header::{HEADER_UP_TO_MAGIC, LENGTH, LOG_OVERHEAD, i32_at, short};
use crate::error::{DecodeError, Expected, Found, Place};
use crate::framing::first_batch_size;

/// An iterator over the batches in a buffer. A batch's checksum is verified when its records are decoded.
///
/// Iteration ends with an error in these cases:
///
/// - The last batch is incomplete, unless the iterator is [`partial`](Self::partial).
/// - The length field is below 14 or above the limit. This is detected as soon as 12 bytes are available.
/// - The batch size does not fit in an `i32`.
/// - The magic is not 0, 1 or 2.
/// - A magic 2 batch is shorter than its header.
///
/// ```
/// use bytes::BytesMut;
/// use kseg_format::{BatchOptions, Batches, RecordBatchBuilder};
///
/// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
/// let mut bytes = BytesMut::new();
/// for value in [b"one", b"two"] {
///     builder.append(None, None, Some(value), &[])?;
///     builder.finish(&mut bytes)?;
/// }
/// // The second batch lacks its last byte.
/// let fetched = &bytes[..bytes.len() - 1];
/// assert!(Batches::new(fetched).last().unwrap().is_err());
///
/// let mut batches = Batches::partial(fetched);
/// let first = batches.next().unwrap()?.verify()?;
/// assert!(batches.next().is_none());
/// assert_eq!((batches.position(), batches.rest().len()), (first.size(), first.size() - 1));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Source: Kafka `ByteBufferLogInputStream`.
#[derive(Clone, Debug)]
pub struct Batches<'a> {
    /// The unread bytes.
    rest: &'a [u8],
    /// The total length of the buffer.
    len: usize,
    limit: i32,
    /// Whether an incomplete batch ends the iteration without an error.
    is_partial: bool,
    ended: bool,
    /// The size of the last batch read on the fast path.
    size: usize,
    /// A copy of `size` that is opaque to the optimizer.
    same_size: usize,
}

impl<'a> Batches<'a> {
    /// Creates an iterator over `bytes`, which must be whole batches.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Batches<'a> {
        Batches::with_limit(bytes, i32::MAX)
    }

    /// Creates an iterator that ends without an error at an incomplete batch, as at the size limit of a fetch.
    ///
    /// A damaged length looks the same. Continue with a fetch after the last batch, and do not take it for the end of the log.
    #[inline]
    pub fn partial(bytes: &'a [u8]) -> Batches<'a> {
        Batches { is_partial: true, ..Batches::new(bytes) }
    }

    /// Works like [`new`](Self::new), and also fails at the first batch whose length field exceeds `limit`.
    #[inline]
    pub fn with_limit(bytes: &'a [u8], limit: i32) -> Batches<'a> {
        Batches {
            rest: bytes,
            len: bytes.len(),
            limit,
            is_partial: false,
            ended: false,
            size: 0,
            same_size: 0,
        }
    }

    /// Returns the byte position of the next batch or, after an error, of the invalid batch.
    #[inline]
    pub fn position(&self) -> usize {
        self.len - self.rest.len()
    }

    /// Returns the unread bytes.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Returns the next batch if it is a complete magic 2 batch. On `None`, the caller must use the slow
    /// path.
    ///
    /// Finding the next batch normally waits for this batch's size to load: 5 to 15 cycles from cache,
    /// hundreds from memory. Batches often have equal sizes, so advancing by the previous size turns that
    /// data dependency into a predictable branch. `black_box` stops the compiler from undoing this.
    #[inline(always)]
    fn read_fast(&mut self) -> Option<Batch<'a>> {
        let batch = Batch::whole_v2(self.rest, self.limit)?;
        let size = batch.as_bytes().len();
        if size != self.size {
            self.size = size;
            self.same_size = black_box(size);
        }
        self.rest = self.rest.get(self.same_size..)?;
        Some(batch)
    }
}

/// Parses the first batch in `rest` on the slow path. By-value arguments and a distinct return type let the
/// caller keep the iterator and its batch in registers.
#[inline(never)]
fn read_slow(rest: &[u8], limit: i32, is_partial: bool) -> Result<Option<Batch<'_>>, DecodeError> {
    if let Some(size) = rest.get(LENGTH..LOG_OVERHEAD) {
        let size = i64::from(i32_at(size, 0));
        if size > i64::from(limit) {
            return Err(DecodeError::corrupt(
                "batch length",
                Place::Batch(LENGTH),
                Expected::AtMost(i64::from(limit)),
                Found::Value(size),
            ));
        }
    }

    let incomplete = |needed| if is_partial { Ok(None) } else { Err(short("batch", needed, rest.len())) };
    let Some(size) = first_batch_size(rest)? else { return incomplete(HEADER_UP_TO_MAGIC) };
    if size > i32::MAX as u64 {
        return Err(DecodeError::illegal(
            "batch length",
            Place::Batch(LENGTH),
            Expected::AtMost(i64::from(i32::MAX) - LOG_OVERHEAD as i64),
            Found::Value(size as i64 - LOG_OVERHEAD as i64),
        ));
    }
    if size > rest.len() as u64 {
        return incomplete(size as usize);
    }
    Batch::parse(rest).map(Some)
}

impl<'a> Iterator for Batches<'a> {
    type Item = Result<Batch<'a>, DecodeError>;

    // Inlining avoids loading header fields that the caller does not use.
    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        if let Some(batch) = self.read_fast() {
            return Some(Ok(batch));
        }
        if self.rest.is_empty() {
            self.ended = true;
            return None;
        }
        let item = read_slow(self.rest, self.limit, self.is_partial).transpose();
        match &item {
            Some(Ok(batch)) => self.rest = &self.rest[batch.size()..],
            _ => self.ended = true,
        }
        item
    }
}

impl FusedIterator for Batches<'_> {}
