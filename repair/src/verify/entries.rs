//! A sequential reader of index entries that checks their length and order.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::PathBuf;

use kseg_io_backends::Backend;
use kseg_log::internal::inspect::BufferedFile;

use super::problem::Problem;
use super::report::{Finding, Report};

/// The smallest step in which a write extends a file.
const PAGE: u64 = 4096;

/// An entry of one of the three indexes.
pub(super) trait Entry: Copy {
    const LEN: u64;
    const LENGTH: Problem;
    const ORDER: Problem;
    /// The problem of an entry that refers to no batch.
    const DANGLING: Problem;
    /// The problem of trailing zeros, if writers preallocate this index.
    const PADDING: Option<Problem>;

    fn decode(bytes: &[u8], base: i64) -> Self;
    /// Returns the position or offset at which the entry is compared with the log.
    fn key(&self) -> i64;
    fn offset(&self) -> i64 {
        self.key()
    }
    fn precedes(&self, other: &Self) -> bool;
    fn dangling(&self) -> String;
}

/// A cursor over an index file. It skips entries that are out of order, so that they do not hide the others.
pub(super) struct Entries<E> {
    pub(super) path: PathBuf,
    pub(super) report: Report,
    pub(super) absent: bool,
    /// The last entry that matched the log.
    pub(super) confirmed: Option<E>,
    /// The position of the current entry.
    pub(super) at: u64,
    file: Option<BufferedFile>,
    pub(super) base: i64,
    /// The position after the last entry.
    pub(super) end: u64,
    current: Option<E>,
    /// Whether the next entry conflicts with the current one. The log decides which of them is wrong.
    contested: bool,
}

impl<E: Entry> Entries<E> {
    pub(super) fn open(backend: &dyn Backend, path: PathBuf, base: i64) -> Self {
        let opened = BufferedFile::open(backend, &path).and_then(|mut file| {
            let used =
                if E::PADDING.is_some() { file.data_end()?.next_multiple_of(E::LEN) } else { file.size };
            Ok((used.min(file.size - file.size % E::LEN), file))
        });
        let absent = opened.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        let mut report = Report::default();
        let (end, file) = report.readable(opened).unzip();
        let mut entries = Self {
            path,
            report,
            absent,
            confirmed: None,
            at: 0,
            file,
            base,
            end: end.unwrap_or(0),
            current: None,
            contested: false,
        };
        entries.load();
        entries
    }

    #[inline]
    fn read(&mut self, ahead: u64) -> Option<E> {
        let len = ((ahead + 1) * E::LEN) as usize;
        if self.at + len as u64 > self.end {
            return None;
        }
        match self.file.as_mut()?.at_least(self.at, len) {
            Ok(bytes) => Some(E::decode(bytes.get(len - E::LEN as usize..len)?, self.base)),
            Err(error) => {
                self.file = None;
                self.report.readable(Err(error))
            }
        }
    }

    fn load(&mut self) {
        let (confirmed, base) = (self.confirmed, self.base);
        let possible = |entry: &E| confirmed.map_or(entry.offset() >= base, |before| before.precedes(entry));
        loop {
            self.current = self.read(0);
            let Some(entry) = self.current else { return };
            if possible(&entry) {
                let conflicting = self.read(1).filter(|next| !entry.precedes(next) && possible(next));
                self.contested = conflicting.is_some();
                let Some(next) = conflicting else { return };
                if self.read(2).is_none_or(|third| entry.precedes(&third) || !next.precedes(&third)) {
                    return;
                }
            }
            let bytes = self.bytes();
            self.at = bytes.end;
            self.error(E::ORDER, bytes, "index entries are out of order".to_owned());
        }
    }

    /// Returns the current entry if its key is below `end`.
    #[inline]
    pub(super) fn before(&self, end: i64) -> Option<E> {
        self.current.filter(|entry| entry.key() < end)
    }

    pub(super) fn bytes(&self) -> Range<u64> {
        self.at..self.at + E::LEN
    }

    fn advance(&mut self) {
        self.at += E::LEN;
        self.load();
    }

    pub(super) fn accept(&mut self) {
        self.confirmed = self.current;
        self.advance();
    }

    pub(super) fn reject(&mut self, problem: Problem, message: String) {
        self.error(problem, self.bytes(), message);
        if self.contested {
            // The scan may have passed the batch of the next entry.
            self.at += E::LEN;
        }
        self.advance();
    }

    /// Skips the entries with a key below `end`, which refer to a damaged part of the log.
    pub(super) fn skip(&mut self, end: i64) {
        while self.before(end).is_some() {
            self.advance();
        }
    }

    /// Reports an error, or extends the previous finding if it is adjacent and of the same kind.
    pub(super) fn error(&mut self, problem: Problem, bytes: Range<u64>, message: String) {
        let last = self
            .report
            .findings
            .last_mut()
            .filter(|last| last.problem == problem && self.report.warnings == 0);
        match last.and_then(|last| last.bytes.as_mut()).filter(|last| last.end == bytes.start) {
            Some(last) => last.end = bytes.end,
            None => self.report.add(Finding::new(problem, &self.path, message).at(bytes)),
        }
    }

    /// Reports the first entry of a form that only some broker versions write.
    pub(super) fn unusual(&mut self, problem: Problem, bytes: Range<u64>, message: &str) {
        if self.report.warnings == 0 {
            self.report.add(Finding::new(problem, &self.path, message).at(bytes).error_if(false));
        }
    }

    /// Rejects the remaining entries and returns whether there were any.
    pub(super) fn reject_rest(&mut self) -> bool {
        let any = self.current.is_some();
        while let Some(entry) = self.current {
            self.reject(E::DANGLING, entry.dangling());
        }
        any
    }

    /// Returns a finding for the zeros after the last entry, if there are any.
    pub(super) fn padding(&self, message: &str) -> Option<Finding> {
        let (problem, size) = (E::PADDING?, self.file.as_ref()?.size);
        (self.end + E::LEN <= size).then(|| Finding::new(problem, &self.path, message).at(self.end..size))
    }

    /// Checks the end of the file. `padding` says whether zeros there are an error, a warning or expected (`None`).
    ///
    /// Unless the file `is_complete`, a write in progress or a crash can end it at a page boundary within an entry.
    pub(super) fn finish(mut self, padding: Option<bool>, is_complete: bool) -> Report {
        let size = self.file.as_ref().map_or(0, |file| file.size);
        let partial = size % E::LEN;
        let is_interrupted = !is_complete && size.is_multiple_of(PAGE);
        if partial > 0 && !is_interrupted {
            self.error(
                E::LENGTH,
                size - partial..size,
                format!("expected an entry of {} bytes, found {partial} bytes", E::LEN),
            );
        }
        if let Some(damage) = padding
            && let Some(finding) = self.padding("the index of a closed segment ends with zeros")
        {
            self.report.add(finding.error_if(damage));
        }
        self.report
    }
}
