//! The open topics of one candidate. They can last for several slices, so that a short slice measures the steady state.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_io_backends::Backend;

use super::bare::BareTopics;
use super::journaled::JournaledTopic;
use super::load::{Load, Subject, Topic};
use super::logs::Logs;
use super::store::StoreTopics;
use super::timeline::Schedule;
use super::topics::Topics;
use super::verify;
use crate::error::BenchError;
use crate::filled::ScratchDir;
use crate::workload::folder::remove_folder;

/// The bytes after which a store overwrites both files of its journal instead of growing them.
const JOURNAL_CYCLE_BYTES: usize = 12 << 20;
/// The size of a commit of the warm-up. A much larger one would bypass the journal.
const WARM_COMMIT_BYTES: usize = 48 << 10;

/// Each partition of a producer, with the indexes of the batches that it has appended there.
pub(super) type Appended = Vec<(usize, Range<usize>)>;

pub(super) struct Session {
    pub(super) topics: Box<dyn Topics>,
    pub(super) layout: Vec<Topic>,
    /// Indexed by lane and producer.
    pub(super) appended: Vec<Vec<Appended>>,
    /// The growth of the page cache during the slices so far.
    pub(super) cached_bytes: u64,
    subject: Subject,
    /// Dropped after the topics.
    dir: ScratchDir,
}

impl Session {
    /// Creates the topics in a new folder, with segments that suit slices of this `schedule`.
    pub(super) fn open(
        load: &Load,
        backend: &Arc<dyn Backend>,
        parent: &Path,
        schedule: Schedule,
    ) -> Result<Session, BenchError> {
        let dir = ScratchDir::new(backend, parent)?;
        let layout = load.layout(dir.path(), schedule)?;
        let duration = schedule.after(schedule.steps);
        let topics: Box<dyn Topics> = match load.subject {
            Subject::Log => Box::new(Logs::open(backend, &layout)?),
            Subject::Store => Box::new(StoreTopics::open(backend, dir.path(), &layout)?),
            Subject::Bare => Box::new(BareTopics::open(backend, &layout, load.has_sync_thread)?),
            Subject::BareJournaled => Box::new(JournaledTopic::open(dir.path(), &layout[0], duration)?),
        };

        let prefilled = |topic: &Topic| {
            (0..topic.lane.job.workload.producers)
                .map(|producer| topic.prefilled(producer, duration))
                .collect()
        };
        let appended = layout.iter().map(prefilled).collect();
        Ok(Session { topics, layout, appended, cached_bytes: 0, subject: load.subject, dir })
    }

    /// Grows a store's journal to its usual size, for at most `limit`.
    pub(super) fn warm_up(&mut self, limit: Duration) -> Result<(), BenchError> {
        let Topic { lane, source, .. } = &self.layout[0];
        let batches = WARM_COMMIT_BYTES / source.largest();
        if self.subject != Subject::Store || !lane.job.is_durable() || batches == 0 {
            return Ok(());
        }

        let (partition, range) = &mut self.appended[0][0][0];
        let start = Instant::now();
        while range.len() * source.mean_bytes() < JOURNAL_CYCLE_BYTES && start.elapsed() < limit {
            self.topics.append(0, *partition, range.end..range.end + batches, true)?;
            range.end += batches;
        }
        self.topics.sync(0, *partition)
    }

    /// Appends a batch to each measured partition and syncs it, which keeps one-time costs out of the measurement.
    pub(super) fn use_each_partition(&mut self) -> Result<(), BenchError> {
        let mut batches = Vec::new();
        for (partition, range) in self.appended[0].iter_mut().flatten() {
            batches.push((*partition, range.end));
            range.end += 1;
        }

        self.topics.commit(0, &batches, &|_| None)?;
        self.topics.sync_all(0, self.layout[0].dirs.len())
    }

    /// Estimates the bytes that retention has left.
    pub(super) fn stored_bytes(&self) -> u64 {
        let of_lane = |(topic, appended): (&Topic, &Vec<Appended>)| {
            let batches: usize = appended.iter().flatten().map(|(_, range)| range.len()).sum();
            let retained = (topic.retention_bytes + topic.segment_bytes) * topic.dirs.len() as u64;
            retained.min(batches as u64 * topic.source.mean_bytes() as u64)
        };
        self.layout.iter().zip(&self.appended).map(of_lane).sum()
    }

    /// Closes, verifies and removes the topics. Returns the number of records that compaction has removed.
    pub(super) fn close(self, backend: &dyn Backend) -> Result<u64, BenchError> {
        self.topics.close()?;

        let mut compacted = 0;
        for (topic, appended) in self.layout.iter().zip(&self.appended) {
            compacted += verify::topic(backend, self.subject, topic, &appended.concat())?;
        }

        remove_folder(backend.names(), self.dir.path())?;
        Ok(compacted)
    }
}
