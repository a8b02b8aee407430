//! Clocks that follow a simulation.

use std::time::{Duration, SystemTime};

use super::world::{self, is_simulated};

/// Returns the wall-clock time.
pub fn now() -> SystemTime {
    if is_simulated() { world::with(|world| world.wall_clock) } else { SystemTime::now() }
}

/// Returns the time since the start of the caller's simulation.
pub(super) fn virtual_time() -> Option<Duration> {
    is_simulated().then(|| world::with(|world| world.elapsed))
}
