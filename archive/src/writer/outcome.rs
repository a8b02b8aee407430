//! What an upload reports after its commit.

use std::collections::BTreeSet;

use crate::{Error, PushReport, Result};

/// The number of failures that one error message names.
const NAMED_MAX: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Severity {
    Warning,
    /// The operator has to act, but the archive has all records that this directory could give it.
    Error,
    /// Damage has kept records out of the archive.
    Failure,
}

#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) report: PushReport,
    failures: Vec<String>,
    /// Why objects could not be removed.
    pub(super) removal_error: Option<Error>,
    /// The folders of the partitions that could not be updated.
    pub(crate) skipped: BTreeSet<String>,
    /// Whether only the sealed segments of some partitions were uploaded.
    pub(crate) is_ahead: bool,
}

impl Outcome {
    pub(super) fn add(&mut self, severity: Severity, message: String) {
        self.report.has_errors |= severity != Severity::Warning;
        self.failures.extend((severity == Severity::Failure).then(|| message.clone()));
        self.report.warnings.push(message);
    }

    /// Forgets the findings of an attempt that is repeated.
    pub(super) fn restart(&mut self) {
        let report =
            PushReport { warnings: Vec::new(), has_errors: false, ..std::mem::take(&mut self.report) };
        *self = Outcome { report, ..Outcome::default() };
    }

    /// Fails if damage has kept records out of the archive, or objects could not be removed.
    pub(crate) fn check(&self) -> Result<()> {
        let (named, others) = self.failures.split_at(self.failures.len().min(NAMED_MAX));
        let others = if others.is_empty() { String::new() } else { format!("; and {} more", others.len()) };
        match named {
            [] => self.removal_error.clone().map_or(Ok(()), Err),
            _ => Err(Error::local(format!("{}{others}", named.join("; ")))),
        }
    }
}
