//! Sequential reads of a log.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use kseg_format::{Batches, Offset};
use kseg_log::Isolation;

use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Unit, Watch, Work};
use crate::environment;
use crate::error::{BenchError, expect};
use crate::filled::{self, Filled};
use crate::medium::Medium;
use crate::reference::{READ_BYTES, ReadLoop, Reader, Use, repeat, sum};
use crate::scenario::Scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    vec![
        Scenario::new(
            "read-sequential",
            "Reads a cached log in 1 MiB fetches into one buffer and walks the batches. Reference: 1 MiB reads.",
            Unit::Bytes,
            |bench| entrants(bench, Use::Copy),
        ),
        Scenario::new(
            "read-zero-copy",
            "Maps a cached log in 64 MiB fetches and sums the bytes. Reference: the same sum over one mapping.",
            Unit::Bytes,
            |bench| entrants(bench, Use::Sum),
        ),
        Scenario::new(
            "scan-crc",
            "Like read-sequential, and verifies each batch's CRC. Reference: 1 MiB reads and a CRC of each.",
            Unit::Bytes,
            |bench| entrants(bench, Use::CopyAndCrc),
        ),
        Scenario::new(
            "read-cold",
            "Like read-sequential, with the log (256 MiB at full scale) evicted from the page cache before each pass.",
            Unit::Bytes,
            cold,
        )
        .on_request(),
    ]
}

/// The fetch size for mapped reads, large enough to amortize the cost of a mapping.
const MAPPED: usize = 64 << 20;

fn entrants(bench: &mut Bench, how: Use) -> Result<Vec<Entrant>, BenchError> {
    let goal = if how == Use::CopyAndCrc { 0.85 } else { 0.8 };
    bench.entrants(
        Some(goal),
        &[Medium::File, Medium::Memory],
        |bench, medium, backend| {
            let filled = bench.filled(backend)?;
            let name = match (how, medium) {
                (Use::Copy, Medium::File) => "pread",
                (Use::Copy, Medium::Memory) => "memory copy",
                (Use::CopyAndCrc, Medium::File) => "pread + CRC",
                (Use::CopyAndCrc, Medium::Memory) => "memory copy + CRC",
                (Use::Sum, _) => "memory read",
            };
            let store = match how {
                // Memory bandwidth limits in-place reads on either medium.
                Use::Sum => filled.in_memory()?,
                _ => filled.store()?,
            };
            let work = Box::new(ReadLoop::new(store, filled.len(), how));
            Ok(Entrant { name: name.to_owned(), reference: None, goal: None, work })
        },
        |bench, backend| {
            let filled = bench.filled(backend)?;
            Ok(Box::new(LogRead::new(filled, how)))
        },
    )
}

/// The maximum log size for cold reads.
const COLD: u64 = 256 << 20;

fn cold(bench: &mut Bench) -> Result<Vec<Entrant>, BenchError> {
    let bytes = bench.scale().log_bytes.min(COLD);
    let mut entrants = Vec::new();
    for backend in bench.unmapped_backends()? {
        let name = backend.name().to_owned();
        // The log shared by the other scenarios may be mapped, and mapped pages cannot be evicted.
        let filled = Arc::new(Filled::new(backend, Medium::File, bench.dir(), bytes)?);
        if entrants.is_empty() {
            let reader = ReadLoop::new(filled.store()?, filled.len(), Use::Copy);
            let work = Box::new(Cold { reader, filled: filled.clone() });
            entrants.push(Entrant { name: "pread".to_owned(), reference: None, goal: None, work });
        }
        let work = Box::new(Cold { reader: LogRead::new(filled.clone(), Use::Copy), filled });
        entrants.push(Entrant { name, reference: Some(0), goal: None, work });
    }
    Ok(entrants)
}

/// A reader whose log is evicted from the page cache before each pass.
#[derive(Debug)]
pub(super) struct Cold<R> {
    pub(super) reader: R,
    pub(super) filled: Arc<Filled>,
}

impl<R: Reader> Work for Cold<R> {
    fn check(&mut self) -> Result<u64, BenchError> {
        self.reader.check()
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let before = environment::read_from_devices()?;
        let mut watch = Watch::new(at_least);
        while watch.runs() {
            self.filled.evict()?;
            // Time whole passes, so that no read-ahead is in flight while the clock is stopped.
            watch.time(|| {
                let mut bytes = self.reader.step()?;
                while !self.reader.is_at_beginning() {
                    bytes += self.reader.step()?;
                }
                Ok(bytes)
            })?;
        }
        let slice = watch.stop();
        let read = environment::read_from_devices()?.saturating_sub(before);
        environment::require_device_reads(read, slice.units)?;
        Ok(slice)
    }
}

/// Repeated sequential passes through the log.
#[derive(Debug)]
struct LogRead {
    filled: Arc<Filled>,
    how: Use,
    at: Offset,
    buffer: Vec<u8>,
    /// The CRC of all bytes read. Only computed during the result check.
    hash: Option<u32>,
}

impl LogRead {
    fn new(filled: Arc<Filled>, how: Use) -> LogRead {
        let buffer = if how == Use::Sum { Vec::new() } else { vec![0; READ_BYTES] };
        LogRead { filled, how, at: Offset::ZERO, buffer, hash: None }
    }
}

impl Reader for LogRead {
    fn is_at_beginning(&self) -> bool {
        self.at == Offset::ZERO
    }

    fn step(&mut self) -> Result<u64, BenchError> {
        let max = if self.how == Use::Sum { MAPPED } else { READ_BYTES };
        let fetch = self.filled.log().read(self.at, max, Isolation::LogEnd, true)?;
        let region = fetch.region.ok_or_else(|| empty_read(self.at))?;
        let mapped;
        let bytes = if self.how == Use::Sum {
            let range = region.position()..region.position() + region.len() as u64;
            #[expect(unsafe_code, reason = "measures mapped reads")]
            // SAFETY: the benchmark created this segment in its own directory, and does not modify it while reading.
            let view = unsafe { region.file().file().map_view(range) }?;
            mapped = view;
            &mapped[..]
        } else {
            let got = region.read_at(&mut self.buffer[..region.len()], 0)?;
            &self.buffer[..got]
        };
        let mut batches = Batches::partial(bytes);
        let mut next = None;
        for batch in batches.by_ref() {
            let batch = batch?;
            if self.how == Use::CopyAndCrc {
                batch.verify()?;
            }
            next = Some(batch.next_offset());
        }
        let whole = &bytes[..batches.position()];
        if self.how == Use::Sum {
            black_box(sum(whole));
        }
        self.hash = self.hash.map(|hash| crc32c::crc32c_append(hash, whole));
        let next = next.ok_or_else(|| empty_read(self.at))?;
        self.at = if filled::number(next) < self.filled.end() { next } else { Offset::ZERO };
        Ok(whole.len() as u64)
    }
}

/// Returns the error for a read below the log end that contained no whole batch.
fn empty_read(offset: Offset) -> BenchError {
    BenchError::Wrong { what: format!("the whole batches read at offset {offset}"), expected: 1, found: 0 }
}

impl Work for LogRead {
    fn check(&mut self) -> Result<u64, BenchError> {
        self.at = Offset::ZERO;
        self.hash = Some(0);
        let mut len = 0;
        loop {
            len += self.step()?;
            if self.at == Offset::ZERO {
                break;
            }
        }
        expect("the bytes read", self.filled.len(), len)?;
        Ok(self.hash.take().unwrap_or_default().into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        repeat(at_least, || self.step())
    }
}
