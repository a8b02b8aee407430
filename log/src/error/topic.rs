//! Errors for topic names, partition directory names and topic operations.

use crate::error::debug_as_message;

/// The maximum topic name length in characters. Leaves room for the partition number in a directory name.
pub(crate) const TOPIC_LEN_MAX: usize = 249;

/// The name of the KRaft metadata topic. A data directory does not manage its log.
pub const CLUSTER_METADATA_TOPIC: &str = "__cluster_metadata";

/// An error for an invalid partition directory name.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} is not the name of a partition directory: {reason}")]
#[non_exhaustive]
pub struct DirNameError {
    /// The invalid name.
    pub name: String,
    /// The reason the name is invalid.
    pub reason: &'static str,
}

debug_as_message!(DirNameError);

impl DirNameError {
    /// Returns the name of the equivalent Kafka exception.
    pub fn kafka_name(&self) -> &'static str {
        "KafkaException"
    }
}

/// An error for an invalid topic name.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TopicNameError {
    /// The name is empty.
    #[error("a topic name must not be empty")]
    Empty,
    /// The name is `.` or `..`.
    #[error("a topic name must not be {name:?}")]
    Dots {
        /// The name.
        name: String,
    },
    /// The name is [`CLUSTER_METADATA_TOPIC`], which is reserved.
    #[error("{CLUSTER_METADATA_TOPIC} is reserved for the KRaft metadata log")]
    ClusterMetadata,
    /// The name is longer than 249 characters.
    #[error("topic name is too long: {len} characters, the limit is {TOPIC_LEN_MAX}")]
    TooLong {
        /// The length of the name in characters.
        len: usize,
    },
    /// The name contains a character other than `a-z A-Z 0-9 . _ -`.
    #[error(
        "a topic name may only contain a-z, A-Z, 0-9, '.', '_' and '-': {name:?} has {found:?} at byte {at}"
    )]
    Character {
        /// The name.
        name: String,
        /// The byte position of the invalid character.
        at: usize,
        /// The invalid character.
        found: char,
    },
}

debug_as_message!(TopicNameError);

impl TopicNameError {
    /// Returns the name of the equivalent Kafka exception.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            TopicNameError::ClusterMetadata => "InvalidRequestException",
            _ => "InvalidTopicException",
        }
    }
}

/// The reason a request to create, alter or delete a topic was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TopicProblem {
    /// The topic already exists.
    #[error("already exists")]
    Exists,
    /// The topic does not exist.
    #[error("there is no such topic")]
    Unknown,
    /// The name equals that of an existing topic when `.` and `_` are treated as the same character.
    #[error("the name collides with topic {with} ('.' and '_' are equivalent)")]
    Collides {
        /// The other topic.
        with: String,
    },
    /// The partition count is below 1, or is not an increase for an existing topic.
    #[error("{asked} partitions: expected at least {at_least}")]
    Partitions {
        /// The requested partition count.
        asked: i32,
        /// The minimum valid partition count.
        at_least: i32,
    },
    /// The configuration key to remove is not set on the topic.
    #[error("cannot remove {key} because it is not set")]
    NoSuchKey {
        /// The key.
        key: String,
    },
    /// An error has interrupted the deletion of a topic with this name.
    #[error("its deletion is unfinished; delete the topic again")]
    Deleting,
}

impl TopicProblem {
    pub(crate) fn kafka_name(&self) -> &'static str {
        match self {
            TopicProblem::Exists | TopicProblem::Deleting => "TopicExistsException",
            TopicProblem::Unknown => "UnknownTopicOrPartitionException",
            TopicProblem::Collides { .. } => "InvalidTopicException",
            TopicProblem::Partitions { .. } => "InvalidPartitionsException",
            TopicProblem::NoSuchKey { .. } => "InvalidConfigurationException",
        }
    }
}
