//! The order in which a pass compacts its logs.
//!
//! A pass inspects all logs once, and each eligible one again when its turn comes.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use kseg_format::{Offset, Timestamp};
use kseg_log::{Log, TopicPartition};

use super::{Job, ManagedLog, Manager, Shared};
use crate::dirty::{Reset, Rules, Sections};
use crate::error::{Error, Result};
use crate::space::Space;
use crate::states::PartitionState;
use crate::sync::MutexGuard;

type Failures = Vec<(TopicPartition, Error)>;

struct Candidate {
    managed: ManagedLog,
    sections: Sections,
    rules: Rules,
}

/// The logs that a pass has left to compact, dirtiest first.
pub(super) type Queue = VecDeque<(TopicPartition, Space)>;

impl Candidate {
    fn is_eligible(&self, space: Space) -> bool {
        self.sections.is_eligible(&self.rules.with_space(space))
    }
}

/// Returns the state of each data directory that has dirty logs.
fn space_of_dirs(candidates: &[Candidate]) -> BTreeMap<&Path, Space> {
    let mut dirty = BTreeMap::<_, Vec<_>>::new();
    for one in candidates.iter().filter(|one| one.is_eligible(Space::Exhausted)) {
        dirty.entry(&*one.managed.dir).or_default().push((&*one.managed.log, one.sections.cleanable_bytes));
    }
    dirty.into_iter().map(|(dir, logs)| (dir, Space::of(logs))).collect()
}

impl Manager {
    /// Returns the eligible logs, which wait for their rounds from now on.
    pub(super) fn rank(&self, failed: &mut Failures) -> Queue {
        self.roll_for_space(failed);

        let mut shared = self.shared.lock();
        let monotonic_ms = self.monotonic.now_ms();
        shared.last_run_ms = monotonic_ms;
        shared.forget_old_marks();

        let mut candidates = Vec::new();
        for (_, managed) in shared.candidates(monotonic_ms) {
            candidates.extend(self.inspect(&mut shared, &managed, failed));
        }
        failed.extend(self.write_raised(&mut shared));

        candidates.sort_by(|a, b| b.sections.cleanable_ratio().total_cmp(&a.sections.cleanable_ratio()));
        let spaces = space_of_dirs(&candidates);
        let mut queue = Queue::new();
        let mut eligible = Vec::new();
        let mut others = Vec::new();
        for one in &candidates {
            let log = &one.managed.log;
            match spaces.get(&*one.managed.dir).filter(|&&space| one.is_eligible(space)) {
                Some(&space) => {
                    eligible.push(log);
                    queue.push_back((log.partition().clone(), space));
                }
                None => others.push((log, one.sections.clean_bytes)),
            }
        }

        let is_running = |partition: &_| shared.states.get(partition) == Some(PartitionState::InProgress);
        self.waiting.begin_pass(&eligible, &others, is_running);
        queue
    }

    /// Seals the active segments in the directories whose appends await compaction.
    fn roll_for_space(&self, failed: &mut Failures) {
        // A loom model has no such directory, and the lock would add steps to it.
        if cfg!(loom) {
            return;
        }

        let shared = self.shared.lock();
        let now_ms = self.monotonic.now_ms();
        let logs = shared.logs.values().map(|managed| &managed.log);
        let waiting = logs.filter(|log| log.awaits_compaction() && shared.is_candidate(log, now_ms));
        let waiting = Vec::from_iter(waiting.cloned());
        drop(shared);

        for log in waiting {
            if let Err(error) = log.roll_for_space() {
                failed.push((log.partition().clone(), error.into()));
            }
        }
    }

    /// Marks the first log of `queue` that is still eligible as in progress.
    pub(super) fn next_job(&self, queue: &mut Queue, failed: &mut Failures) -> Option<Job> {
        let mut shared = self.shared.lock();
        while let Some((partition, space)) = queue.pop_front() {
            if let Some(managed) = shared.logs.get(&partition).cloned()
                && shared.is_candidate(&managed.log, self.monotonic.now_ms())
                && let Some(candidate) = self.inspect(&mut shared, &managed, failed)
                && candidate.is_eligible(space)
            {
                shared.states.begin(&partition);
                return Some(Job {
                    partition,
                    log: managed.log,
                    first_dirty: candidate.sections.first_dirty.offset,
                    first_uncleanable: candidate.sections.first_uncleanable_offset,
                });
            }

            if shared.states.get(&partition) != Some(PartitionState::InProgress) {
                self.waiting.remove(&partition);
            }
        }
        None
    }

    /// Inspects a log. An unreadable one is marked uncleanable and added to `failed`.
    fn inspect(
        &self,
        shared: &mut MutexGuard<'_, Shared>,
        managed: &ManagedLog,
        failed: &mut Failures,
    ) -> Option<Candidate> {
        let partition = managed.log.partition().clone();
        let start = managed.log.log_start_offset();
        match shared.sections_after_reset(managed, Timestamp::new(self.clock.now_ms())) {
            Ok(sections) => Some(Candidate {
                managed: managed.clone(),
                sections,
                rules: Rules::of(&managed.log.config()),
            }),
            // Retention has just deleted that segment. The next pass inspects the others.
            Err(error) if error.is_missing_segment() && managed.log.log_start_offset() > start => None,
            Err(error) => {
                self.mark(shared, &partition, &error);
                failed.push((partition, error));
                None
            }
        }
    }
}

impl Shared {
    /// Returns a log's sections, and resets its checkpoint if that is out of range.
    fn sections_after_reset(&mut self, managed: &ManagedLog, now: Timestamp) -> Result<Sections> {
        let sections = self.sections(managed, now)?;
        let partition = managed.log.partition();
        let first = sections.first_dirty.offset;

        match sections.first_dirty.reset {
            None => {}
            Some(Reset::BelowLogStart) if is_sealed_and_durable(&managed.log, first) => {
                self.checkpoints.raise(&managed.dir, partition, first);
            }
            // Each pass computes the same reset, until a later one can store it.
            Some(Reset::BelowLogStart) => {}
            Some(Reset::PastLogEnd) => self.write_checkpoint(partition, &managed.dir, Some(first), None)?,
        }
        Ok(sections)
    }
}

/// Returns whether no power loss can shorten a segment that starts below `offset`.
///
/// Recovery takes a short segment below the checkpoint for a compacted one, and would keep the hole in it.
fn is_sealed_and_durable(log: &Log, offset: Offset) -> bool {
    log.active_base_offset().is_ok_and(|active| offset <= active && active <= log.durable_offset())
}
