//! The time by which measuring should end.
//!
//! The default run has 155 s, and `--quick` has 60 s. A run with selected workloads, backends or duration has a
//! limit only with `--time-limit`. A further round starts only if it should end in time, and a scenario that does not
//! fit is skipped with a message. A slice is never interrupted, so a disk that stalls can exceed the limit.
//!
//! The later rounds of the deciding rows get the remaining time. Without a limit they get 45 s, or 15 s with `--quick`.

use std::time::{Duration, Instant};

use crate::error::BenchError;

/// The time for which a round may overrun its prediction before its scenario is abandoned.
const GRACE: Duration = Duration::from_secs(4);

/// A point in time, or by default no limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deadline(Option<Instant>);

impl Deadline {
    pub(crate) fn after(time: Duration) -> Deadline {
        Deadline(Instant::now().checked_add(time))
    }

    pub(crate) fn is_set(self) -> bool {
        self.0.is_some()
    }

    /// Returns a deadline that leaves `time` for other work.
    pub(crate) fn reserving(self, time: Duration) -> Deadline {
        Deadline(self.0.map(|end| end.checked_sub(time).unwrap_or(end)))
    }

    /// Returns the deadline for a `share` of the remaining time.
    pub(crate) fn share(self, share: f64) -> Deadline {
        self.remaining().map_or(self, |time| Deadline::after(time.mul_f64(share)))
    }

    pub(crate) fn remaining(self) -> Option<Duration> {
        self.0.map(|end| end.saturating_duration_since(Instant::now()))
    }

    pub(crate) fn with_grace(self) -> Deadline {
        Deadline(self.0.and_then(|end| end.checked_add(GRACE)))
    }

    /// Returns whether work that takes `time` would end before the deadline.
    pub(crate) fn allows(self, time: Duration) -> bool {
        self.remaining().is_none_or(|remaining| time < remaining)
    }

    /// Fails with [`BenchError::Unsuited`] unless work that takes `time` would end before the deadline.
    pub(crate) fn require(self, time: Duration) -> Result<(), BenchError> {
        if self.allows(time) {
            return Ok(());
        }
        Err(BenchError::Unsuited("it does not fit in the remaining time; raise --time-limit".to_owned()))
    }
}
