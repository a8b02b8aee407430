//! Handles data directory events: truncations, deletions, moves and configuration changes.

use std::path::Path;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::internal::DirAnchor;
use kseg_log::cleanup::Compaction;
use kseg_log::{Log, TopicPartition};

use super::Manager;
use crate::error::{Error, Result};

/// Lets a data directory notify the manager of changes to its logs. See
/// [`LogDir::set_compaction`](kseg_log::LogDir::set_compaction).
impl Compaction for Manager {
    fn anchored(&self, dir: &Path, anchor: &DirAnchor) {
        self.shared.lock().checkpoints.anchor(dir, Some(anchor));
    }

    fn attached(&self, dir: &Path, partitions: &[TopicPartition]) {
        // A write of the checkpoint file drops the entries of other unregistered partitions that have no folder.
        let mut added = partitions.iter().cloned().collect();
        self.shared.lock().absent.entry(dir.to_path_buf()).or_default().append(&mut added);
    }

    fn opened(&self, dir: &Path, log: &Arc<Log>) -> kseg_log::Result<()> {
        let mut shared = self.shared.lock();
        if shared.logs.get(log.partition()).is_some_and(|managed| Arc::ptr_eq(&managed.log, log)) {
            return Ok(());
        }
        to_log_result(shared.add(dir, log.clone()))?;
        shared.attached.insert(log.partition().clone());
        Ok(())
    }

    fn detached(&self, dir: &Path) {
        let partitions: Vec<_> = {
            let shared = self.shared.lock();
            let in_dir = |partition: &&TopicPartition| {
                shared.logs.get(partition).is_some_and(|managed| managed.dir == dir)
            };
            shared.attached.iter().filter(in_dir).cloned().collect()
        };
        for partition in partitions {
            let released = self.while_paused(&partition, || {
                let mut shared = self.shared.lock();
                shared.attached.remove(&partition);
                shared.absent.entry(dir.to_path_buf()).or_default().insert(partition.clone());
                Ok(shared.logs.remove(&partition))
            });
            if let Err(error) = released {
                self.mark(&mut self.shared.lock(), &partition, &error);
            }
        }

        // A running pass must not write to the directory later.
        self.write_raised(&mut self.shared.lock());
    }

    fn serves(&self, partition: &TopicPartition) -> bool {
        let shared = self.shared.lock();
        (shared.running_threads > 0 || shared.driven_by_caller) && shared.logs.contains_key(partition)
    }

    fn pause(&self, partition: &TopicPartition) {
        self.abort_and_pause(partition);
    }

    fn resume(&self, partition: &TopicPartition) -> kseg_log::Result<()> {
        to_log_result(Manager::resume(self, partition))
    }

    fn cut(&self, partition: &TopicPartition, active: Offset) -> kseg_log::Result<()> {
        to_log_result(self.lower_checkpoint(partition, active))
    }

    fn configured(&self, partition: &TopicPartition, ended: bool) -> kseg_log::Result<()> {
        // The pause aborts a running round.
        if ended { to_log_result(self.while_paused(partition, || Ok(()))) } else { Ok(()) }
    }

    fn leaves(&self, partition: &TopicPartition, dir: &Path) -> kseg_log::Result<()> {
        to_log_result(self.leave(partition, dir))
    }

    fn moved(&self, partition: &TopicPartition, dir: &Path, log: &Arc<Log>) -> kseg_log::Result<()> {
        // An unregistered log stays unregistered after a move.
        if self.log(partition).is_none() {
            return Ok(());
        }
        to_log_result(Manager::moved(self, partition, dir, log.clone()))
    }
}

/// Converts the error to the log crate's error type.
fn to_log_result<T>(result: Result<T>) -> kseg_log::Result<T> {
    result.map_err(|error| match error {
        Error::Log(error) => error,
        Error::Io(error) => kseg_log::Error::Io(error),
        other => kseg_log::Error::InvalidArgument { what: other.to_string() },
    })
}
