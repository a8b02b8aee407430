//! A period in which a ring is not used, because the process has reached a limit on threads, descriptors or memory.
//!
//! If Linux cannot start a worker, it retries for 30 ms before it cancels the operation. Without the pause, every operation
//! would take that long. Source: `queue_create_worker_retry` in Linux.
//!
//! The cancelled operation runs as a system call, and the backend avoids the ring for 5 s.

use std::time::{Duration, Instant};

const LENGTH: Duration = Duration::from_secs(5);

/// The default is a pause that has ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pause {
    end: Option<Instant>,
}

impl Pause {
    pub(super) fn start() -> Pause {
        Pause { end: Some(Instant::now() + LENGTH) }
    }

    pub(super) fn is_running(self) -> bool {
        self.end.is_some_and(|end| Instant::now() < end)
    }
}
