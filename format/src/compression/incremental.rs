//! Compression of a payload that is too large to hold uncompressed.

use std::io;
#[cfg(any(feature = "gzip", feature = "zstd"))]
use std::io::Write;

use super::Output;
use crate::codec::Codec;

/// A compressor of one magic 2 payload at the default level.
///
/// It writes a single frame, like [`compress`](super::compress). The output is complete after [`finish`](Self::finish).
pub(crate) enum Compressor {
    None(Output),
    #[cfg(feature = "gzip")]
    Gzip(Box<flate2::write::GzEncoder<Output>>),
    #[cfg(feature = "snappy")]
    Snappy(Output),
    #[cfg(feature = "lz4")]
    Lz4(Output),
    #[cfg(feature = "zstd")]
    Zstd(zstd::Encoder<'static, Output>),
}

impl Compressor {
    /// Starts a payload after `prefix`, which is not compressed.
    pub(crate) fn new(codec: Codec, prefix: &[u8]) -> io::Result<Compressor> {
        let mut out = Output::default();
        out.put(prefix);

        Ok(match codec {
            Codec::None => Compressor::None(out),
            #[cfg(feature = "gzip")]
            Codec::Gzip => {
                Compressor::Gzip(Box::new(flate2::write::GzEncoder::new(out, flate2::Compression::default())))
            }
            #[cfg(feature = "snappy")]
            Codec::Snappy => {
                super::snappy::put_header(&mut out);
                Compressor::Snappy(out)
            }
            #[cfg(feature = "lz4")]
            Codec::Lz4 => {
                super::lz4::put_header(crate::codec::Magic::V2, &mut out);
                Compressor::Lz4(out)
            }
            #[cfg(feature = "zstd")]
            Codec::Zstd => Compressor::Zstd(zstd::Encoder::new(out, super::zstd::LEVEL_DEFAULT)?),
            #[allow(unreachable_patterns, reason = "reached only where a feature is off")]
            _ => return Err(io::ErrorKind::Unsupported.into()),
        })
    }

    pub(crate) fn write(&mut self, input: &[u8]) -> io::Result<()> {
        match self {
            Compressor::None(out) => out.put(input),
            #[cfg(feature = "gzip")]
            Compressor::Gzip(encoder) => encoder.write_all(input)?,
            #[cfg(feature = "snappy")]
            Compressor::Snappy(out) => super::snappy::put_chunks(input, out).map_err(io::Error::other)?,
            #[cfg(feature = "lz4")]
            Compressor::Lz4(out) => super::lz4::put_blocks(input, out).map_err(io::Error::other)?,
            #[cfg(feature = "zstd")]
            Compressor::Zstd(encoder) => encoder.write_all(input)?,
        }
        Ok(())
    }

    /// Returns the prefix and the payload.
    pub(crate) fn finish(self) -> io::Result<Output> {
        match self {
            Compressor::None(out) => Ok(out),
            #[cfg(feature = "gzip")]
            Compressor::Gzip(encoder) => encoder.finish(),
            #[cfg(feature = "snappy")]
            Compressor::Snappy(out) => Ok(out),
            #[cfg(feature = "lz4")]
            Compressor::Lz4(mut out) => {
                super::lz4::put_end(&mut out);
                Ok(out)
            }
            #[cfg(feature = "zstd")]
            Compressor::Zstd(encoder) => encoder.finish(),
        }
    }
}

impl io::Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
