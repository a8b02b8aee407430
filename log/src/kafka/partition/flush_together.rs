//! Flushing many logs with concurrent syncs, for a caller that waits for all of them.
//!
//! The active segments and the folders are synced first. The usual flush of each log then finds them durable, and does the rest.
//!
//! Its callers are a flush or a close of a store, recovery, a backup and the creation of partitions.

use std::mem;
use std::sync::Arc;

use kseg_io_backends::internal::group_size;
use kseg_io_backends::{Kind, Ticket, Verdict};
use kseg_segment::Segment;

use crate::embedded::hooks;
use crate::error::Result;
use crate::kafka::partition::Inner;
use crate::sync::{Mutex, Ordering, for_each};

/// The number of tails that are worth a thread. Writing one can open its segment and create the indexes.
const TAILS_PER_THREAD: usize = 16;

/// The logs whose files are synced together.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Include {
    /// Those with records that are not durable.
    Unflushed,
    /// Also those with a new, empty segment, which a shutdown syncs.
    NewSegments,
}

/// Makes the appended records of `logs` durable, and returns the result of [`Inner::ensure_durable`] for each.
pub(crate) fn flush_together(logs: &[&Arc<Inner>], include: Include) -> Vec<Result<()>> {
    match logs {
        [] => Vec::new(),
        [log] => {
            let flushed = log.ensure_durable();
            hooks::after_flushing_log(log);
            vec![flushed]
        }
        _ => logs.chunks(group_size(logs.len())).flat_map(|logs| flush_group(logs, include)).collect(),
    }
}

/// Makes the names in the folders of `logs` durable. Returns the first error.
pub(crate) fn sync_folders_together(logs: &[&Arc<Inner>]) -> Result<()> {
    if let [log] = logs {
        return log.track_health(log.sync_dir_changes());
    }

    for logs in logs.chunks(group_size(logs.len())) {
        let started: Vec<_> = logs.iter().filter_map(|log| Some((log, log.start_folder_sync()?))).collect();
        let finish =
            |(log, sync): (&&Arc<Inner>, _)| log.track_health(log.fence_on(log.finish_folder_sync(sync)));
        let results: Vec<_> = started.into_iter().map(finish).collect();
        results.into_iter().collect::<Result<()>>()?;
    }
    Ok(())
}

fn flush_group(logs: &[&Arc<Inner>], include: Include) -> Vec<Result<()>> {
    let written = write_tails(logs);
    let due: Vec<_> =
        logs.iter().enumerate().filter_map(|(index, log)| Some((index, log.due_segment(include)?))).collect();

    let folders: Vec<_> = due.iter().map(|&(index, _)| logs[index].start_folder_sync()).collect();
    let segments: Vec<_> = due.iter().map(|(_, segment)| &**segment).collect();
    let flushed = Segment::flush_batches(&segments);

    let mut synced: Vec<_> = logs.iter().map(|_| Ok(())).collect();
    for ((&(index, _), flushed), folder) in due.iter().zip(flushed).zip(folders) {
        let log = logs[index];
        let flushed = log.keep_device_error(flushed.map_err(|error| log.wrap(error)));
        let named = log.keep_device_error(folder.map_or(Ok(()), |sync| log.finish_folder_sync(sync)));
        synced[index] = flushed.and(named);
    }

    let complete = |((log, written), synced): ((&&Arc<Inner>, Result<()>), Result<()>)| {
        synced?;
        log.flush_for(log.log_end())?;
        written.or_else(|_| log.check_usable())
    };
    hooks::around_flushing_logs(logs[0], || logs.iter().zip(written).zip(synced).map(complete).collect())
}

/// Writes the tails to their segments, and returns the result for each log.
fn write_tails(logs: &[&Arc<Inner>]) -> Vec<Result<()>> {
    let tails = logs.iter().filter(|log| hooks::tail(log).size() > 0).count();
    let jobs: Vec<_> = logs.iter().map(|log| (log, Mutex::new(Ok(())))).collect();

    for_each(tails / TAILS_PER_THREAD, &jobs, |(log, result)| {
        let written = hooks::write_tail(log);
        *result.lock() = written;
    });

    jobs.iter().map(|(_, result)| mem::replace(&mut *result.lock(), Ok(()))).collect()
}

/// A running sync of a log's folder.
struct FolderSync {
    /// The number of changes that it covers.
    changes: u64,
    ticket: Ticket,
}

impl Inner {
    /// Makes all appended records durable. Unlike a flush, it succeeds if only the write of the tail fails.
    pub(crate) fn ensure_durable(self: &Arc<Self>) -> Result<()> {
        let written = hooks::write_tail(self);
        self.flush_for(self.log_end())?;
        written.or_else(|_| self.check_usable())
    }

    /// Returns the active segment if the log is usable and needs a sync.
    fn due_segment(&self, include: Include) -> Option<Arc<Segment>> {
        let marks = self.marks();
        let has_new_segment =
            include == Include::NewSegments && self.unsynced_dir_changes().is_some() && !self.is_unchanged();
        let is_due = marks.durable < marks.log_end.offset || has_new_segment;

        if is_due && self.check_usable().is_ok() { self.segments().active().cloned() } else { None }
    }

    fn start_folder_sync(&self) -> Option<FolderSync> {
        let changes = self.unsynced_dir_changes()?;
        Some(FolderSync { changes, ticket: self.backend.names().start_sync(&self.dir, Kind::Dir) })
    }

    fn finish_folder_sync(&self, FolderSync { changes, ticket }: FolderSync) -> Result<()> {
        ticket.wait().result?;
        self.sync_folder_name()?;
        // Concurrent syncs can finish out of order. Pairs with the load in `unsynced_dir_changes`.
        self.dir_changes_synced.fetch_max(changes, Ordering::Release);
        Ok(())
    }

    /// Fences the log after a failed sync, which a second call could hide. The usual flush meets any other error again.
    fn keep_device_error(&self, result: Result<()>) -> Result<()> {
        match &result {
            Err(error) if error.io().is_some_and(|io| io.verdict() == Verdict::Damaged) => {
                let result = self.track_health(self.fence_on(result));
                self.settle_durable();
                result
            }
            _ => Ok(()),
        }
    }
}
