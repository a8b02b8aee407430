//! The gaps that repair leaves as they are.

use std::ops::Range;

use kseg_format::Offset;

use crate::verify::{Problem, Report, Severity};

/// Returns the gaps that the verifier could neither explain nor prove to be losses.
pub(super) fn unexplained(report: &Report) -> impl Iterator<Item = Range<Offset>> {
    let gaps = report.findings.iter().filter(|finding| finding.problem == Problem::OffsetGap);
    gaps.filter(|gap| gap.severity == Severity::Warning).filter_map(|gap| gap.offsets.clone())
}
