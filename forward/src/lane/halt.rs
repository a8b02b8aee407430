//! The reasons why a partition sends nothing, and the schedule of its retries.

use std::time::Duration;

use super::Lane;
use crate::status::Problem;
use crate::sync::{Instant, rng};
use crate::watch::Watch;

/// The range of the pauses between two attempts.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(40);
/// A repeated failure is followed by a pause of this many times its duration, so that it leaves the link to the others.
const COST_FACTOR: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HaltKind {
    /// The next record is damaged, or the cluster rejects it.
    Unsendable {
        can_skip: bool,
    },
    /// The source cannot be read at the moment.
    Unreadable,
    /// The cluster's topic does not fit, or cannot be created.
    Refused,
    Forbidden,
    /// The partition's leader takes no records. Like an outage, this is an error of the forwarder and not a problem.
    Stalled,
    /// A replica that ends before the progress. This is only a warning.
    Behind,
    /// The source, the progress and the cluster disagree. Nothing is deleted, and only the user can decide.
    InDoubt {
        can_skip: bool,
    },
    /// Like `InDoubt`, for a topic that was forwarded under another source id.
    Copy,
    /// The source cannot continue at any offset.
    Ended,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    Never,
    /// The pause starts at the next call of `wake`.
    Unscheduled,
    At(Instant),
    Due,
    /// The lane is sending. The problem stays in the status until it succeeds.
    Running,
}

#[derive(Default)]
pub(super) struct Halt {
    current: Option<(HaltKind, Problem, Retry)>,
    /// The number of consecutive failures, and the time that the last one has taken.
    failures: u32,
    cost: Duration,
    /// Whether the lane was in a transaction that failed without naming a topic.
    is_suspect: bool,
}

impl Halt {
    /// Ends a halt whose retry has worked.
    pub(super) fn succeed(&mut self) {
        if self.current.as_ref().is_none_or(|(_, _, retry)| *retry == Retry::Running) {
            *self = Halt::default();
        }
    }

    /// Skips the rest of the pause.
    pub(super) fn hasten(&mut self) {
        if let Some((_, _, retry @ (Retry::Unscheduled | Retry::At(_)))) = &mut self.current {
            *retry = Retry::Due;
        }
    }

    fn pause(&self) -> Duration {
        let pause = (PAUSE_MIN * (1 << self.failures.saturating_sub(1).min(8))).min(PAUSE_MAX);
        let pause = if self.failures > 1 { pause.max(self.cost * COST_FACTOR) } else { pause };
        pause.mul_f64(1.0 - rng().f64() / 4.0)
    }
}

impl Lane {
    /// Stops sending at the pending offset. A doubt is never replaced.
    pub(crate) fn halt(&mut self, kind: HaltKind, cause: &str) {
        if self.is_in_doubt() {
            return;
        }

        let mut problem = self.problem(self.pending.next..self.pending.next + 1, cause);
        problem.has_stopped = true;
        problem.can_skip =
            matches!(kind, HaltKind::Unsendable { can_skip: true } | HaltKind::InDoubt { can_skip: true });
        if self.halt.current.as_ref().is_none_or(|(_, earlier, _)| *earlier != problem) {
            tracing::warn!("{problem}");
        }

        let retry = match kind {
            HaltKind::InDoubt { .. } | HaltKind::Copy | HaltKind::Ended => Retry::Never,
            HaltKind::Stalled => Retry::Unscheduled,
            _ if self.goal.is_some() => Retry::Never,
            _ => Retry::Unscheduled,
        };
        self.halt.current = Some((kind, problem, retry));
        self.halt.failures = self.halt.failures.saturating_add(1);
        self.halt.is_suspect = false;
    }

    /// Notes the time that a failed transaction with this lane has taken.
    pub(crate) fn charge(&mut self, cost: Duration) {
        self.halt.cost = cost;
    }

    /// Makes the lane's topic send alone until it has succeeded or failed.
    pub(crate) fn suspect(&mut self) {
        self.halt.is_suspect = true;
    }

    /// Ends a stall at once, because the cluster was at fault or the partition has answered.
    pub(crate) fn end_stall(&mut self) {
        self.end_halt(HaltKind::Stalled);
    }

    pub(super) fn end_halt(&mut self, kind: HaltKind) {
        if self.halt_kind() == Some(kind) {
            self.halt = Halt::default();
        }
    }

    /// Starts the next attempt if it is due. Returns the kind of the halt in that case.
    pub(crate) fn wake(&mut self, now: Instant) -> Option<HaltKind> {
        let pause = matches!(self.halt.current, Some((_, _, Retry::Unscheduled))).then(|| self.halt.pause());
        let (kind, _, retry) = self.halt.current.as_mut()?;
        match *retry {
            Retry::Unscheduled => *retry = Retry::At(now + pause?),
            Retry::At(time) if time > now => {}
            Retry::At(_) | Retry::Due => {
                *retry = Retry::Running;
                self.is_idle = false;
                self.search.try_again();
                self.watch.iter_mut().for_each(Watch::hasten);
                return Some(*kind);
            }
            Retry::Never | Retry::Running => {}
        }
        None
    }

    pub(crate) fn halt_kind(&self) -> Option<HaltKind> {
        self.halt.current.as_ref().map(|(kind, _, _)| *kind)
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        matches!(self.halt_kind(), Some(HaltKind::InDoubt { .. } | HaltKind::Copy))
    }

    /// Returns whether the lane may send.
    pub(crate) fn is_active(&self) -> bool {
        self.halt.current.as_ref().is_none_or(|(_, _, retry)| *retry == Retry::Running)
    }

    /// Returns whether the lane takes a turn. One that waits for its partition takes one only to verify its source.
    pub(crate) fn takes_turn(&self) -> bool {
        self.is_active() && !(self.is_waiting() && self.has_records())
    }

    /// Returns whether the lane is likely to fail a transaction, and therefore must not share one with the others.
    pub(crate) fn is_on_trial(&self) -> bool {
        let has_failed = matches!(
            self.halt_kind(),
            Some(HaltKind::Unsendable { .. } | HaltKind::Forbidden | HaltKind::Stalled)
        );
        self.is_active() && (has_failed || self.halt.is_suspect)
    }

    /// Returns whether a forwarder that is finishing has nothing more to do for the lane.
    pub(crate) fn is_done(&self) -> bool {
        match &self.halt.current {
            None => self.is_idle && !self.is_unsettled(),
            Some((_, _, retry)) => {
                // The very cause of the problem may keep the check from ending.
                let is_silent = self.watch.as_ref().is_some_and(|watch| watch.is_silent);
                let is_stuck = is_silent || self.committed.is_unsure;
                *retry == Retry::Never && (!self.needs_check() || (is_stuck && self.stopped().is_some()))
            }
        }
    }

    /// Returns the problem that has stopped the lane.
    pub(crate) fn stopped(&self) -> Option<&Problem> {
        let (kind, problem, _) = self.halt.current.as_ref()?;
        (!matches!(kind, HaltKind::Stalled | HaltKind::Behind)).then_some(problem)
    }

    /// Returns the error of a lane that is stalled, or that has waited long for an open transaction.
    pub(crate) fn stall(&self) -> Option<String> {
        match &self.halt.current {
            Some((HaltKind::Stalled, problem, _)) => {
                Some(format!("cannot send to {}: {}", self.name(), problem.cause))
            }
            _ if self.needs_check() => self.describe_wait(),
            _ => None,
        }
    }
}
