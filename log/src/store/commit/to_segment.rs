//! The route straight to a segment: append the batches, flush the log, and make the records visible.

use super::{Buffered, Commit, Delivery, Route};
use crate::error::Result;
use crate::kafka::partition::flush_together::{Include, flush_together};

/// The point at which a commit to a segment succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The records survive the end of the process.
    Written,
    /// The records and all earlier ones survive a power loss.
    Durable,
}

/// Runs those of `commits` that take this route. The batches of a transaction are left out.
///
/// The batches before a failed one still succeed.
#[inline(always)]
pub(crate) fn commit<B: Buffered>(commits: &mut [Commit<'_, B>], delivery: Delivery, until: Until) {
    let mut unflushed = Vec::new();
    for commit in commits.iter_mut().filter(|commit| commit.route == Route::Segment) {
        commit.route = Route::Finished;
        if let Err(error) = append(commit) {
            commit.fail(error);
        }
        match until {
            Until::Written => publish(commit, delivery),
            Until::Durable => unflushed.push(commit),
        }
    }
    if unflushed.is_empty() {
        return;
    }

    let logs: Vec<_> = unflushed.iter().map(|commit| &commit.log.inner).collect();
    for (commit, flushed) in unflushed.into_iter().zip(flush_together(&logs, Include::Unflushed)) {
        match flushed {
            Ok(()) => publish(commit, delivery),
            Err(error) => commit.fail(error),
        }
    }
}

/// Lets the appended records succeed. They stay hidden if the directory has gone offline meanwhile.
#[inline]
fn publish<B: Buffered>(commit: &mut Commit<'_, B>, delivery: Delivery) {
    if delivery == Delivery::Tail
        && commit.log.advance_high_watermark(commit.next) < commit.next
        && let Err(error) = commit.log.inner.check_health()
    {
        return commit.fail(error);
    }
    commit.end = commit.next;
}

/// Appends the plain batches up to the first failure.
#[inline(always)]
fn append<B: Buffered>(commit: &mut Commit<'_, B>) -> Result<()> {
    commit.next = commit.end;
    for index in commit.plain() {
        let Some(info) = commit.batches[index].writer().flush()? else { continue };
        assert_eq!(info.first_offset, Some(commit.next), "another writer has appended to the log");
        commit.next = info.last_offset.map_or(commit.next, |last| last.next());
    }
    Ok(())
}
