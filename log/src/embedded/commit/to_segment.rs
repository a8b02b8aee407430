//! The route straight to a segment: append the batches, flush the log, and make the records visible.

use super::{Buffered, Commit, CommitRoute, Delivery};
use crate::error::Result;
use crate::error::class::ErrorClass;
use crate::kafka::partition::flush_together::{Include, flush_together, sync_folders_together};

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
    let is_final = delivery == Delivery::Tail && until == Until::Durable;
    if is_final {
        sync_names(commits);
    }

    let mut unflushed = Vec::new();
    for commit in commits.iter_mut().filter(|commit| commit.route == CommitRoute::Segment) {
        commit.route = CommitRoute::Finished;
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
            Err(error) if is_final && commit.next > commit.end => {
                match commit.log.inner.flush_batches_after(error) {
                    Ok(()) => publish(commit, delivery),
                    Err(error) => {
                        // The refusal of a later batch must not hide that these may be stored.
                        commit
                            .error
                            .take_if(|refusal| ErrorClass::of(&**refusal) != ErrorClass::ReopenRequired);
                        commit.fail(error);
                    }
                }
            }
            Err(error) => commit.fail(error),
        }
    }
}

/// Syncs the names of new segments before they get records. That takes a descriptor, and a written record cannot be refused.
#[inline]
fn sync_names<B: Buffered>(commits: &mut [Commit<'_, B>]) {
    let is_due = |commit: &Commit<'_, B>| {
        commit.route == CommitRoute::Segment
            && !commit.plain().is_empty()
            && commit.log.inner.unsynced_dir_changes().is_some()
    };
    let logs: Vec<_> =
        commits.iter().filter(|commit| is_due(commit)).map(|commit| &commit.log.inner).collect();
    if logs.is_empty() || sync_folders_together(&logs).is_ok() {
        return;
    }

    // Only the logs that have failed are still due.
    for commit in commits.iter_mut().filter(|commit| is_due(commit)) {
        let log = &commit.log.inner;
        if let Err(error) = log.check_usable().and_then(|()| sync_folders_together(&[log])) {
            commit.fail(error);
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
