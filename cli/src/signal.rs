//! Signal handling. SIGINT and SIGTERM request a clean shutdown. Repeating the signal exits immediately.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use signal_hook::consts::{SIGINT, SIGTERM, SIGXFSZ};
use signal_hook::flag;

/// The interval between signal checks.
const CHECK: Duration = Duration::from_millis(50);

/// Handles SIGXFSZ, so that a write beyond `ulimit -f` returns an error instead of killing the process.
pub(crate) fn ignore_sigxfsz() -> io::Result<()> {
    flag::register(SIGXFSZ, Arc::new(AtomicBool::new(false))).map(|_| ())
}

/// The termination signal received, if any.
#[derive(Debug)]
pub(crate) struct StopSignal(Arc<AtomicUsize>);

impl StopSignal {
    /// Installs handlers for SIGINT and SIGTERM.
    pub(crate) fn listen() -> io::Result<StopSignal> {
        let number = Arc::new(AtomicUsize::new(0));
        for signal in [SIGINT, SIGTERM] {
            let again = Arc::new(AtomicBool::new(false));
            // Order matters: the first signal must find `again` unset.
            flag::register_conditional_shutdown(signal, 128 + signal, again.clone())?;
            flag::register(signal, again)?;
            flag::register_usize(signal, number.clone(), signal.unsigned_abs() as usize)?;
        }
        Ok(StopSignal(number))
    }

    /// Runs `work`. If a signal arrives, calls `end` on another thread to cancel it.
    pub(crate) fn run_cancellable<T>(&self, end: impl FnOnce() + Send, work: impl FnOnce() -> T) -> T {
        thread::scope(|threads| {
            // Dropping the sender stops the watcher, also if `work` panics.
            let (_running, finished) = mpsc::channel::<()>();
            threads.spawn(move || {
                while self.received().is_none() {
                    if finished.recv_timeout(CHECK) != Err(RecvTimeoutError::Timeout) {
                        return;
                    }
                }
                end();
            });
            work()
        })
    }

    /// Returns the number of the received signal, if any.
    pub(crate) fn received(&self) -> Option<i32> {
        match self.0.load(Ordering::Relaxed) {
            0 => None,
            number => i32::try_from(number).ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "the work failed")]
    fn a_panic_stops_the_watcher() {
        StopSignal(Arc::default()).run_cancellable(|| (), || panic!("the work failed"));
    }
}
