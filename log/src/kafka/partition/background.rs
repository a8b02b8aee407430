//! Work that a log hands to its scheduler: delayed file deletion and producer expiration.

use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::internal::{as_deferred, group_size};
use kseg_segment::{FileKind, Segment, Suffix, file_name};
use tracing::info;

use crate::error::Result;
use crate::kafka::partition::flush_timer::PendingFlush;
use crate::kafka::partition::{Inner, Writer};
use crate::kafka::producer::ProducerState;
use crate::runtime::removals::{Owner, Removal};
use crate::runtime::scheduler::Task;
use crate::sync::{Ordering, current};

/// Tasks to submit to the scheduler after the writer lock is released.
#[derive(Default)]
pub(crate) struct Deferred(Vec<Work>);

enum Work {
    Task(&'static str, When, Task),
    /// A removal, and its delay in milliseconds.
    Removal(Box<Removal>, u64),
    Flush(PendingFlush),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum When {
    /// After this many milliseconds.
    After(u64),
    /// At once, but the append that has caused the task should not wait for it.
    AfterAppend,
}

impl Deferred {
    pub(crate) fn push(&mut self, name: &'static str, delay_ms: u64, task: impl FnOnce() + Send + 'static) {
        self.0.push(Work::Task(name, When::After(delay_ms), Box::new(task)));
    }

    #[cold]
    pub(super) fn push_flush(&mut self, flush: PendingFlush) {
        self.0.push(Work::Flush(flush));
    }
}

impl Writer {
    /// Calls `step` of an append, which does not wait for the tasks that it defers.
    pub(crate) fn for_append<T>(&mut self, step: impl FnOnce(&mut Writer) -> T) -> T {
        let earlier = self.deferred.0.len();
        let result = step(self);

        for work in &mut self.deferred.0[earlier..] {
            if let Work::Task(_, when @ When::After(0), _) = work {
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
        let mut has_delayed_removal = false;
        for work in deferred.0 {
            match work {
                Work::Task(name, When::After(delay_ms), task) => {
                    self.scheduler.schedule(name, delay_ms, task)
                }
                Work::Task(name, When::AfterAppend, task) => self.schedule_after_append(name, task),
                Work::Flush(flush) => flush.schedule(),
                Work::Removal(removal, delay_ms) => {
                    self.removals.add(*removal, delay_ms);
                    has_delayed_removal |= delay_ms > 0;
                }
            }
        }

        if has_delayed_removal {
            self.removals.check_space(0);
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

    /// Renames the files of `segments` to `.deleted` now, and removes them after `file.delete.delay.ms` or when space is low.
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
            let is_listed = listed.contains(&segment);
            let (result, delay) = if may_copy && !is_listed {
                (segment.unlink(), delay)
            } else if may_copy && kept_open < group_size(usize::MAX) {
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
            let path = segment.path();
            self.defer_removal(deferred, "delete-file", delay, Some(Arc::clone(&segment)), move |log| {
                segment.remove_files(&path).map_err(|e| log.wrap(e))?;
                log.delayed_removals.fetch_sub(1, Ordering::Relaxed);
                Ok(())
            });
        }
        renamed
    }

    /// Removes the `.deleted` files of a log that is being closed. After a failure, the next open removes them.
    pub(super) fn remove_delayed(&self) {
        // A broker that stores the checkpoints itself gets Kafka's behaviour.
        let is_as_in_kafka = !self.recorder.has_state() && self.shared.is_none();
        if !is_as_in_kafka && self.delayed_removals.load(Ordering::Relaxed) > 0 {
            self.background_errors.note("delete-file", self.remove_with(Suffix::Deleted));
            self.note_dir_change();
        }
    }

    /// Renames the snapshots at `offsets` to `.deleted` now, and removes them after `file.delete.delay.ms`.
    pub(crate) fn delete_snapshots_later(
        self: &Arc<Self>,
        producers: &mut ProducerState,
        offsets: &[Offset],
        deferred: &mut Deferred,
    ) -> Result<()> {
        let delay = u64::try_from(self.config().file_delete_delay_ms).unwrap_or(0);
        for &offset in offsets {
            if !producers.mark_snapshot_deleted(&mut self.snapshots(), offset)? {
                continue;
            }
            let to = self.dir.join(file_name(offset, FileKind::Snapshot, Suffix::Deleted));
            self.defer_removal(deferred, "delete-producer-snapshot", delay, None, move |log| {
                Ok(log.backend.names().remove(&to).map(drop)?)
            });
        }
        Ok(())
    }

    /// Defers the removal of deleted files. It is skipped if the log is closed or dropped first.
    ///
    /// A write that holds `file_tasks` can run it, so it relies on the lease to stay out of the folder of a closed log.
    fn defer_removal(
        self: &Arc<Self>,
        deferred: &mut Deferred,
        name: &'static str,
        delay_ms: u64,
        segment: Option<Arc<Segment>>,
        remove: impl FnOnce(&Inner) -> Result<()> + Send + 'static,
    ) {
        let task = self.timed_task(move |log| {
            let removed = remove(log);
            let is_removed = removed.is_ok();
            if log.check_open().is_ok() {
                log.background_errors.note(name, removed);
            }
            is_removed
        });

        let removal = Removal::new(name, self.as_owner(), segment, move || task() == Some(true));
        deferred.0.push(Work::Removal(Box::new(removal), delay_ms));
    }

    pub(super) fn as_owner(&self) -> Owner {
        Owner::Log(std::ptr::from_ref(self).addr())
    }

    /// Returns a task that runs `work` unless the log is closed or dropped. Dropping the log waits for it.
    pub(super) fn timed_task<T, F: FnOnce(&Arc<Inner>) -> T + Send>(
        self: &Arc<Self>,
        work: F,
    ) -> impl FnOnce() -> Option<T> + Send + use<T, F> {
        let (tasks, log) = (Arc::clone(&self.timed_tasks), Arc::downgrade(self));
        move || {
            // The guard outlives the reference, which would keep the folder locked.
            let _running = tasks.enter()?;
            let log = log.upgrade()?;
            log.check_open().ok()?;
            Some(work(&log))
        }
    }

    /// Finishes or cancels the tasks of a log that is being dropped, so that none of them keeps or touches its folder.
    pub(super) fn end_background_work(&self) {
        // A forked child can drop a log that its parent has closed.
        if self.append_tasks.is_inherited() {
            return;
        }

        self.append_tasks.finish();
        self.timed_tasks.end();
        self.removals.discard(self.as_owner());
    }

    /// Defers a task that modifies files. It is skipped if the log is closed or dropped first, and the next
    /// open removes any leftovers.
    pub(crate) fn defer_file_task(
        self: &Arc<Self>,
        deferred: &mut Deferred,
        task: &'static str,
        work: impl FnOnce(&Inner) -> Result<()> + Send + 'static,
    ) {
        let log = Arc::downgrade(self);
        deferred.push(task, 0, move || {
            let Some(log) = log.upgrade() else { return };
            let _not_closed_meanwhile = log.file_tasks.read();
            if !log.closed.load(Ordering::Acquire) {
                log.background_errors.note(task, work(&log));
            }
        });
    }

    /// Waits for running file tasks, and discards the removals. The log must be closed, so that no new ones start.
    pub(super) fn wait_for_file_tasks(&self) {
        drop(self.file_tasks.write());
        self.removals.discard(self.as_owner());
    }

    /// Expires idle producers periodically, until the log is closed or dropped.
    pub(crate) fn expire_producers_every(self: &Arc<Self>, interval_ms: u64) {
        let task = self.timed_task(move |log| {
            log.expire_producers();
            log.expire_producers_every(interval_ms);
        });
        // `ManualScheduler` runs a task with no delay inline, which would recurse forever.
        self.scheduler.schedule("expire-producers", interval_ms.max(1), Box::new(move || _ = task()));
    }
}
