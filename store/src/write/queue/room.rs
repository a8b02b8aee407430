//! Appends that wait until a partition is below its size cap.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use super::Queue;
use crate::error::{Error, Result};
use crate::sync::wake_all;
use crate::write::ack::Ack;
use crate::write::record::Record;

/// The longest wait between two checks. A partition also shrinks without an event, for example when its tail is compressed.
const RECHECK: Duration = Duration::from_millis(250);

/// The appends that wait for room. An entry is removed when it is woken.
#[derive(Debug, Default)]
pub(super) struct RoomWaiters {
    last_id: u64,
    wakers: BTreeMap<u64, Waker>,
}

impl RoomWaiters {
    pub(super) fn take(&mut self) -> Vec<Waker> {
        mem::take(&mut self.wakers).into_values().collect()
    }
}

impl Queue {
    /// Queues a record, and waits at most `timeout` while it would exceed the cap.
    pub(crate) async fn append_timeout(
        self: &Arc<Self>,
        record: &Record<'_>,
        timeout: Duration,
    ) -> Result<Ack> {
        let started = Instant::now();
        loop {
            match self.try_append(record) {
                Ok(Some(ack)) => return Ok(ack),
                Ok(None) => self.space().await,
                Err(full @ Error::PartitionFull { .. }) => match timeout.saturating_sub(started.elapsed()) {
                    Duration::ZERO => return Err(full),
                    left => self.room(record.size(), left.min(RECHECK)).await,
                },
                Err(error) => return Err(error),
            }
        }
    }

    /// Wakes the appends that wait for room, because there may be some.
    pub(crate) fn notify_room(&self) {
        let wakers = self.state.lock().room_waiters.take();
        wake_all(wakers);
    }

    /// Waits until `bytes` may fit, or for `timeout`.
    async fn room(self: &Arc<Self>, bytes: usize, timeout: Duration) {
        let mut registered = None;
        poll_fn(|context| {
            let mut state = self.state.lock();
            if let Some(id) = registered {
                let Some(waker) = state.room_waiters.wakers.get_mut(&id) else { return Poll::Ready(()) };
                let _replaced = mem::replace(waker, context.waker().clone());
                drop(state);
                return Poll::Pending;
            }
            if state.closed || self.check_cap(&state, bytes).is_ok() {
                return Poll::Ready(());
            }

            state.room_waiters.last_id += 1;
            let id = state.room_waiters.last_id;
            state.room_waiters.wakers.insert(id, context.waker().clone());
            registered = Some(id);
            drop(state);

            // The timer also removes the entry of a dropped future.
            let queue = Arc::downgrade(self);
            let delay_ms = timeout.as_micros().div_ceil(1000) as u64;
            self.timer.schedule("store-room", delay_ms, Box::new(move || expire(&queue, id)));
            Poll::Pending
        })
        .await;
    }
}

fn expire(queue: &Weak<Queue>, id: u64) {
    let Some(queue) = queue.upgrade() else { return };
    let waker = queue.state.lock().room_waiters.wakers.remove(&id);
    wake_all(waker.into_iter().collect());
}
