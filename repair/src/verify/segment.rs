//! The check of one segment: a single pass over the `.log` file and its indexes.

use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::checkpoint::EpochEntry;
use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::{Batch, BatchHeader, ControlKey, ControlType, Offset, Timestamp};
use kseg_io_backends::Backend;
use kseg_log::internal::inspect::Result;
use kseg_segment::FileKind;

use super::entries::Entries;
use super::indexes::{OffsetCheck, TimeEntry};
use super::problem::Problem;
use super::report::{Finding, Report};
use super::side_files::FIRST_ENTRY_LINE;
use super::transactions::{Transactions, TxnEntry};
use super::walk::{Damage, Item, Walk, span};

/// The number of bytes between progress updates.
const PROGRESS_STEP: u64 = 16 * 1024 * 1024;

/// A segment and its context in the partition.
pub(super) struct Segment<'a> {
    pub(super) backend: &'a dyn Backend,
    pub(super) path: &'a Path,
    pub(super) base: i64,
    pub(super) next_base: Option<i64>,
    pub(super) log_start: i64,
    /// The leader epochs, unless their file is invalid.
    pub(super) epochs: Option<&'a [EpochEntry]>,
    /// Whether the segment was closed and flushed, so that a broker trusts it without recovery.
    pub(super) flushed: bool,
    /// Whether it is the last segment of a store, whose close does not always sync the indexes.
    pub(super) may_have_lagging_indexes: bool,
    /// Whether a lock can belong to a running writer.
    pub(super) expects_writer: bool,
    /// Whether missing indexes are an error. They are not while a writer renames the files.
    pub(super) needs_indexes: bool,
    /// Whether a crash can have taken the indexes. The log does without them, so that is only a warning.
    pub(super) may_lack_indexes: bool,
    pub(super) deep: bool,
}

/// The facts about a segment that the checks across segments need.
#[derive(Default)]
pub(super) struct Summary {
    /// The offset after the last valid batch.
    pub(super) end: i64,
    /// The bytes after the last valid batch.
    pub(super) tail: Range<u64>,
    /// Whether the segment may continue after `end`, because of damage or a concurrent append.
    pub(super) open_ended: bool,
    /// The number of indexes with entries after the end of the log.
    pub(super) overrun_indexes: usize,
    /// The number of offset gaps that are not caused by damage.
    pub(super) gaps: u64,
    /// The offsets of the first gap and the bytes of the batch after it.
    pub(super) first_gap: Option<(Range<i64>, Range<u64>)>,
    pub(super) epoch_mismatch: Option<Finding>,
    pub(super) transactions: Transactions,
}

/// Returns another file of the same segment with the same suffix, such as `.swap`.
pub(super) fn sibling(path: &Path, kind: FileKind) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut words: Vec<&str> = name.split('.').collect();
    if let Some(word) = words.iter_mut().rfind(|word| FileKind::ALL.iter().any(|k| k.extension() == **word)) {
        *word = kind.extension();
    }
    path.with_file_name(words.join("."))
}

pub(super) fn finding(path: &Path, damage: Damage) -> Finding {
    Finding::new(damage.problem, path, damage.message)
        .at(damage.bytes)
        .covering(damage.offsets.start.get()..damage.offsets.end.get())
}

/// Checks a file of batches that has no indexes or neighbours, such as a KRaft snapshot.
pub(super) fn batches_only(
    backend: &dyn Backend,
    path: &Path,
    deep: bool,
    report: &mut Report,
) -> Result<()> {
    let name = path.file_name().and_then(|name| kseg_segment::parse_file_name(name.to_str()?));
    let mut walk = Walk::open(backend, path, name.map_or(Offset::ZERO, |name| name.offset), None, &[], deep)?;
    let (mut last, mut is_damaged) = (None, false);
    while let Some(item) = walk.next()? {
        match item {
            Item::Batch { header, position } => {
                count(&header, report);
                last = Some((position, header.size()));
            }
            Item::Damage(damage) => {
                is_damaged = true;
                report.add(finding(path, damage));
            }
            Item::Zeros(_) => {}
        }
    }
    if let Some(unchecked) = walk.unchecked.take() {
        report.add(unchecked);
    }
    if !is_damaged {
        missing_footer(path, &mut walk, last)?.into_iter().for_each(|found| report.add(found));
    }
    Ok(())
}

/// Returns a finding if `path` is a metadata snapshot and its `last` batch, a position and a size, is not the footer.
pub(super) fn missing_footer(
    path: &Path,
    walk: &mut Walk,
    last: Option<(u64, usize)>,
) -> Result<Option<Finding>> {
    let is_footer = |bytes| {
        let (batch, mut scratch) = (Batch::parse(bytes).ok().filter(|batch| batch.is_control())?, Vec::new());
        let record = batch.skip_checksum().records(&mut scratch, 1 << 20).ok()?.last()?.ok()?;
        Some(ControlKey::parse(record.key()?).ok()?.kind == ControlType::SnapshotFooter)
    };
    let is_complete = match last {
        _ if path.extension().is_none_or(|extension| extension != "checkpoint") => true,
        None => false,
        // Kafka does not require a footer in this file.
        Some(_) if path.ends_with("bootstrap.checkpoint") => true,
        Some((position, size)) => is_footer(walk.bytes(position, size)?) == Some(true),
    };
    Ok((!is_complete)
        .then(|| Finding::new(Problem::TornTail, path, "the snapshot is incomplete: the footer is missing")))
}

#[inline]
fn count(header: &BatchHeader, report: &mut Report) {
    report.batches += 1;
    report.records += header.records_count().unwrap_or(1).max(0) as u64;
}

/// The three indexes of a segment.
struct Indexes {
    offsets: OffsetCheck,
    times: Entries<TimeEntry>,
    aborts: Entries<TxnEntry>,
    /// The largest timestamp of the valid batches.
    largest: i64,
}

impl Segment<'_> {
    /// Checks the segment. Calls `progress` with the number of bytes read since the previous call.
    pub(super) fn check(&self, report: &mut Report, progress: &dyn Fn(u64)) -> Result<Summary> {
        let Self { backend, path, base, .. } = *self;
        let mut walk = Walk::open(
            backend,
            path,
            Offset::new(base),
            self.next_base.map(Offset::new),
            self.epochs.unwrap_or_default(),
            self.deep,
        )?;
        let mut indexes = self.open_indexes();
        report.segments += 1;
        report.bytes += walk.size();
        let mut summary = Summary { end: base, tail: 0..walk.size(), ..Summary::default() };
        summary.transactions.dense_from = base;
        let may_grow = self.next_base.is_none() && self.expects_writer;
        let limit = self.next_base.unwrap_or(base.saturating_add(i32::MAX.into()));
        let (mut reported, mut epoch, mut epoch_end) = (0, None, 0);
        let mut newer = None;
        while let Some(item) = walk.next()? {
            let (position, header, is_known) = match item {
                Item::Batch { position, header } => (position, header, true),
                Item::Damage(found @ Damage { header: Some(header), .. }) if found.problem.is_newer() => {
                    let position = found.bytes.start;
                    // One finding covers all such batches, so that they do not displace the findings about damage.
                    let ends = (found.bytes.end, found.offsets.end);
                    let all: &mut Damage = newer.get_or_insert(found);
                    (all.bytes.end, all.offsets.end) = ends;
                    (position, header, false)
                }
                Item::Zeros(bytes) => {
                    if let Some(next) = self.next_base.filter(|_| !summary.open_ended) {
                        summary.open_ended = summary.end < next;
                        let finding =
                            Finding::new(Problem::PreallocTail, path, "a closed segment ends with zeros");
                        report
                            .add(finding.at(bytes).covering(summary.end..next).error_if(summary.open_ended));
                    }
                    break;
                }
                Item::Damage(damage) => {
                    summary.open_ended = true;
                    if may_grow && !self.flushed && walk.is_being_written(&damage)? {
                        break;
                    }
                    summary.transactions.interrupt(damage.offsets.end.get());
                    report.add(finding(path, damage));
                    continue;
                }
            };
            let offsets = header.base_offset().map_or(summary.end, Offset::get)..span(&header).end;
            summary.tail.start = position + header.size() as u64;
            if std::mem::take(&mut summary.open_ended) {
                indexes.offsets.pending = None;
                indexes.offsets.entries.skip(position as i64);
                indexes.times.skip(span(&header).start);
                indexes.aborts.skip(offsets.start);
                summary.transactions.interrupt(offsets.start);
            } else if offsets.start > summary.end {
                summary.gaps += 1;
                summary.first_gap.get_or_insert((summary.end..offsets.start, position..summary.tail.start));
                summary.transactions.dense_from = offsets.start;
            }
            summary.end = offsets.end;
            count(&header, report);
            indexes.largest = indexes.largest.max(Timestamp::to_raw(header.max_timestamp()));
            indexes.offsets.batch(position, &header, &offsets);
            indexes.times.batch(&header, &offsets);
            if header.is_control() && !is_known {
                // It may end a transaction.
                indexes.aborts.skip(offsets.end);
                summary.transactions.interrupt(offsets.end);
            } else if header.is_transactional() {
                let marker = walk.marker(position, &header)?;
                summary.transactions.batch(&header, marker, &mut indexes.aborts, self.log_start..limit);
            }
            if header.leader_epoch() != epoch || offsets.end > epoch_end {
                (epoch, epoch_end) =
                    (header.leader_epoch(), self.check_epoch(&header, &mut summary.epoch_mismatch));
            }
            if position - reported >= PROGRESS_STEP {
                progress(position - std::mem::replace(&mut reported, position));
            }
        }
        if let Some(unchecked) = walk.unchecked.take() {
            report.add(unchecked);
        }
        progress(summary.tail.end.saturating_sub(reported));
        summary.open_ended = summary.open_ended
            || (may_grow && walk.may_continue(summary.tail.start, Offset::new(summary.end))?);
        self.finish(indexes, &mut summary, report);
        if let Some(batches) = newer {
            report.add(finding(path, batches));
        }
        Ok(summary)
    }

    /// Opens the segment's three indexes.
    fn open_indexes(&self) -> Indexes {
        let Self { backend, path, base, .. } = *self;
        let index = |kind| sibling(path, kind);
        Indexes {
            offsets: OffsetCheck {
                entries: Entries::open(backend, index(FileKind::OffsetIndex), base),
                pending: None,
            },
            times: Entries::open(backend, index(FileKind::TimeIndex), base),
            aborts: Entries::open(backend, index(FileKind::TxnIndex), base),
            largest: -1,
        }
    }

    /// Compares a batch with the leader epoch checkpoint. Returns the offset at which the next entry starts.
    fn check_epoch(&self, header: &BatchHeader, mismatch: &mut Option<Finding>) -> i64 {
        let (Some(epochs), Some(found)) = (self.epochs, header.leader_epoch()) else { return i64::MAX };
        let offsets = span(header);
        let after = epochs.partition_point(|entry| entry.start_offset.get() < offsets.end);
        let entry = epochs[..after].last();
        let fault = match entry {
            // The first entry moves with the log start offset, which can be inside a batch.
            Some(entry)
                if entry.epoch == found && (after == 1 || entry.start_offset.get() <= offsets.start) =>
            {
                None
            }
            // The file is written in the background, so the newest epoch can be missing.
            Some(entry) => Some((
                format!(
                    "epoch {} starts at offset {}, but the batch at offset {} has epoch {found}",
                    entry.epoch, entry.start_offset, offsets.start
                ),
                self.flushed || after < epochs.len() || found <= entry.epoch,
            )),
            // A log without replicas leaves the file empty for its first epoch.
            None => (epochs.is_empty() && found.get() != 0)
                .then(|| (format!("leader epoch {found} has no entry: the file is missing or empty"), false)),
        };
        if let Some((message, damage)) = fault
            && mismatch.is_none()
            && offsets.end > self.log_start
        {
            let finding =
                Finding::new(Problem::EpochMismatch, &self.path.with_file_name(LEADER_EPOCHS), message);
            let line = entry.map(|_| (FIRST_ENTRY_LINE + after - 1) as u64);
            *mismatch = Some(Finding { line, ..finding }.covering(offsets).error_if(damage));
        }
        epochs.get(after).map_or(i64::MAX, |entry| entry.start_offset.get())
    }

    fn finish(&self, indexes: Indexes, summary: &mut Summary, report: &mut Report) {
        let Indexes { mut offsets, mut times, mut aborts, largest } = indexes;
        if !summary.open_ended {
            offsets.reject_pending();
            if self.next_base.is_none_or(|next| next == summary.end) {
                summary.transactions.reject_ahead(&mut aborts);
            }
            let overruns = [offsets.entries.reject_rest(), times.reject_rest(), aborts.reject_rest()];
            summary.overrun_indexes = overruns.into_iter().map(usize::from).sum();
        }
        let sealed = self.next_base.is_some();
        let is_complete = sealed || (self.flushed && !self.may_have_lagging_indexes);
        // An entry with timestamp 0 for the base offset looks like padding.
        let indexed = times.confirmed.map_or(0, |entry| entry.timestamp);
        if is_complete
            && indexed < largest
            && !times.absent
            && report.is_healthy()
            && !report.findings.iter().any(|finding| finding.problem.is_newer())
            && times.report.is_healthy()
        {
            let message = format!(
                "the segment's largest timestamp {largest} has no entry, which affects retention and lookups by time"
            );
            report.add(
                Finding::new(Problem::TimeMissing, &times.path, message)
                    .at(times.at..times.at)
                    .error_if(self.flushed),
            );
        }
        for (missing, path) in
            [(offsets.entries.absent, &offsets.entries.path), (times.absent && largest >= 0, &times.path)]
        {
            if missing && self.needs_indexes && summary.tail.start > 0 {
                let finding = Finding::new(Problem::MissingIndex, path, "the index file is missing");
                report.add(finding.error_if(!self.may_lack_indexes));
            }
        }
        let padding = sealed.then_some(self.flushed);
        report.merge(offsets.entries.finish(padding, is_complete));
        report.merge(times.finish(padding.filter(|_| largest > 0), is_complete));
        report.merge(aborts.finish(None, true));
    }
}
