//! Gathers the facts for a [decision](super::decision). A file is read only if the decision requests it.

use std::ops::Range;

use kseg_format::Offset;
use kseg_segment::Segment;
use kseg_segment::internal::Checked;
use tracing::{debug, error};

use super::Loading;
use super::decision::{
    DamageFacts, Decision, GapFacts, LazyFact, RefuseReason, TruncateReason, judge_damage, judge_gap,
};
use crate::embedded::hooks;
use crate::error::{Error, Result};
use crate::inspect::read_only::remains::Inspector;
use crate::kafka::partition::batch_size_max;
use crate::own_files;

impl Loading<'_> {
    /// Returns the decision on the damage at `position`, and reads the `facts` that it needs. Notes its extent in the report.
    pub(super) fn examine_damage(
        &mut self,
        segment: &Segment,
        checked: &Checked,
        position: u64,
        mut facts: DamageFacts,
    ) -> Result<Decision> {
        let log = self.log;
        let inspector = match &log.shared {
            Some(dir) => &dir.inspector,
            None if self.mode.protect_durable => {
                &Inspector::new(log.backend.clone(), log.dir.parent().unwrap_or(&log.dir))
            }
            None => return Ok(Decision::Truncate(TruncateReason::Unprotected)),
        };
        let path = segment.path();

        let decision = loop {
            match judge_damage(self.mode, &facts) {
                Ok(decision) => break decision,
                Err(LazyFact::HasPendingFile) => {
                    let file = log.backend.names().stat(&self.path(own_files::PENDING))?;
                    facts.has_pending_file = Some(file.is_some());
                }
                Err(LazyFact::HasUnwrittenTail) => {
                    facts.has_unwritten_tail = Some(self.has_unwritten_tail(segment, checked)?);
                }
                Err(LazyFact::HidesBatch) => {
                    facts.hides_batch = Some(inspector.hides_batch(&path, position, facts.offset)?);
                }
                Err(LazyFact::Remains) => {
                    facts.remains = Some(inspector.inspect(&path, position, facts.offset)?);
                }
            }
        };
        debug!(path = %path.display(), position, ?decision, "recovery found an invalid batch");

        if let Some(end) = facts.truncated_end(decision) {
            self.report.truncated_end = Some(end);
        }
        Ok(decision)
    }

    /// Returns the error for a refusal to truncate `segment` at `position`.
    pub(super) fn refusal(
        &self,
        reason: RefuseReason,
        segment: &Segment,
        position: u64,
        offset: Offset,
    ) -> Error {
        let path = segment.path();
        let reason = reason.text();
        error!(path = %path.display(), position, reason, "recovery refuses to truncate a damaged log");

        if self.log.mode.is_only_copy() {
            Error::RecoveryRefused { path, position, offset, reason }
        } else {
            // The users of a replica match this variant, which cannot get another field.
            Error::DurableRecordsCorrupt { path, position, offset }
        }
    }

    /// Returns whether the gap from `offset` to the last batch of the log is damage that a repair must remove.
    pub(super) fn is_gap_damage(&mut self, offset: Offset, last_batch: Range<Offset>) -> bool {
        let log = self.log;
        let has_own_claim = log.recorder.has_own_evidence()
            && self.checkpoint.is_some_and(|stored| stored.complete_from.is_some());
        // Such a log rejects appends after a gap, and its compaction leaves none.
        let is_claimed = has_own_claim || (log.mode.is_only_copy() && hooks::is_claimed_gapless(log));
        let facts = GapFacts {
            last_batch,
            log_start: self.log_start,
            recovery_point: self.recovery_point,
            is_compacted: log.config().cleanup_policy.compact && !is_claimed,
            is_gapless: is_claimed,
            is_checked: log.mode.is_only_copy() || log.recorder.has_own_evidence(),
        };

        let Some(reason) = judge_gap(&facts) else { return false };

        // A replica may have accepted the gap, unless the checkpoint shows that the batch used to end without it.
        let gap = offset..facts.last_batch.start;
        let end_without_gap = facts.last_batch.end.get() - (gap.end.get() - gap.start.get());
        if log.recorder.has_own_evidence() && !is_claimed && end_without_gap != self.recovery_point.get() {
            self.report.lost_offsets.push(gap);
            return false;
        }

        debug!(dir = %log.dir.display(), decision = ?Decision::Refuse(reason), "recovery found a gap");
        true
    }

    /// Returns whether only zeros, or the start of one batch, follow the `checked` batches.
    pub(super) fn has_unwritten_tail(&self, segment: &Segment, checked: &Checked) -> Result<bool> {
        let size_max = batch_size_max(&self.log.config());
        segment.has_unwritten_tail(checked, size_max).map_err(|error| self.log.wrap(error))
    }
}
