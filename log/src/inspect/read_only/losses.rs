//! Compares the files of a store with the claims of its [manifest](crate::files::manifest), without changing any file.
//!
//! Opening, readers, the verifier, repair, backups and uploads all find losses here.

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::checkpoint::checkpoint_files::{CLEANER_OFFSETS, LEADER_EPOCHS};
use kseg_format::checkpoint::parse_epochs;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::{Backend, Entry};
use kseg_segment::{FileKind, Suffix, file_name};

use super::file::BufferedFile;
use super::hints::end_before;
use super::image::{end_after_damage, find_batch};
use super::journal::{PendingFile, locate};
use super::layout::{Layout, Listing, SegmentFile};
use super::left_over::take_left_over;
use super::offloaded::deleted_before;
use super::snapshot::{DirSnapshot, LOADS, Stamp};
use crate::error::{Error, Result};
use crate::file_limits;
use crate::files::config::topics_file::Topics;
use crate::files::dir_lock;
use crate::files::manifest::{Manifest, PartitionClaim, SegmentClaim, TopicClaim};
use crate::files::offset_checkpoint::OffsetCheckpoint;
use crate::files::parked;
use crate::files::partition_metadata::read_topic_id;
use crate::files::segment_names::list_folder;
use crate::own_files::{MANIFEST, TOPICS};

/// The advice after every loss.
pub(crate) const REMEDY: &str = "put the file back, or accept the loss with `kseg repair`";

/// Data that a store must have and lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// The file or folder.
    pub path: PathBuf,
    /// The missing offsets. The range is empty unless the loss is that of one partition.
    pub offsets: Range<Offset>,
    pub kind: LossKind,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossKind {
    #[error("the folder is missing")]
    Folder,
    #[error("the segment is missing")]
    Segment,
    #[error("the segment ends before its durable records")]
    SegmentEnd,
    #[error("the journal is missing, damaged or an older copy, so acknowledged records may be lost")]
    Journal,
    /// The manifest of a store that was not closed and has no journal. Only it could show that no journal is missing.
    #[error(
        "the manifest of a crashed store is missing, damaged or an older copy, and there is no journal, so \
         acknowledged records may be lost"
    )]
    Manifest,
    /// The folder has this id in place of its topic's, so the journal seems to have no records for it.
    #[error("the id {0} is not that of the topic")]
    TopicId(Uuid),
    /// The folder is back, and its pending file is still in the data directory.
    #[error("journalled records wait in this file until the store is opened")]
    Pending,
    /// The entry of the named topic.
    #[error("the entry of topic {0} is missing, or was not written by the store")]
    Topic(String),
}

impl Loss {
    /// Returns whether any of `offsets` is among the missing ones.
    pub fn overlaps(&self, offsets: &Range<Offset>) -> bool {
        self.offsets.start.max(offsets.start) < self.offsets.end.min(offsets.end)
    }

    /// Describes the loss without its path and offsets.
    pub fn cause(&self) -> String {
        self.kind.to_string()
    }
}

impl From<Loss> for Error {
    fn from(loss: Loss) -> Error {
        let Range { start, end } = loss.offsets;
        let cause = match &loss.kind {
            LossKind::Topic(_) => format!("{}; `kseg repair` restores it", loss.cause()),
            LossKind::Pending => loss.cause(),
            _ if start >= end => format!("{}; {REMEDY}", loss.cause()),
            _ => format!("{}, so offsets {start} to {} are lost; {REMEDY}", loss.cause(), end.get() - 1),
        };
        Error::Lost { path: loss.path, cause }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Error::from(self.clone()).fmt(f)
    }
}

/// Returns the loss of the journal in `root`, if there is one.
pub(crate) fn of_journal(backend: &dyn Backend, root: &Path, manifest: &Manifest) -> Result<Option<Loss>> {
    let Some(mark) = manifest.journal else { return Ok(None) };
    let lost = mark.find_lost_file(backend, root)?;
    Ok(lost.map(|name| Loss { path: root.join(name), offsets: Range::default(), kind: LossKind::Journal }))
}

/// Returns the possible loss of the journal of a store that was not closed and has lost its manifest.
pub(crate) fn of_unclaimed_journal(backend: &dyn Backend, root: &Path) -> Result<Option<Loss>> {
    if kseg_journal::exists(backend, root)? {
        return Ok(None);
    }
    Ok(Some(Loss { path: root.join(MANIFEST), offsets: Range::default(), kind: LossKind::Manifest }))
}

/// Returns the layout of a folder, or `None` if it is missing. A `final_claim` excludes the files of another moment.
pub(super) fn list(
    backend: &dyn Backend,
    folder: &Path,
    final_claim: Option<&PartitionClaim>,
) -> Result<Option<Layout>> {
    match list_folder(backend, folder) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        entries => layout_of(backend, folder, final_claim, entries?).map(Some),
    }
}

fn layout_of(
    backend: &dyn Backend,
    folder: &Path,
    final_claim: Option<&PartitionClaim>,
    mut entries: Vec<Entry>,
) -> Result<Layout> {
    take_left_over(backend, folder, final_claim, &mut entries)?;
    Layout::of_listing(backend, folder, Listing::of(entries))
}

/// Returns the entries that `topics` lacks or has changed. A changed retention limit would delete records.
///
/// If their file `is_altered`, only the entries that the manifest confirms are valid.
pub(crate) fn of_topics(root: &Path, manifest: &Manifest, topics: &Topics, is_altered: bool) -> Vec<Loss> {
    let is_lost = |name: &&String| match manifest.topics.get(*name) {
        Some(TopicClaim::Exact(topic)) => topics.0.get(*name) != Some(topic),
        _ => is_altered && topics.0.contains_key(*name),
    };
    let unclaimed = topics.0.keys().filter(|name| is_altered && !manifest.topics.contains_key(*name));

    let lost = manifest.topics.keys().chain(unclaimed).filter(is_lost);
    lost.map(|name| Loss {
        path: root.join(TOPICS),
        offsets: Range::default(),
        kind: LossKind::Topic(name.clone()),
    })
    .collect()
}

/// Returns the losses of a partition of the topic `id`. Its pending records must reach `known_end`.
///
/// The `claim` `is_final` if a clean shutdown has left it. `listed` are the entries of the folder, if they are known.
pub(crate) fn of_partition(
    backend: &dyn Backend,
    root: &Path,
    partition: &TopicPartition,
    id: Option<Uuid>,
    (claim, is_final): (Option<&PartitionClaim>, bool),
    known_end: Option<Offset>,
    listed: Option<&[Entry]>,
) -> Result<Vec<Loss>> {
    let names = backend.names();
    let folder = root.join(partition.to_string());
    let mut losses =
        claim.map_or(Ok(Vec::new()), |claim| of_folder(backend, &folder, claim, is_final, listed))?;

    if let Some(path) = id.map(|id| parked::path(root, id, partition.partition))
        && names.stat(&path)?.is_some()
    {
        let offsets = Range::default();
        if names.stat(&folder)?.is_some() {
            losses.push(Loss { path, offsets, kind: LossKind::Pending });
        } else if losses.is_empty() {
            losses.push(Loss { path: folder, offsets, kind: LossKind::Folder });
        }
    } else if let Some((claim, end)) = claim.zip(known_end)
        && end > claim.offsets.end
        && losses.is_empty()
        && PendingFile::read(backend, &folder)?.is_none_or(|pending| pending.coverage.offsets().end < end)
    {
        // A replay may have moved the records to the segments.
        losses = of_folder(
            backend,
            &folder,
            &PartitionClaim { offsets: claim.offsets.end..end, segments: None },
            false,
            listed,
        )?;
    }
    Ok(losses)
}

/// Returns the claimed offsets that the segments in `folder` lack, in order.
fn of_folder(
    backend: &dyn Backend,
    folder: &Path,
    claim: &PartitionClaim,
    is_final: bool,
    listed: Option<&[Entry]>,
) -> Result<Vec<Loss>> {
    if claim.offsets.is_empty() {
        return Ok(Vec::new());
    }
    let final_claim = is_final.then_some(claim);
    let layout = match listed {
        Some(entries) => Some(layout_of(backend, folder, final_claim, entries.to_vec())?),
        None => list(backend, folder, final_claim)?,
    };
    let Some(layout) = layout else {
        let offsets = claim.offsets.clone();
        return Ok(vec![Loss { path: folder.to_owned(), offsets, kind: LossKind::Folder }]);
    };

    let mut losses = Vec::new();
    let claimed = claim.segments.clone().unwrap_or_else(|| infer_segments(&layout, claim));
    for segment in claimed.into_iter().chain(unclaimed_orphans(&layout, claim)) {
        losses.extend(of_segment(backend, folder, &layout, &segment)?);
    }
    losses.extend(of_empty_end(&layout, claim));
    if losses.is_empty() {
        return Ok(losses);
    }

    if claim.segments.is_none() {
        let cleaned = cleaner_offset(backend, folder)?;
        losses.retain(|loss| !may_be_compacted(&layout, loss, cleaned));
    }

    let start = claim.offsets.start.max(end_of_deletions(backend, folder, &layout)?);
    losses.retain_mut(|loss| {
        loss.offsets.start = loss.offsets.start.max(start);
        !loss.offsets.is_empty()
    });
    Ok(losses)
}

/// Returns the offset up to which the partition in `folder` has been compacted.
fn cleaner_offset(backend: &dyn Backend, folder: &Path) -> Result<Offset> {
    let Some((root, partition)) = locate(folder) else { return Ok(Offset::ZERO) };
    let offsets = OffsetCheckpoint::new(root.join(CLEANER_OFFSETS)).read(backend.names())?;
    Ok(offsets.get(&partition).copied().unwrap_or_default())
}

/// Returns whether a compaction up to `cleaned` can have shortened the segment of `loss` after the last recovery point.
fn may_be_compacted(layout: &Layout, loss: &Loss, cleaned: Offset) -> bool {
    let Some(file) = layout.segment_of(loss.offsets.start) else { return false };
    let is_rewritten = file.next_base.is_some_and(|next| next <= cleaned);
    loss.kind == LossKind::SegmentEnd && is_rewritten && !layout.is_emptied(file.base)
}

/// Returns the offsets of the last claimed segment if it is empty, and the segment that marked its end is missing.
fn of_empty_end(layout: &Layout, claim: &PartitionClaim) -> Option<Loss> {
    let claimed = claim.segments.as_ref()?.last().filter(|last| last.size == 0)?;
    let file = layout.segments.last().filter(|file| file.base == claimed.offsets.start && file.size == 0)?;
    Some(Loss { path: file.path.clone(), offsets: claimed.offsets.clone(), kind: LossKind::SegmentEnd })
}

/// Returns the offsets from `start` to the first segment in `folder`, unless they were deleted.
pub(crate) fn before_first_segment(
    backend: &dyn Backend,
    folder: &Path,
    start: Offset,
) -> Result<Option<Range<Offset>>> {
    let Some(layout) = list(backend, folder, None)? else { return Ok(None) };
    let Some(first) = layout.segments.first().filter(|first| first.base > start) else { return Ok(None) };

    let start = start.max(end_of_deletions(backend, folder, &layout)?);
    Ok((start < first.base).then_some(start..first.base))
}

/// Returns the offset below which the files in `folder` show a deletion, which the manifest may lack.
///
/// `kseg trim` of an earlier release did not update the manifest, and damage can remove the last frames of the manifest.
fn end_of_deletions(backend: &dyn Backend, folder: &Path, layout: &Layout) -> Result<Offset> {
    // The leader epochs also start late after the loss of their file, but only a deletion removes the indexes too.
    let first = layout.segments.first().map_or(Offset::ZERO, |first| first.base);
    let first = layout.orphans.iter().copied().fold(first, Offset::min);
    let trimmed = first_epoch_start(backend, folder)?.unwrap_or_default().min(first);

    Ok(trimmed.max(deleted_before(backend, folder)?))
}

/// Returns the segments that a claim from Kafka's checkpoints implies: the last one, and those of which only indexes remain.
fn infer_segments(layout: &Layout, claim: &PartitionClaim) -> Vec<SegmentClaim> {
    let mut bases: Vec<_> = layout.segments.iter().map(|segment| segment.base).collect();
    bases.extend(&layout.orphans);
    bases.sort();
    if bases.is_empty() {
        bases.push(claim.offsets.start);
    }

    let mut segments = Vec::new();
    for (index, &base) in bases.iter().enumerate().take_while(|(_, base)| **base < claim.offsets.end) {
        let next = bases.get(index + 1).copied();
        if next.is_none_or(|next| next > claim.offsets.end)
            || layout.orphans.contains(&base)
            || layout.is_emptied(base)
        {
            let end = next.map_or(claim.offsets.end, |next| next.min(claim.offsets.end));
            segments.push(SegmentClaim { offsets: base..end, size: u64::MAX });
        }
    }
    segments
}

/// Returns the sealed segments after `claim` of which only indexes remain. Their gap would pass for the work of a compaction.
fn unclaimed_orphans(layout: &Layout, claim: &PartitionClaim) -> Vec<SegmentClaim> {
    let orphans = claim.segments.iter().flat_map(|_| layout.orphans.range(claim.offsets.end..));
    let sealed = orphans.filter_map(|&base| {
        let next = layout.segments.iter().find(|file| file.base > base)?;
        Some(SegmentClaim { offsets: base..next.base, size: u64::MAX })
    });

    let mut sealed = Vec::from_iter(sealed);
    sealed.dedup_by_key(|segment| segment.offsets.end);
    sealed
}

/// Returns the offsets of `claim` that no file holds. Other files may have them, as in a folder from a backup.
fn of_segment(
    backend: &dyn Backend,
    folder: &Path,
    layout: &Layout,
    claim: &SegmentClaim,
) -> Result<Vec<Loss>> {
    let Range { start: base, end } = claim.offsets;
    let own = layout.segment_of(base).filter(|file| file.base == base);
    if own.is_some_and(|file| file.size == claim.size) || claim.size == 0 {
        return Ok(Vec::new());
    }

    let mut missing = Vec::new();
    let mut reached = base;
    for file in &layout.segments {
        if file.base < end && file.next_base.is_none_or(|next| next > base) {
            missing.push(reached..file.base);
            reached = reached.max(end_of(backend, file, end)?);
        }
    }
    missing.push(reached..end);
    missing.retain(|offsets| !offsets.is_empty());

    // Such a file is as complete as one of the claimed size. Its last batch is damaged, and not missing.
    if !missing.is_empty()
        && let Some(file) = own
        && is_padded_after(backend, file, claim.size)?
    {
        return Ok(Vec::new());
    }

    let loss = |offsets: Range<Offset>| match layout.segment_of(offsets.start) {
        Some(file) if own.is_some() || offsets.start > base => {
            Loss { path: file.path.clone(), offsets, kind: LossKind::SegmentEnd }
        }
        _ => {
            let path = folder.join(file_name(base, FileKind::Log, Suffix::None));
            Loss { path, offsets, kind: LossKind::Segment }
        }
    };
    Ok(missing.into_iter().map(loss).collect())
}

/// Returns whether `file` has `size` bytes of data, followed only by preallocated zeros.
fn is_padded_after(backend: &dyn Backend, file: &SegmentFile, size: u64) -> Result<bool> {
    if file.size <= size {
        return Ok(false);
    }

    // A batch usually ends with a header count of zero.
    let data_end = BufferedFile::open(backend, &file.path)?.data_end()?;
    Ok((data_end..=data_end + 1).contains(&size))
}

/// Returns the offset after the last valid batch of `file`. Stops reading at `limit`.
fn end_of(backend: &dyn Backend, file: &SegmentFile, limit: Offset) -> Result<Offset> {
    let end = end_before(backend, file, limit)?;
    Ok(if end < limit { end_after_damage(backend, file, end)? } else { end })
}

/// Fails if the last claimed batch in `folder` ends at a higher offset than it was written with.
pub(crate) fn check_last_batch(
    backend: &dyn Backend,
    folder: &Path,
    claim: Option<&PartitionClaim>,
) -> Result<()> {
    let Some(claim) = claim.and_then(|claim| claim.segments.as_ref()?.last()) else {
        return Ok(());
    };
    let Range { start, end } = claim.offsets;
    let path = folder.join(file_name(start, FileKind::Log, Suffix::None));

    let last = Offset::new(end.get() - 1);
    match find_batch(backend, &(start, path.clone()), last) {
        // A repair can widen an empty batch that stands in for lost records.
        Ok(Some((_, header))) if header.records_count() == Some(0) => Ok(()),
        Ok(Some((position, header)))
            if position + header.size() as u64 == claim.size && header.last_offset() > last =>
        {
            let cause = format!(
                "expected the batch at position {position} to end at offset {last}, found {}; run `kseg repair`",
                header.last_offset()
            );
            Err(Error::Metadata { path, cause })
        }
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns the start of the oldest leader epoch. Every writer advances it with the log start offset.
pub(crate) fn first_epoch_start(backend: &dyn Backend, folder: &Path) -> Result<Option<Offset>> {
    let bytes = file_limits::CHECKPOINT.read(backend.names(), &folder.join(LEADER_EPOCHS))?;
    let epochs = parse_epochs(&bytes.unwrap_or_default()).unwrap_or_default();
    Ok(epochs.first().map(|epoch| epoch.start_offset))
}

/// # Losses
impl DirSnapshot {
    /// Returns the losses of a partition.
    pub fn partition_losses(&self, backend: &dyn Backend, partition: &TopicPartition) -> Result<Vec<Loss>> {
        let is_unchanged = |loss: &Loss, before: &DirSnapshot, after: &DirSnapshot| {
            let (before, after) = (&*before.stored.manifest, &*after.stored.manifest);
            let id = |manifest: &Manifest| manifest.topics.get(&partition.topic).map(TopicClaim::id);
            let is_of_segment = matches!(loss.kind, LossKind::Segment | LossKind::SegmentEnd);
            id(before) == id(after)
                && (!is_of_segment || keeps_segment(before, after, partition, loss.offsets.start))
        };

        self.confirmed(backend, is_unchanged, |snapshot| {
            let manifest = &snapshot.stored.manifest;
            let id = manifest.topics.get(&partition.topic).map(TopicClaim::id);
            let is_final = snapshot.final_claim(partition).is_some_and(|claim| claim.segments.is_some());
            let mut losses = of_partition(
                backend,
                self.root(),
                partition,
                id,
                (manifest.partitions.get(partition), is_final),
                manifest.known_end(partition),
                None,
            )?;

            let folder = self.root().join(partition.to_string());
            if let Some(TopicClaim::Exact(topic)) = manifest.topics.get(&partition.topic)
                && manifest.partitions.contains_key(partition)
                && let Ok(Some(found)) = read_topic_id(backend, &folder)
                && ![found, Uuid::ZERO].contains(&topic.id)
            {
                let path = folder.join(PartitionMetadata::FILE_NAME);
                losses.push(Loss { path, offsets: Range::default(), kind: LossKind::TopicId(found) });
            }
            Ok(losses)
        })
    }

    /// Fails if the last durable batch of a partition has other offsets than it was written with. No checksum covers them,
    /// and no later batch may contradict them. The store must have no writer.
    pub fn check_last_batch(&self, backend: &dyn Backend, partition: &TopicPartition) -> Result<()> {
        check_last_batch(backend, &self.root().join(partition.to_string()), self.claim(partition))
    }

    /// Returns the loss of the journal, which can affect any partition.
    pub fn journal_loss(&self, backend: &dyn Backend) -> Result<Option<Loss>> {
        if self.has_spent_journal {
            return Ok(None);
        }

        // A running store writes its manifest again.
        if self.may_have_had_journal && !dir_lock::is_locked(backend.names(), self.root()) {
            return self.journal_loss_without_manifest(backend);
        }

        let is_unchanged = |_: &Loss, before: &DirSnapshot, after: &DirSnapshot| {
            let marks = before.stored.manifest.journal.zip(after.stored.manifest.journal);
            marks.is_some_and(|(before, after)| after.bytes_since(before).is_some())
        };
        let find = |snapshot: &DirSnapshot| {
            Ok(Vec::from_iter(of_journal(backend, self.root(), &snapshot.stored.manifest)?))
        };

        Ok(self.confirmed(backend, is_unchanged, find)?.pop())
    }

    /// Returns the loss of a journal that only a lost manifest may have claimed. The store must have no writer.
    pub fn journal_loss_without_manifest(&self, backend: &dyn Backend) -> Result<Option<Loss>> {
        if self.may_have_had_journal { of_unclaimed_journal(backend, self.root()) } else { Ok(None) }
    }

    /// Returns the lost or changed entries of topics.
    pub fn topic_losses(&self, backend: &dyn Backend) -> Result<Vec<Loss>> {
        let is_unchanged = |loss: &Loss, before: &DirSnapshot, after: &DirSnapshot| match &loss.kind {
            LossKind::Topic(name) => before.has_same_topic(after, name),
            _ => unreachable!("only entries of topics are checked"),
        };

        self.confirmed(backend, is_unchanged, |snapshot| match &snapshot.stored.manifest {
            manifest if manifest.topics.is_empty() && !snapshot.has_altered_topics() => Ok(Vec::new()),
            manifest => {
                Ok(of_topics(self.root(), manifest, snapshot.valid_topics()?, snapshot.has_altered_topics()))
            }
        })
    }

    /// Applies the rule for change to the losses that `find` reports.
    ///
    /// The first check only names the files. A loss counts if a later one finds it while its file keeps its identity and
    /// its claim `is_unchanged`. A writer withdraws a claim before it acts, so one that keeps changing has lost nothing.
    fn confirmed(
        &self,
        backend: &dyn Backend,
        is_unchanged: impl Fn(&Loss, &DirSnapshot, &DirSnapshot) -> bool,
        find: impl Fn(&DirSnapshot) -> Result<Vec<Loss>>,
    ) -> Result<Vec<Loss>> {
        let find = |snapshot: &DirSnapshot| match find(snapshot) {
            // A writer has removed a listed file, so it has the partition open.
            Err(error) if error.io().is_some_and(|io| io.kind() == ErrorKind::NotFound) => Ok(Vec::new()),
            found => found,
        };
        let mut suspected = find(self)?;
        let mut confirmed = Vec::new();

        for _ in 0..LOADS {
            if confirmed.len() == suspected.len() {
                break;
            }
            let stamp = |loss: &Loss| Ok((loss.path.clone(), Stamp::of(backend, &loss.path)?));
            let stamps = suspected.iter().map(stamp).collect::<Result<BTreeMap<_, _>>>()?;
            let before = self.refreshed(backend)?;
            suspected = find(&before)?;
            let after = before.refreshed(backend)?;

            confirmed.clear();
            for loss in suspected.iter().filter(|loss| is_unchanged(loss, &before, &after)) {
                let now = Stamp::of(backend, &loss.path)?;
                let may_grow = matches!(loss.kind, LossKind::SegmentEnd | LossKind::Journal);
                if stamps
                    .get(&loss.path)
                    .is_some_and(|old| *old == now || (may_grow && old.is_continued_by(&now)))
                {
                    confirmed.push(loss.clone());
                }
            }
        }
        Ok(confirmed)
    }
}

/// Returns whether `after` still claims the segment that holds `offset` in `before`. The last one may have grown.
fn keeps_segment(before: &Manifest, after: &Manifest, partition: &TopicPartition, offset: Offset) -> bool {
    let [before, after] = [before, after].map(|manifest| {
        let segments = manifest.partitions.get(partition).and_then(|claim| claim.segments.as_deref());
        segments.unwrap_or_default()
    });
    // Claims from Kafka's checkpoints and claims to pending records name no segments.
    let Some(claim) = before.iter().find(|claim| claim.offsets.contains(&offset)) else { return true };

    let may_grow = before.last() == Some(claim);
    after.iter().any(|later| later == claim || (may_grow && later.offsets.start == claim.offsets.start))
}
