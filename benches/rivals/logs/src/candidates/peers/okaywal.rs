//! The okaywal crate.
//!
//! It syncs every entry and cannot scan. It overwrites checkpointed files and keeps no records, so its checkpoint thread copies them to
//! memory for verification. Checkpoints are off for reads.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use okaywal::{
    Configuration, Entry, EntryId, LogManager, LogPosition, ReadChunkResult, SegmentReader, WriteAheadLog,
};
use parking_lot::Mutex;

use crate::Result;
use crate::candidates::Job;
use crate::candidates::driver::Adapter;

pub(super) struct Log {
    wal: WriteAheadLog,
    manager: Manager,
    positions: Vec<LogPosition>,
    buffer: Vec<u8>,
}

/// The receiver of recovered and checkpointed records.
#[derive(Clone, Debug, Default)]
struct Manager {
    recovered: Arc<Mutex<u64>>,
    /// Values kept for verification, because okaywal overwrites a file after its checkpoint.
    checkpointed: Arc<Mutex<BTreeMap<u64, Vec<Vec<u8>>>>>,
}

impl LogManager for Manager {
    fn recover(&mut self, entry: &mut Entry<'_>) -> io::Result<()> {
        let mut buffer = Vec::new();
        let mut recovered = self.recovered.lock();

        while let ReadChunkResult::Chunk(mut chunk) = entry.read_chunk()? {
            buffer.resize(chunk.bytes_remaining() as usize, 0);
            chunk.read_exact(&mut buffer)?;
            *recovered += u64::from(chunk.check_crc()?);
        }
        Ok(())
    }

    fn checkpoint_to(
        &mut self,
        _: EntryId,
        entries: &mut SegmentReader,
        _: &WriteAheadLog,
    ) -> io::Result<()> {
        while let Some(mut entry) = entries.read_entry()? {
            self.checkpointed.lock().insert(entry.id().0, entry.read_all_chunks()?.unwrap_or_default());
        }
        Ok(())
    }
}

impl Adapter for Log {
    fn open(job: &Job, dir: &Path) -> Result<Self> {
        let (mut config, manager) = (Configuration::default_for(dir), Manager::default());
        if job.workload.reads() {
            config = config.checkpoint_after_bytes(u64::MAX);
        }
        Ok(Log { wal: config.open(manager.clone())?, manager, positions: Vec::new(), buffer: Vec::new() })
    }

    fn appender(&self, job: &Job, _: u64) -> impl FnMut(Range<u64>) -> Result<()> {
        |mut numbers| {
            let mut entry = self.wal.begin_entry()?;
            numbers.try_for_each(|number| entry.write_chunk(job.values.get(number)).map(drop))?;
            Ok(entry.commit().map(drop)?)
        }
    }

    fn fill(&mut self, job: &Job) -> Result<()> {
        // Every commit syncs, so the entries are large. Each chunk has its own checksum.
        for numbers in job.batches(1024) {
            let mut entry = self.wal.begin_entry()?;
            for number in numbers {
                self.positions.push(entry.write_chunk(job.values.get(number))?.position);
            }
            entry.commit()?;
        }
        Ok(())
    }

    fn scan(&mut self, _: &Job, mut visit: impl FnMut(&[u8])) -> Result<()> {
        self.wal.checkpoint_active()?;
        self.wal.clone().shutdown()?;
        self.manager.checkpointed.lock().values().flatten().for_each(|value| visit(value));
        Ok(())
    }

    fn holds(&mut self, number: u64, expected: &[u8]) -> Result<bool> {
        let mut chunk = self.wal.read_at(self.positions[number as usize])?;
        self.buffer.resize(chunk.chunk_length() as usize, 0);
        chunk.read_exact(&mut self.buffer)?;
        Ok(chunk.crc_is_valid()? && self.buffer == expected)
    }

    fn is_complete(&self, job: &Job) -> Result<bool> {
        Ok(*self.manager.recovered.lock() == job.stored)
    }
}
