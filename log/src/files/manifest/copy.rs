//! The manifest of a backup, which is a closed store that no [`ManifestWriter`](super::ManifestWriter) has written.

use std::ops::Range;
use std::path::Path;

use kseg_format::{Offset, TopicPartition};

use super::{Change, Close, Manifest, PartitionClaim, TopicClaim, codec};
use crate::error::Result;
use crate::files::config::topics_file::Topics;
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
    const SEQUENCE: u64 = 1;

    /// Starts with the deletions that `source` has recorded.
    pub(crate) fn new(source: &Manifest) -> CopyManifest {
        let deleted = source.deleted.clone();
        CopyManifest(Manifest { is_store: true, deleted, deletions: source.deletions, ..Manifest::default() })
    }

    /// Adds a partition, with the base offset and the size of each segment in order, and the `losses` that the source has accepted.
    pub fn add(
        &mut self,
        partition: &TopicPartition,
        offsets: Range<Offset>,
        segments: &[(Offset, u64)],
        losses: &[Range<Offset>],
    ) {
        self.0.partitions.insert(partition.clone(), PartitionClaim::of_files(offsets, segments));
        for lost in losses {
            self.0.apply(Change::Accept(partition.clone(), lost.clone()));
        }
    }

    /// Adds the `topics`, and returns the names and contents of the journal, the manifest and the list of topics, in that order.
    ///
    /// The journal is empty. It replaces any other one if the copy is restored over its store.
    pub fn finish(mut self, topics: Topics) -> Result<[(&'static str, Vec<u8>); 4]> {
        let topics_file = topics.to_bytes(Path::new(""), Some(Self::SEQUENCE))?;

        self.0.topics.extend(topics.0.into_iter().map(|(name, topic)| (name, TopicClaim::Exact(topic))));
        self.0.close = Some(Close::default());
        let frames = [codec::encode(Self::SEQUENCE, &self.0), codec::progress_frame(Self::SEQUENCE, &self.0)];

        let [first, second] = kseg_journal::internal::empty_files();
        Ok([first, second, (MANIFEST, frames.concat()), (TOPICS, topics_file)])
    }
}
