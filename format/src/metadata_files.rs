//! The metadata files `partition.metadata`, `.kafka_cleanshutdown` and `meta.properties`.
//!
//! Each type parses and encodes the contents of one file. The caller is responsible for I/O and durability.
//!
//! Source: Kafka `PartitionMetadataFile`, `CleanShutdownFileHandler`, `MetaProperties`.

mod clean_shutdown;
mod meta_properties;
mod partition_metadata;

use std::fmt;

use crate::error::debug_as_message;

pub use clean_shutdown::CleanShutdown;
pub use meta_properties::{MetaProperties, Property, parse_properties, parse_property_text};
pub use partition_metadata::PartitionMetadata;

pub use crate::uuid::UuidError;

/// An error from parsing `partition.metadata` or `meta.properties`.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SmallFileError {
    /// The file's name.
    pub file: &'static str,
    /// The one-based line number.
    pub line: usize,
    /// A description of the expected content.
    pub expected: &'static str,
    /// A description or excerpt of the actual content.
    pub found: String,
}

debug_as_message!(SmallFileError);

impl SmallFileError {
    /// Returns the class name of the exception that Kafka throws for this error. Kafka takes the directory
    /// offline.
    pub fn kafka_name(&self) -> &'static str {
        "KafkaStorageException"
    }
}

impl fmt::Display for SmallFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SmallFileError { file, line, expected, found } = self;
        write!(f, "{file}, line {line}: expected {expected}, found {found}")
    }
}

impl std::error::Error for SmallFileError {}
