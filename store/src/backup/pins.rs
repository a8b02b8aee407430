//! Segments that a scan keeps open, because a busy queue can delete them in the time it takes to read the journal.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::{OpenHow, RawFile};
use kseg_log::file_scan::SegmentFile;

use super::open_files_max;
use crate::Backend;

#[derive(Default)]
pub(super) struct Pins {
    /// Consecutive segments of each partition, up to the one that was active.
    segments: BTreeMap<TopicPartition, Vec<(Offset, PathBuf)>>,
    files: BTreeMap<PathBuf, Arc<dyn RawFile>>,
}

impl Pins {
    /// Opens the listed segments of a partition, and keeps the earlier ones that they continue. Pins all or none.
    ///
    /// Pins take at most a quarter of the descriptor limit.
    pub(super) fn add(&mut self, backend: &dyn Backend, partition: &TopicPartition, listed: &[SegmentFile]) {
        let mut segments = self.segments.remove(partition).unwrap_or_default();
        let continued =
            segments.iter().position(|(base, _)| listed.first().is_some_and(|first| first.base == *base));
        for (_, path) in segments.drain(continued.unwrap_or(0)..) {
            self.files.remove(&path);
        }
        let open =
            |file: &SegmentFile| Some((file.path.clone(), backend.open(&file.path, OpenHow::Read).ok()?));
        let fits = self.files.len() + listed.len() <= 4 * open_files_max();
        match fits.then(|| listed.iter().map(open).collect::<Option<Vec<_>>>()).flatten() {
            Some(files) => {
                self.files.extend(files);
                segments.extend(listed.iter().map(|file| (file.base, file.path.clone())));
                self.segments.insert(partition.clone(), segments);
            }
            None => segments.iter().for_each(|(_, path)| drop(self.files.remove(path))),
        }
    }

    pub(super) fn has(&self, partition: &TopicPartition) -> bool {
        self.segments.contains_key(partition)
    }

    /// Returns the pinned segments of a partition in order.
    pub(super) fn segments(&self, partition: &TopicPartition) -> Vec<(Offset, PathBuf)> {
        self.segments.get(partition).cloned().unwrap_or_default()
    }

    pub(super) fn file(&self, path: &Path) -> Option<Arc<dyn RawFile>> {
        self.files.get(path).cloned()
    }
}
