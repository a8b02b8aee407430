//! Encoding and decoding batches, without a log.

use std::hint::black_box;
use std::time::Duration;

use bytes::Bytes;
use kseg_format::{Batch, BatchOptions, Codec, RecordBatchBuilder, Timestamp};

use crate::contest::{Entrant, Slice, Unit, Work};
use crate::error::{BenchError, expect};
use crate::payload::{self, BASE_TIMESTAMP_MS, Random};
use crate::reference::{CrcLoop, passes, repeat};
use crate::scenario::Scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    // Record count, value size, and whether the uncompressed scenario runs by default.
    let shapes = [(100, 100, true), (100, 1024, false), (1000, 100, false), (1000, 1024, false)];
    let mut scenarios = Vec::new();
    for (direction, verb) in [(Direction::Encode, "encode"), (Direction::Decode, "decode")] {
        let (action, reference) = match direction {
            Direction::Encode => ("Encodes", "Reference: one copy and a CRC of the values."),
            Direction::Decode => ("Decodes", "Reference: a CRC of the values, without a copy."),
        };
        for (count, len, by_default) in shapes {
            let shape = format!("{count}x{}", if len == 1024 { "1k".to_owned() } else { format!("{len}b") });
            let about =
                format!("{action} an uncompressed batch of {count} records of {len} bytes. {reference}");
            let plain = Scenario::new(format!("{verb}-{shape}"), about, Unit::Bytes, move |_| {
                entrants(direction, count, len, &[Codec::None])
            });
            scenarios.push(if by_default { plain } else { plain.on_request() });
        }
        for (count, len, _) in shapes {
            let shape = format!("{count}x{}", if len == 1024 { "1k".to_owned() } else { format!("{len}b") });
            let about = format!(
                "{action} a batch of {count} text records of {len} bytes with each codec. {reference}"
            );
            let every = Scenario::new(format!("{verb}-codecs-{shape}"), about, Unit::Bytes, move |_| {
                entrants(
                    direction,
                    count,
                    len,
                    &[Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd],
                )
            });
            scenarios.push(if (count, len) == (100, 1024) { every } else { every.on_request() });
        }
    }
    scenarios
}

#[derive(Clone, Copy, Debug)]
enum Direction {
    Encode,
    Decode,
}

fn entrants(
    direction: Direction,
    count: usize,
    len: usize,
    codecs: &[Codec],
) -> Result<Vec<Entrant>, BenchError> {
    let mut random = Random::new((count * len) as u64);
    // Codecs are compared on the same compressible text. Otherwise values are random bytes.
    let mut value = || if codecs.len() == 1 { random.noise(len) } else { random.text(len) };
    let values: Vec<Vec<u8>> = (0..count).map(|_| value()).collect();
    let (name, work) = match direction {
        Direction::Encode => ("memory copy + CRC", Box::new(CrcLoop::copying(&values))),
        Direction::Decode => ("CRC", Box::new(CrcLoop::in_place(&values))),
    };
    let mut entrants = vec![Entrant { name: name.to_owned(), reference: None, goal: None, work }];
    for &codec in codecs {
        let work: Box<dyn Work> = match direction {
            Direction::Encode => Box::new(Encode::new(values.clone(), codec)),
            Direction::Decode => Box::new(Decode::new(&values, codec)?),
        };
        entrants.push(Entrant { name: codec.to_string(), reference: Some(0), goal: None, work });
    }
    Ok(entrants)
}

/// Repeated encoding of the same values into the builder's buffer.
#[derive(Debug)]
struct Encode {
    values: Vec<Vec<u8>>,
    builder: RecordBatchBuilder,
}

impl Encode {
    fn new(values: Vec<Vec<u8>>, codec: Codec) -> Encode {
        let builder = RecordBatchBuilder::new(BatchOptions { codec, ..BatchOptions::default() });
        Encode { values, builder }
    }

    fn pass(&mut self) -> Result<&[u8], BenchError> {
        for (value, timestamp) in self.values.iter().zip(BASE_TIMESTAMP_MS..) {
            self.builder.append(Some(Timestamp::new(timestamp)), None, Some(value), &[])?;
        }
        Ok(self.builder.build()?.unwrap_or_default())
    }
}

impl Work for Encode {
    fn check(&mut self) -> Result<u64, BenchError> {
        let mut hash = 0;
        Decoder::default().pass(self.pass()?, |value| hash = crc32c::crc32c_append(hash, value))?;
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let len: usize = self.values.iter().map(Vec::len).sum();
        let passes = passes(len);
        repeat(at_least, || {
            for _ in 0..passes {
                black_box(self.pass()?);
            }
            Ok((passes * len) as u64)
        })
    }
}

/// Repeated decoding of one batch: a CRC check, then a borrow of each value.
#[derive(Debug)]
struct Decode {
    batch: Bytes,
    len: usize,
    decoder: Decoder,
}

impl Decode {
    fn new(values: &[Vec<u8>], codec: Codec) -> Result<Decode, BenchError> {
        let len = values.iter().map(Vec::len).sum();
        Ok(Decode { batch: payload::batch(values, codec)?, len, decoder: Decoder::default() })
    }
}

/// The maximum decompressed size of a batch.
const LIMIT: usize = 16 << 20;

#[derive(Debug, Default)]
struct Decoder {
    scratch: Vec<u8>,
}

impl Decoder {
    fn pass(&mut self, batch: &[u8], mut value: impl FnMut(&[u8])) -> Result<(), BenchError> {
        let checked = Batch::parse(batch)?.verify()?;
        for record in checked.records(&mut self.scratch, LIMIT)? {
            value(record?.value().unwrap_or_default());
        }
        Ok(())
    }
}

impl Work for Decode {
    fn check(&mut self) -> Result<u64, BenchError> {
        let mut hash = 0;
        self.decoder.pass(&self.batch, |value| hash = crc32c::crc32c_append(hash, value))?;
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let passes = passes(self.len);
        let mut found = 0;
        let slice = repeat(at_least, || {
            for _ in 0..passes {
                self.decoder.pass(black_box(&self.batch), |value| found += black_box(value).len())?;
            }
            Ok((passes * self.len) as u64)
        })?;
        expect("the bytes decoded", slice.units, found as u64)?;
        Ok(slice)
    }
}
