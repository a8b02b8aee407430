//! The seglog crate.

use std::ops::Range;
use std::path::Path;

use parking_lot::Mutex;
use seglog::read::{ReadHint, Reader};
use seglog::write::Writer;

use crate::Result;
use crate::candidates::Job;
use crate::candidates::driver::Adapter;
use crate::rows::Ack;

/// A bound on the append rate. It sizes the segment, because seglog does not roll.
const MAX_BYTES_PER_SECOND: f64 = 8e9;

pub(super) struct Log {
    writer: Mutex<Writer<0>>,
    reader: Reader<0>,
    positions: Vec<u64>,
}

impl Adapter for Log {
    fn open(job: &Job, dir: &Path) -> Result<Self> {
        let seconds = if job.workload.reads() { 0.0 } else { job.time.as_secs_f64() };
        let size = 2 * job.stored_bytes() as usize + (seconds * MAX_BYTES_PER_SECOND) as usize;
        let path = dir.join("segment");
        let writer =
            if path.exists() { Writer::open(&path, size, 0) } else { Writer::create(&path, size, 0) }?;
        Ok(Log { writer: Mutex::new(writer), reader: Reader::open(path, None)?, positions: Vec::new() })
    }

    fn appender(&self, job: &Job, _: u64) -> impl FnMut(Range<u64>) -> Result<()> {
        |mut numbers| {
            let mut writer = self.writer.lock();
            numbers.try_for_each(|number| writer.append_data(job.values.get(number)).map(drop))?;
            match job.workload.ack() {
                Ack::Ordered => {}
                Ack::Written => writer.flush_writer()?,
                Ack::Synced => {
                    // seglog has no group commit. Let the waiting threads append, so that one commit covers them.
                    let end = writer.write_offset();
                    parking_lot::MutexGuard::bump(&mut writer);
                    if writer.flushed_offset().load() < end {
                        writer.commit(end)?;
                    }
                }
            }
            Ok(())
        }
    }

    fn append_last(&self, job: &Job, thread: u64, numbers: Range<u64>) -> Result<()> {
        self.appender(job, thread)(numbers)?;
        Ok(self.writer.lock().flush_writer()?)
    }

    fn fill(&mut self, job: &Job) -> Result<()> {
        let writer = self.writer.get_mut();
        for number in 0..job.stored {
            self.positions.push(writer.append_data(job.values.get(number))?.0);
        }
        Ok(writer.commit(job.stored).map(drop)?)
    }

    fn scan(&mut self, _: &Job, mut visit: impl FnMut(&[u8])) -> Result<()> {
        let mut records = self.reader.iter(0);
        while let Some(record) = records.next_record()? {
            visit(&record.data);
        }
        Ok(())
    }

    fn holds(&mut self, number: u64, expected: &[u8]) -> Result<bool> {
        Ok(self.reader.read_record(self.positions[number as usize], ReadHint::Random)?.data == expected)
    }

    fn is_complete(&self, job: &Job) -> Result<bool> {
        Ok(self.writer.lock().last_committed_position() == Some(job.stored))
    }
}
