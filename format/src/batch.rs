//! Borrowed views of a complete batch.

pub(crate) mod attributes;
pub(crate) mod builder;
pub(crate) mod header;
pub(crate) mod mutate;

use std::ops::Deref;

pub use attributes::Attributes;
use header::{BatchHeader, short};

use crate::codec::Magic;
use crate::crc;
use crate::error::DecodeError;
use crate::legacy::read as legacy;
use crate::number::Offset;
use crate::records::{Inner, RecordStream, Records, V2Records};

pub(crate) fn wrong_checksum(header: &BatchHeader, computed: u32) -> DecodeError {
    DecodeError::Checksum {
        magic: header.magic(),
        stored: header.crc(),
        computed,
        base_offset: Offset::new(header.raw_base_offset()),
        last_offset: header.last_offset(),
    }
}

/// The decompressed size above which [`Batch::scan_records`] and a cursor stream.
pub(crate) const BUFFERED_MAX: usize = 16 << 20;

/// A borrowed view of a complete batch of any format version. A legacy message (magic 0 or 1) also counts as
/// a batch.
///
/// The framing and the header length are valid. [`verify`](Batch::verify) checks the checksum, and so does each call that
/// decodes records. Dereferences to [`BatchHeader`].
#[derive(Clone, Copy, Eq, Debug)]
pub struct Batch<'a> {
    header: BatchHeader,
    bytes: &'a [u8],
    /// Whether it comes from a [`CheckedBatch`].
    is_checked: bool,
}

impl PartialEq for Batch<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl<'a> Batch<'a> {
    /// Parses the first batch in `bytes`, ignoring any bytes after it.
    ///
    /// # Errors
    /// [`DecodeError::Corrupt`] if the batch is incomplete, or any error from [`BatchHeader::read`].
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Result<Batch<'a>, DecodeError> {
        let header = BatchHeader::read(bytes)?;
        match bytes.get(..header.size()) {
            Some(bytes) => Ok(Batch { header, bytes, is_checked: false }),
            None => Err(short("batch", header.size(), bytes.len())),
        }
    }

    /// Works like [`parse`](Self::parse) for a loop over small batches. Returns `None` instead of an error or a legacy batch.
    #[inline(always)]
    #[doc(hidden)]
    pub fn parse_v2(bytes: &'a [u8]) -> Option<Batch<'a>> {
        Batch::whole_v2(bytes, i32::MAX)
    }

    /// Parses a complete magic 2 batch whose size field is at most `limit`. On `None`, the caller must use
    /// the slow path.
    #[inline(always)]
    pub(crate) fn whole_v2(bytes: &'a [u8], limit: i32) -> Option<Batch<'a>> {
        let header = BatchHeader::read_fast(bytes.first_chunk()?, limit)?;
        Some(Batch { header, bytes: bytes.get(..header.size())?, is_checked: false })
    }

    /// Returns the batch header.
    #[inline]
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Returns the encoded batch, including its header.
    #[inline]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Verifies the checksum: CRC-32C starting at the attributes for magic 2, or CRC-32 starting at the magic
    /// byte for legacy messages.
    ///
    /// The checksum does not cover the base offset, the leader epoch or a legacy message's offset. It is not computed again
    /// for a batch that was converted from a [`CheckedBatch`].
    ///
    /// # Errors
    /// [`DecodeError::Checksum`] if the checksum does not match.
    #[inline]
    pub fn verify(self) -> Result<CheckedBatch<'a>, DecodeError> {
        if !self.is_checked {
            let computed = crc::of_batch(self.header.magic(), self.bytes);
            if computed != self.header.crc() {
                return Err(self.wrong_checksum(computed));
            }
        }
        Ok(self.skip_checksum())
    }

    /// Accepts the batch without computing its checksum. If it is damaged, decoding can then return wrong records.
    ///
    /// Use this for bytes that were just built or verified, or to show damage.
    #[inline]
    pub fn skip_checksum(self) -> CheckedBatch<'a> {
        CheckedBatch { batch: Batch { is_checked: true, ..self } }
    }

    #[cold]
    fn wrong_checksum(&self, computed: u32) -> DecodeError {
        wrong_checksum(&self.header, computed)
    }

    /// Returns the base offset, even if the header does not store it.
    ///
    /// A compressed legacy message stores only its last offset, so it is decompressed into `scratch`, up to
    /// `limit` bytes.
    ///
    /// # Errors
    /// Fails if the payload of a compressed legacy message, or its first inner message, is invalid.
    ///
    /// Source: Kafka `AbstractLegacyRecordBatch.baseOffset`.
    #[doc(hidden)]
    pub fn base_offset_deep(&self, scratch: &mut Vec<u8>, limit: usize) -> Result<Offset, DecodeError> {
        match self.header.base_offset() {
            Some(offset) => Ok(offset),
            None => match legacy::Wrapped::open(self, scratch, limit.min(BUFFERED_MAX)) {
                Err(error) if error.is_limit() => legacy::WrapperStream::open(self, limit)?.first_offset(),
                wrapped => wrapped?.first_offset(),
            },
        }
    }

    /// Verifies the checksum, and returns an iterator over the records.
    ///
    /// Uncompressed records are borrowed from the batch, and `scratch` is unused. A compressed payload is
    /// fully decompressed into `scratch`, replacing its contents, up to `limit` bytes. Reusing `scratch`
    /// without clearing it avoids zeroing its memory again.
    ///
    /// Records are decoded lazily, so the records before a corrupt one are returned before the error. If the
    /// header's record count is 0, the payload is ignored.
    ///
    /// # Errors
    /// - [`DecodeError::Checksum`] if the batch is damaged.
    /// - [`DecodeError::UnknownCodec`] or [`DecodeError::CodecDisabled`] if the codec is unavailable.
    /// - [`DecodeError::Codec`] if decompression fails, or [`DecodeError::TooLarge`] if the output exceeds
    ///   `limit`.
    /// - [`DecodeError::InvalidRecord`] if the record count is negative.
    /// - [`DecodeError::Corrupt`] or [`DecodeError::InvalidRecord`] if a compressed legacy message is
    ///   malformed.
    ///
    /// Source: Kafka `DefaultRecordBatch.iterator`, `AbstractLegacyRecordBatch.iterator`.
    #[inline]
    pub fn records<'s>(&self, scratch: &'s mut Vec<u8>, limit: usize) -> Result<Records<'s>, DecodeError>
    where
        'a: 's,
    {
        self.verify()?.records(scratch, limit)
    }

    /// Verifies the checksum, and returns a stream that decompresses records on demand, keeping only part of them in memory.
    /// `limit` is the maximum total decompressed size in bytes.
    ///
    /// # Errors
    /// Same as [`records`](Batch::records), except that errors later in the payload are returned by the
    /// stream.
    pub fn stream_records(&self, limit: usize) -> Result<RecordStream<'a>, DecodeError> {
        self.verify()?.stream_records(limit)
    }

    /// Verifies the checksum, and returns the records in bounded memory. `limit` is the maximum total decompressed size in bytes.
    ///
    /// Up to 16 MiB are decompressed into `scratch` at once, as by [`records`](Batch::records). A larger batch is
    /// read as by [`stream_records`](Batch::stream_records), which needs memory for its largest record.
    ///
    /// # Errors
    /// See [`stream_records`](Batch::stream_records).
    #[inline]
    #[doc(hidden)]
    pub fn scan_records<'s>(
        &self,
        scratch: &'s mut Vec<u8>,
        limit: usize,
    ) -> Result<RecordStream<'s>, DecodeError>
    where
        'a: 's,
    {
        self.verify()?.scan_records(scratch, limit)
    }

    /// Returns the stored and the computed checksum of each message in a compressed legacy message. Any other batch
    /// has none. `limit` is the maximum total decompressed size in bytes.
    ///
    /// # Errors
    /// See [`stream_records`](Batch::stream_records).
    #[doc(hidden)]
    pub fn inner_checksums(
        &self,
        limit: usize,
    ) -> Result<impl Iterator<Item = Result<(u32, u32), DecodeError>> + use<'a>, DecodeError> {
        let is_wrapper = self.magic().is_legacy() && self.attributes().is_compressed();
        let mut messages = if is_wrapper { Some(legacy::WrapperStream::open(self, limit)?) } else { None };
        Ok(std::iter::from_fn(move || messages.as_mut()?.next(|inner| Ok(inner.message.checksums()))))
    }
}

impl Deref for Batch<'_> {
    type Target = BatchHeader;

    #[inline]
    fn deref(&self) -> &BatchHeader {
        &self.header
    }
}

/// A batch from [`Batch::verify`] or [`Batch::skip_checksum`]. Its records may still be malformed.
///
/// It gives the same access to the header and records as [`Batch`]. It never computes the checksum, and has no
/// `verify` method:
///
/// ```compile_fail,E0599
/// fn verify_again(batch: kseg_format::CheckedBatch<'_>) -> bool {
///     batch.verify().is_ok()
/// }
/// ```
///
/// Use `Batch::from(checked)` to pass it to a function that takes a [`Batch`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CheckedBatch<'a> {
    batch: Batch<'a>,
}

impl<'a> CheckedBatch<'a> {
    /// Returns the batch header.
    #[inline]
    pub fn header(&self) -> &BatchHeader {
        self.batch.header()
    }

    /// Returns the encoded batch, including its header.
    #[inline]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.batch.as_bytes()
    }

    /// Returns an iterator over the records, decompressing up to `limit` bytes into `scratch` if necessary.
    ///
    /// # Errors
    /// See [`Batch::records`].
    #[inline]
    pub fn records<'s>(&self, scratch: &'s mut Vec<u8>, limit: usize) -> Result<Records<'s>, DecodeError>
    where
        'a: 's,
    {
        let batch = &self.batch;
        let inner = match batch.magic() {
            Magic::V2 => Inner::V2(V2Records::open(batch, scratch, limit)?),
            _ if batch.attributes().is_compressed() => {
                Inner::Wrapped(legacy::Wrapped::open(batch, scratch, limit)?)
            }
            _ => Inner::Single(legacy::Single::open(batch)),
        };
        Ok(Records::new(inner))
    }

    /// Returns a stream that decompresses records on demand, up to `limit` bytes in total.
    ///
    /// # Errors
    /// See [`Batch::stream_records`].
    pub fn stream_records(&self, limit: usize) -> Result<RecordStream<'a>, DecodeError> {
        RecordStream::open(&self.batch, limit)
    }

    /// Returns the records in bounded memory, up to `limit` decompressed bytes in total.
    ///
    /// # Errors
    /// See [`Batch::scan_records`].
    #[inline]
    #[doc(hidden)]
    pub fn scan_records<'s>(
        &self,
        scratch: &'s mut Vec<u8>,
        limit: usize,
    ) -> Result<RecordStream<'s>, DecodeError>
    where
        'a: 's,
    {
        match self.records(scratch, limit.min(BUFFERED_MAX)) {
            Ok(records) => Ok(RecordStream::over(records)),
            Err(error) if error.is_limit() && limit > BUFFERED_MAX => self.stream_records(limit),
            Err(error) => Err(error),
        }
    }
}

impl Deref for CheckedBatch<'_> {
    type Target = BatchHeader;

    #[inline]
    fn deref(&self) -> &BatchHeader {
        self.batch.header()
    }
}

impl<'a> From<CheckedBatch<'a>> for Batch<'a> {
    /// Converts a verified batch back to a [`Batch`], which is not verified again.
    #[inline]
    fn from(checked: CheckedBatch<'a>) -> Batch<'a> {
        checked.batch
    }
}
