//! The rule that decides whether missing offsets are a loss. Readers, the verifier and repair all apply it.
//!
//! The first row that matches applies.
//!
//! | Evidence | GapStatus |
//! |---|---|
//! | A manifest or a standalone log's checkpoint claims the offsets, an index has no `.log` file, or another file refers to the offsets | Lost |
//! | The gap ends at or before the log start offset | Explained |
//! | Before the first segment: a `.deleted` file is in the gap, or a broker has checkpointed a log start below that segment, and the topic may be tiered | Explained |
//! | Before the first segment: a broker has shut down cleanly with such a log start, and the topic is not tiered | Lost |
//! | Before the first segment: the oldest leader epoch starts earlier | Unexplained, because the epoch file can lag behind retention |
//! | The cleaner checkpoint covers the gap, or the segment in which it starts is being replaced | Explained |
//! | The segment after the gap has marks of compaction, as on a follower of a compacted leader | Explained |
//! | A segment in the gap is being deleted, or the two segments before the gap have marks of compaction | Unexplained |
//! | One of those two segments starts with a record without a key | Lost |
//! | The topic is known not to be compacted, the cleaner checkpoint has no entry for it, and those segments have no other gap | Lost |
//! | Anything else | Unexplained |
//!
//! Marks of compaction are several gaps, or a batch with fewer records than offsets, in the first 4 MiB of a segment.
//!
//! # How the commands report a gap
//!
//! | Command | Lost | Unexplained |
//! |---|---|---|
//! | `cat` | Warns, and exits with 1 | Warns |
//! | `verify` | Error K005 or K019 | Warning K019 |
//! | `doctor` | Error | Warning `offset-gap` |
//! | `repair` | Reports the loss, and fills a gap after the first segment with empty batches | Reports the gap and leaves it |
//!
//! - After an unexplained gap, `repair` removes the epochs before the first segment, unless the topic may be tiered.
//! - Only `doctor` and `repair` apply `--metadata-dir` and `--server-properties` to this rule, so they can decide more gaps.
//! - `cat` checks only the gaps between segments, and reads no transaction index or snapshot to do so.
//! - A store's reader cannot warn. For a gap inside a segment or in an open log, it fails only if the topic never had a `cleanup.policy`.

use std::borrow::Borrow;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::metadata_files::{CleanShutdown, MetaProperties};
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::{Backend, OpenHow};
use kseg_segment::BatchReader;

use crate::kafka::config::{ConfigOrigin, ConfigResolver};
use crate::kafka::topic_name::CLUSTER_METADATA_TOPIC;

/// The number of bytes at the start of a segment that are searched for marks of compaction.
const SAMPLE_BYTES: u64 = 4 << 20;
/// The decompression limit for the first record of a segment.
const RECORD_MAX: usize = 64 << 20;

/// The result of the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapStatus {
    /// Compaction, retention or tiered storage accounts for the gap.
    Explained,
    /// The files do not show whether records were lost.
    Unexplained,
    /// Records were lost. The text names the evidence.
    Lost(&'static str),
}

/// Offsets that no batch covers, and the evidence from the directory listing and the checkpoints.
#[derive(Debug, Default)]
pub struct Gap {
    pub offsets: Range<Offset>,
    /// The base offset of the segment in which the gap starts, or `None` before the first segment.
    pub segment: Option<Offset>,
    pub log_start: Offset,
    /// Whether an index, snapshot or checkpoint proves that the offsets were not removed on purpose.
    pub referenced: bool,
    /// The partition's entry in the cleaner checkpoint.
    pub cleaned: Option<Offset>,
    /// The first segment that is being deleted or replaced, from `segment` or else from the start of the gap.
    pub retired: Option<Offset>,
    /// The result of [`judge_start`], for a gap before the first segment.
    pub by_log_start: Option<GapStatus>,
}

impl Gap {
    /// Judges the gap. The two functions supply evidence that is costly to read, and are called only if it matters.
    pub fn judge(&self, marks: impl FnOnce() -> Marks, uncompacted: impl FnOnce() -> bool) -> GapStatus {
        let Range { start, end } = self.offsets;
        if self.referenced {
            return GapStatus::Lost("other files refer to them");
        }
        if end <= start.max(self.log_start) {
            return GapStatus::Explained;
        }
        let retired = self.retired.filter(|base| *base < end);
        if self.segment.is_none() {
            // Only the epoch file shows this gap. It is written in the background, so it can lag behind retention.
            return retired
                .map(|_| GapStatus::Explained)
                .or(self.by_log_start)
                .unwrap_or(GapStatus::Unexplained);
        }
        // The cleaner updates its checkpoint only after it has replaced the segments.
        if self.cleaned >= Some(end) || retired == self.segment {
            return GapStatus::Explained;
        }
        match marks() {
            Marks::After => GapStatus::Explained,
            _ if retired.is_some() => GapStatus::Unexplained,
            Marks::Keyless => GapStatus::Lost("a record without a key shows that the log was not compacted"),
            Marks::None if self.cleaned.is_none() && uncompacted() => {
                GapStatus::Lost("the topic is not compacted")
            }
            Marks::None | Marks::Before => GapStatus::Unexplained,
        }
    }
}

/// The marks of compaction in the batches around a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marks {
    None,
    /// A segment before the gap starts with a record without a key, which compaction would have removed.
    Keyless,
    /// Compaction has removed earlier records, but may have stopped before the gap.
    Before,
    /// Compaction has removed records from the segment that continues after the gap.
    After,
}

impl Marks {
    /// Samples up to three segments. `segment_of` returns the last segment that starts at or before an offset.
    pub fn read(
        backend: &dyn Backend,
        gap: &Range<Offset>,
        segment_of: impl Fn(Offset) -> Option<(Offset, PathBuf)>,
    ) -> Marks {
        let sample = |segment: Option<(Offset, PathBuf)>| {
            segment.and_then(|(base, path)| Sample::read(backend, base, &path, gap)).unwrap_or_default()
        };
        if sample(segment_of(gap.end)).is_compacted() {
            return Marks::After;
        }
        let last = segment_of(gap.start);
        let previous = last.as_ref().and_then(|(base, _)| segment_of(base.checked_add(-1)?));
        let before = [last, previous].map(sample);
        if before.iter().any(|sample| sample.keyless) && !before.iter().any(Sample::is_compacted) {
            Marks::Keyless
        } else if before.iter().any(|sample| sample.holes > 0) {
            Marks::Before
        } else {
            Marks::None
        }
    }
}

/// The evidence at the start of one segment.
#[derive(Default)]
struct Sample {
    /// The number of other gaps. A batch with fewer records than offsets counts twice, because damage cannot cause it.
    holes: u32,
    keyless: bool,
}

impl Sample {
    fn is_compacted(&self) -> bool {
        self.holes > 1
    }

    fn read(backend: &dyn Backend, base: Offset, path: &Path, gap: &Range<Offset>) -> Option<Sample> {
        let file = backend.open(path, OpenHow::Read).ok()?;
        let mut reader = BatchReader::new(&*file, 0, file.len().ok()?.min(SAMPLE_BYTES));
        let (mut sample, mut end) = (Sample::default(), base);
        while !sample.is_compacted()
            && let Ok(Some((position, batch))) = reader.next()
            && let Ok(batch) = batch.verify()
            && batch.header().base_offset().is_none_or(|start| start >= end)
        {
            let header = batch.header();
            let is_thinned = |count| (1..=header.last_offset_delta()).contains(&count);
            sample.holes += u32::from(header.base_offset() > Some(end) && end != gap.start)
                + 2 * u32::from(header.records_count().is_some_and(is_thinned));
            end = header.next_offset();
            if position == 0 && end <= gap.start {
                let is_keyless =
                    || Some(batch.stream_records(RECORD_MAX).ok()?.next()?.ok()?.key().is_none());
                sample.keyless = is_keyless() == Some(true);
            }
        }
        Some(sample)
    }
}

/// Returns whether a partition is known not to be compacted. It is `checkpointed` if it has a recovery point.
pub fn is_uncompacted(config: Option<&ConfigResolver>, id: &TopicPartition, checkpointed: bool) -> bool {
    let is_known = |config: &ConfigResolver| {
        config.partition(id).get("cleanup.policy").is_some_and(|(policy, origin)| {
            // A log that is opened on its own may have had another policy before.
            let is_lone = matches!(origin, ConfigOrigin::Default | ConfigOrigin::Log);
            let applies = !is_lone || checkpointed || config.is_broker_topic(&id.topic);
            applies && !policy.contains("compact")
        })
    };
    id.topic == CLUSTER_METADATA_TOPIC || config.is_some_and(is_known)
}

/// Judges the offsets between a broker's checkpointed log `start` and the `first` segment.
///
/// A broker checkpoints such a start only for a tiered partition. Before a clean shutdown, it can also lag behind retention.
pub fn judge_start<Config: Borrow<ConfigResolver>>(
    backend: &dyn Backend,
    data_dir: &Path,
    id: &TopicPartition,
    start: Option<Offset>,
    first: Offset,
    config: impl FnOnce() -> Option<Config>,
) -> Option<GapStatus> {
    let has = |name| matches!(backend.names().stat(&data_dir.join(name)), Ok(Some(_)));
    start.filter(|start| (Offset::ZERO..first).contains(start) && has(MetaProperties::FILE_NAME))?;
    if config().is_none_or(|config| config.borrow().partition(id).effective().remote_storage_enable) {
        return Some(GapStatus::Explained);
    }
    let lost = GapStatus::Lost("the log start offset is before them in a topic that is not tiered");
    has(CleanShutdown::FILE_NAME).then_some(lost)
}
