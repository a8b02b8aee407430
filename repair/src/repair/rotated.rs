//! Looks for missing records in rotated segments before a plan accepts their loss.
//!
//! A plain file is searched for the missing offsets. A compressed one is judged by its name.

use kseg_format::Offset;
use kseg_log::Result;
use kseg_segment::FileKind;

use super::partition::Partition;
use super::plan::{Draft, Step, StepKind};
use crate::verify::rotated::RotatedSegment;

/// Returns a step of the given `kind` for each file that may have records which `draft` gives up. The log ends at `end`.
pub(super) fn find_lost(
    partition: &Partition<'_>,
    draft: &Draft,
    end: Offset,
    kind: StepKind,
) -> Result<Draft> {
    let files = &partition.files;
    let no_end = Offset::new(i64::MAX);
    let missing_offsets = |step: &Step| match step.kind {
        StepKind::Lost => Some(step.offsets.clone().unwrap_or(end..no_end)),
        // These are the unexplained gaps.
        StepKind::Advice | StepKind::Rebuild if step.path == files.dir => step.offsets.clone(),
        _ => None,
    };
    let missing = Vec::from_iter(draft.steps.iter().filter_map(missing_offsets));

    let mut found = Draft::default();
    if missing.is_empty() {
        return Ok(found);
    }

    let bases = files.offsets(FileKind::Log);
    let entries = files.backend.names().list(files.dir)?;
    for rotated in RotatedSegment::find(files.backend, files.dir, &entries) {
        // A truncation drops intact segments on purpose.
        if rotated.is_copy() && !partition.is_damaged(&rotated.original) {
            continue;
        }

        let next_base = bases.get(bases.partition_point(|&base| base <= rotated.base));
        if rotated.may_have(files.backend, next_base.copied().unwrap_or(no_end), &missing) {
            let message = format!("this file may have the missing records. {}", rotated.way_back());
            found.note(kind, &rotated.path, message);
        }
    }
    Ok(found)
}
