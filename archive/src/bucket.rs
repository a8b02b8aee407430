//! Requests to the objects of one archive, for callers that block.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{AbortHandle, abortable};
use futures::{FutureExt, StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutMode, PutPayload};

use crate::executor::{Executor, poll_or_park};
use crate::manifest::{FILES, TOPICS};
use crate::sync::{AtomicBool, Instant, Mutex, Ordering, sleep};
use crate::url::Location;
use crate::{Error, Result};

/// The time between checks of whether a wait is cancelled.
const CANCEL_CHECK: Duration = Duration::from_millis(50);
/// The length at which the text of a server's error is cut.
const CAUSE_CHARS_MAX: usize = 1000;

/// The first and the longest pause before a failed request is repeated.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The number of times that a conditional put is sent while the server reports a conflict.
const CONFLICTS_MAX: u32 = 6;

/// A handle to an archive's objects, which are named relative to its prefix.
#[derive(Clone)]
pub(crate) struct Bucket {
    pub(crate) location: Arc<Location>,
    /// The latest block tables by name, newest first. No object is ever overwritten.
    pub(crate) tables: Arc<Mutex<VecDeque<(String, Bytes)>>>,
    /// The number by which tests divide the fixed waits.
    pub(crate) wait_divisor: u32,
    /// The time for which [`Bucket::retry`] repeats a failed request.
    pub(crate) patience: Duration,
    /// Called once for a request that keeps failing.
    pub(crate) on_retry: fn(&Error),
    executor: Arc<Executor>,
    activity: Arc<Activity>,
}

#[derive(Default)]
struct Activity {
    cancelled: AtomicBool,
    last_reply: Mutex<Option<Instant>>,
}

/// A running request. Dropping it cancels the request.
pub(crate) struct Pending<T> {
    result: oneshot::Receiver<Result<T>>,
    task: AbortHandle,
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Bucket {
    pub(crate) fn new(location: Location) -> Result<Bucket> {
        let executor = Executor::new()
            .map_err(|error| Error::of_system("failed to start the archive's threads", &error))?;
        Ok(Bucket {
            location: Arc::new(location),
            tables: Arc::default(),
            wait_divisor: 1,
            patience: Duration::ZERO,
            on_retry: |error| tracing::warn!(%error, "retrying"),
            executor: Arc::new(executor),
            activity: Arc::default(),
        })
    }

    /// Returns a handle that is cancelled and observed separately.
    pub(crate) fn separate(&self) -> Bucket {
        Bucket { activity: Arc::default(), ..self.clone() }
    }

    /// Makes the current and all later waits fail.
    pub(crate) fn cancel(&self) {
        // Relaxed: the flag publishes no data.
        self.activity.cancelled.store(true, Ordering::Relaxed);
    }

    /// Returns the time at which the last request succeeded.
    pub(crate) fn last_reply(&self) -> Option<Instant> {
        *self.activity.last_reply.lock()
    }

    pub(crate) fn url(&self) -> &str {
        &self.location.url
    }

    /// Starts `request` on the archive's threads.
    pub(crate) fn spawn<T, F>(&self, request: impl FnOnce(Arc<Location>) -> F) -> Pending<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (sender, result) = oneshot::channel();
        let activity = self.activity.clone();
        let request = request(self.location.clone());
        let (work, task) = abortable(async move {
            let outcome = request.await;
            if outcome.is_ok() {
                *activity.last_reply.lock() = Some(Instant::now());
            }
            // The caller may have stopped waiting.
            let _ = sender.send(outcome);
        });

        // A request that nobody waits for could arrive after the next writer has started.
        if !self.activity.cancelled.load(Ordering::Relaxed) {
            self.executor.spawn(work.map(drop).boxed());
        }
        Pending { result, task }
    }

    pub(crate) fn wait<T>(&self, mut pending: Pending<T>) -> Result<T> {
        let failed = |cause| Err(Error::request(self.url(), cause));
        while !self.activity.cancelled.load(Ordering::Relaxed) {
            match poll_or_park(&mut pending.result, CANCEL_CHECK) {
                Poll::Ready(Ok(outcome)) => return outcome,
                Poll::Pending => {}
                Poll::Ready(Err(oneshot::Canceled)) => return failed("the client panicked"),
            }
        }
        failed("cancelled, because the store is closing")
    }

    pub(crate) fn call<T, F>(&self, request: impl FnOnce(Arc<Location>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.wait(self.spawn(request))
    }

    /// Reads a whole object of at most `limit` bytes.
    pub(crate) fn get(&self, name: &str, limit: u64) -> Result<Bytes> {
        let name = name.to_owned();
        self.call(|at| async move { at.get(&name, None, limit).await.map(|(bytes, _)| bytes) })
    }

    /// Repeats `attempt` while its requests fail, for the time in `patience`.
    pub(crate) fn retry<T>(&self, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let (mut failing_since, mut pause) = (None, RETRY_PAUSE.0);
        loop {
            let result = attempt();
            let Err(error @ Error::Request { is_denied: false, .. }) = &result else { return result };
            if failing_since.get_or_insert_with(Instant::now).elapsed() >= self.patience / self.wait_divisor {
                return result;
            }
            // A request that was started early may have failed during an outage that is over.
            if pause == RETRY_PAUSE.0 * 2 {
                (self.on_retry)(error);
            }
            sleep(pause / self.wait_divisor);
            pause = (pause * 2).min(RETRY_PAUSE.1);
        }
    }

    pub(crate) fn put(&self, name: &str, contents: Bytes) -> Result<()> {
        let name = name.to_owned();
        self.call(|at| async move { at.put(&name, contents.into()).await })
    }

    /// Writes an object unless it exists, and returns whether it did.
    pub(crate) fn create(&self, name: &str, contents: &Bytes) -> Result<bool> {
        for conflicts in 0..CONFLICTS_MAX {
            let (name, contents) = (name.to_owned(), contents.clone());
            let created = self.call(|at| async move {
                match at.store.put_opts(&at.path(&name), contents.into(), PutMode::Create.into()).await {
                    // The client reports S3's status 409 like this too, which stores nothing and asks for a retry.
                    Err(object_store::Error::AlreadyExists { .. }) => match at.size(&name).await {
                        Err(Error::Missing { .. }) => Ok(None),
                        size => size.map(|_| Some(false)),
                    },
                    written => written.map(|_| Some(true)).map_err(|error| at.write_error(&name, &error)),
                }
            })?;
            match created {
                Some(created) => return Ok(created),
                None => sleep(RETRY_PAUSE.0 * (1 << conflicts) / self.wait_divisor),
            }
        }
        Err(Error::request(self.location.url_of(name), "the server keeps reporting a conflict"))
    }

    /// Returns the names and sizes of all objects below `folder`.
    pub(crate) fn list(&self, folder: &str) -> Result<BTreeMap<String, u64>> {
        self.list_after(folder, None)
    }

    /// Works like [`list`](Self::list), but may leave out the names up to `start`.
    pub(crate) fn list_after(&self, folder: &str, start: Option<String>) -> Result<BTreeMap<String, u64>> {
        let folder = folder.to_owned();
        self.call(|at| async move {
            let (prefix, skip) = (at.path(&folder), at.prefix.parts().count());
            let objects = match start {
                Some(start) => at.store.list_with_offset(Some(&prefix), &at.path(&start)),
                None => at.store.list(Some(&prefix)),
            };
            objects
                .map_err(|error| at.write_error(&folder, &error))
                .map_ok(|object| (Path::from_iter(object.location.parts().skip(skip)).into(), object.size))
                .try_collect()
                .await
        })
    }

    /// Returns the names and sizes of all objects other than manifests.
    pub(crate) fn list_data(&self) -> Result<BTreeMap<String, u64>> {
        let mut objects = self.list(TOPICS)?;
        objects.append(&mut self.list(FILES)?);
        Ok(objects)
    }

    pub(crate) fn delete(&self, names: Vec<String>) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        self.call(|at| async move {
            let paths: Vec<_> = names.iter().map(|name| Ok(at.path(name))).collect();
            let mut results = at.store.delete_stream(futures::stream::iter(paths).boxed());
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(at.write_error("", &error)),
                }
            }
            Ok(())
        })
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.url())
    }
}

impl Location {
    pub(crate) fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').filter(|part| !part.is_empty()).map(Into::into)).collect()
    }

    pub(crate) fn url_of(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }

    pub(crate) fn missing(&self, name: &str) -> Error {
        Error::Missing { object: self.url_of(name), effect: String::new() }
    }

    /// Returns the name of the object that `error` reports as missing or damaged.
    pub(crate) fn lost_name<'e>(&self, error: &'e Error) -> Option<&'e str> {
        error.lost_object()?.strip_prefix(&self.url)?.strip_prefix('/')
    }

    /// Fails unless `listing` shows the object with the `expected` size.
    pub(crate) fn check_listed(
        &self,
        listing: &BTreeMap<String, u64>,
        name: &str,
        expected: u64,
    ) -> Result<()> {
        self.check_size(name, expected, *listing.get(name).ok_or_else(|| self.missing(name))?)
    }

    pub(crate) fn damaged(&self, name: &str, cause: impl fmt::Display) -> Error {
        Error::Damaged { object: self.url_of(name), cause: cause.to_string() }
    }

    pub(crate) fn refused(&self, reason: impl fmt::Display) -> Error {
        Error::Refused { archive: self.url.clone(), reason: reason.to_string() }
    }

    /// Converts the error of a request for which "not found" means that the bucket is missing.
    pub(crate) fn write_error(&self, name: &str, error: &object_store::Error) -> Error {
        let mut cause = error.to_string();
        // The message of a failed connection is only in the sources.
        for source in std::iter::successors(std::error::Error::source(error), |error| error.source()) {
            let text = source.to_string();
            if !cause.contains(&text) {
                cause = format!("{cause}: {text}");
            }
        }
        let cause = self.secrets.iter().fold(cause, |cause, secret| cause.replace(secret, "***"));
        let printable = cause.chars().map(|char| if char.is_control() { ' ' } else { char });
        let mut cause: String = printable.take(CAUSE_CHARS_MAX).collect();
        if cause.contains("timed out") {
            cause.push_str("; on a slow link, raise AWS_TIMEOUT");
        }
        let is_denied = matches!(
            error,
            object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. }
        );
        Error::Request { object: self.url_of(name), cause, is_denied }
    }

    fn read_error(&self, name: &str, error: &object_store::Error) -> Error {
        match error {
            object_store::Error::NotFound { .. } => self.missing(name),
            _ => self.write_error(name, error),
        }
    }

    /// Reads a range or all of an object of at most `limit` bytes. Also returns the object's size.
    pub(crate) async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
        limit: u64,
    ) -> Result<(Bytes, u64)> {
        let (path, options) = (self.path(name), object_store::GetOptions::new().with_range(range.clone()));
        let reply = match self.store.get_opts(&path, options).await {
            Ok(reply) => reply,
            // A range beyond the end has no error type of its own.
            Err(error @ object_store::Error::Generic { .. }) if range.is_some() => {
                return match self.store.head(&path).await {
                    Ok(meta) if meta.size < limit => Ok((Bytes::new(), meta.size)),
                    _ => Err(self.read_error(name, &error)),
                };
            }
            Err(error) => return Err(self.read_error(name, &error)),
        };
        let size = reply.meta.size;
        if size > limit {
            return Err(self.damaged(name, format_args!("expected at most {limit} bytes, found {size}")));
        }
        Ok((reply.bytes().await.map_err(|error| self.read_error(name, &error))?, size))
    }

    pub(crate) async fn size(&self, name: &str) -> Result<u64> {
        Ok(self.store.head(&self.path(name)).await.map_err(|error| self.read_error(name, &error))?.size)
    }

    pub(crate) fn check_size(&self, name: &str, expected: u64, found: u64) -> Result<()> {
        let damaged = || self.damaged(name, format_args!("expected {expected} bytes, found {found}"));
        (found == expected).then_some(()).ok_or_else(damaged)
    }

    pub(crate) async fn put(&self, name: &str, contents: PutPayload) -> Result<()> {
        self.store
            .put(&self.path(name), contents)
            .await
            .map(drop)
            .map_err(|error| self.write_error(name, &error))
    }
}
