//! Waits for the after-effects of the previous candidate to end.
//!
//! Removing gigabytes of cached files can stall the disk for seconds afterwards. For example, a virtual machine returns
//! the freed memory to its host in bursts, two seconds apart.
//!
//! A run starts once small syncs have not stalled for 2.5 s, or after a minute at the latest.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::error::BenchError;

/// The time without a stall after which the disk counts as quiet.
pub(super) const QUIET: Duration = Duration::from_millis(2500);
const MAX_WAIT: Duration = Duration::from_secs(60);
/// A stall is a sync that takes this much longer than the fastest one.
const STALL: Duration = Duration::from_millis(30);
const PAUSE: Duration = Duration::from_millis(5);

/// Syncs a small file in `dir` until the disk is quiet, for at most `limit` or a minute.
pub(super) fn wait(dir: &Path, limit: Duration, stopped: impl Fn() -> bool) -> Result<(), BenchError> {
    let file = tempfile::tempfile_in(dir).map_err(BenchError::io("create a file in", dir))?;
    let probe = || {
        let begin = Instant::now();
        std::thread::sleep(PAUSE);
        file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data()).map(|()| begin.elapsed())
    };
    until_quiet(limit.min(MAX_WAIT), stopped, probe).map(drop).map_err(BenchError::io("sync a file in", dir))
}

/// Repeats `probe`, which returns its duration, and returns the total time.
fn until_quiet<E>(
    limit: Duration,
    stopped: impl Fn() -> bool,
    mut probe: impl FnMut() -> Result<Duration, E>,
) -> Result<Duration, E> {
    let (mut total, mut quiet, mut fastest) = (Duration::ZERO, Duration::ZERO, Duration::MAX);
    while quiet < QUIET && total < limit && !stopped() {
        let time = probe()?;
        fastest = fastest.min(time);
        quiet = if time > fastest + STALL { Duration::ZERO } else { quiet + time };
        total += time;
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds waited if `stalls` probes take 100 ms, two seconds apart, and the others 10 ms.
    fn waited(stalls: u64) -> u128 {
        let mut times = (1..).map(|n| if n % 191 == 0 && n / 191 <= stalls { 100 } else { 10 });
        until_quiet(MAX_WAIT, || false, || times.next().map(Duration::from_millis).ok_or(()))
            .unwrap()
            .as_millis()
    }

    #[test]
    fn the_wait_ends_after_the_last_stall_or_at_the_limit() {
        assert_eq!([waited(0), waited(3), waited(1000)], [2500, 8500, 60_000]);
    }
}
