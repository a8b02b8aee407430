//! Blocking reads of single records that are in the page cache.

use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Backend, Op, OpenHow, RawFile, write_all};
use kseg_store::{Partition, Record};

use super::{INTERFACES, PASS_RECORDS, buffered_partition};
use crate::bench::Bench;
use crate::error::BenchError;
use crate::filled::{ScratchDir, reload_cache, segment_file};
use crate::payload::Random;
use crate::scenarios::passes::{Passes, Shape, Values};

const VALUE_BYTES: usize = 1024;
pub(super) const SHAPE: Shape = Shape { value_bytes: VALUE_BYTES, interfaces: INTERFACES };

/// Returns the number of records: 32 MiB at full scale.
fn records(bench: &Bench) -> u64 {
    (bench.scale().file_cap / 16 / VALUE_BYTES as u64).max(1)
}

/// Estimates the disk use of all candidates, including preallocated space.
pub(super) fn disk_bytes(bench: &Bench) -> u64 {
    let each = records(bench) * VALUE_BYTES as u64 + (20 << 20);
    each * (bench.backends().len() + INTERFACES.len()) as u64
}

enum Subject {
    Store(Partition),
    Bare(Arc<dyn RawFile>),
}

struct Lookups {
    subject: Subject,
    records: u64,
    random: Random,
    values: Values,
    _dir: ScratchDir,
}

pub(super) fn on_store(backend: &Arc<dyn Backend>, bench: &Bench) -> Result<Box<dyn Passes>, BenchError> {
    let dir = ScratchDir::new(backend, bench.dir())?;
    let partition = buffered_partition(backend, &dir)?;

    let records = records(bench);
    let values = Values::new(VALUE_BYTES);
    for offset in 0..records {
        // The flush reports a failure.
        drop(partition.append(Record::new(values.get(offset)))?);
    }
    partition.flush_to_segments()?;

    reload_cache(&dir.join("t-0"))?;
    Ok(Box::new(Lookups {
        subject: Subject::Store(partition),
        records,
        random: Random::new(1),
        values,
        _dir: dir,
    }))
}

pub(super) fn bare(backend: &Arc<dyn Backend>, bench: &Bench) -> Result<Box<dyn Passes>, BenchError> {
    let dir = ScratchDir::new(backend, bench.dir())?;
    let file = backend.open(&segment_file(dir.path(), 0, "log"), OpenHow::CreateNew)?;

    let records = records(bench);
    let values = Values::new(VALUE_BYTES);
    for number in 0..records {
        write_all(&*file, number * VALUE_BYTES as u64, Bytes::copy_from_slice(values.get(number)).into())?;
    }
    file.submit(Op::Flush { metadata: false }).wait().result?;

    reload_cache(dir.path())?;
    Ok(Box::new(Lookups { subject: Subject::Bare(file), records, random: Random::new(1), values, _dir: dir }))
}

impl Passes for Lookups {
    fn pass(&mut self) -> Result<u64, BenchError> {
        let mut buffer = [0; VALUE_BYTES];
        for _ in 0..PASS_RECORDS {
            let offset = self.random.below(self.records);
            match &self.subject {
                Subject::Store(partition) => {
                    let record = partition.get(offset)?;
                    self.values.check(offset, record.as_ref().and_then(|record| record.value()))?;
                }
                Subject::Bare(file) => {
                    let len = file.read_at(&mut buffer, offset * VALUE_BYTES as u64)?;
                    self.values.check(offset, Some(&buffer[..len]))?;
                }
            }
        }
        Ok(PASS_RECORDS)
    }
}
