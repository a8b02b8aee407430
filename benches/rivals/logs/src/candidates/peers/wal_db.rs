//! The wal-db crate.

use std::ops::Range;
use std::path::Path;

use wal_db::{Lsn, Wal};

use crate::Result;
use crate::candidates::Job;
use crate::candidates::driver::Adapter;
use crate::rows::Ack;

pub(super) struct Log {
    wal: Wal,
    positions: Vec<Lsn>,
}

impl Adapter for Log {
    fn open(_: &Job, dir: &Path) -> Result<Self> {
        Ok(Log { wal: Wal::open(dir.join("wal"))?, positions: Vec::new() })
    }

    fn appender(&self, job: &Job, _: u64) -> impl FnMut(Range<u64>) -> Result<()> {
        let append = if job.workload.ack() == Ack::Synced { Wal::append_and_sync } else { Wal::append };
        move |mut numbers| {
            Ok(numbers.try_for_each(|number| append(&self.wal, job.values.get(number)).map(drop))?)
        }
    }

    fn fill(&mut self, job: &Job) -> Result<()> {
        for number in 0..job.stored {
            self.positions.push(self.wal.append(job.values.get(number))?);
        }
        Ok(())
    }

    fn scan(&mut self, _: &Job, mut visit: impl FnMut(&[u8])) -> Result<()> {
        Ok(self.wal.iter()?.try_for_each(|record| record.map(|record| visit(record.data())))?)
    }

    fn holds(&mut self, number: u64, expected: &[u8]) -> Result<bool> {
        let record = self.wal.iter_from(self.positions[number as usize])?.next().transpose()?;
        Ok(record.is_some_and(|record| record.data() == expected))
    }

    fn is_complete(&self, job: &Job) -> Result<bool> {
        Ok(self.wal.truncated_on_open() == 0 && self.wal.len() > job.stored_bytes())
    }
}
