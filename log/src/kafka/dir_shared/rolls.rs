//! Lets rolls that fall together finish before their flushes start.
//!
//! Partitions that are filled evenly roll at almost the same time. A roll creates files, and that waits while the file system commits
//! its own journal for the flush of an earlier roll.

use std::time::Duration;

use crate::sync::Mutex;
use crate::sync::env::{Instant, sleep};

/// The time without a roll after which flushes start.
const QUIET: Duration = Duration::from_millis(5);
/// The longest time between a roll and the start of its flush.
const DELAY_MAX: Duration = Duration::from_millis(250);

/// The time of the latest roll by an append in a data directory.
#[derive(Default)]
pub(crate) struct RecentRolls(Mutex<Option<Instant>>);

impl RecentRolls {
    pub(crate) fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Returns the time until which a task that is submitted now may wait, or `None` if no roll is recent.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let latest = (*self.0.lock())?;
        let now = Instant::now();
        (now < latest + DELAY_MAX).then(|| now + DELAY_MAX)
    }

    /// Waits for a pause between rolls, or until `deadline`.
    pub(crate) fn await_pause(&self, deadline: Instant) {
        loop {
            let Some(latest) = *self.0.lock() else { return };
            let remaining = deadline.min(latest + QUIET).saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return;
            }
            sleep(remaining);
        }
    }
}
