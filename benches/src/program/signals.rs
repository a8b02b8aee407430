//! Signal handling.

use std::io::{self, Read as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGXFSZ};
use signal_hook::flag;
use signal_hook::low_level::pipe;

/// Signals within this time count as one. `timeout`, for example, signals both the process and its group.
const REPEAT_WINDOW: Duration = Duration::from_millis(500);

/// A stop request. The first signal ends the run after the current slice. A later one exits immediately.
#[derive(Default)]
pub(crate) struct Stop {
    pub(crate) requested: Arc<AtomicBool>,
    signal: Arc<AtomicUsize>,
}

impl Stop {
    pub(crate) fn listen() -> io::Result<Stop> {
        let stop = Stop::default();
        let force = Arc::new(AtomicBool::new(false));
        let (mut reader, writer) = io::pipe()?;
        // `nohup` and a shell's background jobs ignore these, and a handler would undo that.
        let from_terminal = [SIGHUP, SIGQUIT].into_iter().filter(|&signal| !is_ignored(signal));
        for signal in [SIGINT, SIGTERM].into_iter().chain(from_terminal) {
            // Both the shell and the kernel report a closed terminal.
            if signal != SIGHUP {
                flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&force))?;
            }
            flag::register_usize(signal, Arc::clone(&stop.signal), signal.unsigned_abs() as usize)?;
            flag::register(signal, Arc::clone(&stop.requested))?;
            // The actions run in this order, so a slow handler cannot take its own signal for a later one.
            pipe::register(signal, writer.try_clone()?)?;
        }
        thread::Builder::new().name("signals".into()).spawn(move || {
            if reader.read_exact(&mut [0]).is_ok() {
                thread::sleep(REPEAT_WINDOW);
                force.store(true, Ordering::Relaxed);
            }
        })?;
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

/// Returns whether the process ignores `signal`, or `true` if the system does not say.
fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
    mask.is_none_or(|mask| mask & (1 << (signal - 1)) != 0)
}
