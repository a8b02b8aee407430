//! Decoding of uncompressed legacy messages and compressed wrappers.
//!
//! ```text
//! entry:   0 offset i64   8 size i32   12 message
//! message: 0 crc u32   4 magic i8   5 attributes i8   (magic 1: 6 timestamp i64)   key length i32, key, value length i32, value
//! ```
//!
//! Inner offsets are absolute for magic 0 and relative for magic 1. The wrapper stores the absolute offset of
//! its last message. Only leader validation verifies inner checksums.

use crate::batch::Batch;
use crate::batch::header::{BatchHeader, LENGTH, LOG_OVERHEAD, MIN_SIZE_FIELD, i32_at, i64_at};
use crate::codec::{Codec, Magic, TimestampType};
use crate::compression::{BufferedStream, Stream};
use crate::error::{DecodeError, Expected, Found, Place};
use crate::number::Offset;
use crate::record::Record;

const CRC: usize = 0;
const MAGIC: usize = CRC + 4;
const ATTRIBUTES: usize = MAGIC + 1;
const TIMESTAMP: usize = ATTRIBUTES + 1;

/// A message without its offset and size prefix. It has at least [`MIN_SIZE_FIELD`] bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Message<'s> {
    bytes: &'s [u8],
    /// The location of the message, used in errors.
    place: Place,
}

impl<'s> Message<'s> {
    /// Returns the magic byte. Any nonzero magic is read with the magic 1 layout.
    pub(crate) fn magic(&self) -> i8 {
        self.bytes[MAGIC] as i8
    }

    pub(crate) fn attributes(&self) -> i8 {
        self.bytes[ATTRIBUTES] as i8
    }

    pub(crate) fn codec_id(&self) -> u8 {
        self.bytes[ATTRIBUTES] & 0x07
    }

    /// Returns the stored and computed checksums.
    pub(crate) fn checksums(&self) -> (u32, u32) {
        (i32_at(self.bytes, CRC) as u32, crc32fast::hash(&self.bytes[MAGIC..]))
    }

    /// Returns the size in bytes, including the offset and size prefix.
    pub(crate) fn size(&self) -> usize {
        LOG_OVERHEAD + self.bytes.len()
    }

    fn timestamp(&self) -> i64 {
        if self.magic() == 0 { -1 } else { i64_at(self.bytes, TIMESTAMP) }
    }

    fn key_at(&self) -> usize {
        if self.magic() == 0 { TIMESTAMP } else { TIMESTAMP + 8 }
    }

    fn value_at(&self) -> Result<usize, DecodeError> {
        let key_at = self.key_at();
        let length = self.length_at("key length", key_at)?;
        Ok(key_at + 4 + length.max(0) as usize)
    }

    pub(crate) fn key(&self) -> Result<Option<&'s [u8]>, DecodeError> {
        self.bytes_at("key length", self.key_at())
    }

    pub(crate) fn value(&self) -> Result<Option<&'s [u8]>, DecodeError> {
        self.bytes_at("value length", self.value_at()?)
    }

    fn length_at(&self, field: &'static str, at: usize) -> Result<i32, DecodeError> {
        match self.bytes.get(at..).and_then(|rest| rest.get(..4)) {
            Some(length) => Ok(i32_at(length, 0)),
            None => {
                let left = self.bytes.len().saturating_sub(at) as u64;
                Err(DecodeError::corrupt(field, self.place_of(at), Expected::Bytes(4), Found::Bytes(left)))
            }
        }
    }

    fn bytes_at(&self, field: &'static str, at: usize) -> Result<Option<&'s [u8]>, DecodeError> {
        let length = self.length_at(field, at)?;
        if length < 0 {
            return Ok(None);
        }
        let rest = &self.bytes[at + 4..];
        rest.get(..length as usize).map(Some).ok_or_else(|| {
            let expected = Expected::AtMost(rest.len() as i64);
            DecodeError::corrupt(field, self.place_of(at), expected, Found::Value(i64::from(length)))
        })
    }

    fn place_of(&self, at: usize) -> Place {
        match self.place {
            Place::Records(base) => Place::Records(base + at),
            Place::Batch(base) => Place::Batch(base + at),
            other => other,
        }
    }

    fn record(&self, offset: i64, timestamp: i64) -> Result<Record<'s>, DecodeError> {
        Ok(Record {
            offset,
            timestamp,
            key: self.key()?,
            value: self.value()?,
            headers: &[],
            header_count: 0,
            sequence: -1,
            size: self.size() as u32,
            attributes: self.attributes(),
        })
    }
}

/// The one record of an uncompressed message.
#[derive(Clone, Debug)]
pub(crate) struct Single<'s> {
    message: Message<'s>,
    offset: i64,
    done: bool,
}

impl<'s> Single<'s> {
    pub(crate) fn open<'a: 's>(batch: &Batch<'a>) -> Single<'s> {
        Single { message: message_of(batch), offset: batch.header().raw_base_offset(), done: false }
    }

    pub(crate) fn next(&mut self) -> Option<Result<Record<'s>, DecodeError>> {
        if std::mem::replace(&mut self.done, true) {
            return None;
        }
        Some(self.message.record(self.offset, self.message.timestamp()))
    }
}

/// Returns the message of a legacy batch. Parsing the header has already checked the minimum length.
fn message_of<'a>(batch: &Batch<'a>) -> Message<'a> {
    Message { bytes: &batch.as_bytes()[LOG_OVERHEAD..], place: Place::Batch(LOG_OVERHEAD) }
}

/// Returns a wrapper's codec and compressed payload.
fn payload_of<'a>(batch: &Batch<'a>) -> Result<(Codec, &'a [u8]), DecodeError> {
    let codec = batch.header().codec()?;
    let message = message_of(batch);
    if codec == Codec::Zstd {
        let place = message.place_of(ATTRIBUTES);
        let expected = Expected::Words("none, gzip, snappy or lz4 in a message of magic 0 or 1");
        return Err(DecodeError::invalid("codec", place, expected, Found::Value(i64::from(codec.id()))));
    }
    match message.value()? {
        Some(value) => Ok((codec, value)),
        None => {
            let place = message.place_of(message.value_at()?);
            Err(DecodeError::invalid("value length", place, Expected::AtLeast(0), Found::Value(-1)))
        }
    }
}

/// An inner message with its resolved offset and timestamp.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inner<'s> {
    pub(crate) offset: i64,
    pub(crate) timestamp: i64,
    pub(crate) message: Message<'s>,
}

impl<'s> Inner<'s> {
    pub(crate) fn record(self) -> Result<Record<'s>, DecodeError> {
        self.message.record(self.offset, self.timestamp)
    }
}

/// Values that inner messages inherit from their wrapper.
#[derive(Clone, Copy, Debug)]
struct WrapperContext {
    /// The base added to inner offsets. If it is negative, inner offsets are absolute.
    base: i64,
    /// The append time that overrides the timestamps of magic 1 messages.
    append_time: Option<i64>,
}

impl WrapperContext {
    /// Derives the values from the wrapper's header. `last` is the last inner offset, and `len` the
    /// decompressed size.
    fn of(header: &BatchHeader, last: Option<i64>, len: usize) -> Result<WrapperContext, DecodeError> {
        let Some(last) = last else {
            let expected = Expected::Words("one message or more");
            let found = Found::Bytes(len as u64);
            return Err(DecodeError::invalid("inner messages", Place::Records(0), expected, found));
        };
        let wrapper = header.raw_base_offset();
        let base = match header.magic() {
            Magic::V0 => -1,
            _ if wrapper == 0 => 0,
            _ if wrapper < last => {
                let expected = Expected::AtLeast(last);
                return Err(DecodeError::invalid("offset", Place::Batch(0), expected, Found::Value(wrapper)));
            }
            _ => wrapper.wrapping_sub(last),
        };
        let append_time = match header.timestamp_type() {
            Some(TimestampType::LogAppendTime) => Some(header.raw_max_timestamp()),
            _ => None,
        };
        Ok(WrapperContext { base, append_time })
    }

    /// Resolves the offset and timestamp of an inner message. Nested compression is an error.
    fn inner<'s>(self, offset: i64, message: Message<'s>) -> Result<Inner<'s>, DecodeError> {
        let place = message.place_of(ATTRIBUTES);
        match Codec::from_id(message.codec_id()) {
            Some(Codec::None) => {}
            Some(codec) => {
                let found = Found::Value(i64::from(codec.id()));
                return Err(DecodeError::invalid("inner codec", place, Expected::Exactly(0), found));
            }
            None => return Err(DecodeError::UnknownCodec { id: message.codec_id(), place }),
        }
        Ok(Inner {
            offset: if self.base >= 0 { self.base.wrapping_add(offset) } else { offset },
            timestamp: match self.append_time {
                Some(time) if message.magic() == 1 => time,
                _ => message.timestamp(),
            },
            message,
        })
    }
}

/// The messages in a wrapper that has been decompressed whole.
///
/// Source: Kafka `AbstractLegacyRecordBatch.DeepRecordsIterator`.
#[derive(Clone, Debug)]
pub(crate) struct Wrapped<'s> {
    data: &'s [u8],
    at: usize,
    outer: WrapperContext,
    ended: bool,
}

impl<'s> Wrapped<'s> {
    /// Decompresses a wrapper into `scratch` and scans the inner offsets and sizes.
    pub(crate) fn open(
        batch: &Batch<'_>,
        scratch: &'s mut Vec<u8>,
        limit: usize,
    ) -> Result<Wrapped<'s>, DecodeError> {
        let header = batch.header();
        let (codec, payload) = payload_of(batch)?;
        let mut stream = Stream::open(codec, header.magic(), payload, limit)?;
        let decompressed = stream.read_all(scratch);
        let data: &'s [u8] = scratch;
        // Kafka parses while decompressing, so an earlier message error takes precedence over a codec error.
        let (mut last, mut at) = (None, 0);
        while let Some((offset, message)) = entry(&data[at..], at)? {
            last = Some(offset);
            at += message.size();
        }
        decompressed?;
        Ok(Wrapped { data, at: 0, outer: WrapperContext::of(header, last, data.len())?, ended: false })
    }

    /// Returns the offset of the first message.
    pub(crate) fn first_offset(mut self) -> Result<Offset, DecodeError> {
        // `open` has checked that there is at least one message.
        Ok(Offset::new(self.step()?.map_or(self.outer.base, |inner| inner.offset)))
    }

    pub(crate) fn next(&mut self) -> Option<Result<Record<'s>, DecodeError>> {
        if self.ended {
            return None;
        }
        let record = self.step().and_then(|inner| inner.map(Inner::record).transpose()).transpose();
        self.ended = !matches!(record, Some(Ok(_)));
        record
    }

    /// Returns the same position in `data`.
    pub(crate) fn with_data<'d>(&self, data: &'d [u8]) -> Wrapped<'d> {
        Wrapped { data, at: self.at, outer: self.outer, ended: self.ended }
    }

    fn step(&mut self) -> Result<Option<Inner<'s>>, DecodeError> {
        let Some((offset, message)) = entry(&self.data[self.at..], self.at)? else { return Ok(None) };
        self.at += message.size();
        self.outer.inner(offset, message).map(Some)
    }
}

/// The messages in a wrapper, decompressed on demand.
///
/// Magic 1 offsets depend on the last message, so a first pass scans all messages. A wrapper larger than
/// [`KEPT_LEN`] bytes is then decompressed a second time.
#[derive(Debug)]
pub(crate) struct WrapperStream<'a> {
    pieces: BufferedStream<'a>,
    outer: WrapperContext,
    /// The number of remaining messages.
    left: u64,
}

/// The number of decompressed bytes cached between the two passes.
const KEPT_LEN: usize = 512 * 1024;

impl<'a> WrapperStream<'a> {
    /// Opens a wrapper and scans the inner offsets and sizes.
    pub(crate) fn open(batch: &Batch<'a>, limit: usize) -> Result<WrapperStream<'a>, DecodeError> {
        let header = batch.header();
        let (codec, payload) = payload_of(batch)?;
        let open = || Stream::open(codec, header.magic(), payload, limit);
        let mut pieces = BufferedStream::new(open()?, KEPT_LEN);
        let (mut last, mut left) = (None, 0);
        loop {
            pieces.until(|rest| rest.len() >= LOG_OVERHEAD)?;
            let Some((offset, size)) = entry_head(pieces.rest(), pieces.position())? else { break };
            if !pieces.skip(LOG_OVERHEAD + size)? {
                break;
            }
            last = Some(offset);
            left += 1;
        }
        let outer = WrapperContext::of(header, last, pieces.produced())?;
        if !pieces.rewind() {
            pieces = BufferedStream::new(open()?, 0);
        }
        Ok(WrapperStream { pieces, outer, left })
    }

    /// Copies the payload, so that the stream can outlive its batch.
    pub(crate) fn into_owned(self) -> Result<WrapperStream<'static>, DecodeError> {
        Ok(WrapperStream { pieces: self.pieces.into_owned()?, outer: self.outer, left: self.left })
    }

    /// Returns the number of remaining messages.
    pub(crate) fn left(&self) -> u64 {
        self.left
    }

    /// Returns the offset of the first message.
    pub(crate) fn first_offset(mut self) -> Result<Offset, DecodeError> {
        let first = self.next(|inner| Ok(inner.offset)).transpose()?;
        Ok(Offset::new(first.unwrap_or(self.outer.base)))
    }

    /// Applies `of` to the next message. The stream ends after an error.
    pub(crate) fn next<'s, T>(
        &'s mut self,
        of: impl FnOnce(Inner<'s>) -> Result<T, DecodeError>,
    ) -> Option<Result<T, DecodeError>> {
        self.left = self.left.checked_sub(1)?;
        let next = next_of(&mut self.pieces, self.outer).and_then(|inner| inner.map(of).transpose());
        if next.is_err() {
            self.left = 0;
        }
        next.transpose()
    }
}

/// Returns the first size above `record_limit` among a wrapper's messages.
pub(crate) fn first_size_above(
    batch: &Batch<'_>,
    record_limit: usize,
    batch_limit: usize,
) -> Result<Option<usize>, DecodeError> {
    let (codec, payload) = payload_of(batch)?;
    let mut pieces = BufferedStream::new(Stream::open(codec, batch.magic(), payload, batch_limit)?, 0);
    loop {
        pieces.until(|rest| rest.len() >= LOG_OVERHEAD)?;
        let Some((_, size)) = entry_head(pieces.rest(), pieces.position())? else { return Ok(None) };
        if size > record_limit {
            return Ok(Some(size));
        }
        pieces.skip(LOG_OVERHEAD + size)?;
    }
}

fn next_of<'s>(
    pieces: &'s mut BufferedStream<'_>,
    outer: WrapperContext,
) -> Result<Option<Inner<'s>>, DecodeError> {
    pieces.until(|rest| !matches!(entry(rest, 0), Ok(None)))?;
    let at = pieces.position();
    let (rest, taken) = pieces.rest_and_taken();
    let Some((offset, message)) = entry(rest, at)? else { return Ok(None) };
    *taken += message.size();
    outer.inner(offset, message).map(Some)
}

/// Parses the first offset and message in `bytes`, or returns `None` if truncated. `at` is the position used
/// in errors.
fn entry(bytes: &[u8], at: usize) -> Result<Option<(i64, Message<'_>)>, DecodeError> {
    let Some((offset, size)) = entry_head(bytes, at)? else { return Ok(None) };
    let place = Place::Records(at + LOG_OVERHEAD);
    Ok(bytes[LOG_OVERHEAD..].get(..size).map(|bytes| (offset, Message { bytes, place })))
}

/// Parses the offset and size prefix of a message.
fn entry_head(bytes: &[u8], at: usize) -> Result<Option<(i64, usize)>, DecodeError> {
    let Some(head) = bytes.first_chunk::<LOG_OVERHEAD>() else { return Ok(None) };
    let size = i32_at(head, LENGTH);
    if size < MIN_SIZE_FIELD as i32 {
        return Err(DecodeError::corrupt(
            "inner message size",
            Place::Records(at + LENGTH),
            Expected::AtLeast(MIN_SIZE_FIELD as i64),
            Found::Value(i64::from(size)),
        ));
    }
    Ok(Some((i64_at(head, 0), size as usize)))
}
