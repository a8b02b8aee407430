//! Signal handling.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use signal_hook::consts::{SIGINT, SIGTERM, SIGXFSZ};
use signal_hook::flag;

/// A stop request. The first SIGINT or SIGTERM ends the run after the current slice. The second exits immediately.
#[derive(Default)]
pub(crate) struct Stop {
    pub(crate) requested: Arc<AtomicBool>,
    signal: Arc<AtomicUsize>,
}

impl Stop {
    pub(crate) fn listen() -> io::Result<Stop> {
        let stop = Stop::default();
        for signal in [SIGINT, SIGTERM] {
            // Handlers run in order, so the first signal finds the flag unset.
            flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&stop.requested))?;
            flag::register_usize(signal, Arc::clone(&stop.signal), signal.unsigned_abs() as usize)?;
            flag::register(signal, Arc::clone(&stop.requested))?;
        }
        // With a handler, exceeding `ulimit -f` fails the write instead of killing the process.
        flag::register(SIGXFSZ, Arc::default())?;
        Ok(stop)
    }

    /// Returns the number of the signal received.
    pub(crate) fn signal(&self) -> Option<u8> {
        // Relaxed: the value guards no other data.
        u8::try_from(self.signal.load(Ordering::Relaxed)).ok().filter(|&signal| signal != 0)
    }
}
