//! Flushing all partitions of a store.

use std::sync::Arc;

use crate::topics::catalog::Catalog;
use crate::write::queue::{Goal, Queue};
use crate::{Ack, Error, Result, Store};

impl Store {
    /// Blocks until all records appended so far, to any partition, are durable and visible.
    ///
    /// Small appends to durable topics share one sync. Other partitions are synced concurrently, and one whose records are
    /// durable already takes no sync. A partition that has not been written since an earlier flush is not visited.
    ///
    /// # Errors
    /// Those of [`Partition::flush`](crate::Partition::flush), as [`Error::Multiple`] if several partitions fail. The other
    /// partitions are still flushed.
    pub fn flush(&self) -> Result<()> {
        flush(&self.shared.catalog, Goal::Durable)
    }

    /// Flushes like [`flush`](Self::flush), without blocking the executor.
    ///
    /// # Errors
    /// The same as [`flush`](Self::flush).
    pub async fn flush_async(&self) -> Result<()> {
        let catalog = &self.shared.catalog;
        let flushes = begin(catalog, Goal::Durable);

        let unshared = unshared(&flushes);
        if !unshared.is_empty() {
            let lead = move || {
                Queue::lead_together(&unshared);
                false
            };
            catalog.dir.anchor().on_own_disk(|| kseg_io_backends::spawn_blocking(lead));
        }

        let mut results = Vec::new();
        for (queue, ack) in flushes {
            results.push((queue, ack.await));
        }
        end(catalog, results)
    }

    /// Flushes like [`flush`](Self::flush), and also moves all records from the journal to their segment files.
    ///
    /// Call it before you copy those files or read them with Kafka's tools. It takes a sync for each written partition. To
    /// copy a store that is still being written, use [`backup`](Self::backup).
    ///
    /// # Errors
    /// The same as [`flush`](Self::flush). It also fails if a segment cannot be written. The records stay durable then.
    pub fn flush_to_segments(&self) -> Result<()> {
        let catalog = &self.shared.catalog;
        let flushed = flush(catalog, Goal::InSegment);
        let moved = catalog.dir.checkpoint_journal().map_err(Error::from);

        for queue in catalog.queues() {
            queue.log().write_indexes();
        }
        flushed.and(moved)
    }
}

fn flush(catalog: &Catalog, goal: Goal) -> Result<()> {
    let flushes = begin(catalog, goal);
    Queue::lead_together(&unshared(&flushes));

    let results = flushes.into_iter().map(|(queue, ack)| (queue, ack.wait())).collect();
    end(catalog, results)
}

/// Starts a flush of each partition that may need one. One that is closed belongs to a deleted topic or to a closed store.
fn begin(catalog: &Catalog, goal: Goal) -> Vec<(Arc<Queue>, Ack)> {
    let queues = match &catalog.committer {
        // In a store that is offline, every partition has an error to report.
        Some(committer) if goal == Goal::Durable && catalog.dir.offline().is_none() => {
            committer.unflushed.due()
        }
        _ => catalog.queues(),
    };

    let begin = |queue: Arc<Queue>| queue.begin_flush(goal).ok().map(|ack| (queue, ack));
    queues.into_iter().filter_map(begin).collect()
}

/// Returns the queues whose flushes do not share the journal's sync.
fn unshared(flushes: &[(Arc<Queue>, Ack)]) -> Vec<Arc<Queue>> {
    flushes.iter().map(|(queue, _)| queue).filter(|queue| queue.has_unshared_commit()).cloned().collect()
}

/// Reports the errors of all partitions. A future that is dropped earlier leaves them to the next flush.
fn end(catalog: &Catalog, results: Vec<(Arc<Queue>, Result<u64>)>) -> Result<()> {
    // A concurrent `close` may not have made the records of a skipped partition durable yet.
    if catalog.topics.lock().is_closed {
        return Err(catalog.closed_error());
    }

    let errors = results.into_iter().filter_map(|(queue, result)| queue.end_flush(result).err());
    Error::combine(errors.collect())
}
