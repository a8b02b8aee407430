//! Operations on many files at once.
//!
//! `flush_all` starts the sync of each appender as its leader, and only then waits. It skips an appender whose sync another thread
//! leads, and flushes that one afterwards, so two groups in different orders cannot deadlock. A group has at most 64 files, or a sixteenth of
//! `ulimit -n`.
//!
//! | Started operation | `std` | `uring` |
//! |---|---|---|
//! | Sync | On a pool of up to 32 threads | Writeback starts on the calling thread, and the whole group is in the ring at once |
//! | Read | `RWF_NOWAIT` on the calling thread, then on a second pool of 32 if it is not cached | The same attempt, then in the ring, or on that pool while the ring is half full |
//! | Direct read | On that pool | In the ring |
//!
//! The jobs of both pools wait only for the device, so any other thread may wait for them.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use crate::append::Appender;
use crate::error::IoError;
use crate::op::Done;
use crate::os::limits::descriptor_limit;
use crate::ticket::Ticket;

/// The most operations of one call that are in flight.
const IN_FLIGHT_MAX: u64 = 64;
/// Each operation may hold a descriptor, so they take at most one part in this many of the limit.
const DESCRIPTOR_PARTS: u64 = 16;

/// Returns the limit on the operations in flight for a call with `count` of them: 64, or fewer under a low `ulimit -n`.
pub fn group_size(count: usize) -> usize {
    // The limit takes a system call.
    if count <= 1 {
        return 1;
    }
    (descriptor_limit().unwrap_or(u64::MAX) / DESCRIPTOR_PARTS).clamp(1, IN_FLIGHT_MAX) as usize
}

/// Waits for many operations, and returns the result of each in their order. One that fails does not stop the others.
///
/// The iterator should start each operation when its ticket is requested. At most [`group_size`] are then in flight.
///
/// ```
/// use std::path::Path;
/// use kseg_io_backends::{Kind, open, wait_all};
///
/// let backend = open("memory")?;
/// let names = backend.names();
/// names.write(Path::new("a"), b"written", false)?;
///
/// let synced = wait_all(["a", "missing"].iter().map(|name| names.start_sync(Path::new(name), Kind::File)));
/// assert!(synced[0].result.is_ok() && synced[1].result.is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn wait_all(tickets: impl IntoIterator<Item = Ticket>) -> Vec<Done> {
    let tickets = tickets.into_iter();
    let in_flight_max = group_size(tickets.size_hint().1.unwrap_or(usize::MAX));
    let mut in_flight = VecDeque::new();
    let mut results = Vec::new();

    for ticket in tickets {
        in_flight.push_back(ticket);
        if in_flight.len() == in_flight_max {
            results.extend(in_flight.pop_front().map(Ticket::wait));
        }
    }

    results.extend(in_flight.into_iter().map(Ticket::wait));
    results
}

/// Flushes many appenders with concurrent syncs, and returns the result of [`Appender::flush`] for each.
///
/// A failed sync fences only its own file. The appenders may belong to different backends.
pub fn flush_all(appenders: &[Arc<dyn Appender>]) -> Vec<Result<u64, IoError>> {
    let mut results: Vec<_> = appenders.iter().map(|_| None).collect();
    if appenders.len() > 1 {
        let size = group_size(appenders.len());
        for (appenders, results) in appenders.chunks(size).zip(results.chunks_mut(size)) {
            flush_nested(appenders, results);
        }
    }

    // Only now may this thread wait for another thread's sync, because it no longer leads any.
    let complete =
        |(result, appender): (Option<_>, &Arc<dyn Appender>)| result.unwrap_or_else(|| appender.flush());
    results.into_iter().zip(appenders).map(complete).collect()
}

/// Flushes the later appenders during the sync of the first one. The result of an appender that is busy stays `None`.
fn flush_nested(appenders: &[Arc<dyn Appender>], results: &mut [Option<Result<u64, IoError>>]) {
    let ([first, later @ ..], [result, later_results @ ..]) = (appenders, results) else { return };

    // This sync must end even if another file's backend panics, because other threads may wait for it.
    let mut nested = None;
    let mut flush_later =
        || nested = Some(catch_unwind(AssertUnwindSafe(|| flush_nested(later, later_results))));
    *result = first.try_flush_during(&mut flush_later);

    match nested {
        None => flush_nested(later, later_results),
        Some(Ok(())) => {}
        Some(Err(panic)) => resume_unwind(panic),
    }
}
