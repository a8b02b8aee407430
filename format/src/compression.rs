//! Compression of batch payloads, with one module and one Cargo feature per codec.
//!
//! The payload is the data after a batch's 61-byte header, or the value of a legacy wrapper. Libraries
//! provide the algorithms, except for LZ4 decoding. The framing is implemented here, because Kafka and the
//! libraries accept different inputs.
//!
//! Decompression treats its input as untrusted:
//!
//! - Output is bounded by the caller's limit. Exceeding it returns [`DecodeError::TooLarge`].
//! - Memory use follows the actual input and output sizes, never an unchecked length field.
//! - A failed allocation of output returns [`DecodeError::OutOfMemory`].
//! - Input is accepted exactly when Kafka accepts it, except for a few cases that no writer produces: an lz4
//!   block that is empty or has a match at distance 0, a second snappy header with a wrong magic, and a small
//!   zstd frame that requests a window over 128 MiB.
//!
//! Source: Kafka `org.apache.kafka.common.compress`; snappy-java, zstd-jni and `java.util.zip` under it.

use std::borrow::Cow;
use std::fmt;

use crate::codec::{Codec, Magic};
use crate::error::{DecodeError, EncodeError};
use crate::record::try_copy;

mod buffered;
#[cfg(feature = "gzip")]
mod gzip;
mod incremental;
#[cfg(feature = "lz4")]
mod lz4;
mod output;
#[cfg(feature = "snappy")]
mod snappy;
#[cfg(feature = "zstd")]
mod zstd;

pub(crate) use buffered::BufferedStream;
pub(crate) use incremental::Compressor;
pub(crate) use output::Output;

/// A decompressor for one payload, read incrementally or all at once.
pub(crate) struct Stream<'a> {
    codec: Codec,
    limit: usize,
    input: Cow<'a, [u8]>,
    decoder: Decoder,
}

enum Decoder {
    None {
        is_copied: bool,
    },
    #[cfg(feature = "gzip")]
    Gzip(gzip::Decoder),
    #[cfg(feature = "snappy")]
    Snappy(snappy::Decoder),
    #[cfg(feature = "lz4")]
    Lz4(lz4::Decoder),
    #[cfg(feature = "zstd")]
    Zstd(zstd::Decoder),
}

impl<'a> Stream<'a> {
    /// The maximum output reserved by one call to [`more`](Stream::more). Block codecs decode a whole block
    /// instead.
    const STEP_MAX: usize = 64 * 1024;

    /// Opens a complete payload that may decompress to at most `limit` bytes.
    ///
    /// The batch's `magic` determines whether the lz4 header checksum is verified. [`Codec::None`] copies the
    /// input.
    ///
    /// # Errors
    /// [`DecodeError::CodecDisabled`] if the codec's feature is off, or [`DecodeError::Codec`] if the payload
    /// header is invalid.
    #[inline]
    pub(crate) fn open(
        codec: Codec,
        magic: Magic,
        input: &'a [u8],
        limit: usize,
    ) -> Result<Stream<'a>, DecodeError> {
        // Only lz4 uses `magic`, and its feature may be off.
        let _ = magic;
        let decoder = match codec {
            Codec::None => Ok(Decoder::None { is_copied: false }),
            #[cfg(feature = "gzip")]
            Codec::Gzip => gzip::Decoder::open(input).map(Decoder::Gzip),
            #[cfg(feature = "snappy")]
            Codec::Snappy => snappy::Decoder::open(input).map(Decoder::Snappy),
            #[cfg(feature = "lz4")]
            Codec::Lz4 => lz4::Decoder::open(magic, input).map(Decoder::Lz4),
            #[cfg(feature = "zstd")]
            Codec::Zstd => zstd::Decoder::open(input).map(Decoder::Zstd),
            #[allow(unreachable_patterns, reason = "reached only where a feature is off")]
            _ => return Err(DecodeError::CodecDisabled { codec }),
        };
        let decoder = decoder.map_err(|fault: Fault| fault.of(codec, limit))?;
        Ok(Stream { codec, limit, input: Cow::Borrowed(input), decoder })
    }

    /// Copies the payload, so that the stream can outlive its batch.
    fn into_owned(self) -> Result<Stream<'static>, DecodeError> {
        let input = Cow::Owned(try_copy(&self.input)?);
        Ok(Stream { codec: self.codec, limit: self.limit, input, decoder: self.decoder })
    }

    /// Decompresses the whole payload into `out`, replacing its contents.
    ///
    /// # Errors
    /// [`DecodeError::Codec`] if the payload is invalid, or [`DecodeError::TooLarge`] if it exceeds the
    /// limit. `out` then holds the bytes decoded before the error, up to `limit`.
    pub(crate) fn read_all(&mut self, out: &mut Vec<u8>) -> Result<(), DecodeError> {
        let limit = self.limit;
        let mut sink = Sink { out, len: 0, before: 0, limit, step_max: usize::MAX };
        let read = loop {
            match self.step_into(&mut sink) {
                Ok(true) => {}
                end => break end.map(drop),
            }
        };
        sink.trim();
        read
    }

    /// Appends the next chunk, possibly empty, to `window` and returns `true` if more may follow. `before` is
    /// the number of earlier output bytes already removed from `window`.
    ///
    /// # Errors
    /// See [`read_all`](Stream::read_all). The stream must not be used after an error.
    fn more(&mut self, window: &mut Vec<u8>, before: usize) -> Result<bool, DecodeError> {
        let limit = self.limit;
        let mut sink = Sink { len: window.len(), out: window, before, limit, step_max: Stream::STEP_MAX };
        let more = self.step_into(&mut sink);
        sink.trim();
        more
    }

    fn step_into(&mut self, sink: &mut Sink<'_>) -> Result<bool, DecodeError> {
        let input = &*self.input;
        let stepped = match &mut self.decoder {
            Decoder::None { is_copied: true } => Ok(false),
            Decoder::None { is_copied } => {
                *is_copied = true;
                sink.copy(input).map(|()| false)
            }
            #[cfg(feature = "gzip")]
            Decoder::Gzip(decoder) => decoder.step(input, sink),
            #[cfg(feature = "snappy")]
            Decoder::Snappy(decoder) => decoder.step(input, sink),
            #[cfg(feature = "lz4")]
            Decoder::Lz4(decoder) => decoder.step(input, sink),
            #[cfg(feature = "zstd")]
            Decoder::Zstd(decoder) => decoder.step(input, sink),
        };
        stepped.map_err(|fault| fault.of(self.codec, self.limit))
    }
}

impl fmt::Debug for Stream<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream")
            .field("codec", &self.codec)
            .field("limit", &self.limit)
            .finish_non_exhaustive()
    }
}

/// Compresses `input` and appends the result to `out`. Empty input produces an empty frame.
///
/// A `level` of `None` selects the default (see [`Codec::levels`]). Codecs without levels ignore it. With
/// magic 0, lz4 frames get the header checksum that old clients expect.
///
/// # Errors
/// [`EncodeError::Level`] if the level is out of range, [`EncodeError::CodecDisabled`] if the codec's feature
/// is off, or [`EncodeError::Codec`] if the library fails. On error, `out` keeps its original length.
pub(crate) fn compress(
    codec: Codec,
    level: Option<i32>,
    magic: Magic,
    input: &[u8],
    out: &mut Output,
) -> Result<(), EncodeError> {
    // These are unused with some feature combinations.
    let _ = (level, magic);
    let start = out.len();
    let compressed = match codec {
        Codec::None => {
            out.put(input);
            Ok(())
        }
        #[cfg(feature = "gzip")]
        Codec::Gzip => gzip::compress(checked_level(codec, level)?, input, out),
        #[cfg(feature = "snappy")]
        Codec::Snappy => snappy::compress(input, out),
        #[cfg(feature = "lz4")]
        Codec::Lz4 => {
            checked_level(codec, level)?;
            lz4::compress(magic, input, out)
        }
        #[cfg(feature = "zstd")]
        Codec::Zstd => zstd::compress(checked_level(codec, level)?, input, out),
        #[allow(unreachable_patterns, reason = "reached only where a feature is off")]
        _ => return Err(EncodeError::CodecDisabled { codec }),
    };
    compressed.map_err(|what: Cow<'static, str>| {
        out.truncate(start);
        EncodeError::codec(codec, what)
    })
}

/// Validates an optional compression level.
#[cfg(any(feature = "gzip", feature = "lz4", feature = "zstd"))]
fn checked_level(codec: Codec, level: Option<i32>) -> Result<Option<i32>, EncodeError> {
    level.map_or(Ok(()), |level| codec.check_level(level)).map(|()| level)
}

/// A decompression error.
#[derive(Debug)]
enum Fault {
    /// The payload is invalid at byte `at`.
    #[cfg_attr(
        not(any(feature = "gzip", feature = "lz4", feature = "snappy", feature = "zstd")),
        expect(dead_code)
    )]
    Broken { at: usize, what: Cow<'static, str> },
    /// The output exceeds the caller's limit.
    TooLarge,
    /// An allocation failed. The value is its size, if that is known.
    OutOfMemory(Option<usize>),
    /// The frame at byte `at` requests a window of `size` bytes.
    #[cfg(feature = "zstd")]
    Window { at: usize, size: u64 },
}

impl Fault {
    #[cold]
    fn of(self, codec: Codec, limit: usize) -> DecodeError {
        match self {
            Fault::Broken { at, what } => DecodeError::codec(codec, what, at),
            Fault::TooLarge => DecodeError::TooLarge { codec, limit },
            Fault::OutOfMemory(size) => DecodeError::OutOfMemory { size },
            #[cfg(feature = "zstd")]
            Fault::Window { at, size } => DecodeError::WindowTooLarge {
                place: crate::error::Place::Payload(at),
                size,
                limit: zstd::WINDOW_LEN_MAX,
            },
        }
    }

    /// Reports an invalid field at position `at`.
    #[cfg(any(feature = "gzip", feature = "lz4", feature = "snappy", feature = "zstd"))]
    #[cold]
    fn unexpected(
        at: usize,
        field: &'static str,
        expected: impl fmt::Display,
        found: impl fmt::Display,
    ) -> Fault {
        Fault::Broken { at, what: format!("{field}: expected {expected}, found {found}").into() }
    }

    /// Reports a truncated field at position `at`.
    #[cfg(any(feature = "gzip", feature = "lz4", feature = "snappy"))]
    #[cold]
    fn cut(at: usize, field: &'static str, needed: usize, found: usize) -> Fault {
        Fault::unexpected(at, field, format_args!("{needed} bytes"), format_args!("{found} bytes"))
    }

    /// Reports that `found`, at position `at`, does not start with `expected`.
    #[cfg(any(feature = "gzip", feature = "lz4", feature = "snappy"))]
    #[cold]
    fn other_bytes<const N: usize>(
        at: usize,
        field: &'static str,
        expected: &[u8; N],
        found: &[u8],
    ) -> Fault {
        let found = &found[..found.len().min(N)];
        Fault::unexpected(at, field, format_args!("{expected:02x?}"), format_args!("{found:02x?}"))
    }

    /// Reports a mismatch of the checksum stored at position `at`.
    #[cfg(any(feature = "gzip", feature = "lz4"))]
    #[cold]
    fn checksum<T: fmt::LowerHex>(at: usize, field: &'static str, stored: T, computed: T) -> Fault {
        Fault::unexpected(at, field, format_args!("{stored:#x}"), format_args!("{computed:#x}"))
    }

    /// Reports the library error `why` for the data at position `at`.
    #[cfg(any(feature = "gzip", feature = "lz4", feature = "snappy", feature = "zstd"))]
    #[cold]
    fn undecodable(at: usize, field: &'static str, why: impl fmt::Display) -> Fault {
        Fault::unexpected(at, field, "valid compressed data", format_args!("corrupt data ({why})"))
    }
}

/// A size-limited destination for decompressed bytes.
///
/// When a codec returns, the total output is at most `limit`, including bytes already removed from the
/// vector.
struct Sink<'a> {
    /// The output, followed by stale bytes. Overwriting those avoids zeroing a reused vector.
    out: &'a mut Vec<u8>,
    /// The number of valid bytes in `out`.
    len: usize,
    /// The number of earlier output bytes that were removed from `out`.
    before: usize,
    limit: usize,
    /// The maximum number of bytes to reserve per step.
    #[cfg_attr(
        not(any(feature = "gzip", feature = "zstd")),
        allow(dead_code, reason = "used only by gzip and zstd")
    )]
    step_max: usize,
}

impl Sink<'_> {
    /// Returns the total number of output bytes.
    fn produced(&self) -> usize {
        self.before + self.len
    }

    /// Returns the number of bytes left before the limit.
    fn room(&self) -> usize {
        self.limit.saturating_sub(self.produced())
    }

    /// Removes stale bytes from the end of the vector.
    fn trim(&mut self) {
        self.out.truncate(self.len);
    }

    /// Allocates space for `len` more bytes of output.
    fn reserve(&mut self, len: usize) -> Result<(), Fault> {
        let end = self.len.saturating_add(len);
        if end <= self.out.capacity() {
            return Ok(());
        }

        // One byte more than the limit is enough to detect excess output.
        let capacity = self.out.capacity().saturating_mul(2).min(self.limit.saturating_add(1)).max(end);
        self.out.try_reserve_exact(capacity - self.out.len()).map_err(|_| Fault::OutOfMemory(Some(end)))
    }

    /// Reserves `len` bytes and lets `decode` append to the vector. It may fill the whole capacity, so the
    /// limit is checked afterwards.
    #[cfg(any(feature = "gzip", feature = "zstd"))]
    fn append<T>(&mut self, len: usize, decode: impl FnOnce(&mut Vec<u8>) -> T) -> Result<T, Fault> {
        self.trim();
        self.reserve(len)?;
        let decoded = decode(self.out);
        self.len = self.out.len();
        if self.produced() > self.limit {
            self.len = self.limit.saturating_sub(self.before);
            return Err(Fault::TooLarge);
        }
        Ok(decoded)
    }

    /// Appends bytes that need no decoding.
    fn copy(&mut self, bytes: &[u8]) -> Result<(), Fault> {
        let fitting = &bytes[..bytes.len().min(self.room())];
        self.trim();
        self.reserve(fitting.len())?;
        self.out.extend_from_slice(fitting);
        self.len = self.out.len();
        if fitting.len() < bytes.len() { Err(Fault::TooLarge) } else { Ok(()) }
    }

    /// Gives `decode` a buffer of `len` bytes and keeps the number of bytes it returns, or none on error.
    ///
    /// The caller must bound `len` by [`Sink::room`] and by the actual input size, and call [`Sink::reserve`] first.
    #[cfg(any(feature = "lz4", feature = "snappy"))]
    fn fill<E>(
        &mut self,
        len: usize,
        decode: impl FnOnce(&mut [u8]) -> Result<usize, E>,
    ) -> Result<usize, E> {
        let end = self.len + len;
        if end > self.out.len() {
            self.out.resize(end, 0);
        }
        let written = decode(&mut self.out[self.len..end])?;
        self.len += written;
        Ok(written)
    }
}

#[cfg(test)]
mod tests;
