//! The individual steps of a cleaner thread, exposed for loom models.

use kseg_format::Offset;
use kseg_log::TopicPartition;

use super::Manager;
use super::threads::{CheckpointWrite, StopFlag};
use crate::error::Result;
use crate::states::Outcome;

/// The stop flag of one set of threads.
#[derive(Debug)]
pub struct ModelThreads(StopFlag);

impl ModelThreads {
    /// Creates an unset stop flag.
    #[allow(clippy::new_without_default, reason = "used only by loom models")]
    pub fn new() -> Self {
        ModelThreads(StopFlag::new())
    }
}

impl Manager {
    /// Marks a partition as in progress. Returns `false` if it is not idle.
    pub fn model_begin(&self, partition: &TopicPartition) -> bool {
        self.shared.lock().states.begin(partition)
    }

    /// Returns whether the round may continue.
    pub fn model_goes_on(&self, partition: &TopicPartition) -> bool {
        self.shared.lock().states.check(partition).is_ok()
    }

    /// Finishes the round. Returns `false` if it was aborted.
    ///
    /// # Errors
    /// Fails if no round is running or the checkpoint cannot be written.
    pub fn model_done(&self, partition: &TopicPartition, end: Option<Offset>) -> Result<bool> {
        Ok(self.done_cleaning(partition, end, CheckpointWrite::Now)? == Outcome::Completed)
    }

    /// Waits like an idle cleaner thread.
    pub fn model_back_off(&self, threads: &ModelThreads) {
        self.back_off(&threads.0);
    }

    /// Signals the threads to stop.
    pub fn model_stop(&self, threads: &ModelThreads) {
        self.request_stop(&threads.0);
    }
}
