//! One compaction round: builds the offset map, copies all segments up to the end of the map without their
//! obsolete records, and swaps the copies in, one or more groups at a time.
//!
//! An interrupted round leaves a valid, partly cleaned log. A completed one has its end offset stored in the
//! checkpoint.
//!
//! Both passes verify the checksum of every batch that they read. If the map fills, the round covers a shorter range, and the next one
//! continues from there. If disk space is short, the round first drops the segments that have only obsolete records, and a merge takes at
//! most an eighth of the free space. Each swap is atomic: recovery yields the old segments or the new ones.
//!
//! Source: Kafka `Cleaner.doClean`.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use kseg_format::filter::BatchFilter;
use kseg_format::{Offset, Timestamp};
use kseg_io_backends::internal::as_background;
use kseg_log::cleanup::SealedSegment;
use kseg_log::internal::cleanup::Rewrite;
use kseg_log::internal::store::{SEGMENTS_PER_FREE_SPACE, is_permission_denied};
use kseg_log::{Isolation, Log};

use crate::backlog::{Backlog, Mark, Sample, Urgent};
use crate::build_map::{Keys, MapRequest, build_map};
use crate::dirty::Sections;
use crate::error::{Error, Result};
use crate::grouping::{GroupFacts, GroupLimits, group};
use crate::obsolete::{self, MappedSegments};
use crate::offset_map::OffsetMap;
use crate::options::CleanerOptions;
use crate::reader::ChunkStream;
use crate::space::free_space;
use crate::stats::RoundStats;
use crate::sync::{Instant, scope};
use crate::tombstones::EarlierTombstones;
use crate::writer::WriteSink;

/// Callbacks that cancel or throttle a compaction round.
pub trait Pace {
    /// Checks whether the round may continue. Called before each read.
    ///
    /// # Errors
    /// Return [`Error::Aborted`] or [`Error::ShuttingDown`] to end the round with that error.
    fn check(&self) -> Result<()>;

    /// Records that `bytes` were read or written. May sleep to throttle the round.
    fn moved(&self, bytes: u64);
}

/// A [`Pace`] that never cancels or throttles a round.
#[derive(Debug, Clone, Copy, Default)]
#[allow(clippy::exhaustive_structs, reason = "a unit struct")]
pub struct Unhindered;

impl Pace for Unhindered {
    fn check(&self) -> Result<()> {
        Ok(())
    }

    fn moved(&self, _bytes: u64) {}
}

/// The offset range to compact in one round, and the current time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "callers construct it")]
pub struct Dirty {
    /// The first offset that has not been compacted.
    pub first: Offset,
    /// The first offset that cannot be cleaned yet. The round stops before the segment that contains it.
    pub first_uncleanable: Offset,
    /// The current time, used to decide when tombstones and transaction markers expire.
    pub now: Timestamp,
}

/// The result of a compaction round.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct Round {
    /// The offset up to which the log is now clean, where the next round starts. `None` if there was nothing
    /// to clean.
    pub end: Option<Offset>,
    /// The round's statistics.
    pub stats: RoundStats,
}

/// A compactor that cleans one log at a time within a fixed memory budget.
///
/// ```
/// use kseg_cleaner::kseg_format::{Offset, Timestamp};
/// use kseg_cleaner::kseg_log::append::WriterOptions;
/// use kseg_cleaner::kseg_log::{BatchWriter, Log, LogConfig, OpenOptions};
/// use kseg_cleaner::{Cleaner, CleanerOptions, Unhindered, kseg_io_backends};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut options = OpenOptions::new(kseg_io_backends::open("memory")?);
/// options.config = LogConfig::from_pairs([("cleanup.policy", "compact")])?;
/// let log = std::sync::Arc::new(Log::open_unreplicated("/data/orders", options)?);
/// let mut writer = BatchWriter::new(log.clone(), WriterOptions::default());
/// for value in ["old", "new"] {
///     writer.append(Some(Timestamp::new(1000)), Some(b"key"), Some(value.as_bytes()), &[])?;
///     writer.flush()?;
/// }
/// log.sync()?;
/// log.roll(None)?;
///
/// let round = Cleaner::new(CleanerOptions::default())?.compact(&log, None, &Unhindered)?;
/// assert_eq!(round.end, Some(Offset::new(2)));
/// assert_eq!((round.stats.records_read, round.stats.records_written), (2, 1));
/// # Ok(())
/// # }
/// ```
pub struct Cleaner {
    pub(crate) options: CleanerOptions,
    pub(crate) map: OffsetMap,
    pub(crate) usable: usize,
    pub(crate) scratch: Vec<u8>,
    pub(crate) filter: BatchFilter,
}

/// Moves the recovery point past the segments of a round, so that a crash does not recover them again.
fn flush_below(log: &Log, end: Offset) -> Result<()> {
    if log.recovery_point() < end {
        log.flush(false)?;
    }
    Ok(())
}

impl Cleaner {
    /// Creates a cleaner. The offset map's memory is allocated as it fills.
    ///
    /// # Errors
    /// [`Error::Config`] if an option is invalid or `map_bytes` cannot be allocated.
    pub fn new(options: CleanerOptions) -> Result<Cleaner> {
        options.validate()?;
        if !OffsetMap::fits(options.map_bytes) {
            let expected = "no more than the available memory".to_owned();
            return Err(Error::Config { name: "map_bytes", expected, found: options.map_bytes.to_string() });
        }
        Ok(Cleaner {
            map: OffsetMap::new(options.map_bytes),
            usable: options.usable_slots(),
            scratch: Vec::new(),
            filter: BatchFilter::new(kseg_format::filter::FilterOptions::default()),
            options,
        })
    }

    /// Returns the cleaner's options.
    pub fn options(&self) -> &CleanerOptions {
        &self.options
    }

    /// Runs one compaction round on the part of `log` that is safe to compact, after making that part durable.
    ///
    /// The round covers the sealed segments below the last stable offset that are older than `min.compaction.lag.ms`. It runs
    /// regardless of `min.cleanable.dirty.ratio`, and ends early if the offset map fills up.
    ///
    /// `checkpoint` is the latest [`Round::end`] of this log, or `None` to begin at the log start. A stale one, as after a
    /// truncation, can leave older values of a key in the log, but never brings a deleted key back.
    ///
    /// # Errors
    /// [`Error::Config`] if the log's `cleanup.policy` does not include `compact`. Otherwise, the errors of [`clean`](Self::clean).
    pub fn compact(&mut self, log: &Log, checkpoint: Option<Offset>, pace: &dyn Pace) -> Result<Round> {
        let policy = log.config().cleanup_policy;
        if !policy.compact {
            let expected = format!("a policy with compact for {}", log.partition());
            return Err(Error::Config { name: "cleanup.policy", expected, found: format!("\"{policy}\"") });
        }

        let now = Timestamp::new(log.now_ms());
        let sections = Sections::of_log(log, checkpoint, now)?;
        let first_uncleanable = sections.first_uncleanable_offset;
        let first = sections.first_dirty.offset.min(first_uncleanable);

        flush_below(log, first_uncleanable)?;
        self.clean(log, Dirty { first, first_uncleanable, now }, pace)
    }

    /// Runs one compaction round on a range that the caller has chosen, usually with [`Sections::of_log`].
    ///
    /// Prefer [`compact`](Self::compact): this method does not check `cleanup.policy`. If a record at or above
    /// the last stable offset would replace one below the high watermark, the round stops before the segment with the last stable
    /// offset. Without open transactions, the two offsets are equal.
    ///
    /// Records at or above `dirty.first_uncleanable` are not removed, and replace no others. The round may run
    /// concurrently with appends and reads. It stores its end in the `cleaner-offset-checkpoint` next to the log's folder, by which
    /// readers recognize its gaps.
    ///
    /// # Errors
    /// - [`Error::Log`] with [`Busy`](kseg_log::Error::Busy) during another round on the same log.
    /// - [`Error::Range`] if the dirty range ends before it starts.
    /// - [`Error::Corrupt`] or [`Error::Rebuild`] if a batch cannot be decoded or re-encoded. If its codec is disabled, the source is
    ///   `DecodeError::CodecDisabled`.
    /// - [`Error::UnindexedAbort`] if the index of an aborted transaction in the dirty range is lost.
    /// - [`Error::Log`], [`Error::Segment`] or [`Error::Io`] if storage fails.
    /// - Any error returned by `pace`.
    ///
    /// After an error, completed segment swaps remain and the rest of the log is unchanged.
    pub fn clean(&mut self, log: &Log, dirty: Dirty, pace: &dyn Pace) -> Result<Round> {
        let rewrite = log.begin_rewrite()?;
        let (mark, sample) = (Mark::of(log), Sample::new());
        let round = self.rewrite(&rewrite, dirty, pace, &|| sample.get(|| mark.measure(log)));
        let end = match &round {
            Ok(round) => round.end,
            // The swaps of an interrupted round have left gaps too.
            Err(_) => rewrite.replaced_end().min(self.map.latest_offset().map(Offset::next)),
        };

        match end.map_or(Ok(()), |end| rewrite.checkpoint(end)) {
            Err(error) if round.is_ok() && !is_permission_denied(&error) => return Err(error.into()),
            Err(error) => tracing::warn!(%error, "cannot store the cleaner checkpoint"),
            Ok(()) => {}
        }
        round
    }

    /// Works like [`clean`](Self::clean), but leaves the checkpoint to a manager.
    pub(crate) fn clean_managed(
        &mut self,
        log: &Log,
        dirty: Dirty,
        pace: &dyn Pace,
        backlog: &dyn Fn() -> Backlog,
    ) -> Result<Round> {
        flush_below(log, dirty.first_uncleanable)?;
        self.rewrite(&log.begin_rewrite()?, dirty, pace, backlog)
    }

    fn rewrite(
        &mut self,
        rewrite: &Rewrite<'_>,
        dirty: Dirty,
        pace: &dyn Pace,
        backlog: &dyn Fn() -> Backlog,
    ) -> Result<Round> {
        let log = rewrite.log;
        let pace = Urgent { pace, backlog };
        loop {
            let listed = bases(log)?;
            let error = match as_background(|| self.run_round(log, dirty, &pace, Some(rewrite))) {
                Err(error) if !error.is_abort() => error,
                round => return round,
            };
            rewrite.check_untruncated()?;

            // Retention has removed a segment before its turn, so the round continues with the later ones.
            let is_overtaken = error.is_missing_segment() && has_expired(log, &listed)?;
            if !is_overtaken {
                return Err(error);
            }
        }
    }

    /// Performs a dry run of [`clean`](Self::clean), which reads the same data but writes nothing.
    ///
    /// # Errors
    /// The errors of `clean`, except write errors.
    #[doc(hidden)]
    pub fn plan(&mut self, log: &Log, dirty: Dirty, pace: &dyn Pace) -> Result<Round> {
        self.run_round(log, dirty, pace, None)
    }

    /// Runs a round, which without `rewrite` is a dry run.
    fn run_round(
        &mut self,
        log: &Log,
        dirty: Dirty,
        pace: &dyn Pace,
        rewrite: Option<&Rewrite<'_>>,
    ) -> Result<Round> {
        let begun = Instant::now();
        let mut stats = RoundStats::default();
        let stable = log.last_stable_offset();
        let (sealed, active) = log.sealed_segments()?;
        let bound = boundary(&sealed, active, dirty.first_uncleanable);
        if dirty.first > bound {
            return Err(Error::Range { first_dirty: dirty.first, end: bound });
        }
        if let Some(rewrite) = rewrite {
            // The segments must be those for which the rewrite knows the compacted part.
            rewrite.check_untruncated()?;
            // A durable record must not be removed in favor of one that a crash can take back.
            rewrite.sync_below(bound)?;
            // Files left by a failed round would make a later swap look incomplete.
            rewrite.remove_unfinished_replacements()?;
        }

        self.map.clear();
        let keep_deletes_after = self.legacy_horizon(log, &sealed, dirty.first)?;
        let mut work = RoundContext {
            log,
            dirty,
            pace,
            write: rewrite.is_some(),
            keep_deletes_after,
            tombstones: None,
            obsolete: MappedSegments::new(),
        };
        let (size, parallel) = (self.options.io_buffer_bytes, self.options.parallel);
        let request = MapRequest { offsets: dirty.first..bound, keys: Keys::All, usable: self.usable };
        let mapped =
            build_map(&work, &self.options, &sealed, &request, &mut self.map, &mut self.scratch, &mut stats)?;

        if self.replaces_committed(log, stable, pace)? {
            let first_uncleanable = boundary(&sealed, active, stable);
            let committed = Dirty { first: dirty.first.min(first_uncleanable), first_uncleanable, ..dirty };
            return self.run_round(log, committed, pace, rewrite);
        }

        stats.map_time = begun.elapsed();
        let Some(latest) = self.map.latest_offset() else {
            stats.time = begun.elapsed();
            return Ok(Round { end: None, stats });
        };
        let end = latest.next();

        let known = rewrite.map_or(Offset::ZERO, Rewrite::compacted_end);
        let unknown = known.max(log.log_start_offset())..dirty.first;
        if !unknown.is_empty() {
            work.tombstones = Some(EarlierTombstones::read(&work, &self.options, &sealed, unknown, stable)?);
        }

        if !self.options.verify_keys {
            work.obsolete = obsolete::find(log, &self.map, mapped);
        }

        // Retention may have deleted some segments while the map was built.
        let mut copied = range(&sealed, first_base(log)?, end);
        let remaining;
        if let Some(rewrite) = rewrite
            && obsolete::free_first(&work, rewrite, copied, &mut stats)
                .inspect_err(|_| discard_output(rewrite))?
        {
            work.obsolete.clear();
            remaining = log.sealed_segments()?.0;
            rewrite.check_untruncated()?;
            copied = range(&remaining, Offset::ZERO, end);
        }

        let groups = group(&facts(log, copied)?, &limits(log, bound));
        let mut read = copied.to_vec();
        read.retain(|sealed| !work.obsolete.contains_key(&sealed.base_offset()));
        let done = scope(|threads| {
            let threads = parallel.then_some(threads);
            let mut writes = rewrite.map_or(WriteSink::Discard, |rewrite| WriteSink::to(threads, rewrite));
            let mut source = ChunkStream::of(threads, &read, None, size);
            let done = self.copy_groups(&work, copied, groups, &mut source, &mut writes, &mut stats);
            drop(source);
            // Wait for the writer even if copying failed.
            let swapped = writes.end();
            done?;
            stats.segments_written += swapped?;
            Ok(())
        });
        if let Err(error) = done {
            if let Some(rewrite) = rewrite {
                discard_output(rewrite);
            }
            return Err(error);
        }

        if let Some(rewrite) = rewrite {
            let unmapped = work.tombstones.as_ref().and_then(EarlierTombstones::first_unmapped);
            rewrite.set_compacted_end(known.max(unmapped.unwrap_or(end)));
        }
        stats.map_utilization = self.map.utilization();
        stats.time = begun.elapsed();
        Ok(Round { end: Some(end), stats })
    }

    /// Returns whether a mapped record at or above `stable` would replace one below the high watermark.
    fn replaces_committed(&self, log: &Log, stable: Offset, pace: &dyn Pace) -> Result<bool> {
        let Some(last) = self.map.latest_offset().filter(|&last| last >= stable) else { return Ok(false) };

        // Above `stable`, committed records can be between those of an open transaction.
        let start = log.log_start_offset();
        let end = log.high_watermark().min(last);
        let sections =
            [(start..stable, Isolation::Committed), (stable.max(start)..end, Isolation::HighWatermark)];

        for (offsets, isolation) in sections.into_iter().filter(|(offsets, _)| !offsets.is_empty()) {
            let mut records = log.records(offsets.start, isolation)?;
            while let Some(record) = records.next_ref()?.filter(|record| record.offset() < offsets.end) {
                pace.check()?;
                let latest = record.key().and_then(|key| self.map.get(key));
                if latest.is_some_and(|latest| latest >= stable && latest > record.offset()) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns the time limit for legacy (magic 0 and 1) tombstones. Segments not modified after it lose
    /// theirs.
    fn legacy_horizon(&self, log: &Log, sealed: &[SealedSegment], first_dirty: Offset) -> Result<i64> {
        let clean = range(sealed, Offset::ZERO, first_dirty);
        let Some(last) = clean.last() else { return Ok(0) };
        let modified = millis(last.segment().modified()?.unwrap_or(UNIX_EPOCH));
        Ok(modified.saturating_sub(log.config().delete_retention_ms))
    }
}

impl fmt::Debug for Cleaner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cleaner")
            .field("options", &self.options)
            .field("map", &self.map)
            .finish_non_exhaustive()
    }
}

/// The parameters shared by all groups of a round.
pub(crate) struct RoundContext<'w> {
    pub(crate) log: &'w Log,
    pub(crate) dirty: Dirty,
    pub(crate) pace: &'w dyn Pace,
    /// Whether the copies are written and swapped in.
    pub(crate) write: bool,
    pub(crate) keep_deletes_after: i64,
    /// Set if the log cannot confirm that the part below the dirty range is compacted.
    pub(crate) tombstones: Option<EarlierTombstones>,
    /// The segments of which nothing is kept.
    pub(crate) obsolete: MappedSegments,
}

/// Returns the segments that overlap `from..to`.
pub(crate) fn range(sealed: &[SealedSegment], from: Offset, to: Offset) -> &[SealedSegment] {
    if from >= to {
        return &[];
    }
    let end = sealed.partition_point(|s| s.base_offset() < to);
    let start = sealed.partition_point(|s| s.base_offset() <= from).saturating_sub(1);
    &sealed[start.min(end)..end]
}

/// Returns the base offsets of the log's segments, in ascending order.
fn bases(log: &Log) -> Result<Vec<Offset>> {
    let (sealed, active) = log.sealed_segments()?;
    Ok(sealed.iter().map(SealedSegment::base_offset).chain([active]).collect())
}

/// Returns whether one of the `listed` segments below the log start is gone. A swap can bring the first one back.
fn has_expired(log: &Log, listed: &[Offset]) -> Result<bool> {
    let current = bases(log)?;
    let start = log.log_start_offset();
    Ok(listed.iter().any(|base| *base < start && current.binary_search(base).is_err()))
}

/// Removes the partial output of a failed round. If that fails, the log reports it, and the next round or the next open tries again.
fn discard_output(rewrite: &Rewrite<'_>) {
    let _ = rewrite.remove_unfinished_replacements();
}

/// Returns the base offset of the log's first segment.
fn first_base(log: &Log) -> Result<Offset> {
    let (sealed, active) = log.sealed_segments()?;
    Ok(sealed.first().map_or(active, SealedSegment::base_offset))
}

/// Returns the base offset of the sealed segment that contains `offset`, or else `active`.
fn boundary(sealed: &[SealedSegment], active: Offset, offset: Offset) -> Offset {
    range(sealed, offset, active).first().map_or(active, SealedSegment::base_offset)
}

fn facts(log: &Log, segments: &[SealedSegment]) -> Result<Vec<GroupFacts>> {
    let facts = segments.iter().map(|sealed| {
        // Opening an index validates it against the `.log` file, so release the descriptor afterwards.
        let (offset_index_size, time_index_size) = sealed.segment().index_sizes()?;
        log.release_file(sealed);
        Ok(GroupFacts {
            base_offset: sealed.base_offset(),
            size: sealed.size(),
            offset_index_size,
            time_index_size,
        })
    });
    facts.collect()
}

/// Returns the limits of a group. It frees nothing until its copy is complete, and writers must leave the space to
/// copy its result, so it takes only a part of the free space.
fn limits(log: &Log, bound: Offset) -> GroupLimits {
    let config = log.config();
    let segment_size = u64::try_from(config.segment_size_max()).unwrap_or(0);

    GroupLimits {
        size: free_space(log).map_or(segment_size, |free| segment_size.min(free / SEGMENTS_PER_FREE_SPACE)),
        index_size: u64::try_from(config.segment_index_bytes).unwrap_or(0),
        first_uncleanable: bound,
    }
}

/// Converts a time to milliseconds since the Unix epoch.
pub(crate) fn millis(time: SystemTime) -> i64 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_millis()).unwrap_or(i64::MAX),
        Err(before) => -i64::try_from(before.duration().as_millis()).unwrap_or(i64::MAX),
    }
}
