//! Checks the decisions against a table, for every combination of mode and facts.

use std::collections::BTreeSet;

use super::Decision::{Refuse, Truncate};
use super::RefuseReason::*;
use super::TruncateReason::*;
use super::*;

const OFFSET: Offset = Offset::new(10);
const REMAINS_END: Offset = Offset::new(20);
const PATTERNS: [Pattern; 3] = [Pattern::LostSector, Pattern::LostSectorOrBit, Pattern::Changed];

/// A mode, and all facts about damage at [`OFFSET`].
#[derive(Clone, Copy, Debug)]
struct Case {
    mode: RecoveryMode,
    recovery_point: Offset,
    is_raised: bool,
    is_last_segment: bool,
    has_pending_file: bool,
    has_unwritten_tail: bool,
    hides_batch: bool,
    precedes_journal: bool,
    pattern: Option<Pattern>,
}

/// The result of a decision, and the facts that it has requested.
struct Outcome {
    decision: Decision,
    truncated_end: Option<Offset>,
    reads: Vec<LazyFact>,
}

impl Case {
    /// Returns every combination. The recovery point is below, at or above [`OFFSET`].
    fn all() -> impl Iterator<Item = Case> {
        (0..3_usize.pow(2) << 12).map(|number| {
            let flag = |bit: u32| (number >> bit) & 1 == 1;
            let digit = |place: u32| (number >> 12) / 3_usize.pow(place) % 3;
            let offset = |place| Offset::new(OFFSET.get() + [-1, 0, 1][digit(place)]);
            let on_gap = [OnGap::Wait, OnGap::Fill, OnGap::Truncate][digit(0)];

            Case {
                mode: RecoveryMode {
                    role: [Mode::Replica, Mode::Unreplicated, Mode::Store, Mode::Store]
                        [usize::from(flag(2)) + 2 * usize::from(flag(11))],
                    protect_durable: flag(0),
                    sync_before_roll: flag(1),
                    on_gap,
                    ..RecoveryMode::default()
                },
                recovery_point: offset(1),
                is_raised: flag(3),
                is_last_segment: flag(4),
                has_pending_file: flag(5),
                has_unwritten_tail: flag(6),
                hides_batch: flag(7),
                precedes_journal: flag(8),
                pattern: PATTERNS.get((number >> 9) % 4).copied(),
            }
        })
    }

    fn has_waiting_records(&self) -> bool {
        self.has_pending_file && self.mode.on_gap == OnGap::Wait
    }

    fn is_protected(&self) -> bool {
        self.mode.protect_durable || self.has_waiting_records()
    }

    fn judge(&self) -> Outcome {
        let remains = Remains {
            end: REMAINS_END,
            precedes_journal: self.precedes_journal,
            pattern: self.pattern,
            ..Remains::default()
        };
        let mut reads = Vec::new();
        let mut facts = DamageFacts {
            offset: OFFSET,
            recovery_point: self.recovery_point,
            is_raised: self.is_raised,
            is_last_segment: self.is_last_segment,
            ..DamageFacts::default()
        };

        loop {
            let fact = match judge_damage(self.mode, &facts) {
                Ok(decision) => {
                    return Outcome { decision, truncated_end: facts.truncated_end(decision), reads };
                }
                Err(fact) => fact,
            };
            assert!(!reads.contains(&fact), "{fact:?} is requested twice: {self:?}");
            reads.push(fact);

            match fact {
                LazyFact::HasPendingFile => facts.has_pending_file = Some(self.has_pending_file),
                LazyFact::HasUnwrittenTail => facts.has_unwritten_tail = Some(self.has_unwritten_tail),
                LazyFact::HidesBatch => facts.hides_batch = Some(self.hides_batch),
                LazyFact::Remains => facts.remains = Some(remains),
            }
        }
    }
}

/// A decision and its condition.
type Row = (Decision, fn(&Case) -> bool);

/// The table in the module's header. The first matching row applies.
const TABLE: [Row; 10] = [
    (Refuse(RaisedOffset), |case| {
        case.is_raised && case.mode.role.is_only_copy() && case.mode.on_gap == OnGap::Fill
    }),
    (Truncate(Unprotected), |case| !case.is_protected()),
    (Truncate(UnwrittenTail), |case| {
        let may_be_unwritten = OFFSET >= case.recovery_point || case.mode.role == Mode::Store;
        may_be_unwritten && case.is_last_segment && case.has_unwritten_tail && !case.hides_batch
    }),
    (Refuse(BelowRecoveryPoint), |case| OFFSET < case.recovery_point),
    (Truncate(UnsyncedRolls), |case| !case.mode.sync_before_roll && !case.has_waiting_records()),
    (Refuse(SealedSegment), |case| !case.is_last_segment),
    (Refuse(RaisedOffset), |case| case.is_raised),
    (Refuse(BeforeJournal), |case| case.precedes_journal),
    (Refuse(ChangedBytes), |case| case.pattern == Some(Pattern::Changed)),
    (Truncate(InterruptedWrite), |_| true),
];

#[test]
fn the_first_matching_row_of_the_table_is_the_decision() {
    let mut used_rows = BTreeSet::new();

    for case in Case::all() {
        let row = TABLE.iter().position(|(_, applies)| applies(&case)).unwrap();
        used_rows.insert(row);

        let outcome = case.judge();
        assert_eq!(outcome.decision, TABLE[row].0, "{case:?}");

        let truncated_end = match outcome.decision {
            Truncate(UnwrittenTail) => Some(OFFSET),
            Truncate(InterruptedWrite) | Refuse(BeforeJournal | ChangedBytes) => Some(REMAINS_END),
            _ => None,
        };
        assert_eq!(outcome.truncated_end, truncated_end, "{case:?}");
    }
    assert_eq!(used_rows.len(), TABLE.len());
}

#[test]
fn expensive_facts_are_read_only_for_the_rows_that_use_them() {
    for case in Case::all() {
        let Outcome { decision, reads, .. } = case.judge();

        for fact in reads {
            let is_used = match fact {
                LazyFact::HasPendingFile => true,
                LazyFact::HasUnwrittenTail => case.is_protected() && case.is_last_segment,
                LazyFact::HidesBatch => {
                    case.is_protected() && case.is_last_segment && case.has_unwritten_tail
                }
                LazyFact::Remains => {
                    matches!(decision, Truncate(InterruptedWrite) | Refuse(BeforeJournal | ChangedBytes))
                }
            };
            assert!(is_used, "{fact:?}: {case:?}");
        }
    }
}

#[test]
fn only_an_unexplained_gap_in_a_checked_log_is_refused() {
    let gap = || GapFacts {
        last_batch: OFFSET..OFFSET.next(),
        log_start: Offset::ZERO,
        recovery_point: OFFSET,
        is_compacted: false,
        is_gapless: false,
        is_checked: true,
    };
    let claimed = GapFacts { log_start: OFFSET, is_gapless: true, ..gap() };

    for (facts, expected) in [
        (gap(), Some(GapBeforeLastBatch)),
        (GapFacts { is_checked: false, ..gap() }, None),
        (GapFacts { is_compacted: true, ..gap() }, None),
        (GapFacts { log_start: OFFSET, ..gap() }, None),
        (claimed, Some(GapBeforeLastBatch)),
        (GapFacts { recovery_point: OFFSET.next(), ..gap() }, None),
    ] {
        assert_eq!(judge_gap(&facts), expected, "{facts:?}");
    }
}

#[test]
fn the_header_lists_every_decision_in_order() {
    let lines = include_str!("../decision.rs").lines();
    let listed = Vec::from_iter(lines.filter_map(|line| line.strip_prefix("//! | `")?.split('`').next()));

    let decisions = [Refuse(GapBeforeLastBatch)].into_iter().chain(TABLE.map(|(decision, _)| decision));
    let names = Vec::from_iter(decisions.map(|decision| format!("{decision:?}")));

    assert_eq!(listed, names);
}
