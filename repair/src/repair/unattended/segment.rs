//! Planning the repair of one segment, without reading the others.

use std::collections::BTreeMap;
use std::ops::Range;

use kseg_format::Offset;
use kseg_log::Result;
use kseg_segment::FileKind;

use super::known::Damage;
use crate::repair::files::Files;
use crate::repair::plan::NEWER_FORMAT;
use crate::repair::replay::Replay;
use crate::repair::survey::{Expectations, Survey};
use crate::verify::walk::leader_epochs;

/// The damage in one segment.
#[derive(Debug)]
pub(super) struct SegmentPlan {
    pub(super) damage: Vec<Damage>,
    /// The offset after the last batch or damage.
    pub(super) end: Offset,
    /// The reason why only `kseg repair` may change the segment.
    pub(super) refusal: Option<&'static str>,
}

impl SegmentPlan {
    /// Reads the segment at `base`. Without a `next_base`, it is the last of a closed log that has `reached` this offset.
    pub(super) fn new(
        files: &Files<'_>,
        base: Offset,
        next_base: Option<Offset>,
        reached: Offset,
        is_loss: &dyn Fn(Range<Offset>) -> bool,
    ) -> Result<SegmentPlan> {
        let epochs = leader_epochs(files.backend, files.dir);
        let expected = Expectations {
            bases: &[base],
            next_base,
            epochs: &epochs,
            reached: vec![reached],
            journalled: None,
            replay_start_min: None,
            is_loss,
            deep: false,
            truncate: false,
        };
        let survey = Survey::run(files, &expected)?;
        let mut plan = SegmentPlan { damage: Vec::new(), end: survey.end, refusal: None };
        if survey.holes.is_empty() {
            return Ok(plan);
        }

        let indexed = BTreeMap::new();
        let mut replay = Replay::new(files, base, &epochs, &indexed, None, false)?;
        let starts_in_transaction = !replay.open().is_empty();
        let edits = replay.segment(&survey.segments[0], &survey.holes, false)?;

        // A store writes no such transactions. Those of Kafka's producers can span segments.
        let has_aborts = !replay.aborted.is_empty() || files.size(base, FileKind::TxnIndex) > Some(0);
        if starts_in_transaction
            || has_aborts
            || !replay.open().is_empty()
            || edits.len() != survey.holes.len()
        {
            plan.refusal = Some("the segment has transactions of Kafka's producers; run `kseg repair`");
        } else if survey.holes.iter().any(|hole| hole.may_be_newer) {
            plan.refusal = Some(NEWER_FORMAT);
        }

        let mut edits = edits.into_iter();
        for hole in survey.holes {
            plan.damage.push(Damage {
                path: files.path(base, FileKind::Log),
                is_lost: !replay.draft.lost_within(hole.offsets.clone()).is_empty(),
                is_repairable: plan.refusal.is_none(),
                edit: edits.find(|edit| edit.bytes == hole.bytes).expect("each hole has an edit"),
                offsets: hole.offsets,
                after: hole.after,
                cause: hole.cause,
            });
        }
        Ok(plan)
    }
}
