//! The name of a partition.

use std::fmt;

/// A topic name and partition number, displayed as `topic-partition`.
#[allow(clippy::exhaustive_structs, reason = "a topic and a number identify a partition")]
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicPartition {
    /// The topic name. It is not validated.
    pub topic: String,
    /// The zero-based partition number.
    pub partition: i32,
}

impl TopicPartition {
    /// Creates a `TopicPartition` from a topic name and partition number.
    pub fn new(topic: impl Into<String>, partition: i32) -> TopicPartition {
        TopicPartition { topic: topic.into(), partition }
    }

    /// Returns `true` for Kafka's internal topics, such as `__consumer_offsets`.
    pub fn is_internal(&self) -> bool {
        matches!(self.topic.as_str(), "__consumer_offsets" | "__transaction_state" | "__share_group_state")
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.partition)
    }
}
