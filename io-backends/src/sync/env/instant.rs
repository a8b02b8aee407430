//! The monotonic clock of a simulation or a loom model.

use std::ops::{Add, Sub};
use std::sync::LazyLock;
use std::time::Duration;

use super::virtual_time;

/// The instant at which every virtual clock starts.
static ORIGIN: LazyLock<std::time::Instant> = LazyLock::new(std::time::Instant::now);

/// A reading of the monotonic clock, like [`std::time::Instant`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(std::time::Instant);

impl Instant {
    /// Returns the current instant.
    pub fn now() -> Instant {
        Instant(virtual_time().map_or_else(std::time::Instant::now, |elapsed| *ORIGIN + elapsed))
    }

    /// Returns the time since this instant.
    pub fn elapsed(&self) -> Duration {
        Instant::now() - *self
    }

    /// Returns the time from `earlier` to this instant, or zero.
    pub fn saturating_duration_since(&self, earlier: Instant) -> Duration {
        *self - earlier
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    fn add(self, time: Duration) -> Instant {
        Instant(self.0 + time)
    }
}

impl Sub<Duration> for Instant {
    type Output = Instant;

    fn sub(self, time: Duration) -> Instant {
        Instant(self.0 - time)
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Instant) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }
}
