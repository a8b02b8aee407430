//! Single records through the batching writer.

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_format::{BatchOptions, Batches, Codec, Offset, RecordBatchBuilder, Timestamp};
use kseg_io_backends::Backend;
use kseg_log::{BatchWriter, Isolation, Log, LogConfig, WriterOptions};

use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Unit, Watch, Work};
use crate::error::{BenchError, expect};
use crate::filled::{self, ScratchDir};
use crate::medium::Medium;
use crate::payload::{BASE_TIMESTAMP_MS, Random};
use crate::reference::BareFile;
use crate::scenario::Scenario;

pub(super) fn scenarios() -> Vec<Scenario> {
    let compressed = |name, codec, title| {
        let what = format!("Like batch-writer-100b, with text records compressed with {title}.");
        Scenario::new(name, what, Unit::Records, move |bench| entrants(bench, codec)).on_request()
    };
    vec![
        Scenario::new(
            "batch-writer-100b",
            "Writes single 100-byte records in 16 KiB batches, final sync included. Reference: encoding, buffered writes and \
             a sync. The \"no sync\" rows show page-cache speed relative to encoding alone.",
            Unit::Records,
            |bench| entrants(bench, Codec::None),
        ),
        compressed("batch-writer-100b-lz4", Codec::Lz4, "lz4"),
        compressed("batch-writer-100b-zstd", Codec::Zstd, "zstd"),
    ]
}

const BATCH_BYTES: usize = 16 << 10;
const VALUE_LEN: usize = 100;
/// The writer's upper bound for the size of one record, which decides when a batch is full.
const RECORD_LEN_MAX: usize = VALUE_LEN + 36;
/// The number of distinct values that a slice cycles through.
const VALUES: usize = 1 << 10;
/// Records between two clock readings.
const GROUP: u64 = 4096;
/// Records that are read back for the hash.
const CHECKED: u64 = 20_000;
const GOAL: f64 = 0.8;

fn entrants(bench: &mut Bench, codec: Codec) -> Result<Vec<Entrant>, BenchError> {
    let mut random = Random::new(VALUE_LEN as u64);
    let mut value = || if codec == Codec::None { random.noise(VALUE_LEN) } else { random.text(VALUE_LEN) };
    let values: Arc<Vec<Vec<u8>>> = Arc::new((0..VALUES).map(|_| value()).collect());
    let cap = bench.scale().file_cap;
    let encoder = || EncodeLoop { values: values.clone(), builder: builder(codec) };
    let work = Box::new(encoder());
    let mut entrants = vec![Entrant { name: "encode alone".to_owned(), reference: None, goal: None, work }];
    let (mut file_reference, mut unsynced) = (None, Vec::new());
    for backend in bench.backends() {
        let name = backend.name().to_owned();
        let writer = |sync| {
            let dir = ScratchDir::new(backend, bench.dir())?;
            let (backend, values) = (backend.clone(), values.clone());
            Ok::<_, BenchError>(Box::new(WriterWork { backend, dir, values, codec, cap, sync }))
        };
        if Medium::of(backend, bench.dir())? == Medium::Memory {
            let goal = (codec != Codec::None).then_some(GOAL);
            unsynced.push(Entrant { name, reference: Some(0), goal, work: writer(false)? });
            continue;
        }
        if file_reference.is_none() {
            file_reference = Some(entrants.len());
            let dir = ScratchDir::new(backend, bench.dir())?;
            let work = Box::new(EncodeAndWrite { encode: encoder(), dir, cap });
            let name = "encode + pwrite + sync".to_owned();
            entrants.push(Entrant { name, reference: None, goal: None, work });
        }
        if !filled::is_direct(backend, bench.dir())? {
            let name = format!("{name}, no sync");
            unsynced.push(Entrant { name, reference: Some(0), goal: Some(GOAL), work: writer(false)? });
        }
        entrants.push(Entrant { name, reference: file_reference, goal: None, work: writer(true)? });
    }
    entrants.append(&mut unsynced);
    Ok(entrants)
}

fn builder(codec: Codec) -> RecordBatchBuilder {
    RecordBatchBuilder::new(BatchOptions { codec, ..BatchOptions::default() })
}

fn timestamp(record: u64) -> Option<Timestamp> {
    Some(Timestamp::new(BASE_TIMESTAMP_MS + (record / 1000) as i64))
}

/// Verifies the CRCs of `batches`, adds their values to `hash` and returns the record count.
fn hash_values(batches: &[u8], hash: &mut u32) -> Result<u64, BenchError> {
    let mut count = 0;
    let mut scratch = Vec::new();
    for batch in Batches::new(batches) {
        let checked = batch?.verify()?;
        for record in checked.records(&mut scratch, BATCH_BYTES)? {
            *hash = crc32c::crc32c_append(*hash, record?.value().unwrap_or_default());
            count += 1;
        }
    }
    Ok(count)
}

/// The encoder alone: each batch is built in the encoder's buffer and discarded.
#[derive(Debug)]
struct EncodeLoop {
    values: Arc<Vec<Vec<u8>>>,
    builder: RecordBatchBuilder,
}

impl EncodeLoop {
    /// Encodes the records from `from` to `to`; calls `done` with each finished batch.
    fn encode(
        &mut self,
        from: u64,
        to: u64,
        mut done: impl FnMut(&[u8]) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        for record in from..to {
            if self.builder.uncompressed_size() + RECORD_LEN_MAX > BATCH_BYTES {
                self.finish(&mut done)?;
            }
            let value = &self.values[record as usize % VALUES];
            self.builder.append(timestamp(record), None, Some(value), &[])?;
        }
        Ok(())
    }

    /// Passes the current batch to `done`, even if it is not full.
    fn finish(&mut self, mut done: impl FnMut(&[u8]) -> Result<(), BenchError>) -> Result<(), BenchError> {
        match self.builder.build()? {
            Some(batch) => done(batch),
            None => Ok(()),
        }
    }
}

impl Work for EncodeLoop {
    fn check(&mut self) -> Result<u64, BenchError> {
        let mut hash = 0;
        let mut count = 0;
        let mut verify = |batch: &[u8]| {
            count += hash_values(batch, &mut hash)?;
            Ok(())
        };
        self.encode(0, CHECKED, &mut verify)?;
        self.finish(&mut verify)?;
        expect("the records encoded", CHECKED, count)?;
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut watch = Watch::new(at_least);
        let mut record = 0;
        while watch.runs() {
            watch.time(|| {
                self.encode(record, record + GROUP, |batch| {
                    black_box(batch);
                    Ok(())
                })?;
                record += GROUP;
                Ok(GROUP)
            })?;
        }
        self.finish(|_| Ok(()))?;
        Ok(watch.stop())
    }
}

/// The reference for synced writes: the encoder, one `pwrite` per batch with write-behind, and a final sync.
#[derive(Debug)]
struct EncodeAndWrite {
    encode: EncodeLoop,
    dir: ScratchDir,
    cap: u64,
}

impl EncodeAndWrite {
    fn fresh(&self) -> Result<BareFile, BenchError> {
        Ok(BareFile::create_plain(self.dir.join("reference"))?.with_early_preallocation().with_write_behind())
    }
}

impl Work for EncodeAndWrite {
    fn check(&mut self) -> Result<u64, BenchError> {
        let mut file = self.fresh()?;
        self.encode.encode(0, CHECKED, |batch| file.write_slice(batch))?;
        self.encode.finish(|batch| file.write_slice(batch))?;
        let mut hash = 0;
        expect("the records read back", CHECKED, hash_values(&file.read_from(0)?, &mut hash)?)?;
        file.remove()?;
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut watch = Watch::new(at_least);
        while watch.runs() {
            let mut file = self.fresh()?;
            watch.time(|| {
                let (start, mut record) = (Instant::now(), 0);
                while record == 0 || (start.elapsed() < at_least && file.written() < self.cap) {
                    self.encode.encode(record, record + GROUP, |batch| file.write_slice(batch))?;
                    record += GROUP;
                }
                self.encode.finish(|batch| file.write_slice(batch))?;
                file.sync()?;
                Ok(record)
            })?;
            file.remove()?;
        }
        Ok(watch.stop())
    }
}

/// A [`BatchWriter`] over a new log in each slice.
#[derive(Debug)]
struct WriterWork {
    backend: Arc<dyn Backend>,
    dir: ScratchDir,
    values: Arc<Vec<Vec<u8>>>,
    codec: Codec,
    cap: u64,
    /// Whether the timed section ends with a sync. It always waits for writes in flight.
    sync: bool,
}

impl WriterWork {
    fn fresh(&self) -> Result<(Arc<Log>, BatchWriter), BenchError> {
        let log = Arc::new(filled::open(&self.backend, &self.dir.join("writer-0"), LogConfig::default())?);
        let options =
            WriterOptions { batch_size: BATCH_BYTES, codec: self.codec, ..WriterOptions::default() };
        Ok((log.clone(), BatchWriter::new(log, options)))
    }

    fn write(&self, writer: &mut BatchWriter, from: u64, to: u64) -> Result<(), BenchError> {
        for record in from..to {
            let value = &self.values[record as usize % VALUES];
            writer.append(timestamp(record), None, Some(value), &[])?;
        }
        Ok(())
    }

    fn remove(&self, log: &Log) -> Result<(), BenchError> {
        log.abandon();
        Ok(self.backend.names().remove_dir_all(&self.dir.join("writer-0"))?)
    }
}

impl Work for WriterWork {
    fn check(&mut self) -> Result<u64, BenchError> {
        let (log, mut writer) = self.fresh()?;
        self.write(&mut writer, 0, CHECKED)?;
        writer.flush()?;
        let (mut hash, mut count) = (0, 0);
        let mut bytes = Vec::new();
        if let Some(region) = log.read(Offset::ZERO, usize::MAX, Isolation::LogEnd, true)?.region {
            region.copy_into(&mut bytes)?;
            count = hash_values(&bytes, &mut hash)?;
        }
        expect("the records read back", CHECKED, count)?;
        drop(writer);
        self.remove(&log)?;
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut watch = Watch::new(at_least);
        while watch.runs() {
            let (log, mut writer) = self.fresh()?;
            let mut record = 0;
            watch.time(|| {
                let start = Instant::now();
                while record == 0 || (start.elapsed() < at_least && log.size() < self.cap) {
                    self.write(&mut writer, record, record + GROUP)?;
                    record += GROUP;
                }
                writer.flush()?;
                if self.sync {
                    log.flush(false)?;
                } else if let Some(appender) = filled::last_appender(&log)? {
                    filled::drain(&*appender)?;
                }
                Ok(record)
            })?;
            if self.sync {
                expect("the recovery point", record, filled::number(log.recovery_point()))?;
            }
            expect("the log end offset", record, filled::number(log.log_end_offset()))?;
            drop(writer);
            self.remove(&log)?;
        }
        Ok(watch.stop())
    }
}
