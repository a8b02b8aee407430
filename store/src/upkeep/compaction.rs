//! The part of maintenance that decides whether to compact, and runs a pass while the checks continue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kseg_cleaner::internal::{Host, Rules, Sections, Space};
use kseg_cleaner::{Cleaner, Manager};
use kseg_format::{Offset, Timestamp};
use kseg_log::internal::store::StoreLog;
use kseg_log::{Log, LogConfig, TopicPartition};

use crate::convert::to_offset;
use crate::space::removals;
use crate::space::reserve::Permit;
use crate::sync::{Condvar, Instant, Mutex, current, on_threads};
use crate::topics::catalog::{Catalog, TopicState};
use crate::topics::positions::{Key, Positions};
use crate::{Error, Result};

/// Whether a log needs compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    None,
    /// Only if the disk has little space. The log has this many cleanable bytes, which are enough from that state of the disk on.
    IfShortOfSpace(u64, Space),
    Due,
}

/// The logs that are not due until these offsets or their configuration change.
#[derive(Default)]
pub(super) struct Needs(BTreeMap<TopicPartition, Known>);

struct Known {
    offsets: [Offset; 3],
    config: Arc<LogConfig>,
    need: Need,
}

impl Needs {
    pub(super) fn forget_deleted(&mut self, catalog: &Catalog) {
        self.0.retain(|partition, _| catalog.get(&partition.topic).is_some());
    }

    /// Must be called after a pass, which changes the need of a log without changing those offsets.
    pub(super) fn forget_dirty(&mut self) {
        self.0.retain(|_, known| known.need == Need::None);
    }

    pub(super) fn of(&mut self, manager: &Manager, log: &StoreLog) -> Result<Need> {
        let config = log.config();
        let active = log.active_base_offset()?;
        if !config.cleanup_policy.compact {
            return Ok(Need::None);
        }

        let offsets = [log.log_start_offset(), active, log.last_stable_offset().min(active)];
        if let Some(known) = self.0.get(log.partition())
            && known.offsets == offsets
            && Arc::ptr_eq(&known.config, &config)
        {
            return Ok(known.need);
        }

        let checkpoint = manager.checkpoint(log.partition()).map_err(Error::storage)?;
        let sections =
            Sections::of_log(log, checkpoint, Timestamp::new(log.now_ms())).map_err(Error::storage)?;
        let rules = Rules::of(&config);
        if sections.is_eligible(&rules) {
            return Ok(Need::Due);
        }

        let states = [Space::Short, Space::Exhausted];
        let state = states.into_iter().find(|&space| sections.is_eligible(&rules.with_space(space)));
        let need = state.map_or(Need::None, |space| Need::IfShortOfSpace(sections.cleanable_bytes, space));
        let depends_on_time = sections.first_dirty.offset < active
            && (config.min_compaction_lag_ms > 0 || config.max_compaction_lag_ms < i64::MAX);
        if !depends_on_time {
            self.0.insert(log.partition().clone(), Known { offsets, config, need });
        }
        Ok(need)
    }
}

/// Returns whether logs with these needs call for a pass.
pub(super) fn is_pass_due(needs: &[(StoreLog, Need)]) -> bool {
    let mut dirty = Vec::new();
    let mut enough = Space::Exhausted;
    for (log, need) in needs {
        match *need {
            Need::None => {}
            Need::IfShortOfSpace(bytes, space) => {
                dirty.push((&***log, bytes));
                enough = enough.min(space);
            }
            Need::Due => return true,
        }
    }

    Space::of(dirty) >= enough
}

/// The store's side of a pass.
struct PassHost<'c> {
    catalog: &'c Catalog,
    positions: &'c Positions,
}

impl PassHost<'_> {
    /// Returns the first offset of `log` that a consumer with a saved position has yet to read.
    fn lowest_position(&self, topic: &TopicState, log: &Log) -> Option<Offset> {
        let prefix = Key::partition_prefix(&topic.name, topic.id, log.partition().partition.unsigned_abs());
        match self.positions.with_prefix(&prefix) {
            Ok(positions) => positions.into_values().min().map(to_offset),
            // While the positions are unavailable, any tombstone may be unread.
            Err(_) => Some(Offset::ZERO),
        }
    }
}

impl Host for PassHost<'_> {
    fn around_round(&self, log: &Arc<Log>, round: &mut dyn FnMut()) {
        let topic = self.catalog.topic_of(log);
        let queue = topic.as_ref().and_then(|topic| topic.queue(log.partition().partition.unsigned_abs()));

        if let Some(topic) = &topic {
            log.keep_tombstones_from(self.lowest_position(topic, log));
        }

        let rewriting = queue.map(|queue| queue.rewriting.lock());
        round();
        drop(rewriting);

        self.catalog.free_space(log);
    }

    fn between_steps(&self, log: &Log) {
        // The reserve is refilled only after the round, whose next copy may need it again.
        removals::of_log(log);
    }
}

/// Runs one round on each log that needs it. Returns the errors of single partitions.
pub(super) fn run_pass(
    catalog: &Catalog,
    positions: &Positions,
    manager: &Manager,
) -> Result<Vec<(TopicPartition, Error)>> {
    let _permit = Permit::new();
    // Each pass has its own cleaner, so that an idle store holds no offset map.
    let mut cleaner = Cleaner::new(manager.options().cleaner.clone()).map_err(Error::storage)?;

    let pass = manager.pass_for(&PassHost { catalog, positions }, &mut cleaner);
    if pass.deleted > 0 {
        // A pass ends with the retention of the compacted logs.
        for topic in catalog.topics() {
            topic.logs().for_each(|log| catalog.free_space(log));
        }
    }
    Ok(pass.failed.into_iter().map(|(partition, error)| (partition, Error::storage(error))).collect())
}

/// Calls `work` on this thread. Until it returns, another thread calls `check` after each `interval`, if one can be started.
pub(super) fn with_checks<T: Send>(
    interval: Duration,
    check: impl FnMut() + Send,
    work: impl Fn() -> T + Sync,
) -> T {
    let caller = current().id();
    let check = Mutex::new(check);
    let end = End::default();

    let results = on_threads(2, &|| {
        if current().id() == caller {
            let _ending = Ending(&end);
            return Some(work());
        }

        while !end.is_within(interval) {
            (*check.lock())();
        }
        None
    });
    results.into_iter().flatten().next().expect("the calling thread does the work")
}

/// The end of some work, for which another thread can wait.
#[derive(Default)]
struct End {
    has_come: Mutex<bool>,
    changed: Condvar,
}

impl End {
    /// Waits at most `time`, and returns whether the work has ended.
    fn is_within(&self, time: Duration) -> bool {
        let started = Instant::now();
        let mut has_come = self.has_come.lock();
        while !*has_come && started.elapsed() < time {
            self.changed.wait_for(&mut has_come, time.saturating_sub(started.elapsed()));
        }
        *has_come
    }
}

/// A guard that signals the end even after a panic.
struct Ending<'e>(&'e End);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        *self.0.has_come.lock() = true;
        self.0.changed.notify_all();
    }
}
