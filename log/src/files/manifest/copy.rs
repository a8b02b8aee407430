//! The manifest of a backup, which is a closed store that no [`ManifestWriter`](super::ManifestWriter) has written.

use std::ops::Range;
use std::path::Path;

use kseg_format::metadata_files::CleanShutdown;
use kseg_format::{Offset, TopicPartition};

use super::{Change, Manifest, PartitionClaim, TopicClaim, codec};
use crate::error::Result;
use crate::files::config::hidden_encodings::marker_bytes;
use crate::files::config::topics_file::Topics;
use crate::kafka::config::LogConfig;
use crate::own_files::{MANIFEST, TOPICS};

/// A builder for the manifest of a copy of a store.
#[derive(Debug)]
pub struct CopyManifest(Manifest);

impl Default for CopyManifest {
    fn default() -> Self {
        CopyManifest::new(&Manifest::default())
    }
}

impl CopyManifest {
    /// The seal of a copy that has not been opened.
    pub(crate) const SEQUENCE: u64 = 1;

    /// Starts with the deletions that `source` has recorded.
    pub(crate) fn new(source: &Manifest) -> CopyManifest {
        let deleted = source.deleted.clone();
        CopyManifest(Manifest { is_store: true, deleted, deletions: source.deletions, ..Manifest::default() })
    }

    /// Adds a partition, with the base offset and the size of each segment in order.
    pub fn add(&mut self, partition: &TopicPartition, offsets: Range<Offset>, segments: &[(Offset, u64)]) {
        self.0.partitions.insert(partition.clone(), PartitionClaim::of_files(offsets, segments));
    }

    /// Records that the source has accepted the loss of `offsets`.
    pub fn add_loss(&mut self, partition: &TopicPartition, offsets: Range<Offset>) {
        self.0.apply(Change::Accept(partition.clone(), offsets));
    }

    /// Adds the topics in `topics_file`, and returns the names and contents of the manifest and the file with its seal.
    pub fn finish(mut self, topics_file: &[u8]) -> Result<[(&'static str, Vec<u8>); 2]> {
        for (name, topic) in Topics::parse(topics_file, Path::new(TOPICS), &LogConfig::default())?.0 {
            self.0.topics.insert(name, TopicClaim::Exact(topic));
        }
        let marker = marker_bytes(&CleanShutdown::parse(&[]), Some(Self::SEQUENCE));
        Ok([(MANIFEST, codec::encode(Self::SEQUENCE, &self.0)), (CleanShutdown::FILE_NAME, marker)])
    }
}
