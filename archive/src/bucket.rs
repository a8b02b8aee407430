//! Requests to the objects of one archive, for callers that block.

mod listing;
mod patience;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::{AbortHandle, abortable};
use futures::{FutureExt, StreamExt};
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutMode, PutPayload};

pub(crate) use self::listing::SIZE_REQUESTS;
pub(crate) use self::patience::{Backoff, PATIENCE, SHORT_PATIENCE};
use self::patience::{Failure, RETRY_PAUSE};
use crate::error::{chain, is_permanent, is_rejected, is_throttled};
use crate::executor::{Executor, poll, poll_or_park};
use crate::sync::{AtomicBool, Instant, Mutex, Ordering, park_timeout, sleep};
use crate::url::Location;
use crate::{Error, Result};

/// The time between checks of whether a wait is cancelled.
pub(crate) const CANCEL_CHECK: Duration = Duration::from_millis(50);
/// The length at which the text of a server's error is cut.
const CAUSE_CHARS_MAX: usize = 1000;

/// The default size of a part. S3 requires 5 MiB, and some servers require equal parts. A link that breaks regularly must
/// carry a whole part in between, so this is the minimum.
const PART_BYTES: usize = 5 << 20;
/// The longest wait for a request that only cleans up.
const CLEANUP_WAIT: Duration = Duration::from_secs(1);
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
    patience: Duration,
    /// The same time for a throttled request that would otherwise not be repeated.
    throttle_patience: Duration,
    /// Called once for a request that keeps failing.
    pub(crate) on_retry: fn(&Error),
    pub(crate) part_bytes: usize,
    /// Whether [`Bucket::send`] repeats all failed requests, and not only throttled ones.
    is_writer: bool,
    executor: Arc<Executor>,
    activity: Arc<Activity>,
}

#[derive(Default)]
struct Activity {
    cancelled: AtomicBool,
    is_hurried: AtomicBool,
    /// Whether a request has succeeded since [`Bucket::expect_reply`].
    has_replied: AtomicBool,
    last_reply: Mutex<Option<Instant>>,
    failure: Mutex<Option<Failure>>,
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
            throttle_patience: SHORT_PATIENCE,
            on_retry: |error| tracing::warn!(%error, "retrying"),
            part_bytes: PART_BYTES,
            is_writer: false,
            executor: Arc::new(executor),
            activity: Arc::default(),
        })
    }

    /// Makes the current and all later waits fail.
    pub(crate) fn cancel(&self) {
        // Relaxed: the flag publishes no data.
        self.activity.cancelled.store(true, Ordering::Relaxed);
    }

    fn is_cancelled(&self) -> bool {
        self.activity.cancelled.load(Ordering::Relaxed)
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
                activity.has_replied.store(true, Ordering::Relaxed);
            }
            // The caller may have stopped waiting.
            let _ = sender.send(outcome);
        });

        // A request that nobody waits for could arrive after the next writer has started.
        if !self.is_cancelled() {
            self.executor.spawn(work.map(drop).boxed());
        }
        Pending { result, task }
    }

    pub(crate) fn check_cancelled(&self) -> Result<()> {
        match self.is_cancelled() {
            true => Err(Error::request(self.url(), "cancelled, because the store is closing")),
            false => Ok(()),
        }
    }

    /// Returns the result of a request that has ended. Otherwise its end unparks this thread.
    pub(crate) fn poll<T>(&self, pending: &mut Pending<T>) -> Poll<Result<T>> {
        let panicked = |oneshot::Canceled| Err(Error::request(self.url(), "the client panicked"));
        poll(&mut pending.result).map(|outcome| outcome.unwrap_or_else(panicked))
    }

    pub(crate) fn wait<T>(&self, mut pending: Pending<T>) -> Result<T> {
        loop {
            self.check_cancelled()?;
            if let Poll::Ready(outcome) = self.poll(&mut pending) {
                return outcome;
            }
            park_timeout(CANCEL_CHECK);
        }
    }

    pub(crate) fn call<T, F>(&self, request: impl FnOnce(Arc<Location>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.wait(self.spawn(request))
    }

    /// Runs a request that is harmless at any later time, also after a cancellation. Returns whether it has ended soon.
    pub(crate) fn clean_up<F>(&self, request: impl FnOnce(Arc<Location>) -> F) -> bool
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let mut pending = Bucket { activity: Arc::default(), ..self.clone() }.spawn(request);
        let started = Instant::now();
        while started.elapsed() < CLEANUP_WAIT {
            if let Poll::Ready(outcome) = poll_or_park(&mut pending.result, CANCEL_CHECK) {
                return outcome.is_ok_and(|outcome| !outcome.is_err_and(|error| error.is_transient()));
            }
        }
        false
    }

    /// Reads a whole object of at most `limit` bytes.
    pub(crate) fn get(&self, name: &str, limit: u64) -> Result<Bytes> {
        let name = name.to_owned();
        self.send(|at| async move { at.get(&name, None, limit).await.map(|(bytes, _)| bytes) })
    }

    pub(crate) fn put(&self, name: &str, contents: Bytes) -> Result<()> {
        let name = name.to_owned();
        self.send(|at| async move { at.put(&name, contents.into()).await })
    }

    /// Writes an object unless it exists, and returns whether it did.
    pub(crate) fn create(&self, name: &str, contents: &Bytes) -> Result<bool> {
        for conflicts in 0..CONFLICTS_MAX {
            let (name, contents) = (name.to_owned(), contents.clone());
            let created = self.send(|at| async move {
                match at.put_with(&name, contents.into(), PutMode::Create).await {
                    // The client reports S3's status 409 like this too, which stores nothing and asks for a retry.
                    Err(object_store::Error::AlreadyExists { .. }) => {
                        Ok(at.find(&name).await?.map(|_| false))
                    }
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

    /// Deletes the objects in `names`. After an error, `names` holds those that may still exist.
    pub(crate) fn delete(&self, names: &mut BTreeSet<String>) -> Result<()> {
        self.repeat(|| {
            if names.is_empty() {
                return Ok(());
            }
            let paths = Vec::from_iter(names.iter().map(|name| self.location.path(name)));
            let (deleted, failure) = self.call(|at| async move {
                let mut results = at.store.delete_stream(futures::stream::iter(paths).map(Ok).boxed());
                let (mut deleted, mut failure) = (BTreeSet::new(), None);
                while let Some(result) = results.next().await {
                    match result {
                        Ok(path) => _ = deleted.insert(path),
                        Err(object_store::Error::NotFound { .. }) => {}
                        // A refused object does not keep the others.
                        Err(error) => _ = failure.get_or_insert_with(|| at.write_error("", &error)),
                    }
                }
                match failure {
                    Some(error) if deleted.is_empty() => Err(error),
                    failure => Ok((deleted, failure)),
                }
            })?;

            names.retain(|name| failure.is_some() && !deleted.contains(&self.location.path(name)));
            failure.map_or(Ok(()), Err)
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
        for source in chain(error).skip(1) {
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
        Error::Request {
            object: self.url_of(name),
            cause,
            is_denied,
            is_permanent: is_permanent(error),
            is_throttled: is_throttled(error),
        }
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
            Err(error @ object_store::Error::Generic { .. }) if range.is_some() && !is_throttled(&error) => {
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
        let path = self.path(name);
        let meta = match self.store.head(&path).await {
            // The reply to `HEAD` has no error code, which could show that the request was only throttled.
            Err(error)
                if is_rejected(&error) || matches!(error, object_store::Error::PermissionDenied { .. }) =>
            {
                self.store.get(&path).await.map(|reply| reply.meta)
            }
            meta => meta,
        };
        Ok(meta.map_err(|error| self.read_error(name, &error))?.size)
    }

    /// Returns the size of an object, or `None` if it does not exist. Some policies make S3 deny such a request.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<u64>> {
        match self.size(name).await {
            Err(Error::Missing { .. } | Error::Request { is_denied: true, .. }) => Ok(None),
            size => size.map(Some),
        }
    }

    pub(crate) fn check_size(&self, name: &str, expected: u64, found: u64) -> Result<()> {
        let damaged = || self.damaged(name, format_args!("expected {expected} bytes, found {found}"));
        (found == expected).then_some(()).ok_or_else(damaged)
    }

    pub(crate) async fn put(&self, name: &str, contents: PutPayload) -> Result<()> {
        self.put_with(name, contents, PutMode::Overwrite)
            .await
            .map_err(|error| self.write_error(name, &error))
    }

    /// Stores an object. If the server rejects the request, tries it with a checksum, and keeps to that if it helps.
    ///
    /// A bucket with Object Lock requires checksums, and some other servers reject them.
    async fn put_with(&self, name: &str, contents: PutPayload, mode: PutMode) -> object_store::Result<()> {
        let path = self.path(name);
        let rejection = match self.writer().store.put_opts(&path, contents.clone(), mode.clone().into()).await
        {
            Err(error) if is_rejected(&error) => error,
            written => return written.map(drop),
        };
        let Some(client) = self.client_with_checksums() else { return Err(rejection) };

        let written = client.store.put_opts(&path, contents, mode.into()).await;
        match &written {
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => self.require_checksums(),
            Err(error) if is_rejected(error) => return Err(rejection),
            Err(_) => {}
        }
        written.map(drop)
    }
}
