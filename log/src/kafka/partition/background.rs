//! Work that a log hands to its scheduler: delayed file deletion and producer expiration.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{as_deferred, group_size};
use kseg_segment::{FileKind, Segment, Suffix, file_name};
use tracing::info;

use crate::error::Result;
use crate::kafka::partition::{Inner, Writer};
use crate::runtime::scheduler::{EXPIRE_PRODUCERS, Task};
use crate::sync::{Ordering, current};

/// Tasks to submit to the scheduler after the writer lock is released.
#[derive(Default)]
pub(crate) struct Deferred(Vec<(&'static str, When, Task)>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum When {
    /// After this many milliseconds.
    After(u64),
    /// At once, but the append that has caused the task should not wait for it.
    AfterAppend,
}

impl Deferred {
    pub(crate) fn push(&mut self, name: &'static str, delay_ms: u64, task: impl FnOnce() + Send + 'static) {
        self.0.push((name, When::After(delay_ms), Box::new(task)));
    }

    /// Calls `step` of an append, which does not wait for the tasks that it adds.
    pub(crate) fn for_append<T>(&mut self, step: impl FnOnce(&mut Deferred) -> T) -> T {
        let earlier = self.0.len();
        let result = step(self);

        for (_, when, _) in &mut self.0[earlier..] {
            if *when == When::After(0) {
                *when = When::AfterAppend;
            }
        }
        result
    }
}

impl Inner {
    #[inline]
    pub(crate) fn submit_deferred(&self, deferred: Deferred) {
        if !deferred.0.is_empty() {
            self.schedule(deferred);
        }
    }

    #[cold]
    fn schedule(&self, deferred: Deferred) {
        for (name, when, task) in deferred.0 {
            match when {
                When::After(delay_ms) => self.scheduler.schedule(name, delay_ms, task),
                When::AfterAppend => self.schedule_after_append(name, task),
            }
        }
    }

    fn schedule_after_append(&self, name: &'static str, task: Task) {
        let pause = self.shared.as_ref().and_then(|dir| Some((Arc::downgrade(dir), dir.rolls.deadline()?)));
        let appender = current().id();
        let task: Task = Box::new(move || {
            // A scheduler may run the task in the append.
            if let Some((dir, deadline)) = pause
                && current().id() != appender
                && let Some(dir) = dir.upgrade()
            {
                dir.rolls.await_pause(deadline);
            }
            as_deferred(task);
        });

        if self.scheduler.offloads_appends() {
            return self.append_tasks.submit(&self.scheduler, name, task);
        }

        let tasks = Arc::clone(&self.append_tasks);
        let scheduled = move || if current().id() == appender { task() } else { tasks.run_scheduled(task) };
        self.scheduler.schedule(name, 0, Box::new(scheduled));
    }

    /// Renames the files of `segments` to `.deleted` now, and removes them after `file.delete.delay.ms`.
    ///
    /// A file that the rename may copy is removed now. Readers retry only after the segment list has changed, so a listed
    /// segment keeps a descriptor until the deferred tasks run.
    pub(crate) fn delete_later(
        self: &Arc<Self>,
        segments: Vec<Arc<Segment>>,
        deferred: &mut Deferred,
    ) -> Result<()> {
        let delay = u64::try_from(self.config().file_delete_delay_ms).unwrap_or(0);
        let mut renamed = Ok(());
        let listed = self.segments();
        let mut kept_open = 0;
        for segment in segments {
            let may_copy = segment.rename_may_copy();
            let is_listed = listed.get(segment.base_offset()).is_some_and(|own| Arc::ptr_eq(own, &segment));
            let (result, delay) = if may_copy && !is_listed {
                (segment.unlink(), delay)
            } else if may_copy && kept_open < group_size() {
                kept_open += 1;
                (segment.unlink_keeping_open(), 0)
            } else {
                (segment.rename(Suffix::Deleted), delay)
            };

            if let Err(e) = result {
                // Do not delete a file that was not renamed: a new segment may have its name by then.
                renamed = renamed.and(Err(self.wrap(e)));
                if !is_listed {
                    // A close would miss it, and the next open finds its file.
                    segment.abandon();
                }
                continue;
            }
            info!(file = %segment.path().display(), delay_ms = delay, "segment will be deleted");
            self.delayed_removals.fetch_add(1, Ordering::Relaxed);
            self.defer_file_task(deferred, "delete-file", delay, move |log| {
                segment.remove().map_err(|e| log.wrap(e))?;
                log.delayed_removals.fetch_sub(1, Ordering::Relaxed);
                Ok(())
            });
        }
        renamed
    }

    /// Removes the `.deleted` files of a log that is being closed. After a failure, the next open removes them.
    pub(super) fn remove_delayed(&self) {
        // A broker that stores the checkpoints itself gets Kafka's behaviour.
        let is_as_in_kafka = self.checkpoint.is_none() && self.shared.is_none();
        if !is_as_in_kafka && self.delayed_removals.load(Ordering::Relaxed) > 0 {
            self.background_errors.note("delete-file", self.remove_with(Suffix::Deleted));
            self.note_dir_change();
        }
    }

    /// Renames the snapshots at `offsets` to `.deleted` now, and removes them after `file.delete.delay.ms`.
    pub(crate) fn delete_snapshots_later(
        self: &Arc<Self>,
        writer: &mut Writer,
        offsets: &[Offset],
        deferred: &mut Deferred,
    ) -> Result<()> {
        let delay = u64::try_from(self.config().file_delete_delay_ms).unwrap_or(0);
        for &offset in offsets {
            if !writer.producers.mark_snapshot_deleted(&mut self.snapshots(), offset)? {
                continue;
            }
            let to = self.dir.join(file_name(offset, FileKind::Snapshot, Suffix::Deleted));
            self.defer_file_task(deferred, "delete-producer-snapshot", delay, move |log| {
                Ok(log.backend.names().remove(&to).map(drop)?)
            });
        }
        Ok(())
    }

    /// Defers a task that modifies files. It is skipped if the log is closed or dropped first, and the next
    /// open removes any leftovers.
    pub(crate) fn defer_file_task(
        self: &Arc<Self>,
        deferred: &mut Deferred,
        task: &'static str,
        delay_ms: u64,
        work: impl FnOnce(&Inner) -> Result<()> + Send + 'static,
    ) {
        let log = Arc::downgrade(self);
        deferred.push(task, delay_ms, move || {
            let Some(log) = log.upgrade() else { return };
            let _not_closed_meanwhile = log.file_tasks.read();
            if !log.closed.load(Ordering::Acquire) {
                log.background_errors.note(task, work(&log));
            }
        });
    }

    /// Waits for running file tasks. The log must be closed, so that no new ones start.
    pub(super) fn wait_for_file_tasks(&self) {
        drop(self.file_tasks.write());
    }

    /// Expires idle producers periodically, until the log is closed or dropped.
    pub(crate) fn expire_producers_every(self: &Arc<Self>, interval_ms: u64) {
        let log = Arc::downgrade(self);
        let task = move || {
            let Some(log) = log.upgrade() else { return };
            if log.closed.load(Ordering::Acquire) {
                return;
            }
            log.expire_producers();
            log.expire_producers_every(interval_ms);
        };
        // `ManualScheduler` runs a task with no delay inline, which would recurse forever.
        self.scheduler.schedule(EXPIRE_PRODUCERS, interval_ms.max(1), Box::new(task));
    }
}
