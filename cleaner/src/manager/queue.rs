//! The order in which a pass compacts its logs.
//!
//! A pass inspects all logs once, and each eligible one again when its turn comes.

use std::collections::VecDeque;

use kseg_format::Timestamp;
use kseg_log::TopicPartition;

use super::{Job, ManagedLog, Manager, Shared};
use crate::dirty::{Reset, Rules, Sections};
use crate::error::{Error, Result};
use crate::select::select;
use crate::sync::MutexGuard;

type Failures = Vec<(TopicPartition, Error)>;

struct Candidate {
    partition: TopicPartition,
    sections: Sections,
    rules: Rules,
}

impl Manager {
    /// Returns the eligible logs, dirtiest first.
    pub(super) fn rank(&self, failed: &mut Failures) -> VecDeque<TopicPartition> {
        let mut shared = self.shared.lock();
        let monotonic_ms = self.monotonic.now_ms();
        shared.last_run_ms = monotonic_ms;
        shared.forget_old_marks();

        let mut candidates = Vec::new();
        for (_, managed) in shared.candidates(monotonic_ms) {
            candidates.extend(self.inspect(&mut shared, &managed, failed));
        }
        failed.extend(self.write_raised(&mut shared));
        shared.last_selection = Some(select(candidates.iter().map(|one| (&one.sections, &one.rules))));
        drop(shared);

        candidates.retain(|one| one.sections.is_eligible(&one.rules));
        candidates.sort_by(|a, b| b.sections.cleanable_ratio().total_cmp(&a.sections.cleanable_ratio()));
        candidates.into_iter().map(|one| one.partition).collect()
    }

    /// Marks the first log of `queue` that is still eligible as in progress.
    pub(super) fn next_job(
        &self,
        queue: &mut VecDeque<TopicPartition>,
        failed: &mut Failures,
    ) -> Option<Job> {
        let mut shared = self.shared.lock();
        while let Some(partition) = queue.pop_front() {
            if let Some(managed) = shared.logs.get(&partition).cloned()
                && shared.is_candidate(&managed.log, self.monotonic.now_ms())
                && let Some(Candidate { sections, rules, .. }) = self.inspect(&mut shared, &managed, failed)
                && sections.is_eligible(&rules)
            {
                shared.states.begin(&partition);
                return Some(Job {
                    partition,
                    log: managed.log,
                    first_dirty: sections.first_dirty.offset,
                    first_uncleanable: sections.first_uncleanable_offset,
                });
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
        match shared.sections_after_reset(managed, Timestamp::new(self.clock.now_ms())) {
            Ok(sections) => Some(Candidate { partition, sections, rules: Rules::of(&managed.log.config()) }),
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
            Some(Reset::BelowLogStart) => self.checkpoints.raise(&managed.dir, partition, first),
            Some(Reset::PastLogEnd) => self.write_checkpoint(partition, &managed.dir, Some(first), None)?,
        }
        Ok(sections)
    }
}
