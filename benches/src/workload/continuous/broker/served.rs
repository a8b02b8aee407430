//! The open partitions of a broker in this process, whose appends go to a feed.

use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::time::Instant;

use bytes::BytesMut;
use kseg_io_backends::Backend;
use kseg_log::OpenOptions;
use kseg_log::runtime::{Scheduler, ThreadScheduler};

use super::run::Turn;
use crate::error::BenchError;
use crate::reference::Syncs;
use crate::workload::broker::{Feed, RollingFiles};
use crate::workload::continuous::load::{Subject, Topic};
use crate::workload::continuous::topics::Topics;
use crate::workload::log::LogPartition;
use crate::workload::partition::Partition;
use crate::workload::source::Source;
use crate::workload::threads::in_parallel;

pub(super) struct Served {
    pub(super) feed: Arc<Feed>,
    pub(super) partitions: Vec<Box<dyn Partition>>,
    source: Source,
    /// Flushes the sealed segments of all logs, and deletes their files.
    scheduler: Arc<ThreadScheduler>,
}

impl Served {
    pub(super) fn open(
        backend: &Arc<dyn Backend>,
        subject: Subject,
        turn: &Turn<'_>,
    ) -> Result<Served, BenchError> {
        let Topic { lane, dirs, segment_bytes, retention_bytes, source, .. } = &turn.topic;
        let scheduler = ThreadScheduler::start().map_err(BenchError::Thread)?;

        let open = |index: usize| -> Result<Box<dyn Partition>, BenchError> {
            let dir = &dirs[index];
            backend.names().create_dir_all(dir)?;
            if subject == Subject::Bare {
                let syncs = if lane.job.is_durable() { Syncs::Frequent } else { Syncs::Rare };
                let files =
                    RollingFiles::create(Arc::clone(backend), dir, syncs, *segment_bytes, *retention_bytes)?;
                return Ok(Box::new(files));
            }

            let mut options = OpenOptions::new(Arc::clone(backend));
            options.scheduler = scheduler.clone();
            options.config.segment_bytes = i32::try_from(*segment_bytes).unwrap_or(i32::MAX);
            options.config.retention_bytes = retention_bytes.cast_signed();
            // The batches have old timestamps.
            options.config.retention_ms = -1;
            options.config.file_delete_delay_ms = 0;
            Ok(Box::new(LogPartition::open(dir, options, lane.job.replay.is_some())?))
        };

        let feed = Feed::bounded(dirs.len(), turn.backlog_bytes);
        let partitions = feed.attach(in_parallel(dirs.len(), open)?);
        Ok(Served { feed, partitions, source: source.clone(), scheduler })
    }

    /// Returns the number of bytes that have been appended.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.feed.ends().iter().map(|end| end.position).sum()
    }
}

impl Topics for Served {
    fn append(
        &self,
        lane: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
    ) -> Result<(), BenchError> {
        self.append_planned(lane, partition, batches, durable, &|_| None)
    }

    fn append_planned(
        &self,
        _lane: usize,
        partition: usize,
        batches: Range<usize>,
        durable: bool,
        due: &dyn Fn(u64) -> Option<Instant>,
    ) -> Result<(), BenchError> {
        let partition = &self.partitions[partition];
        for (nth, index) in (0..).zip(batches) {
            partition.append_planned(BytesMut::from(&self.source.get(index)[..]), due(nth))?;
        }

        if durable { partition.sync() } else { Ok(()) }
    }

    fn sync(&self, _lane: usize, partition: usize) -> Result<(), BenchError> {
        self.partitions[partition].sync()
    }

    fn syncs_at_intervals(&self) -> bool {
        false
    }

    fn maintain(&self) -> Result<(), BenchError> {
        self.partitions.iter().try_for_each(|partition| partition.maintain())
    }

    /// Waits for the background tasks, and closes the partitions without a sync.
    fn close(self: Box<Self>) -> Result<(), BenchError> {
        // Tasks run in order, and the channel closes when this one has run.
        let (last_task, ended) = mpsc::channel::<()>();
        self.scheduler.schedule("drain", 0, Box::new(move || drop(last_task)));
        let _ = ended.recv();

        self.partitions.into_iter().try_for_each(|partition| partition.close(false))
    }
}
