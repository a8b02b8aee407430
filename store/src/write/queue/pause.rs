//! Back-pressure from the work that frees disk space.
//!
//! | Appends wait | Until |
//! |---|---|
//! | While the disk is almost full and uploads to the archive are about to free space | That is no longer so |
//! | In a compacted topic, while compaction is [late](kseg_cleaner::internal::Backlog::is_late) | The earlier commits have taken their least time, or for a second |
//!
//! An append waits for only one pause of the second kind, however many other writers start the next one.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::waiters::register;
use super::{Queue, State};
use crate::sync::{Instant, wake_all};

/// The time between checks of whether a pause can end.
const CHECK_MS: u64 = 10;
/// The longest pause for compaction.
const SLOWDOWN_MAX: Duration = Duration::from_millis(1000 - CHECK_MS);

/// The time in which a queue takes no new appends.
#[derive(Debug)]
pub(super) struct Pause {
    since: Instant,
    awaits_uploads: bool,
    waiting: Vec<Waker>,
}

/// An append's attempt to join the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    First,
    /// It has waited already, so no slowdown applies to it.
    Later,
}

impl State {
    #[inline]
    pub(super) fn is_paused(&self, attempt: Attempt) -> bool {
        self.paused.as_ref().is_some_and(|pause| pause.awaits_uploads || attempt == Attempt::First)
    }
}

/// The slowdown of a queue while compaction is late.
#[derive(Debug)]
pub(super) struct Slowdown {
    /// The time by which its commits may have been written.
    due: Instant,
    /// Whether appends have had to wait for that.
    has_paused: bool,
}

impl Queue {
    /// Pauses the appends if that is needed after a commit of `bytes`.
    pub(super) fn pause_if_needed(self: &Arc<Self>, bytes: usize) {
        let awaits_uploads = self.awaits_uploads();
        let write_time = self.least_write_time(bytes);

        let mut state = self.state.lock();
        let is_early = slow_down(&mut state, write_time);
        if (awaits_uploads || is_early) && state.paused.is_none() {
            state.paused = Some(Pause { since: Instant::now(), awaits_uploads, waiting: Vec::new() });
            self.check_pause_later();
        }
    }

    fn awaits_uploads(&self) -> bool {
        self.offload.as_ref().is_some_and(|offload| offload.should_pause())
    }

    /// Returns the time that a commit of `bytes` must take, or `None` unless this queue slows down.
    fn least_write_time(&self, bytes: usize) -> Option<Duration> {
        let waiting = self.cleanup.compaction.as_ref()?;
        if !self.log.config().cleanup_policy.compact {
            return None;
        }

        let backlog = waiting.backlog();
        backlog.is_late().then(|| backlog.write_time(bytes))
    }

    /// Returns the reason why appends are slowed down, if they are. Does no I/O.
    pub(super) fn slowdown_cause(&self, state: &State) -> Option<String> {
        let has_paused = state.slowdown.as_ref().is_some_and(|slowdown| slowdown.has_paused);
        let backlog = self.cleanup.compaction.as_ref()?.last_backlog();
        (has_paused && backlog.is_late()).then(|| {
            format!(
                "{}: appends are slowed down, because compaction cannot keep up: {backlog}; write less, or use a faster \
                 or larger disk",
                self.log.dir().display()
            )
        })
    }

    fn check_pause_later(self: &Arc<Self>) {
        let queue = Arc::clone(self);
        let check = move || {
            let awaits_uploads = queue.awaits_uploads();
            let is_late = queue.least_write_time(0).is_some();

            let mut state = queue.state.lock();
            let is_early = is_late && state.slowdown.as_ref().is_some_and(|one| one.due > Instant::now());
            let is_open = !state.closed;
            let pause = state.paused.as_mut().expect("only this check ends a pause");
            pause.awaits_uploads = awaits_uploads;
            if is_open && (awaits_uploads || (is_early && pause.since.elapsed() < SLOWDOWN_MAX)) {
                return queue.check_pause_later();
            }

            let waiting = std::mem::take(&mut pause.waiting);
            state.paused = None;
            drop(state);
            wake_all(waiting);
        };
        self.timer.schedule("store-pause", CHECK_MS, Box::new(check));
    }

    /// Waits until the pause that holds up an `attempt` has ended.
    pub(super) async fn resumed(&self, mut attempt: Attempt) {
        let mut slot = None;
        let mut awaited = None;
        poll_fn(|context| {
            let mut state = self.state.lock();
            let since = state.paused.as_ref().map(|pause| pause.since);
            if *awaited.get_or_insert(since) != since {
                attempt = Attempt::Later;
            }
            if !state.is_paused(attempt) {
                return Poll::Ready(());
            }

            let waiting = &mut state.paused.as_mut().expect("the queue is paused").waiting;
            // The slot can belong to an earlier pause.
            slot = slot
                .filter(|&at: &usize| waiting.get(at).is_some_and(|waker| waker.will_wake(context.waker())));
            let _replaced = register(waiting, &mut slot, context.waker());
            Poll::Pending
        })
        .await;
    }
}

/// Counts a commit that must take `write_time`. Returns whether the commits are ahead of their time by a whole pause.
fn slow_down(state: &mut State, write_time: Option<Duration>) -> bool {
    let Some(write_time) = write_time else {
        state.slowdown = None;
        return false;
    };

    let now = Instant::now();
    let slowdown = state.slowdown.get_or_insert(Slowdown { due: now, has_paused: false });
    slowdown.due = (slowdown.due.max(now) + write_time).min(now + SLOWDOWN_MAX);

    let is_early = slowdown.due >= now + Duration::from_millis(CHECK_MS);
    slowdown.has_paused |= is_early;
    is_early
}
