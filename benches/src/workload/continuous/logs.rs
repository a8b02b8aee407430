//! One log per partition as the subject of a continuous run.

use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use kseg_io_backends::Backend;
use kseg_log::OpenOptions;
use kseg_log::runtime::ThreadScheduler;

use super::load::Topic;
use super::topics::Topics;
use crate::error::BenchError;
use crate::workload::log::LogPartition;
use crate::workload::partition::Partition;
use crate::workload::source::Source;

pub(super) struct Logs(Vec<(Source, Vec<LogPartition>)>);

impl Logs {
    pub(super) fn open(backend: &Arc<dyn Backend>, topics: &[Topic]) -> Result<Logs, BenchError> {
        let mut lanes = Vec::new();
        for topic in topics {
            // As in a broker, a background thread syncs sealed segments and deletes files.
            let scheduler = ThreadScheduler::start().map_err(BenchError::Thread)?;
            let mut partitions = Vec::new();
            for dir in &topic.dirs {
                let mut options = OpenOptions::new(backend.clone());
                options.scheduler = scheduler.clone();
                options.config.segment_bytes = topic.segment_bytes.try_into().unwrap_or(i32::MAX);
                options.config.retention_bytes = topic.retention_bytes.cast_signed();
                // The batches have old timestamps.
                options.config.retention_ms = -1;
                options.config.file_delete_delay_ms = 0;
                backend.names().create_dir_all(dir)?;
                partitions.push(LogPartition::open(dir, options, topic.lane.job.replay.is_some())?);
            }
            lanes.push((topic.source.clone(), partitions));
        }
        Ok(Logs(lanes))
    }
}

impl Topics for Logs {
    fn append(
        &self,
        lane: usize,
        partition: usize,
        mut batches: Range<usize>,
        durable: bool,
    ) -> Result<(), BenchError> {
        let (source, partitions) = &self.0[lane];
        batches.try_for_each(|index| partitions[partition].append(BytesMut::from(&source.get(index)[..])))?;
        if durable { partitions[partition].sync() } else { Ok(()) }
    }

    fn sync(&self, lane: usize, partition: usize) -> Result<(), BenchError> {
        self.0[lane].1[partition].sync()
    }

    fn syncs_at_intervals(&self) -> bool {
        false
    }

    fn maintain(&self) -> Result<(), BenchError> {
        for LogPartition { log, .. } in self.0.iter().flat_map(|(_, partitions)| partitions) {
            log.advance_high_watermark(log.log_end_offset());
            log.delete_old_segments()?;
        }
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<(), BenchError> {
        let mut partitions = self.0.into_iter().flat_map(|(_, partitions)| partitions);
        partitions.try_for_each(|partition| Ok(partition.log.close()?))
    }
}
