//! The cleaning state of each partition: idle, in progress, aborted or paused.
//!
//! Source: Kafka `LogCleanerManager`, `LogCleaningState`. Unlike in Kafka, a second pause during an abort
//! waits instead of failing.

use std::collections::BTreeMap;
use std::fmt;

use kseg_log::TopicPartition;

use crate::error::{Error, Result};

/// The cleaning state of a partition that is not idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "Kafka's three states")]
pub enum PartitionState {
    /// Compaction or retention is running.
    InProgress,
    /// The running work has been asked to stop. Holds the number of callers waiting to pause the partition.
    Aborted(u32),
    /// Cleaning is paused. Holds the number of `resume` calls needed before it can continue.
    Paused(u32),
}

impl fmt::Display for PartitionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PartitionState::InProgress => f.write_str("in progress"),
            PartitionState::Aborted(_) => f.write_str("being stopped"),
            PartitionState::Paused(by) => write!(f, "paused {by} times"),
        }
    }
}

/// How work on a partition ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The work was not aborted.
    Completed,
    /// The work was aborted, and the partition is now paused.
    Aborted,
}

/// The states of all partitions. Idle partitions have no entry.
#[derive(Debug, Default)]
pub(crate) struct States(BTreeMap<TopicPartition, PartitionState>);

impl States {
    pub(crate) fn get(&self, partition: &TopicPartition) -> Option<PartitionState> {
        self.0.get(partition).copied()
    }

    /// Marks a partition as in progress. Returns `false` if it is not idle.
    pub(crate) fn begin(&mut self, partition: &TopicPartition) -> bool {
        if self.0.contains_key(partition) {
            return false;
        }
        self.0.insert(partition.clone(), PartitionState::InProgress);
        true
    }

    /// Requests a pause. Returns `false` if it takes effect only when the running work ends.
    pub(crate) fn pause(&mut self, partition: &TopicPartition) -> bool {
        let (state, holds) = match self.get(partition) {
            None => (PartitionState::Paused(1), true),
            Some(PartitionState::Paused(by)) => (PartitionState::Paused(by + 1), true),
            Some(PartitionState::InProgress) => (PartitionState::Aborted(1), false),
            Some(PartitionState::Aborted(by)) => (PartitionState::Aborted(by + 1), false),
        };
        self.0.insert(partition.clone(), state);
        holds
    }

    /// Fails with [`Error::Aborted`] if the work must stop.
    pub(crate) fn check(&self, partition: &TopicPartition) -> Result<()> {
        match self.get(partition) {
            Some(PartitionState::Aborted(_)) => Err(Error::Aborted { partition: partition.clone() }),
            _ => Ok(()),
        }
    }

    /// Ends the running work. Fails with [`Error::State`] if there is none.
    pub(crate) fn done(&mut self, partition: &TopicPartition) -> Result<Outcome> {
        match self.get(partition) {
            Some(PartitionState::InProgress) => {
                self.0.remove(partition);
                Ok(Outcome::Completed)
            }
            Some(PartitionState::Aborted(by)) => {
                self.0.insert(partition.clone(), PartitionState::Paused(by));
                Ok(Outcome::Aborted)
            }
            other => Err(wrong(partition, "in progress or being stopped", other)),
        }
    }

    /// Releases one pause. Fails with [`Error::State`] if the partition is not paused.
    pub(crate) fn resume(&mut self, partition: &TopicPartition) -> Result<()> {
        match self.get(partition) {
            Some(PartitionState::Paused(1)) => {
                self.0.remove(partition);
            }
            Some(PartitionState::Paused(by)) => {
                self.0.insert(partition.clone(), PartitionState::Paused(by - 1));
            }
            other => return Err(wrong(partition, "paused", other)),
        }
        Ok(())
    }
}

fn wrong(partition: &TopicPartition, expected: &'static str, state: Option<PartitionState>) -> Error {
    let found = state.map_or_else(|| "idle".to_owned(), |s| s.to_string());
    Error::State { partition: partition.clone(), expected, found }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn p() -> TopicPartition {
        TopicPartition::new("t", 0)
    }

    #[test]
    fn done_requires_begin_and_reports_an_abort() {
        let mut states = States::default();
        assert_eq!(states.done(&p()).unwrap_err().kafka_name(), "IllegalStateException");
        assert!(states.pause(&p()));
        assert!(states.done(&p()).is_err());
        states.resume(&p()).unwrap();
        assert!(states.begin(&p()) && !states.begin(&p()));
        assert_eq!(states.done(&p()).unwrap(), Outcome::Completed);
        assert_eq!(states.get(&p()), None);
        assert!(states.begin(&p()));
        states.check(&p()).unwrap();
        assert!(!states.pause(&p()));
        assert_eq!(states.check(&p()).unwrap_err().kafka_name(), "LogCleaningAbortedException");
        assert_eq!(states.done(&p()).unwrap(), Outcome::Aborted);
        assert_eq!(states.get(&p()), Some(PartitionState::Paused(1)));
        states.check(&p()).unwrap();
    }

    #[test]
    fn nested_pauses_are_counted() {
        let mut states = States::default();
        assert!(states.pause(&p()) && states.pause(&p()));
        assert_eq!(states.get(&p()), Some(PartitionState::Paused(2)));
        assert!(!states.begin(&p()));
        states.resume(&p()).unwrap();
        states.resume(&p()).unwrap();
        assert_eq!(states.get(&p()), None);
    }

    #[test]
    fn resume_fails_until_a_pause_has_taken_effect() {
        let mut states = States::default();
        assert!(states.resume(&p()).is_err());
        assert!(states.begin(&p()));
        assert!(states.resume(&p()).is_err());
        assert!(!states.pause(&p()) && !states.pause(&p()));
        assert!(states.resume(&p()).is_err());
        states.done(&p()).unwrap();
        assert_eq!(states.get(&p()), Some(PartitionState::Paused(2)));
    }
}
