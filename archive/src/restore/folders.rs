//! Completing the folders of the downloaded partitions.

use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{IoError, Op, OpenHow, write_all};
use kseg_log::internal::inspect::Offloaded;
use kseg_store::Backend;
use kseg_store::internal::{SideFiles, TopicEntry, write_side_files};

use super::plan::{Plan, empty_segment};
use super::until::Cut;
use crate::manifest::{Partition, Segment};
use crate::{Error, Result};

/// The folder of a partition that is being restored.
pub(super) struct Folder<'p> {
    pub(super) partition: TopicPartition,
    pub(super) path: PathBuf,
    pub(super) log: &'p Partition,
    topic: &'p TopicEntry,
    /// The segments that do not stay in the archive.
    local: &'p [Segment],
    cut: Option<&'p Cut>,
    is_of_broker: bool,
}

impl<'p> Folder<'p> {
    /// Returns the folders of `plan` in `staging`.
    pub(super) fn all(plan: &'p Plan, staging: &Path) -> Vec<Folder<'p>> {
        let mut folders = Vec::new();
        for (_, topic, index, log) in plan.manifest.partitions() {
            let partition = TopicPartition::new(&*topic.name, index);
            folders.push(Folder {
                path: staging.join(partition.to_string()),
                log,
                topic: &topic.entry,
                local: &log.segments[plan.offloaded.get(&partition).copied().unwrap_or(0)..],
                cut: plan.cuts.get(&partition),
                is_of_broker: plan.manifest.origin.broker,
                partition,
            });
        }
        folders
    }

    pub(super) fn end(&self) -> Offset {
        Offset::new(self.log.end_with_gaps())
    }

    /// Returns the offsets that do not stay in the archive.
    pub(super) fn local_offsets(&self) -> Range<Offset> {
        let start =
            self.local.first().map_or(self.end(), |first| Offset::new(first.base.max(self.log.start)));
        start..self.end()
    }

    /// Returns the log start offset, unless the name of the first segment implies it.
    pub(super) fn start_to_store(&self) -> Option<Offset> {
        self.local.first().filter(|first| first.base < self.log.start).map(|_| Offset::new(self.log.start))
    }

    pub(super) fn high_watermark(&self) -> Offset {
        let clamp = |offset| Offset::new(offset).clamp(Offset::new(self.log.start), self.end());
        self.log.high_watermark.map_or(self.end(), clamp)
    }

    /// Returns the offset for the cleaner's checkpoint, if the partition was compacted.
    pub(super) fn compacted(&self) -> Option<Offset> {
        (self.log.compacted > 0).then(|| Offset::new(self.log.compacted.min(self.log.end())))
    }

    /// Cuts the last segment, and writes the files that were not downloaded. The caller syncs them and the folder.
    pub(super) fn complete(&self, backend: &dyn Backend, archive_url: &str) -> Result<SideFiles> {
        let mut unsynced = Vec::new();
        let mut write = |name: &str, contents: &[u8]| {
            let path = self.path.join(name);
            backend.names().write(&path, contents, false).map_err(Error::local)?;
            unsynced.push(path);
            Ok::<_, Error>(())
        };
        backend.names().create_dir_all(&self.path).map_err(Error::local)?;

        let start = Offset::new(self.log.start);
        let offloaded = &self.log.segments[..self.log.segments.len() - self.local.len()];
        if let Some(newest_ms) = offloaded.iter().map(|segment| segment.time_ms).max() {
            let archive = archive_url.to_owned();
            write(Offloaded::FILE_NAME, &Offloaded { start, archive, newest_ms }.to_bytes())?;
        }
        if self.topic.id != Uuid::ZERO {
            write(PartitionMetadata::FILE_NAME, &PartitionMetadata::new(self.topic.id).to_bytes())?;
        }

        if let Some((cut, last)) = self.cut.zip(self.local.last()) {
            apply_cut(backend, &self.path.join(last.file_name()), cut).map_err(Error::local)?;
        }
        let mut bases = Vec::from_iter(self.local.iter().filter(|one| one.log.size > 0).map(|one| one.base));
        if let Some(name) = empty_segment(self.log, self.local) {
            write(&name, &[])?;
            bases.push(self.end().get());
            bases.dedup();
        }

        let mut files = SideFiles::default();
        if !self.is_of_broker && self.log.gaps.is_empty() {
            files = write_side_files(backend, &self.path, self.topic, &bases, self.local_offsets())?;
        }
        files.unsynced.extend(unsynced);
        Ok(files)
    }
}

fn apply_cut(backend: &dyn Backend, segment: &Path, cut: &Cut) -> Result<(), IoError> {
    let file = backend.open(segment, OpenHow::Write)?;
    file.submit(Op::SetLen { len: cut.position }).wait().result?;
    write_all(&*file, cut.position, cut.rest.clone().freeze().into())?;
    file.submit(Op::Flush { metadata: true }).wait().result.map(drop)
}
