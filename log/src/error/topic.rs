//! Errors for topic names, partition directory names and topic operations.

use std::fmt;

/// Longest name of a topic, in characters; leaves room in a directory's name for what is appended to it.
pub(crate) const TOPIC_LEN_MAX: usize = 249;

/// The topic of the metadata quorum; its log is not a data directory's to manage.
pub const CLUSTER_METADATA_TOPIC: &str = "__cluster_metadata";

/// A directory's name that names no partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirNameError {
    /// The name.
    pub name: String,
    /// What is wrong with it.
    pub reason: &'static str,
}

impl DirNameError {
    /// Kafka's name for this error.
    pub fn kafka_name(&self) -> &'static str {
        "KafkaException"
    }
}

impl fmt::Display for DirNameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is not the name of a partition directory: {}", self.name, self.reason)
    }
}

impl std::error::Error for DirNameError {}

/// Why a name may not be a topic's.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TopicNameError {
    /// It is empty.
    Empty,
    /// It is `.` or `..`.
    Dots {
        /// The name.
        name: String,
    },
    /// It is [`CLUSTER_METADATA_TOPIC`].
    ClusterMetadata,
    /// It has more than 249 characters.
    TooLong {
        /// How many it has.
        len: usize,
    },
    /// It has a character other than `a-z A-Z 0-9 . _ -`.
    Character {
        /// The name.
        name: String,
        /// Where the character begins, in bytes.
        at: usize,
        /// The character.
        found: char,
    },
}

impl TopicNameError {
    /// Kafka's name for this error.
    pub fn kafka_name(&self) -> &'static str {
        match self {
            TopicNameError::ClusterMetadata => "InvalidRequestException",
            _ => "InvalidTopicException",
        }
    }
}

impl fmt::Display for TopicNameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TopicNameError::Empty => f.write_str("a topic's name must not be empty"),
            TopicNameError::Dots { name } => write!(f, "a topic's name must not be {name:?}"),
            TopicNameError::ClusterMetadata => {
                write!(
                    f,
                    "{CLUSTER_METADATA_TOPIC} is the metadata quorum's, and no topic of a data directory"
                )
            }
            TopicNameError::TooLong { len } => {
                write!(f, "a topic's name has at most {TOPIC_LEN_MAX} characters, this one has {len}")
            }
            TopicNameError::Character { name, at, found } => write!(
                f,
                "a topic's name consists of a-z, A-Z, 0-9, '.', '_' and '-': {name:?} has {found:?} at {at}"
            ),
        }
    }
}

impl std::error::Error for TopicNameError {}

/// A topic that cannot be made, found or changed as asked. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TopicProblem {
    /// There is one of this name.
    Exists,
    /// There is none of this name.
    Unknown,
    /// Its name differs from that of another topic in `.` against `_` alone.
    Collides {
        /// The other topic.
        with: String,
    },
    /// The number of partitions is below 1, or not above what there is.
    Partitions {
        /// How many were asked for.
        asked: i32,
        /// The fewest allowed.
        at_least: i32,
    },
    /// A configuration key that is to be taken away has no value.
    NoSuchKey {
        /// The key.
        key: String,
    },
}

impl TopicProblem {
    pub(crate) fn kafka_name(&self) -> &'static str {
        match self {
            TopicProblem::Exists => "TopicExistsException",
            TopicProblem::Unknown => "UnknownTopicOrPartitionException",
            TopicProblem::Collides { .. } => "InvalidTopicException",
            TopicProblem::Partitions { .. } => "InvalidPartitionsException",
            TopicProblem::NoSuchKey { .. } => "InvalidConfigurationException",
        }
    }
}

impl fmt::Display for TopicProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TopicProblem::Exists => f.write_str("there is one already"),
            TopicProblem::Unknown => f.write_str("there is no such topic"),
            TopicProblem::Collides { with } => write!(f, "its name collides with that of {with}"),
            TopicProblem::Partitions { asked, at_least } => {
                write!(f, "{asked} partitions: expected at least {at_least}")
            }
            TopicProblem::NoSuchKey { key } => write!(f, "it has no value for {key}"),
        }
    }
}
