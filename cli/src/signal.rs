//! Signal handling. SIGINT and SIGTERM request a clean shutdown. A later signal exits immediately.

use std::io::{self, Read as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use signal_hook::consts::{SIGINT, SIGTERM, SIGXFSZ};
use signal_hook::flag;
use signal_hook::low_level::pipe;

/// The interval between signal checks.
const CHECK: Duration = Duration::from_millis(50);
/// Signals within this time count as one. `timeout`, for example, signals both the process and its group.
const REPEAT_WINDOW: Duration = Duration::from_millis(500);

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
        let force = Arc::new(AtomicBool::new(false));
        let (mut reader, writer) = io::pipe()?;
        for signal in [SIGINT, SIGTERM] {
            flag::register_usize(signal, number.clone(), signal.unsigned_abs() as usize)?;
            flag::register_conditional_shutdown(signal, 128 + signal, force.clone())?;
            pipe::register(signal, writer.try_clone()?)?;
        }
        thread::Builder::new().name("signals".into()).spawn(move || {
            if reader.read_exact(&mut [0]).is_ok() {
                thread::sleep(REPEAT_WINDOW);
                force.store(true, Ordering::Relaxed);
            }
        })?;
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
