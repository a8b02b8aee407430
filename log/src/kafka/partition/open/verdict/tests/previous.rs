//! Compares the verdicts with the decisions of 0.1.2, in which each I/O call is replaced by a recorded read.

use super::*;

#[derive(Default)]
struct Previous {
    reads: Vec<LazyFact>,
    truncated_end: Option<Offset>,
}

impl Previous {
    fn read<T>(&mut self, fact: LazyFact, value: T) -> T {
        self.reads.push(fact);
        value
    }

    fn may_truncate(&mut self, case: &Case, offset: Offset) -> bool {
        let policy = case.mode;
        let keeps_damage = case.is_raised;
        if keeps_damage && case.is_embedded && policy.on_gap == OnGap::Fill {
            return false;
        }

        let has_pending = self.read(LazyFact::HasPendingFile, case.has_pending_file);
        let is_waiting = has_pending && policy.on_gap == OnGap::Wait;
        let is_deleted = case.is_embedded
            && !policy.protect_durable
            && offset < case.log_start.max(self.read(LazyFact::DeletedBefore, case.deleted_before));
        if !is_waiting && !policy.protect_durable && !is_deleted {
            return true;
        }

        let is_last = case.is_last_segment;
        if is_last
            && self.read(LazyFact::HasUnwrittenTail, case.has_unwritten_tail)
            && !self.read(LazyFact::HidesBatch, case.hides_batch)
        {
            self.truncated_end = Some(offset);
            return true;
        }
        if offset < case.recovery_point {
            return false;
        }

        if !is_waiting && !policy.sync_before_roll {
            return true;
        }
        if !is_last || keeps_damage {
            return false;
        }

        let is_durable = self.read(LazyFact::Remains, case.is_durable);
        self.truncated_end = Some(REMAINS_END);
        !is_durable
    }
}

fn is_gap_damage(case: &Case, offsets: Range<Offset>, compact: bool) -> bool {
    case.is_embedded
        && (case.mode.protect_durable || case.mode.on_gap == OnGap::Fill)
        && offsets.start > case.log_start
        && offsets.end > case.recovery_point
        && !compact
}

#[test]
fn verdicts_and_reads_equal_those_of_the_previous_code() {
    assert_eq!(Case::all().count(), 41_472);

    for case in Case::all() {
        let mut previous = Previous::default();
        let may_truncate = previous.may_truncate(&case, OFFSET);

        let outcome = case.judge();
        assert_eq!(matches!(outcome.verdict, Truncate(_)), may_truncate, "{case:?}");
        assert_eq!(outcome.reads, previous.reads, "{case:?}");
        assert_eq!(outcome.truncated_end, previous.truncated_end, "{case:?}");
    }
}

#[test]
fn verdicts_on_gaps_equal_those_of_the_previous_code() {
    for case in Case::all() {
        let Case { log_start, recovery_point, .. } = case;
        for start in (7..=12).map(Offset::new) {
            for is_compacted in [false, true] {
                let facts =
                    GapFacts { last_batch: start..start.next(), log_start, recovery_point, is_compacted };
                let expected = is_gap_damage(&case, start..start.next(), is_compacted);
                assert_eq!(judge_gap(case.mode, case.rules(), &facts).is_some(), expected, "{case:?}");
            }
        }
    }
}
