//! Appends that wait until a partition is below its size cap.
//!
//! They take turns in the order of their calls, so that small records cannot starve a large one.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use super::Queue;
use super::pause::Attempt;
use crate::error::{Error, Result};
use crate::sync::{Instant, expires_early, wake_all};
use crate::write::ack::Ack;
use crate::write::record::Record;

/// The longest wait between two checks. A partition also shrinks without an event, for example when its tail is compressed.
/// In a loom model, each check would multiply the interleavings.
const RECHECK: Duration = Duration::from_millis(if cfg!(loom) { 60_000 } else { 250 });

/// The appends that wait for room, oldest first. An entry has a waker while its append sleeps.
#[derive(Debug, Default)]
pub(super) struct RoomWaiters {
    last_id: u64,
    wakers: BTreeMap<u64, Option<Waker>>,
}

impl RoomWaiters {
    /// Takes the waker of the append whose turn it is.
    pub(super) fn take(&mut self) -> Vec<Waker> {
        self.wakers.values_mut().next().and_then(Option::take).into_iter().collect()
    }

    fn first(&self) -> Option<u64> {
        self.wakers.keys().next().copied()
    }
}

/// An append's place among the waiting ones. Dropping it passes the turn on.
struct Place<'q> {
    queue: &'q Arc<Queue>,
    id: u64,
}

impl Queue {
    /// Queues a record, and waits at most `timeout` while it would exceed the cap.
    pub(crate) async fn append_timeout(
        self: &Arc<Self>,
        record: &Record<'_>,
        timeout: Duration,
    ) -> Result<Ack> {
        let started = Instant::now();
        let mut place: Option<Place<'_>> = None;
        let mut attempt = Attempt::First;
        loop {
            let left = timeout.saturating_sub(started.elapsed());
            let has_turn = self.state.lock().room_waiters.first() == place.as_ref().map(|place| place.id);

            if has_turn || left.is_zero() {
                match self.try_append(record, attempt) {
                    Ok(Some(ack)) => return Ok(ack),
                    Ok(None) => {
                        attempt = self.space(attempt).await;
                        continue;
                    }
                    Err(Error::PartitionFull { .. }) if !left.is_zero() => {
                        // Nothing makes room in an offline store.
                        self.log.check_usable()?;
                    }
                    Err(error) => return Err(error),
                }
            }

            if place.is_none() && expires_early(left) {
                continue;
            }
            let place = place.get_or_insert_with(|| Place::join(self));
            place.wait(record.size(), left.min(RECHECK)).await;
        }
    }

    /// Wakes the oldest append that waits for room, because there may be some.
    pub(crate) fn notify_room(&self) {
        let wakers = self.state.lock().room_waiters.take();
        wake_all(wakers);
    }
}

impl<'q> Place<'q> {
    fn join(queue: &'q Arc<Queue>) -> Place<'q> {
        let waiters = &mut queue.state.lock().room_waiters;
        waiters.last_id += 1;
        waiters.wakers.insert(waiters.last_id, None);
        Place { queue, id: waiters.last_id }
    }

    /// Waits until it is this append's turn and `bytes` may fit, or for `timeout`.
    async fn wait(&self, bytes: usize, timeout: Duration) {
        let Place { queue, id } = *self;
        let mut is_asleep = false;
        poll_fn(|context| {
            let mut state = queue.state.lock();
            let may_continue = !is_asleep
                && state.room_waiters.first() == Some(id)
                && (state.closed || queue.check_cap(&mut state, bytes).is_ok());

            let waker = state.room_waiters.wakers.get_mut(&id).expect("a place has an entry");
            if may_continue || (is_asleep && waker.is_none()) {
                return Poll::Ready(());
            }
            let _replaced = waker.replace(context.waker().clone());
            drop(state);

            if !mem::replace(&mut is_asleep, true) {
                let weak = Arc::downgrade(queue);
                let delay_ms = timeout.as_micros().div_ceil(1000) as u64;
                queue.timer.schedule("store-room", delay_ms, Box::new(move || expire(&weak, id)));
            }
            Poll::Pending
        })
        .await;
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let own = self.queue.state.lock().room_waiters.wakers.remove(&self.id);
        drop(own);
        self.queue.notify_room();
    }
}

fn expire(queue: &Weak<Queue>, id: u64) {
    let Some(queue) = queue.upgrade() else { return };
    let waker = queue.state.lock().room_waiters.wakers.get_mut(&id).and_then(Option::take);
    wake_all(waker.into_iter().collect());
}
