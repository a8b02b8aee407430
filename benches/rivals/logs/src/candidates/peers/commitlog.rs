//! The commitlog crate.

use std::ops::Range;
use std::path::Path;

use commitlog::message::{HEADER_SIZE, MessageBuf, MessageSet};
use commitlog::{CommitLog, LogOptions, ReadLimit};
use parking_lot::Mutex;

use crate::Result;
use crate::candidates::Job;
use crate::candidates::driver::Adapter;
use crate::rows::Ack;

pub(super) struct Log(Mutex<CommitLog>);

impl Adapter for Log {
    fn open(_: &Job, dir: &Path) -> Result<Self> {
        Ok(Log(Mutex::new(CommitLog::new(LogOptions::new(dir))?)))
    }

    fn appender(&self, job: &Job, _: u64) -> impl FnMut(Range<u64>) -> Result<()> {
        let mut batch = MessageBuf::default();
        move |numbers| {
            batch.clear();
            for number in numbers {
                batch.push(job.values.get(number)).map_err(|error| format!("{error:?}"))?;
            }
            let mut log = self.0.lock();
            log.append(&mut batch)?;
            if job.workload.ack() == Ack::Synced {
                log.flush()?;
            }
            Ok(())
        }
    }

    fn scan(&mut self, _: &Job, mut visit: impl FnMut(&[u8])) -> Result<()> {
        let mut next = 0;
        loop {
            let batch = self.0.get_mut().read(next, ReadLimit::max_bytes(120 << 10))?;
            if batch.is_empty() {
                return Ok(());
            }
            batch.iter().for_each(|message| visit(message.payload()));
            next += batch.len() as u64;
        }
    }

    fn holds(&mut self, number: u64, expected: &[u8]) -> Result<bool> {
        let batch = self.0.get_mut().read(number, ReadLimit::max_bytes(HEADER_SIZE + expected.len() + 1))?;
        Ok(batch.iter().next().is_some_and(|message| message.payload() == expected))
    }
}
