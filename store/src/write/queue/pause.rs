//! Back-pressure from the archive: appends wait while the disk is almost full and uploads are about to free space.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use super::Queue;
use super::waiters::register;
use crate::sync::wake_all;

/// The time between checks of whether a pause can end.
const CHECK_MS: u64 = 10;

impl Queue {
    pub(super) fn pause_if_needed(self: &Arc<Self>) {
        if self.offload.as_ref().is_some_and(|offload| offload.should_pause()) {
            let mut state = self.state.lock();
            if state.paused.is_none() {
                state.paused = Some(Vec::new());
                self.check_pause_later();
            }
        }
    }

    fn check_pause_later(self: &Arc<Self>) {
        let queue = Arc::clone(self);
        let check = move || {
            let is_needed = queue.offload.as_ref().is_some_and(|offload| offload.should_pause());
            let mut state = queue.state.lock();
            if is_needed && !state.closed {
                return queue.check_pause_later();
            }
            let waiting = state.paused.take();
            drop(state);
            wake_all(waiting.unwrap_or_default());
        };
        self.timer.schedule("store-pause", CHECK_MS, Box::new(check));
    }

    /// Waits until the queue is not paused.
    pub(super) async fn resumed(&self) {
        let mut slot = None;
        poll_fn(|context| {
            let mut state = self.state.lock();
            let Some(waiting) = &mut state.paused else { return Poll::Ready(()) };
            // The slot can belong to an earlier pause.
            slot = slot
                .filter(|&at: &usize| waiting.get(at).is_some_and(|waker| waker.will_wake(context.waker())));
            let _replaced = register(waiting, &mut slot, context.waker());
            Poll::Pending
        })
        .await;
    }
}
