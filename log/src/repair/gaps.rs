//! Judges the verifier's unexplained gaps again, because repair can have more sources of configuration.

use kseg_format::Offset;
use kseg_segment::{FileKind, parse_file_name};

use super::files::Files;
use crate::gap::{Gap, Marks, Verdict};
use crate::verify::{Finding, Problem, Severity};

/// Turns the gaps that are losses into errors, and returns those that remain unexplained.
pub(super) fn judge(
    files: &Files<'_>,
    findings: &mut [Finding],
    cleaned: Option<Offset>,
    uncompacted: bool,
) -> Vec<Gap> {
    let bases = files.offsets(FileKind::Log);
    let segment_of = |offset| {
        let &base = bases[..bases.partition_point(|&base| base <= offset)].last()?;
        Some((base, files.path(base, FileKind::Log)))
    };
    let mut unexplained = Vec::new();
    for finding in findings {
        let (Problem::OffsetGap, Severity::Warning, Some(offsets)) =
            (finding.problem, finding.severity, finding.offsets.clone())
        else {
            continue;
        };
        let segment = segment_of(offsets.start).map(|(base, _)| base);
        let retired =
            (files.deleted.iter().filter_map(|(path, _)| parse_file_name(path.file_name()?.to_str()?)))
                .filter(|file| file.kind != FileKind::Snapshot && offsets.contains(&file.offset))
                .map(|file| file.offset)
                .min();
        let gap = Gap { offsets, segment, cleaned, retired, ..Gap::default() };
        match gap.judge(|| Marks::read(files.backend, &gap.offsets, segment_of), || uncompacted) {
            Verdict::Lost(_) => finding.severity = Severity::Error,
            _ => unexplained.push(gap),
        }
    }
    unexplained
}
