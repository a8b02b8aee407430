//! The calls that a store's recovery makes to `kseg-repair`, and that crate's access to a directory.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::Backend;

use crate::error::Result;
use crate::files::manifest::{ManifestWriter, SegmentClaim};
use crate::kafka::config::ConfigResolver;
use crate::kafka::dir::{DirInner, LogDir};

/// Invalid bytes in a segment, and the offsets that they had.
#[derive(Clone, Debug)]
pub struct DamagedRange {
    /// The positions in the file.
    pub bytes: Range<u64>,
    /// The offsets that cannot be read.
    pub offsets: Range<Offset>,
}

/// The offset at which a segment should end.
#[derive(Clone, Copy, Debug)]
pub enum SegmentEnd {
    /// The base offset of the next segment.
    NextBase(Offset),
    /// The segment is the last one, and its log has reached this offset.
    AtLeast(Offset),
}

/// The analyses that recovery shares with repair. `kseg-repair` implements them.
pub trait Repairer: std::fmt::Debug + Sync + std::panic::RefUnwindSafe {
    /// Returns the damage in the segment at `base`, or nothing if only `kseg repair` may decide about it.
    fn locate(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        base: Offset,
        end: SegmentEnd,
        is_compacted: bool,
    ) -> Result<Vec<DamagedRange>>;

    /// Returns those of the `segments` in `folder` that an earlier one has replaced. Each is a base offset and a size.
    fn superseded(
        &self,
        backend: &dyn Backend,
        folder: &Path,
        segments: &[(Offset, u64)],
        claims: &[SegmentClaim],
        is_compacted: bool,
    ) -> Result<Vec<Offset>>;

    /// Repairs the files of `partition`, whose latest records are still in the journal. `buffered` uses buffered I/O.
    fn before_replay(
        &self,
        dir: RepairDir<'_>,
        buffered: Arc<dyn Backend>,
        partition: &TopicPartition,
    ) -> Result<()>;
}

/// A data directory, for the repair of partitions that are not open.
#[derive(Clone, Copy)]
pub struct RepairDir<'a> {
    inner: &'a DirInner,
    /// The directory's path.
    pub path: &'a Path,
    /// The writer of the manifest.
    pub manifest: &'a ManifestWriter,
    /// Whether the previous shutdown was clean.
    pub was_clean: bool,
}

impl<'a> RepairDir<'a> {
    pub(crate) fn new(inner: &'a DirInner) -> Self {
        RepairDir { inner, path: &inner.path, manifest: &inner.shared.store.manifest, was_clean: inner.clean }
    }

    /// Returns the view of `dir`. Fails if it is offline.
    pub fn of(dir: &'a LogDir) -> Result<Self> {
        dir.inner.shared.health.check()?;
        Ok(RepairDir::new(&dir.inner))
    }

    /// Ties `backend` to the directory that was locked.
    pub fn anchored(self, backend: Arc<dyn Backend>) -> Arc<dyn Backend> {
        self.inner.shared.anchor.wrap_relieved(backend)
    }

    /// Returns a copy of the topics' settings.
    pub fn config(self) -> ConfigResolver {
        self.inner.config.lock().clone()
    }

    /// Makes all later recoveries fill a gap before journalled records.
    pub fn accept_gaps(self) {
        self.inner.shared.settings.accept_gaps();
    }
}

impl std::fmt::Debug for RepairDir<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RepairDir").field(&self.path).finish()
    }
}
