//! Decides whether recovery truncates a damaged log. This module does no I/O.
//!
//! A crash cannot damage records that were already durable. A log that protects them therefore refuses to truncate below its recovery
//! point, or where other files show that the batch was flushed. Other damage looks like a torn write.
//!
//! The first matching row applies. The first row is about a gap, and the others are about the first invalid batch, in the order of
//! [`judge_damage`]. A test checks that the table is complete. A base offset is *raised* if damage has increased it, as in batches at
//! 10, 75 and 12.
//!
//! | Decision | Condition |
//! |---|---|
//! | `Refuse(GapBeforeLastBatch)` | The last valid batch of an unreplicated log follows a gap that nothing explains. See below. |
//! | `Refuse(RaisedOffset)` | An unreplicated directory fills gaps, and a base offset was raised. |
//! | `Truncate(Unprotected)` | Neither the mode nor a pending file protects durable records. |
//! | `Truncate(UnwrittenTail)` | The log ends in zeros, or in an incomplete batch that hides no intact one. See below. |
//! | `Refuse(BelowRecoveryPoint)` | The damage is below the recovery point, or below the end in a store's manifest. |
//! | `Truncate(UnsyncedRolls)` | Rolls are not synced, and no records wait in a pending file. |
//! | `Refuse(SealedSegment)` | A later segment has data. |
//! | `Refuse(RaisedOffset)` | A base offset was raised. |
//! | `Refuse(BeforeJournal)` | The journal has only later records, so the batch was flushed. |
//! | `Refuse(ChangedBytes)` | Intact batches follow that the journal lacks, and a lost write cannot explain the damage. See below. |
//! | `Truncate(InterruptedWrite)` | Any other damage, also if one flipped bit would explain it as well as a lost sector. |
//!
//! - `GapBeforeLastBatch` applies if the batch ends above the recovery point. It must
//!   also start above the log start, unless the log's own state or the manifest shows that it has no gaps. A compacted log without
//!   such a record is exempt. In a standalone log without a claim, the batch must end at the recovery point without the gap. Otherwise the
//!   gap is reported as lost offsets.
//! - `UnwrittenTail` applies below the recovery point only in a store, whose manifest reports the loss.
//! - A lost write cannot explain the damage if no sector of the batch ends in zeros, or if its checksum is still right.
//!
//! `Refuse` fails the open with `RecoveryRefused`, whose message has the reason. A replica and the tool get `DurableRecordsCorrupt`,
//! and the reason is logged.

#[cfg(all(test, not(loom)))]
mod tests;

use std::ops::Range;

use kseg_format::Offset;

use crate::inspect::read_only::remains::{Pattern, Remains};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::dir_shared::policy::{OnGap, RecoveryMode};

/// The response to damage in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// The log is truncated before the damage.
    Truncate(TruncateReason),
    /// No record is removed. The open fails, unless a store on a full disk can keep the damage in place.
    Refuse(RefuseReason),
}

/// The reason why a truncation is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TruncateReason {
    /// Nothing protects the records, as in Kafka.
    Unprotected,
    /// The log ends in zeros or in a part of one batch.
    UnwrittenTail,
    /// Rolls do not sync, so a crash explains any damage from the recovery point on.
    UnsyncedRolls,
    /// No file shows that the records were durable, or the journal restores them.
    InterruptedWrite,
}

/// The reason why a crash cannot explain the damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefuseReason {
    /// A truncation would keep a batch whose base offset was raised.
    RaisedOffset,
    /// The damaged batch is below the recovery point.
    BelowRecoveryPoint,
    /// A later segment has data, so the damaged one was synced.
    SealedSegment,
    /// The journal has only later records, so the damaged batch was flushed.
    BeforeJournal,
    /// Intact batches follow, and the damage is not that of a lost write.
    ChangedBytes,
    /// The last valid batch follows a gap in a log that has none.
    GapBeforeLastBatch,
}

impl RefuseReason {
    /// Returns the reason for an error message.
    pub(super) fn text(self) -> &'static str {
        match self {
            RefuseReason::RaisedOffset => "the base offset of the batch was raised",
            RefuseReason::BelowRecoveryPoint => "a checkpoint shows that the batch was synced",
            RefuseReason::SealedSegment => "the segment was synced before the next one was created",
            RefuseReason::BeforeJournal => "the journal shows that the batch was synced",
            RefuseReason::ChangedBytes => "intact batches follow, and no lost write explains the damage",
            RefuseReason::GapBeforeLastBatch => "the last batch follows a gap in the offsets",
        }
    }
}

/// The facts about the first damage in a segment. Those that need I/O are `None` until the decision requests them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DamageFacts {
    /// The offset at which the damaged batch should start.
    pub(super) offset: Offset,
    pub(super) recovery_point: Offset,
    /// Whether the damaged batch passed the check, because only its base offset was raised.
    pub(super) is_raised: bool,
    /// Whether all later segments are empty.
    pub(super) is_last_segment: bool,

    /// Whether journalled records wait in the partition's pending file.
    pub(super) has_pending_file: Option<bool>,
    /// Whether only zeros, or the start of one batch, follow the valid batches.
    pub(super) has_unwritten_tail: Option<bool>,
    /// Whether that seemingly incomplete batch hides an intact one.
    pub(super) hides_batch: Option<bool>,
    pub(super) remains: Option<Remains>,
}

/// A field of [`DamageFacts`] that needs I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LazyFact {
    HasPendingFile,
    HasUnwrittenTail,
    HidesBatch,
    Remains,
}

/// Returns the decision on an invalid batch, or the fact that the caller must read before it calls again.
pub(super) fn judge_damage(mode: RecoveryMode, facts: &DamageFacts) -> Result<Decision, LazyFact> {
    if facts.is_raised && mode.role.is_only_copy() && mode.on_gap == OnGap::Fill {
        return Ok(Decision::Refuse(RefuseReason::RaisedOffset));
    }

    let has_pending_file = facts.has_pending_file.ok_or(LazyFact::HasPendingFile)?;
    let has_waiting_records = has_pending_file && mode.on_gap == OnGap::Wait;
    if !mode.protect_durable && !has_waiting_records {
        return Ok(Decision::Truncate(TruncateReason::Unprotected));
    }

    // A copy of a running store can be older than its checkpoint. Its manifest reports the records that it lacks.
    let was_durable = facts.offset < facts.recovery_point;
    if (!was_durable || mode.role == Mode::Store) && facts.is_unwritten_end()? {
        return Ok(Decision::Truncate(TruncateReason::UnwrittenTail));
    }
    if was_durable {
        return Ok(Decision::Refuse(RefuseReason::BelowRecoveryPoint));
    }

    // The checkpointed recovery point lags behind the flushes, so the files must show what else was durable.
    if !mode.sync_before_roll && !has_waiting_records {
        return Ok(Decision::Truncate(TruncateReason::UnsyncedRolls));
    }
    if !facts.is_last_segment {
        return Ok(Decision::Refuse(RefuseReason::SealedSegment));
    }
    if facts.is_raised {
        return Ok(Decision::Refuse(RefuseReason::RaisedOffset));
    }
    Ok(facts.remains.ok_or(LazyFact::Remains)?.decision())
}

/// Returns whether a store that protects durable records would refuse to truncate these `remains`.
pub(super) fn was_durable(facts: DamageFacts, remains: Remains) -> bool {
    let facts = DamageFacts {
        has_pending_file: Some(false),
        has_unwritten_tail: Some(false),
        remains: Some(remains),
        ..facts
    };
    let decision = judge_damage(RecoveryMode::PROTECTING, &facts);
    matches!(decision.expect("this mode needs no other fact"), Decision::Refuse(_))
}

impl Remains {
    /// Applies the last rows of the table.
    fn decision(&self) -> Decision {
        match self.pattern {
            _ if self.precedes_journal => Decision::Refuse(RefuseReason::BeforeJournal),
            Some(Pattern::Changed) => Decision::Refuse(RefuseReason::ChangedBytes),
            // A power loss alone must not need a repair, so a possible flipped bit is no evidence.
            Some(Pattern::LostSector | Pattern::LostSectorOrBit) | None => {
                Decision::Truncate(TruncateReason::InterruptedWrite)
            }
        }
    }

    /// Returns whether they show by themselves that a truncation would remove durable records.
    pub(crate) fn is_durable(&self) -> bool {
        matches!(self.decision(), Decision::Refuse(_))
    }

    /// Returns whether they are durable, or have intact batches after what may be a flipped bit.
    pub(crate) fn may_be_damage(&self) -> bool {
        self.is_durable() || self.pattern == Some(Pattern::LostSectorOrBit)
    }
}

impl DamageFacts {
    fn is_unwritten_end(&self) -> Result<bool, LazyFact> {
        Ok(self.is_last_segment
            && self.has_unwritten_tail.ok_or(LazyFact::HasUnwrittenTail)?
            && !self.hides_batch.ok_or(LazyFact::HidesBatch)?)
    }

    /// Returns the offset after the intact batches that a truncation would remove, if the decision has found it.
    pub(super) fn truncated_end(&self, decision: Decision) -> Option<Offset> {
        match decision {
            Decision::Truncate(TruncateReason::UnwrittenTail) => Some(self.offset),
            _ => self.remains.map(|remains| remains.end),
        }
    }
}

/// The facts about a gap before the last valid batch of a log.
#[derive(Clone, Debug)]
pub(super) struct GapFacts {
    pub(super) last_batch: Range<Offset>,
    pub(super) log_start: Offset,
    pub(super) recovery_point: Offset,
    pub(super) is_compacted: bool,
    /// Whether the log's own state or the manifest shows that it has written every offset, also the deleted ones.
    pub(super) is_gapless: bool,
    /// Whether the log has no replicas, or had none when it was last written.
    pub(super) is_checked: bool,
}

/// Returns the reason to refuse the log if the gap shows that the base offset of its last batch has changed.
pub(super) fn judge_gap(facts: &GapFacts) -> Option<RefuseReason> {
    let is_deleted = facts.last_batch.start <= facts.log_start && !facts.is_gapless;
    let is_explained = facts.is_compacted || is_deleted || facts.last_batch.end <= facts.recovery_point;

    (facts.is_checked && !is_explained).then_some(RefuseReason::GapBeforeLastBatch)
}
