//! The results of a verification.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};

use kseg_format::Offset;
use kseg_io_backends::IoError;

use super::problem::Problem;

/// The number of findings that are kept in total.
pub(super) const FINDINGS_MAX: usize = 20_000;
/// The number of consecutive findings that are kept for one file.
pub(super) const FILE_FINDINGS_MAX: usize = 100;

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// An unusual state that a correct writer can also produce.
    Warning,
    /// Damage.
    Error,
}

impl Severity {
    /// Returns `warning` or `error`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// A problem and its location.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The kind of problem.
    pub problem: Problem,
    /// Whether the problem is damage.
    pub severity: Severity,
    /// The file or folder.
    pub path: PathBuf,
    /// The affected bytes of a binary file. An empty range marks the position of missing data.
    pub bytes: Option<Range<u64>>,
    /// The affected line of a text file, starting at 1.
    pub line: Option<u64>,
    /// The affected offsets.
    pub offsets: Option<Range<Offset>>,
    /// A description without the location.
    pub message: String,
    /// The topic of the affected entry in a checkpoint. Not part of the stable API.
    #[doc(hidden)]
    pub entry_topic: Option<String>,
}

impl Finding {
    pub(super) fn new(problem: Problem, path: &Path, message: impl Into<String>) -> Self {
        let (path, message) = (path.to_owned(), message.into());
        let severity =
            if problem.is_newer() || problem == Problem::Limit { Severity::Warning } else { Severity::Error };
        Self { problem, severity, path, bytes: None, line: None, offsets: None, message, entry_topic: None }
    }

    pub(super) fn at(self, bytes: Range<u64>) -> Self {
        Self { bytes: Some(bytes), ..self }
    }

    pub(super) fn on_line(self, line: usize) -> Self {
        Self { line: Some(line as u64), ..self }
    }

    pub(super) fn covering(self, offsets: Range<i64>) -> Self {
        Self {
            offsets: (!offsets.is_empty()).then(|| Offset::new(offsets.start)..Offset::new(offsets.end)),
            ..self
        }
    }

    pub(super) fn error_if(self, damage: bool) -> Self {
        Self { severity: if damage { Severity::Error } else { Severity::Warning }, ..self }
    }

    /// Returns a key that orders findings and identifies them across runs.
    pub(super) fn key(&self) -> (&Path, Option<u64>, Problem, Option<Offset>) {
        let position = self.bytes.as_ref().map(|bytes| bytes.start).or(self.line);
        (&self.path, position, self.problem, self.offsets.as_ref().map(|offsets| offsets.start))
    }
}

/// The findings and totals of a verification.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Report {
    /// The findings by path and position, limited to 100 per file and 20,000 in total.
    pub findings: Vec<Finding>,
    /// The number of findings over those limits.
    pub omitted: u64,
    /// The number of errors, including omitted ones.
    pub errors: u64,
    /// The number of warnings, including omitted ones.
    pub warnings: u64,
    /// The number of partitions checked.
    pub partitions: u64,
    /// The number of segments checked.
    pub segments: u64,
    /// The number of valid batches.
    pub batches: u64,
    /// The number of records in valid batches. A compressed v0 or v1 message counts as one.
    pub records: u64,
    /// The total size of the segments' `.log` files.
    pub bytes: u64,
}

impl Report {
    /// Returns whether no damage was found. A healthy report can contain warnings.
    pub fn is_healthy(&self) -> bool {
        self.errors == 0
    }

    fn counter(&mut self, severity: Severity) -> &mut u64 {
        match severity {
            Severity::Warning => &mut self.warnings,
            Severity::Error => &mut self.errors,
        }
    }

    pub(super) fn add(&mut self, finding: Finding) {
        *self.counter(finding.severity) += 1;
        let file_full = (self.findings.last_chunk::<FILE_FINDINGS_MAX>())
            .is_some_and(|last| last.iter().all(|other| other.path.as_os_str() == finding.path.as_os_str()));
        if file_full || self.findings.len() >= FINDINGS_MAX {
            self.omitted += 1;
        } else {
            self.findings.push(finding);
        }
    }

    /// Records an I/O error as a finding, unless a writer deleted the file.
    pub(super) fn readable<T>(&mut self, result: Result<T, IoError>) -> Option<T> {
        if let Err(error) = &result
            && error.kind() != ErrorKind::NotFound
        {
            let message = format!("cannot {}: {}", error.op(), error.io_error());
            let bytes = error.at().map(|at| at..at + error.size().unwrap_or(0));
            self.add(Finding { bytes, ..Finding::new(Problem::Unreadable, error.path(), message) });
        }
        result.ok()
    }

    /// Removes the listed findings that `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(&Finding) -> bool) {
        for finding in std::mem::take(&mut self.findings) {
            if keep(&finding) { self.findings.push(finding) } else { *self.counter(finding.severity) -= 1 }
        }
    }

    /// Stops counting the findings that were omitted, because nothing can confirm them.
    pub(super) fn forget_omitted(&mut self) {
        (self.errors, self.warnings, self.omitted) = (0, 0, 0);
        std::mem::take(&mut self.findings).into_iter().for_each(|finding| self.add(finding));
    }

    pub(super) fn truncate(&mut self, len: usize) {
        self.omitted += self.findings.len().saturating_sub(len) as u64;
        self.findings.truncate(len);
    }

    pub(super) fn merge(&mut self, mut other: Report) {
        other.truncate(FINDINGS_MAX - self.findings.len());
        self.findings.append(&mut other.findings);
        self.add_counts(&other);
    }

    /// Adds the counts of `other`, but not its findings.
    #[doc(hidden)]
    pub fn add_counts(&mut self, other: &Report) {
        self.omitted += other.omitted;
        self.errors += other.errors;
        self.warnings += other.warnings;
        self.partitions += other.partitions;
        self.segments += other.segments;
        self.batches += other.batches;
        self.records += other.records;
        self.bytes += other.bytes;
    }

    pub(super) fn sorted(mut self) -> Self {
        self.findings.sort_by(|a, b| a.key().cmp(&b.key()));
        self
    }
}
