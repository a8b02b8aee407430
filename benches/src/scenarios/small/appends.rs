//! Buffered appends of one small record per write. Each slice has new files, and ends with a sync.

use std::fs::File;
use std::io::{BufReader, Read as _};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::Backend;
use kseg_store::{Partition, Record};

use super::{INTERFACES, PASS_RECORDS, buffered_partition};
use crate::bench::Bench;
use crate::contest::Plan;
use crate::error::{BenchError, expect};
use crate::filled::ScratchDir;
use crate::payload;
use crate::reference::{BareFile, READ_BYTES, Syncs, crc_is_right, wrong_crc};
use crate::scenarios::passes::{Passes, Shape, Values};

const VALUE_BYTES: usize = 100;
pub(super) const SHAPE: Shape = Shape { value_bytes: VALUE_BYTES, interfaces: INTERFACES };
/// The bytes per second assumed for estimating disk use.
const ASSUMED_RATE: f64 = 2e9;
/// The number of distinct batches that the bare loop writes. Together they exceed [`payload::INCOMPRESSIBLE_BYTES`].
const BATCHES: usize = 2048;

/// Estimates the disk use of one slice, including preallocated space.
pub(super) fn disk_bytes(plan: Plan) -> u64 {
    let written = ASSUMED_RATE * plan.slice.as_secs_f64();
    (written as u64).saturating_add(20 << 20)
}

pub(super) fn on_store(backend: &Arc<dyn Backend>, bench: &Bench) -> Result<Box<dyn Passes>, BenchError> {
    Ok(Box::new(Appends::<OnStore>::new(backend, bench)))
}

pub(super) fn bare(backend: &Arc<dyn Backend>, bench: &Bench) -> Result<Box<dyn Passes>, BenchError> {
    Ok(Box::new(Appends::<Bare>::new(backend, bench)))
}

/// The files of one slice.
trait Subject: Sized {
    fn create(backend: &Arc<dyn Backend>, dir: &ScratchDir) -> Result<Self, BenchError>;
    fn append(&mut self, number: u64) -> Result<(), BenchError>;
    fn sync(&self) -> Result<(), BenchError>;
    fn verify(self, records: u64) -> Result<(), BenchError>;
}

struct Appends<S> {
    backend: Arc<dyn Backend>,
    parent: PathBuf,
    open: Option<(S, ScratchDir)>,
    written: u64,
}

impl<S> Appends<S> {
    fn new(backend: &Arc<dyn Backend>, bench: &Bench) -> Self {
        Appends { backend: Arc::clone(backend), parent: bench.dir().to_owned(), open: None, written: 0 }
    }
}

impl<S: Subject> Passes for Appends<S> {
    fn prepare(&mut self) -> Result<(), BenchError> {
        if self.open.is_none() {
            let dir = ScratchDir::new(&self.backend, &self.parent)?;
            let subject = S::create(&self.backend, &dir)?;
            self.open = Some((subject, dir));
            self.written = 0;
        }
        Ok(())
    }

    fn pass(&mut self) -> Result<u64, BenchError> {
        let (subject, _) = self.open.as_mut().expect("the slice is prepared");
        for number in self.written..self.written + PASS_RECORDS {
            subject.append(number)?;
        }
        self.written += PASS_RECORDS;
        Ok(PASS_RECORDS)
    }

    fn finish(&mut self) -> Result<(), BenchError> {
        let (subject, _) = self.open.as_ref().expect("the slice is prepared");
        subject.sync()
    }

    fn verify(&mut self) -> Result<(), BenchError> {
        let (subject, dir) = self.open.take().expect("the slice is prepared");
        subject.verify(self.written)?;

        // The sync keeps the cost of the removal out of the next candidate's slice.
        drop(dir);
        Ok(self.backend.names().sync_dir(&self.parent)?)
    }
}

struct OnStore {
    partition: Partition,
    values: Values,
}

impl Subject for OnStore {
    fn create(backend: &Arc<dyn Backend>, dir: &ScratchDir) -> Result<Self, BenchError> {
        Ok(OnStore { partition: buffered_partition(backend, dir)?, values: Values::new(VALUE_BYTES) })
    }

    fn append(&mut self, number: u64) -> Result<(), BenchError> {
        // Waiting keeps the store from combining records.
        self.partition.append(Record::new(self.values.get(number)))?.wait()?;
        Ok(())
    }

    fn sync(&self) -> Result<(), BenchError> {
        Ok(self.partition.flush_to_segments()?)
    }

    fn verify(self, records: u64) -> Result<(), BenchError> {
        expect("the end offset of the partition", records, self.partition.end_offset())?;
        let mut reader = self.partition.read_from(0)?;
        for offset in 0..records {
            self.values.check(offset, reader.next_ref()?.and_then(|record| record.value()))?;
        }
        Ok(())
    }
}

struct Bare {
    file: BareFile,
    /// Encoded batches of one record, which all have the same size.
    batches: Vec<Bytes>,
}

impl Subject for Bare {
    fn create(backend: &Arc<dyn Backend>, dir: &ScratchDir) -> Result<Self, BenchError> {
        let file = BareFile::create(&**backend, dir.join("bare.log"), 0, Syncs::Rare)?;
        let batches = payload::batches(1, BATCHES, VALUE_BYTES, VALUE_BYTES)?;
        Ok(Bare { file: file.with_early_preallocation(), batches })
    }

    fn append(&mut self, number: u64) -> Result<(), BenchError> {
        let batch = &self.batches[number as usize % BATCHES];
        if !crc_is_right(batch) {
            return Err(wrong_crc(self.file.written()));
        }
        self.file.write(batch.clone())
    }

    fn sync(&self) -> Result<(), BenchError> {
        self.file.sync()
    }

    fn verify(self, records: u64) -> Result<(), BenchError> {
        let path = self.file.path();
        let file = File::open(path).map_err(BenchError::io("open", path))?;
        let mut reader = BufReader::with_capacity(READ_BYTES, file);

        let mut found = vec![0; self.batches[0].len()];
        let mut intact = 0;
        for batch in self.batches.iter().cycle().take(records as usize) {
            reader.read_exact(&mut found).map_err(BenchError::io("read", path))?;
            intact += u64::from(*batch == found);
        }
        expect("the number of intact batches", records, intact)
    }
}
