//! Dumps `.index` and `.timeindex` files and checks them against the segment's `.log` file.

use std::path::{Path, PathBuf};

use kseg_format::{Offset, Timestamp};

use super::problem::Problem;
use super::report::{Field, Finding, Place, Report};
use crate::error::{Result, expected_and_found};
use crate::read::{BufferedFile, ScanError, Scanner, Step, open_file};

const OFFSET_ENTRY: usize = 8;
const TIME_ENTRY: usize = 12;

/// Shows an offset index.
pub(super) fn dump_offsets(path: &Path, base: Option<Offset>, report: &mut Report) -> Result<()> {
    let mut index = Index::open(path, base, OFFSET_ENTRY, report)?;
    let mut log = index.log();
    let mut before: Option<(Offset, i64)> = None;
    while let Some(entry) = index.next()? {
        let [o0, o1, o2, o3, p0, p1, p2, p3] = entry;
        let relative = i32::from_be_bytes([o0, o1, o2, o3]);
        let position = i32::from_be_bytes([p0, p1, p2, p3]);
        if (relative, position) == (0, 0) && index.only_zeros_follow()? {
            return index.end_of_padding(Problem::IndexPadding, report);
        }
        let (offset, position) = (index.absolute(relative), i64::from(position));
        report.entry(
            "index_entry",
            path,
            &[Field::Number("offset", offset.get()), Field::Number("pos", position)],
        )?;
        let here = |problem, expected: String, found: String| Finding {
            problem,
            path,
            place: Place::Byte(index.at - OFFSET_ENTRY as u64),
            offset: Some(offset.get()),
            expected,
            found,
        };
        if relative < 0 || before.is_some_and(|(last, _)| offset <= last) {
            let last = before.map_or(index.base.get() - 1, |(last, _)| last.get());
            report.finding(here(
                Problem::IndexOrder,
                format!("an offset above {last}"),
                offset.to_string(),
            ))?;
        }
        if before.is_some_and(|(_, last)| position <= last) {
            let last = before.map_or(-1, |(_, last)| last);
            report.finding(here(
                Problem::IndexOrder,
                format!("a position above {last}"),
                position.to_string(),
            ))?;
        }
        before = Some((offset, position));
        if let Ok(log) = &mut log {
            match ends_at(log, position)? {
                Ok(last) if last == offset => {}
                Ok(last) => {
                    let expected = format!("last offset {last} of the batch at position {position}");
                    report.finding(here(Problem::IndexMismatch, expected, offset.to_string()))?;
                }
                Err(found) => {
                    report.finding(here(
                        Problem::IndexPosition,
                        "the position of a batch".to_owned(),
                        format!("{position}, {found}"),
                    ))?;
                }
            }
        }
        index.entries += 1;
    }
    index.end(Problem::IndexLength, report)?;
    log.map(|_| ())
}

/// Shows a time index.
pub(super) fn dump_times(path: &Path, base: Option<Offset>, report: &mut Report) -> Result<()> {
    let mut index = Index::open(path, base, TIME_ENTRY, report)?;
    let mut log = index.log();
    let mut before: Option<(i64, Offset)> = None;
    while let Some(entry) = index.next()? {
        let [t0, t1, t2, t3, t4, t5, t6, t7, o0, o1, o2, o3] = entry;
        let timestamp = i64::from_be_bytes([t0, t1, t2, t3, t4, t5, t6, t7]);
        let relative = i32::from_be_bytes([o0, o1, o2, o3]);
        if (timestamp, relative) == (0, 0) && index.only_zeros_follow()? {
            return index.end_of_padding(Problem::TimePadding, report);
        }
        let offset = index.absolute(relative);
        report.entry(
            "time_index_entry",
            path,
            &[Field::Time(Some(timestamp)), Field::Number("offset", offset.get())],
        )?;
        let here = |problem, expected: String, found: String| Finding {
            problem,
            path,
            place: Place::Byte(index.at - TIME_ENTRY as u64),
            offset: Some(offset.get()),
            expected,
            found,
        };
        if before.is_some_and(|(last, _)| timestamp <= last) {
            let last = before.map_or(-1, |(last, _)| last);
            report.finding(here(
                Problem::TimeOrder,
                format!("a timestamp above {last}"),
                timestamp.to_string(),
            ))?;
        }
        if relative < 0 || before.is_some_and(|(_, last)| offset <= last) {
            let last = before.map_or(index.base.get() - 1, |(_, last)| last.get());
            report.finding(here(
                Problem::TimeOrder,
                format!("an offset above {last}"),
                offset.to_string(),
            ))?;
        }
        before = Some((timestamp, offset));
        if let Ok(log) = &mut log {
            match largest_timestamp(log, offset)? {
                Some(largest) if largest == timestamp => {}
                Some(largest) => {
                    let expected = format!("largest timestamp {largest} of the batch with offset {offset}");
                    report.finding(here(Problem::TimeMismatch, expected, timestamp.to_string()))?;
                }
                None => {
                    let expected = "an offset present in the log".to_owned();
                    report.finding(here(Problem::TimeOffset, expected, offset.to_string()))?;
                }
            }
        }
        index.entries += 1;
    }
    index.end(Problem::TimeLength, report)?;
    log.map(|_| ())
}

/// A sequential reader of an index file.
#[derive(Debug)]
pub(super) struct Index<'p> {
    path: &'p Path,
    pub(super) base: Offset,
    file: BufferedFile,
    len: u64,
    entry: usize,
    /// The position after the last entry read.
    pub(super) at: u64,
    pub(super) entries: u64,
    /// The number of problems reported before this file.
    problems: u64,
}

impl<'p> Index<'p> {
    pub(super) fn open(
        path: &'p Path,
        base: Option<Offset>,
        entry: usize,
        report: &mut Report,
    ) -> Result<Index<'p>> {
        let file = open_file(path)?;
        let len = file.size();
        let problems = report.problems();
        report.named(path, base, len)?;
        Ok(Index { path, base: base.unwrap_or(Offset::ZERO), file, len, entry, at: 0, entries: 0, problems })
    }

    /// Opens the segment's `.log` file, with the same suffix (such as `.swap`) as the index.
    pub(super) fn log(&self) -> Result<Scanner> {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let mut words: Vec<&str> = name.split('.').collect();
        if let Some(kind) =
            words.iter_mut().rfind(|word| matches!(**word, "index" | "timeindex" | "txnindex"))
        {
            *kind = "log";
        }
        let log: PathBuf = self.path.with_file_name(words.join("."));
        let mut walk = Scanner::new(open_file(&log)?);
        walk.headers_only(true);
        Ok(walk)
    }

    pub(super) fn next<const N: usize>(&mut self) -> Result<Option<[u8; N]>> {
        let Some(entry) = self.file.bytes(self.at, N)?.first_chunk().copied() else { return Ok(None) };
        self.at += N as u64;
        Ok(Some(entry))
    }

    fn absolute(&self, relative: i32) -> Offset {
        Offset::new(self.base.get().wrapping_add(i64::from(relative)))
    }

    fn only_zeros_follow(&mut self) -> Result<bool> {
        let mut at = self.at;
        loop {
            let bytes = self.file.bytes(at, 64 * 1024)?;
            if bytes.is_empty() {
                return Ok(true);
            }
            if bytes.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
            at += bytes.len() as u64;
        }
    }

    /// Finishes a file whose padding starts at the last entry read.
    fn end_of_padding(mut self, problem: Problem, report: &mut Report) -> Result<()> {
        self.at -= self.entry as u64;
        let found = format!("{} bytes of zeros, which are padding", self.len.saturating_sub(self.at));
        self.report_problem(problem, "an entry or the end of the file", found, report)?;
        report.file_end(self.path, "entries", self.entries, self.problems)
    }

    /// Finishes a file, reporting a partial last entry.
    pub(super) fn end(&self, problem: Problem, report: &mut Report) -> Result<()> {
        let rest = self.len.saturating_sub(self.at);
        if rest > 0 {
            let expected = format!("whole entries of {} bytes", self.entry);
            self.report_problem(problem, &expected, format!("{rest} trailing bytes"), report)?;
        }
        report.file_end(self.path, "entries", self.entries, self.problems)
    }

    fn report_problem(
        &self,
        problem: Problem,
        expected: &str,
        found: String,
        report: &mut Report,
    ) -> Result<()> {
        report.finding(Finding {
            problem,
            path: self.path,
            place: Place::Byte(self.at),
            offset: None,
            expected: expected.to_owned(),
            found,
        })
    }
}

/// Returns the last offset of the batch at `position`, or the reason there is no batch.
fn ends_at(log: &mut Scanner, position: i64) -> Result<Result<Offset, String>> {
    let end = log.end();
    match u64::try_from(position) {
        Ok(position) if position < end => log.seek(position),
        _ => return Ok(Err(format!("in a log of {end} bytes"))),
    }
    match log.peek() {
        Ok(Step::Batch(header)) => Ok(Ok(header.last_offset())),
        Ok(Step::Torn { .. }) => Ok(Err("where the batch is incomplete".to_owned())),
        Ok(Step::Zeros { .. }) => Ok(Err("where the log has zeros".to_owned())),
        Ok(Step::End) => Ok(Err("where the log ends".to_owned())),
        Err(ScanError::Decode(error)) => {
            let (expected, found) = expected_and_found(&error);
            Ok(Err(format!("where the log has {found} instead of {expected}")))
        }
        Err(ScanError::Io(error)) => Err(error.into()),
    }
}

/// Returns the largest timestamp (or -1) of the batch that contains `offset`, or `None` if there is no such
/// batch.
///
/// The scan continues from its current position, and restarts if an entry is out of order.
fn largest_timestamp(log: &mut Scanner, offset: Offset) -> Result<Option<i64>> {
    let mut from_start = log.position() == 0;
    loop {
        match log.peek() {
            Ok(Step::Batch(header)) => {
                let lowest = header.base_offset().unwrap_or(header.last_offset());
                if offset < lowest && header.base_offset().is_some() {
                    if from_start {
                        return Ok(None);
                    }
                    log.seek(0);
                    from_start = true;
                } else if offset <= header.last_offset() {
                    return Ok(Some(Timestamp::to_raw(header.max_timestamp())));
                } else {
                    log.advance(&header);
                }
            }
            Ok(_) => {
                if from_start {
                    return Ok(None);
                }
                log.seek(0);
                from_start = true;
            }
            // The dump of the log file reports the damage.
            Err(ScanError::Decode(_)) => return Ok(None),
            Err(ScanError::Io(error)) => return Err(error.into()),
        }
    }
}
