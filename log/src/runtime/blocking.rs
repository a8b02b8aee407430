//! Awaiting a call that runs on the blocking pool.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::task::{Poll, Waker};

use crate::runtime::scheduler::run_on_pool;
use crate::sync::Mutex;

/// The result of a call, or its panic, and the task that waits for it.
struct Slot<T> {
    result: Option<Result<T, Box<dyn std::any::Any + Send>>>,
    waker: Option<Waker>,
}

/// Starts `call` at once, and returns a future for its result. A panic continues in the task that awaits it.
pub(crate) fn run_blocking<T: Send + 'static>(
    call: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> + Send {
    let slot = Arc::new(Mutex::new(Slot { result: None, waker: None }));

    let filled = Arc::clone(&slot);
    run_on_pool(move || {
        let result = catch_unwind(AssertUnwindSafe(call));
        let mut slot = filled.lock();
        slot.result = Some(result);
        let waker = slot.waker.take();
        drop(slot);

        waker.into_iter().for_each(Waker::wake);
    });

    poll_fn(move |context| {
        let mut slot = slot.lock();
        let Some(result) = slot.result.take() else {
            slot.waker = Some(context.waker().clone());
            return Poll::Pending;
        };

        drop(slot);
        Poll::Ready(result.unwrap_or_else(|panic| resume_unwind(panic)))
    })
}
