//! Advancing a cursor on the blocking pool.

use std::any::Any;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use super::cursor::Cursor;
use crate::error::Result;
use crate::handles::partition::Partition;
use crate::sync::Mutex;

/// The result of [`Cursor::advance`], and the cursor.
type Advanced = (Result<bool>, Box<Cursor>);

/// A future for a call of [`Cursor::advance`] on the pool. It does not keep the store open.
#[derive(Debug)]
pub(crate) struct Load(Arc<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    /// An error if the backend panicked.
    outcome: Option<std::result::Result<Advanced, Box<dyn Any + Send>>>,
    waker: Option<Waker>,
}

impl Load {
    pub(crate) fn start(partition: &Partition, mut cursor: Box<Cursor>) -> Load {
        let load = Load(Arc::default());
        let shared = Arc::clone(&load.0);
        let task = move || {
            let outcome = Some(catch_unwind(AssertUnwindSafe(|| (cursor.advance(), cursor))));
            let waker = mem::replace(&mut *shared.lock(), Shared { outcome, waker: None }).waker;
            if let Some(waker) = waker {
                waker.wake();
            }
        };

        let queue = partition.queue_of_cursor();
        queue.log().on_own_disk(|| queue.timer().spawn_blocking("read-records", Box::new(task)));
        load
    }
}

impl Future for Load {
    type Output = Advanced;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Advanced> {
        let pending = Shared { outcome: None, waker: Some(context.waker().clone()) };
        let previous = mem::replace(&mut *self.0.lock(), pending);

        match previous.outcome {
            Some(outcome) => Poll::Ready(outcome.unwrap_or_else(|panic| resume_unwind(panic))),
            None => Poll::Pending,
        }
    }
}
