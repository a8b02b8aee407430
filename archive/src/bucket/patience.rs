//! Repeating failed requests.
//!
//! A request counts as throttled if its status is 429 or 503, or if it has an error code such as `SlowDown` or
//! `KMS.ThrottlingException`. Requests that are otherwise not repeated, such as the first of an upload and those of readers, are then
//! repeated for 15 seconds.

use std::sync::Arc;
use std::time::Duration;

use super::{Bucket, CANCEL_CHECK};
use crate::sync::{Instant, Ordering, sleep};
use crate::url::Location;
use crate::{Error, Result};

/// The default time for which a failed request is repeated.
pub(crate) const PATIENCE: Duration = Duration::from_secs(300);
/// The same time for a request that can also wait for the next upload.
pub(crate) const SHORT_PATIENCE: Duration = Duration::from_secs(15);
/// The same time for a writer that is asked to stop.
const HURRIED_PATIENCE: Duration = Duration::from_secs(5);

/// The first and the longest pause before a failed request is repeated.
pub(super) const RETRY_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// A request that is being repeated.
#[derive(Clone)]
pub(crate) struct Failure {
    pub(crate) error: Error,
    /// The times of its first and its latest error.
    first: Instant,
    pub(crate) latest: Instant,
}

/// The pauses of a request that is being repeated.
#[derive(Default)]
pub(crate) struct Backoff {
    failing_since: Option<Instant>,
    failures: u32,
    /// The last pause, or zero.
    pause: Duration,
}

impl Backoff {
    /// Makes the next pause the shortest one.
    pub(crate) fn shorten(&mut self) {
        self.pause = Duration::ZERO;
    }
}

impl Bucket {
    /// Returns a separate handle that repeats every request once the server has replied.
    pub(crate) fn for_writer(&self) -> Bucket {
        Bucket { activity: Arc::default(), is_writer: true, patience: PATIENCE, ..self.clone() }
    }

    /// Returns a handle that repeats a request for at most `time`.
    pub(crate) fn with_patience(&self, time: Duration) -> Bucket {
        let mut bucket = self.clone();
        bucket.patience = self.patience.min(time);
        bucket.throttle_patience = self.throttle_patience.min(time);
        bucket
    }

    /// Sets the time for which a failed request is repeated.
    pub(crate) fn set_patience(&mut self, time: Duration) {
        self.patience = time;
        self.throttle_patience = SHORT_PATIENCE.min(time);
    }

    /// Makes requests fail at once until the server replies or throttles one. A wrong address is then reported without a wait.
    pub(crate) fn expect_reply(&self) {
        // Relaxed: the flags of `activity` publish no data.
        self.activity.has_replied.store(false, Ordering::Relaxed);
    }

    /// Shortens the current and all later waits for a failing server.
    pub(crate) fn hurry(&self) {
        self.activity.is_hurried.store(true, Ordering::Relaxed);
    }

    /// Returns the time for which a request is repeated now.
    pub(crate) fn current_patience(&self) -> Duration {
        self.shortened(self.patience)
    }

    /// Returns the time for which a request that has failed with `error` is repeated now.
    fn patience_for(&self, error: &Error) -> Duration {
        let is_unreachable = self.is_writer && !self.activity.has_replied.load(Ordering::Relaxed);
        let mut patience =
            if error.is_transient() && !is_unreachable { self.patience } else { Duration::ZERO };
        if error.is_throttled() {
            patience = patience.max(self.throttle_patience);
        }
        self.shortened(patience)
    }

    fn shortened(&self, patience: Duration) -> Duration {
        let patience = match self.activity.is_hurried.load(Ordering::Relaxed) {
            true => patience.min(HURRIED_PATIENCE),
            false => patience,
        };
        patience / self.wait_divisor
    }

    /// Returns the request that is being repeated, if it has failed for at least `time`.
    pub(crate) fn failure_after(&self, time: Duration) -> Option<Failure> {
        self.activity
            .failure
            .lock()
            .clone()
            .filter(|failure| failure.first.elapsed() >= time / self.wait_divisor)
    }

    /// Repeats `attempt` while its requests fail, for the time in `patience`.
    pub(crate) fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let mut backoff = Backoff::default();
        loop {
            let result = attempt();
            let Some(pause) = result.as_ref().err().and_then(|error| self.back_off(&mut backoff, error))
            else {
                self.clear_failure();
                return result;
            };
            self.sleep(pause);
        }
    }

    /// Repeats `attempt` only while its requests are throttled.
    pub(crate) fn retry_throttled<T>(&self, attempt: impl FnMut() -> Result<T>) -> Result<T> {
        Bucket { patience: Duration::ZERO, ..self.clone() }.retry(attempt)
    }

    /// Repeats `attempt` while its requests are throttled. A writer also repeats it after other failures.
    pub(super) fn repeat<T>(&self, attempt: impl FnMut() -> Result<T>) -> Result<T> {
        if self.is_writer { self.retry(attempt) } else { self.retry_throttled(attempt) }
    }

    /// Records a failed attempt. Returns the pause before the next one, or `None` if the request is given up.
    pub(crate) fn back_off(&self, backoff: &mut Backoff, error: &Error) -> Option<Duration> {
        let first = *backoff.failing_since.get_or_insert_with(Instant::now);
        if self.is_cancelled() || first.elapsed() >= self.patience_for(error) {
            return None;
        }

        // A request that was started early may have failed during an outage that is over.
        backoff.failures += 1;
        if backoff.failures == 2 {
            (self.on_retry)(error);
        }
        *self.activity.failure.lock() = Some(Failure { error: error.clone(), first, latest: Instant::now() });

        backoff.pause = (backoff.pause * 2).clamp(RETRY_PAUSE.0, RETRY_PAUSE.1);
        Some(backoff.pause / self.wait_divisor)
    }

    /// Records that no request is being repeated.
    pub(crate) fn clear_failure(&self) {
        *self.activity.failure.lock() = None;
    }

    /// Sleeps for `time` unless the handle is cancelled.
    pub(crate) fn sleep(&self, time: Duration) {
        let end = Instant::now() + time;
        while !self.is_cancelled() && Instant::now() < end {
            sleep(end.saturating_duration_since(Instant::now()).min(CANCEL_CHECK));
        }
    }

    /// Sleeps for `pause` unless the handle is cancelled, and doubles it.
    pub(crate) fn pause(&self, pause: &mut Duration) {
        self.sleep(*pause / self.wait_divisor);
        *pause = (*pause * 2).min(RETRY_PAUSE.1);
    }

    /// Runs a request that may arrive twice, and [repeats](Self::repeat) it.
    pub(crate) fn send<T, F>(&self, request: impl FnOnce(Arc<Location>) -> F + Clone) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.repeat(|| self.call(request.clone()))
    }
}
