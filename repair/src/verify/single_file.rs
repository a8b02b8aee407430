//! Applies the verifier's rules to a file on its own, for `kseg dump`. Not part of the stable API.
//!
//! Neighbouring segments and checkpoints are ignored, because the file can be a copy in an unrelated folder.

use std::io;
use std::ops::Range;
use std::path::Path;

use kseg_format::{Batch, BatchHeader, Offset};
use kseg_io_backends::{Backend, IoError, Kind};
use kseg_log::internal::inspect::BufferedFile;
use kseg_segment::FileKind;

use super::entries::{Entries, Entry};
use super::indexes::{OffsetEntry, TimeEntry};
pub use super::newer::mark_newer;
use super::problem::Problem;
use super::report::{Finding, Report};
use super::rotated::RotatedSegment;
use super::segment::{Segment, finding, sibling};
pub use super::side_files::{
    FIRST_ENTRY_LINE, checkpoint, epoch_entries, metadata, misnamed, partition_metadata, producers,
};
use super::transactions::{Transactions, TxnEntry};
pub use super::verifier::is_redpanda_name;
use super::walk::{Item, Walk, span};

/// A part of a file of batches.
#[derive(Debug)]
pub enum Part<'a> {
    /// A batch, which can be damaged, and its position.
    Batch(Batch<'a>, u64),
    /// A finding and the offset of its batch, or else the next expected offset.
    Finding(Finding, i64),
}

/// Reports the renamed or compressed segments in the partition folder `dir`.
pub fn rotated_segments(backend: &dyn Backend, dir: &Path) -> Result<Report, IoError> {
    let mut report = Report::default();
    RotatedSegment::report_all(backend, dir, &backend.names().list(dir)?, &mut report);
    Ok(report)
}

/// Passes the batches and findings of a file to `visit` in file order. `base` is the offset in the file's name.
pub fn batches<E: From<IoError>>(
    backend: &dyn Backend,
    path: &Path,
    base: Option<Offset>,
    deep: bool,
    mut visit: impl FnMut(Part<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let first = || BufferedFile::open(backend, path).ok()?.header(0).ok()??.base_offset();
    let base = base.or_else(first).unwrap_or_default().max(Offset::ZERO);
    let mut walk = Walk::open(backend, path, base, None, &[], deep)?;
    let (mut offset, mut skipped, mut last, mut is_damaged) = (base.get(), None, None, false);
    while let Some(item) = walk.next()? {
        let (bytes, header, damage) = match item {
            Item::Batch { position, header } => {
                last = Some((position, header.size()));
                (position..position + header.size() as u64, Some(header), None)
            }
            Item::Damage(damage) if walk.is_being_written(&damage)? => break,
            Item::Damage(mut damage) => {
                is_damaged = true;
                // The scan has corrected the header of an intact batch. Show the stored value too.
                let stored = BatchHeader::read(walk.bytes(damage.bytes.start, BatchHeader::MAX_LEN)?);
                damage.message.extend(
                    stored
                        .err()
                        .filter(|_| damage.intact && !damage.problem.is_newer())
                        .map(|error| format!(": {error}")),
                );
                (damage.bytes.clone(), damage.header, Some(damage))
            }
            Item::Zeros(bytes) => {
                let message = format!("the file ends with {} bytes of zeros", bytes.end - bytes.start);
                let zeros = Finding::new(Problem::PreallocTail, path, message).at(bytes).error_if(false);
                visit(Part::Finding(zeros, offset))?;
                break;
            }
        };
        skipped.take().map_or(Ok(()), &mut visit)?;
        let mut rest = bytes.end - bytes.start;
        if let Some(header) = header.filter(|header| header.size() as u64 <= rest)
            && let Ok(batch) = Batch::parse(walk.bytes(bytes.start, header.size())?)
        {
            (offset, rest) = (span(&batch).start, rest - batch.size() as u64);
            visit(Part::Batch(batch, bytes.start))?;
        }
        if let Some(unchecked) = walk.unchecked.take() {
            visit(Part::Finding(unchecked, offset))?;
        }
        if rest > 0 && !damage.as_ref().is_some_and(|damage| damage.problem.is_newer()) {
            let message = format!("{rest} invalid bytes were skipped");
            skipped = Some(Part::Finding(Finding::new(Problem::Skipped, path, message).at(bytes), offset));
        }
        let end =
            damage.as_ref().map(|damage| damage.offsets.end).or(header.map(|header| header.next_offset()));
        damage.map_or(Ok(()), |damage| visit(Part::Finding(finding(path, damage), offset)))?;
        offset = end.map_or(offset, Offset::get);
    }
    let incomplete = super::segment::missing_footer(path, &mut walk, last)?.filter(|_| !is_damaged);
    incomplete.map_or(Ok(()), |found| visit(Part::Finding(found, offset)))
}

/// The result of checking an index.
#[derive(Debug)]
pub struct IndexCheck {
    /// The findings in this index.
    pub findings: Vec<Finding>,
    /// The position after the last entry. Padding or a partial entry can follow.
    pub end: u64,
    /// The error that prevented the comparison with the `.log` file. Only order and length were checked then.
    pub log_error: Option<IoError>,
}

/// Checks an index against the `.log` file with the same name and suffix.
pub fn index(backend: &dyn Backend, path: &Path, kind: FileKind, base: Offset) -> IndexCheck {
    match kind {
        FileKind::OffsetIndex => index_of::<OffsetEntry>(backend, path, base.get()),
        FileKind::TimeIndex => index_of::<TimeEntry>(backend, path, base.get()),
        _ => index_of::<TxnEntry>(backend, path, base.get()),
    }
}

fn index_of<E: Entry>(backend: &dyn Backend, path: &Path, base: i64) -> IndexCheck {
    let mut entries = Entries::<E>::open(backend, path.to_owned(), base);
    let (end, padding) = (entries.end, entries.padding("the index ends with zeros, which are padding"));
    let (mut report, log_error) = match segment(backend, &sibling(path, FileKind::Log), base) {
        Ok(mut report) => {
            // The verifier blames only the log for these entries, but the caller shows only the index.
            for keys in
                report.findings.iter().filter_map(|finding| unreachable_keys::<E>(finding, report.bytes))
            {
                entries.skip(keys.start);
                while let Some(entry) = entries.before(keys.end) {
                    entries.reject(E::DANGLING, entry.dangling());
                }
            }
            entries.report.retain(|found| found.problem == E::DANGLING);
            report.merge(entries.report);
            (report, None)
        }
        Err(error) => {
            while entries.before(i64::MAX).is_some() {
                entries.accept();
            }
            (entries.finish(None, true), Some(error))
        }
    };
    mark_newer(backend, &mut report, &|| false);

    let mut findings = report.findings;
    findings.retain(|finding| finding.path == path);
    let end = if findings.iter().any(|finding| finding.problem.is_newer()) { 0 } else { end };
    findings.extend(padding);
    IndexCheck { findings, end, log_error }
}

/// Returns the keys of the index entries that lead to no batch header because of a finding in a log of `size` bytes.
fn unreachable_keys<E: Entry>(finding: &Finding, size: u64) -> Option<Range<i64>> {
    let (bytes, offsets) = (finding.bytes.as_ref()?, finding.offsets.as_ref());
    let keys = match (E::DANGLING, finding.problem) {
        (Problem::IndexPosition, Problem::Framing | Problem::TornTail) => {
            bytes.start as i64..bytes.end as i64
        }
        // The first header of the range is readable.
        (Problem::IndexPosition, Problem::Checksum) => bytes.start as i64 + 1..bytes.end as i64,
        (Problem::TimeOffset, Problem::Framing | Problem::TornTail) => {
            offsets.map(|offsets| offsets.start.get()..offsets.end.get())?
        }
        _ => return None,
    };
    let is_last = finding.problem == Problem::TornTail || bytes.end >= size;
    Some(if is_last { keys.start..i64::MAX } else { keys })
}

fn segment(backend: &dyn Backend, path: &Path, base: i64) -> Result<Report, IoError> {
    if backend.names().stat(path)?.is_some_and(|stat| stat.kind != Kind::File) {
        return Err(IoError::new("open", path, io::Error::other("not a regular file")));
    }
    let segment = Segment {
        may_lack_indexes: false,
        backend,
        path,
        base,
        next_base: None,
        log_start: 0,
        epochs: None,
        flushed: false,
        may_have_lagging_indexes: false,
        expects_writer: true,
        needs_indexes: false,
        deep: false,
    };
    let (mut report, mut earlier) = (Report::default(), Transactions::default());
    let summary = segment.check(&mut report, &|_| {})?;
    earlier.interrupt(base);
    earlier.extend(summary.transactions, base, &sibling(path, FileKind::TxnIndex), 0, &mut report);
    Ok(report)
}
