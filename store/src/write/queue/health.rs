//! The state and the last error of a partition.

use kseg_log::runtime::{Clock, SystemClock};

use super::{Queue, State};
use crate::error::Error;

/// The state of a store or a partition in [`Store::stats`](crate::Store::stats).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Health {
    /// No failure is known, or a later attempt has succeeded.
    Healthy,
    /// The last write or maintenance of a partition has failed, as on a full disk or without write permission. Its records
    /// stay readable, and it recovers without a reopen. A partition is also degraded while it has
    /// [known damage](crate::PartitionStats::damaged), and while its appends are slowed down because compaction cannot keep up.
    ///
    /// A store is degraded while any of its partitions is not healthy.
    Degraded,
    /// The partition's topic cannot be opened, as after a lost file. [`Store::topic`](crate::Store::topic) tries again.
    Unavailable,
    /// A sync or the device has failed. Close the store and open it again.
    Offline,
    /// The store has been closed.
    Closed,
}

/// The failures of one partition.
#[derive(Debug, Default)]
pub(super) struct Failures {
    commit_failed: bool,
    maintenance_failed: bool,
    /// The time in milliseconds and the message of the last error.
    last: Option<(i64, String)>,
}

impl Failures {
    pub(super) fn has_any(&self) -> bool {
        self.last.is_some()
    }

    /// Notes a commit with records.
    #[inline]
    pub(super) fn note_success(&mut self) {
        self.commit_failed = false;
    }

    pub(super) fn note_failure(&mut self, error: &Error) {
        // A rejected record does not show whether the partition can be written.
        if let Error::Storage(_) = error {
            self.commit_failed = true;
            self.note(error);
        }
    }

    #[cold]
    fn note(&mut self, error: &Error) {
        self.last = Some((SystemClock.now_ms(), error.to_string()));
    }
}

impl Queue {
    /// Records the outcome of the partition's retention and compaction.
    pub(crate) fn note_maintenance(&self, error: Option<&Error>) {
        let failures = &mut self.state.lock().failures;
        failures.maintenance_failed = error.is_some();
        if let Some(error) = error {
            failures.note(error);
        }
    }

    /// Returns whether the last write of the partition has failed.
    pub(crate) fn has_failed_write(&self) -> bool {
        !self.is_writable(&self.state.lock())
    }

    /// Returns whether the last writes of the partition have succeeded.
    pub(super) fn is_writable(&self, state: &State) -> bool {
        !state.failures.commit_failed && !self.log.is_stalled()
    }

    /// Returns the state and the last error. Does no I/O.
    pub(crate) fn health(&self) -> (Health, Option<String>) {
        let usable = self.log.check_usable();
        let damage = self.damage.list(&self.log);
        let state = self.state.lock();
        let health = match usable {
            _ if state.closed => Health::Closed,
            Err(error) => return (Health::Offline, Some(error.to_string())),
            Ok(()) if !damage.is_empty() => return (Health::Degraded, Some(damage[0].to_string())),
            Ok(()) if state.failures.maintenance_failed || !self.is_writable(&state) => Health::Degraded,
            Ok(()) => Health::Healthy,
        };
        if health == Health::Healthy
            && let Some(cause) = self.slowdown_cause(&state)
        {
            return (Health::Degraded, Some(cause));
        }
        let own = state.failures.last.clone();
        drop(state);

        let background = self.log.last_background_error().map(|error| (error.at_ms, error.to_string()));
        (health, own.max(background).map(|(_, message)| message))
    }
}
