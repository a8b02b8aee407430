//! Streaming decompression of records.

use crate::batch::Batch;
use crate::codec::{Codec, Magic};
use crate::compression::BufferedStream;
use crate::error::DecodeError;
use crate::legacy::read as legacy;
use crate::record::Record;
use crate::varint::{self, VarintFault};

use super::{Inner, Records, V2Records, open_payload};

/// A stream over the records of a batch that decompresses on demand. It ends after the first error.
///
/// The stream decompresses one block or 64 KiB at a time, or more if a record needs it. Kafka writes 32 KiB
/// blocks for snappy and 64 KiB blocks for lz4.
///
/// It accepts the same batches as [`Batch::records`], but returns the records before a decompression error
/// first. It is slower if the whole batch fits in the CPU caches.
///
/// A compressed legacy message is scanned in full first, because its offsets depend on the last inner
/// message. Up to 512 KiB is cached, and larger messages are decompressed twice.
///
/// ```
/// use bytes::BytesMut;
/// use kseg_format::{Batch, BatchOptions, RecordBatchBuilder};
///
/// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
/// builder.append(None, None, Some(b"one"), &[])?;
/// builder.append(None, None, Some(b"two"), &[])?;
/// let mut bytes = BytesMut::new();
/// builder.finish(&mut bytes)?;
///
/// let mut stream = Batch::parse(&bytes)?.stream_records(1 << 20)?;
/// let mut values = Vec::new();
/// while let Some(record) = stream.next() {
///     values.extend_from_slice(record?.value().unwrap_or_default());
/// }
/// assert_eq!(values, b"onetwo");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Source: Kafka `DefaultRecordBatch.streamingIterator`.
#[derive(Debug)]
pub struct RecordStream<'a> {
    source: Source<'a>,
}

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one per stream, and streams are rarely moved")]
enum Source<'a> {
    /// Records that are all in memory.
    Plain(Records<'a>),
    /// The decompression buffer, and the iterator state without its input.
    Compressed(BufferedStream<'a>, V2Records<'static>),
    Wrapper(legacy::WrapperStream<'a>),
}

impl<'a> RecordStream<'a> {
    #[inline]
    pub(crate) fn open(batch: &Batch<'a>, limit: usize) -> Result<RecordStream<'a>, DecodeError> {
        let header = batch.header();
        let codec = header.codec()?;
        let count = header.raw_records_count();
        let source = if header.magic() != Magic::V2 && codec != Codec::None {
            Source::Wrapper(legacy::WrapperStream::open(batch, limit)?)
        } else if codec == Codec::None || count == 0 {
            Source::Plain(match header.magic() {
                Magic::V2 => Records::new(Inner::V2(V2Records::uncompressed(batch)?)),
                _ => Records::new(Inner::Single(legacy::Single::open(batch))),
            })
        } else {
            let pieces = BufferedStream::new(open_payload(batch, codec, limit)?, 0);
            Source::Compressed(pieces, V2Records::over(header, &[], count))
        };
        Ok(RecordStream { source })
    }

    /// Returns the next record, which borrows from the stream.
    #[allow(
        clippy::should_implement_trait,
        reason = "records borrow from the stream, which `Iterator` cannot express"
    )]
    #[inline]
    pub fn next(&mut self) -> Option<Result<Record<'_>, DecodeError>> {
        if let Source::Plain(records) = &mut self.source {
            return records.next();
        }
        self.next_slow()
    }

    /// Returns an iterator over the remaining records, or `None` if they are decompressed on demand.
    #[inline]
    #[doc(hidden)]
    pub fn buffered(&self) -> Option<Records<'a>> {
        match &self.source {
            Source::Plain(records) => Some(records.clone()),
            Source::Compressed(..) | Source::Wrapper(_) => None,
        }
    }

    #[inline]
    pub(crate) fn over(records: Records<'a>) -> RecordStream<'a> {
        RecordStream { source: Source::Plain(records) }
    }

    /// Copies the payload of a compressed batch that has records, so that the stream can outlive it.
    pub(super) fn into_owned(self) -> Result<RecordStream<'static>, DecodeError> {
        let source = match self.source {
            Source::Plain(_) => unreachable!("only compressed records are streamed"),
            Source::Compressed(pieces, state) => Source::Compressed(pieces.into_owned()?, state),
            Source::Wrapper(wrapper) => Source::Wrapper(wrapper.into_owned()?),
        };
        Ok(RecordStream { source })
    }

    fn next_slow(&mut self) -> Option<Result<Record<'_>, DecodeError>> {
        match &mut self.source {
            Source::Plain(records) => records.next(),
            Source::Wrapper(wrapper) => wrapper.next(legacy::Inner::record),
            Source::Compressed(pieces, state) => {
                if let Err(error) = pieces.until(|rest| is_ready(rest, state.left > 0)) {
                    (state.left, state.ended) = (0, true);
                    return Some(Err(error));
                }
                let total = pieces.produced();
                let (rest, taken) = pieces.rest_and_taken();
                let mut records = V2Records { data: rest, total, ..state.clone() };
                let record = records.next();
                (state.left, state.ended) = (records.left, records.ended);
                *taken += rest.len() - records.data.len();
                record
            }
        }
    }
}

impl RecordStream<'_> {
    /// Calls `visit` for each record until the first error. This is faster than calling
    /// [`next`](RecordStream::next) in a loop.
    #[inline]
    pub(crate) fn try_for_each<E: From<DecodeError>>(
        self,
        mut visit: impl FnMut(&Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut pieces, mut state) = match self.source {
            Source::Plain(mut records) => {
                return records.try_for_each(|record| visit(&record?));
            }
            Source::Wrapper(mut wrapper) => {
                while let Some(record) = wrapper.next(legacy::Inner::record) {
                    visit(&record?)?;
                }
                return Ok(());
            }
            Source::Compressed(pieces, state) => (pieces, state),
        };
        loop {
            pieces.until(|rest| is_ready(rest, state.left > 0))?;
            let (total, over) = (pieces.produced(), pieces.is_over());
            let (rest, taken) = pieces.rest_and_taken();
            let mut records = V2Records { data: rest, total, ..state.clone() };
            loop {
                if let Some(record) = records.next_fast() {
                    visit(&record)?;
                } else if !over && !is_ready(records.data, records.left > 0) {
                    break;
                } else if let Some(record) = records.next() {
                    visit(&record?)?;
                } else {
                    return Ok(());
                }
            }
            state.left = records.left;
            *taken += rest.len() - records.data.len();
        }
    }
}

/// Returns `true` if decoding can proceed. That needs a whole record if `wanted` is set, otherwise any
/// trailing byte.
fn is_ready(bytes: &[u8], wanted: bool) -> bool {
    if wanted { has_record(bytes) } else { !bytes.is_empty() }
}

/// Returns `true` if `bytes` starts with a complete record or an invalid length.
fn has_record(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    match varint::take_i32(&mut rest) {
        Ok(length) => usize::try_from(length).ok().is_none_or(|length| length <= rest.len()),
        Err(VarintFault::End) => false,
        Err(VarintFault::Overlong) => true,
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::batch::builder::{BatchOptions, RecordBatchBuilder};

    #[test]
    fn limit_includes_records_already_consumed() {
        for codec in Codec::ALL.into_iter().filter(|codec| codec.is_enabled() && *codec != Codec::None) {
            let mut builder = RecordBatchBuilder::new(BatchOptions { codec, ..BatchOptions::default() });
            for _ in 0..100 {
                builder.append(None, None, Some(&[7; 10_000]), &[]).unwrap();
            }
            let mut bytes = BytesMut::new();
            builder.finish(&mut bytes).unwrap();
            let batch = Batch::parse(&bytes).unwrap();
            let size = builder_size(&bytes);
            let read = |limit: usize| {
                let mut stream = batch.stream_records(limit).unwrap();
                let mut count = 0;
                loop {
                    match stream.next() {
                        Some(Ok(_)) => count += 1,
                        Some(Err(error)) => return (count, Some(error)),
                        None => return (count, None),
                    }
                }
            };
            assert_eq!(read(size), (100, None), "{codec}");
            let (count, error) = read(size - 1);
            assert!(count < 100, "{codec}");
            assert_eq!(error, Some(DecodeError::TooLarge { codec, limit: size - 1 }));
        }
    }

    /// The bytes of a batch's records decompressed.
    fn builder_size(bytes: &[u8]) -> usize {
        let mut scratch = Vec::new();
        let records = Batch::parse(bytes).unwrap().records(&mut scratch, usize::MAX).unwrap();
        records.map(|record| record.unwrap().size()).sum()
    }
}
