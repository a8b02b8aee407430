//! A store's directory on a simulated disk, whose background tasks run on the calling thread.

use std::sync::Arc;

use kseg_format::{Batch, Batches, Offset, Timestamp, TopicPartition};
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Metered, PowerLoss};

use super::{Abort, Commit, Deletions};
use crate::embedded::journal::SharedJournal;
use crate::embedded::store_api::{StoreDir, StoreLog};
use crate::error::Result;
use crate::kafka::dir::LogDirOptions;
use crate::kafka::partition::batch_writer::{BatchWriter, WriterOptions, options_for_topic};
use crate::kafka::partition::read::Isolation;
use crate::runtime::{ManualClock, ManualScheduler};

pub(crate) struct Fixture {
    pub(crate) disk: Arc<PowerLoss>,
    pub(crate) faulty: Arc<Faulty>,
    pub(crate) metered: Arc<Metered>,
    pub(crate) timer: Arc<ManualScheduler>,
    pub(crate) dir: StoreDir,
    pub(crate) logs: Vec<StoreLog>,
}

impl Fixture {
    pub(crate) fn new(partitions: i32, settings: &[(&str, &str)]) -> Fixture {
        Fixture::on_disk(PowerLoss::new(), partitions, settings)
    }

    pub(crate) fn on_disk(disk: PowerLoss, partitions: i32, settings: &[(&str, &str)]) -> Fixture {
        let mut fixture = Fixture::open(disk, |_| {});
        fixture.dir.create_topic("t", partitions, settings.iter().copied()).unwrap();
        fixture.open_logs(partitions);
        fixture
    }

    /// Opens what a power loss leaves of this directory, after `prepare` has injected its faults.
    pub(crate) fn restart(&self, loss: Loss, prepare: impl FnOnce(&Faulty)) -> Fixture {
        let mut fixture = Fixture::open(self.disk.after(loss), prepare);
        fixture.open_logs(self.logs.len() as i32);
        fixture
    }

    fn open(disk: PowerLoss, prepare: impl FnOnce(&Faulty)) -> Fixture {
        let disk = Arc::new(disk);
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let metered = Arc::new(Metered::new(faulty.clone()));
        prepare(&faulty);

        let clock = Arc::new(ManualClock::new(1));
        let timer = ManualScheduler::new(clock.clone());
        let options =
            LogDirOptions { clock, scheduler: timer.clone(), ..LogDirOptions::new(metered.clone()) };
        let dir = StoreDir::open(
            "/d".as_ref(),
            LogDirOptions { journal_bytes: Some(128 << 20), ..options },
            None,
            None,
        )
        .unwrap();
        dir.limit_tails(32 << 20, 64 << 10);
        Fixture { disk, faulty, metered, timer, dir, logs: Vec::new() }
    }

    fn open_logs(&mut self, count: i32) {
        for index in 0..count {
            let log = self.dir.get_or_create(&TopicPartition::new("t", index)).unwrap();
            log.advance_high_watermark(log.log_end_offset());
            self.logs.push(log);
        }
    }

    pub(crate) fn journal(&self) -> &Arc<SharedJournal> {
        &self.dir.inner.store.journal
    }

    /// Returns a writer with a record of `size` bytes for each of `times`.
    pub(crate) fn writer_at(&self, index: usize, size: usize, times: &[i64]) -> BatchWriter {
        let log = &self.logs[index];
        let mut writer = BatchWriter::new(
            Arc::clone(log),
            WriterOptions { is_tracked: false, ..options_for_topic(&log.config(), 1 << 20) },
        );
        for &time in times {
            assert!(writer.try_buffer(Some(Timestamp::new(time)), None, Some(&vec![7; size]), &[]).unwrap());
        }
        writer
    }

    pub(crate) fn writer(&self, index: usize, size: usize) -> BatchWriter {
        self.writer_at(index, size, &[1])
    }

    /// Commits the batches of one log as a store does. Returns the results of the plain ones and of the transaction.
    pub(crate) fn commit_batches(
        &self,
        index: usize,
        mut writers: Vec<BatchWriter>,
        first_atomic: Option<usize>,
    ) -> (Result<()>, Result<(), Abort>) {
        let log = &self.logs[index];
        let mut commits = [Commit::new(
            log,
            log.appended_end(),
            writers.iter_mut().collect(),
            first_atomic,
            Deletions::default(),
        )];
        let transaction = self.dir.commit_through_journal(&mut commits);

        let [error] = commits.map(|mut commit| commit.take_outcome().error);
        writers.iter_mut().for_each(BatchWriter::clear);
        (error.map_or(Ok(()), |error| Err(*error)), transaction)
    }

    /// Commits one record of `size` bytes.
    pub(crate) fn commit(&self, index: usize, size: usize) {
        self.commit_batches(index, vec![self.writer(index, size)], None).0.unwrap();
    }

    /// Returns the ends of the records that are synced in a segment, written to one, and visible.
    pub(crate) fn ends(&self, index: usize) -> [i64; 3] {
        let log = &self.logs[index];
        [log.recovery_point(), log.log_end_offset(), log.readable_end(Isolation::HighWatermark)]
            .map(Offset::get)
    }

    /// Returns a property of each batch in the segments.
    pub(crate) fn stored<T>(&self, index: usize, property: impl Fn(&Batch<'_>) -> T) -> Vec<T> {
        let log = &self.logs[index];
        let mut found = Vec::new();
        let mut next = Offset::ZERO;
        while next < log.log_end_offset() {
            let region = log.read(next, 1 << 20, Isolation::LogEnd, true).unwrap().region.unwrap();
            for batch in Batches::new(&region.to_bytes().unwrap()).flatten() {
                found.push(property(&batch));
                next = batch.next_offset();
            }
        }
        found
    }

    /// Makes all writes to the segments of a log fail for lack of space.
    pub(crate) fn fill_segments(faulty: &Faulty, index: usize) {
        faulty.inject(
            Fault::on(Call::Write).under(format!("/d/t-{index}")).role("log").always().error(Fault::ENOSPC),
        );
    }

    pub(crate) fn file(&self, name: &str) -> Option<Vec<u8>> {
        self.disk.names().read(format!("/d/{name}").as_ref(), 1 << 30).unwrap()
    }
}
