//! Waiting for requests, and repeating those that fail.
//!
//! A failed request keeps its bytes, and is sent again once the server accepts a small probe. An outage therefore costs only
//! the requests that were running. If probes succeed and the request keeps failing, the fault is its partition's. That
//! partition is then left out of the upload. The requests of all partitions are repeated concurrently, so they share one wait.
//!
//! - A partition is left out if the server denies or rejects its requests, or fails them for 15 seconds while it accepts probes.
//!   An upload waits that long only once, and further failing partitions get five attempts each.
//! - Puts count as failed if none gets a reply for five seconds, plus one second for each 2 KiB that is being sent.
//! - A larger put, a read, or the start or end of a multipart upload fails after `AWS_TIMEOUT`. The second such failure leaves the
//!   partition out.
//! - If the server has lost a multipart upload, the segment starts again. A second loss in one upload leaves the partition out.
//! - No probe is written twice within a second, which is Cloudflare R2's limit for one key.

use std::collections::BTreeSet;
use std::task::Poll;
use std::time::Duration;

use super::{PENDING_REQUESTS_MAX, Sender, Transfers, put};
use crate::bucket::{Backoff, CANCEL_CHECK, Pending, SHORT_PATIENCE};
use crate::manifest::{PROBE, folder_of, probe_name, topic_of};
use crate::sync::{Instant, park_timeout};
use crate::{Error, Result};

/// The number of times in a row that a request fails between two probes before its partition is left out.
const STRIKES_MAX: u32 = 4;
/// The shortest time between two puts of one probe. Cloudflare R2 throttles faster writes to a key.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// The shortest time without any reply after which the running requests count as failed.
const SILENCE: Duration = Duration::from_secs(5);
/// The speed of the slowest link, which extends that time. The client's own time limit ends a large request earlier.
const SLOWEST_BYTES_PER_SECOND: u64 = 2 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Repeatable,
    /// A repeatable request that the server may work on for a long time.
    Slow,
    Unrepeatable,
}

pub(super) struct Request {
    pub(super) name: String,
    pub(super) size: usize,
    send: Sender,
    kind: Kind,
    /// `None` for a request that waits for its turn, or for the end of a pause.
    running: Option<Pending<()>>,
    /// The error of the last attempt, until it is judged.
    failure: Option<Error>,
    pub(super) attempts: Attempts,
}

/// The failures of one request.
#[derive(Default)]
pub(in crate::writer) struct Attempts {
    /// The earliest start of the next attempt, if one has failed.
    due: Option<Instant>,
    started: Option<Instant>,
    strikes: u32,
    /// The time since which all probes have succeeded.
    since: Option<Instant>,
    backoff: Backoff,
}

impl Attempts {
    pub(super) fn has_failed(&self) -> bool {
        self.due.is_some()
    }

    pub(in crate::writer) fn start(&mut self) {
        self.started = Some(Instant::now());
    }

    /// Returns the time until the next attempt may start.
    pub(in crate::writer) fn pause(&self) -> Duration {
        self.due.map_or(Duration::ZERO, |due| due.saturating_duration_since(Instant::now()))
    }
}

impl Request {
    /// Returns a request that starts once the earlier ones for its object have succeeded.
    pub(super) fn new(name: String, size: usize, send: Sender, kind: Kind) -> Request {
        Request { name, size, send, kind, running: None, failure: None, attempts: Attempts::default() }
    }
}

impl Transfers {
    pub(super) fn start_now(&mut self, mut request: Request) {
        request.running = Some(self.bucket.spawn(&request.send));
        request.attempts.start();
        self.last_activity = Instant::now();
        self.pending.push(request);
    }

    /// Waits briefly for a pending request to end. Returns an error if the whole upload has failed.
    pub(in crate::writer) fn wait(&mut self) -> Result<()> {
        if !self.poll()? {
            let pauses = self.pending.iter().map(|request| request.attempts.pause());
            park_timeout(pauses.filter(|pause| !pause.is_zero()).fold(CANCEL_CHECK, Duration::min));
        }
        Ok(())
    }

    /// Starts the requests that are due, and handles those that have ended. Returns whether there were any.
    pub(in crate::writer) fn poll(&mut self) -> Result<bool> {
        self.bucket.check_cancelled()?;
        self.start_due();

        let count = self.pending.len();
        self.pending.retain_mut(|request| {
            let Some(running) = &mut request.running else { return true };
            let Poll::Ready(result) = self.bucket.poll(running) else { return true };
            request.running = None;
            request.failure = result.err();

            let is_probe = request.name.ends_with(PROBE) && request.failure.is_none();
            if is_probe && let Some(folder) = folder_of(&request.name) {
                self.suspects.insert(folder.to_owned(), true);
            }
            request.failure.is_some()
        });

        let has_succeeded = self.pending.len() < count;
        if has_succeeded {
            self.last_activity = Instant::now();
        } else {
            self.cancel_if_silent();
        }
        let has_failed = self.handle_failures()?;
        if (has_succeeded || has_failed) && !self.pending.iter().any(|one| one.attempts.has_failed()) {
            self.bucket.clear_failure();
        }
        Ok(has_succeeded || has_failed)
    }

    /// Starts the waiting requests that are the first of their object, and follow no failed request of their partition.
    fn start_due(&mut self) {
        let limit = self.window_bytes();
        let running = self.pending.iter().filter(|request| request.running.is_some());
        let (mut count, mut bytes) = running.fold((0, 0), |sum, request| (sum.0 + 1, sum.1 + request.size));
        if count == self.pending.len() {
            return;
        }

        let (mut objects, mut failing) = (BTreeSet::new(), BTreeSet::new());
        for Request { name, size, send, running, attempts, .. } in &mut self.pending {
            let is_first = objects.insert(name.as_str()) && !failing.contains(&folder_of(name));
            if attempts.has_failed() {
                failing.insert(folder_of(name));
            }

            let has_room = count < PENDING_REQUESTS_MAX && (*size == 0 || bytes + *size <= limit);
            if running.is_none() && is_first && has_room && attempts.pause().is_zero() {
                *running = Some(self.bucket.spawn(&*send));
                attempts.start();
                self.last_activity = Instant::now();
                count += 1;
                bytes += *size;
            }
        }
    }

    /// Fails the running requests if even a slow link would have replied by now.
    fn cancel_if_silent(&mut self) {
        let running = self.pending.iter().filter(|request| request.running.is_some());
        let bytes: u64 = running.map(|request| request.size as u64).sum();
        let limit = SILENCE + self.probe_time * 4 + Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND);
        if self.last_activity.elapsed() < limit {
            return;
        }

        for request in self.pending.iter_mut().filter(|request| request.kind == Kind::Repeatable) {
            if request.running.take().is_some() {
                let cause = format!("no reply within {} seconds", limit.as_secs());
                request.failure = Some(Error::request(self.bucket.location.url_of(&request.name), cause));
            }
        }
    }

    /// Schedules each failed request again, or leaves out its partition. Returns whether there were any.
    fn handle_failures(&mut self) -> Result<bool> {
        let has_failed = |request: &Request| request.failure.is_some();
        if !self.pending.iter().any(has_failed) {
            return Ok(false);
        }
        let may_repeat = self.pending.iter().any(|one| has_failed(one) && one.kind != Kind::Unrepeatable);
        let had_outage = may_repeat && self.await_server()?;

        while let Some(index) = self.pending.iter().position(has_failed) {
            let request = &mut self.pending[index];
            let error = request.failure.take().expect("the request has failed");
            let name = request.name.clone();
            let folder = folder_of(&name);

            if request.kind != Kind::Unrepeatable {
                let mut attempts = std::mem::take(&mut request.attempts);
                let is_repeated = self.judge(folder, &mut attempts, &error, had_outage);
                if name.ends_with(PROBE) {
                    attempts.due =
                        attempts.due.max(Some(Instant::now() + PROBE_PAUSE / self.bucket.wait_divisor));
                }
                self.pending[index].attempts = attempts;
                if is_repeated {
                    continue;
                }
            } else if error.is_transient() && folder.is_some_and(|folder| !self.suspects.contains_key(folder))
            {
                // The first failure of a request that cannot be repeated may be an outage.
                self.doubted = folder.map(str::to_owned);
                return Err(error);
            }

            let Some(folder) = folder else { return Err(error) };
            self.fail(folder, error);
        }
        Ok(true)
    }

    /// Returns whether to repeat a read in `folder` that has failed with `error`. Fails if the server stays unreachable.
    pub(in crate::writer) fn may_repeat_read(
        &mut self,
        folder: Option<&str>,
        attempts: &mut Attempts,
        error: &Error,
    ) -> Result<bool> {
        let had_outage = self.await_server()?;
        Ok(self.judge(folder, attempts, error, had_outage))
    }

    /// Waits until the server accepts a probe. Returns whether one has failed first.
    fn await_server(&mut self) -> Result<bool> {
        let (mut probes, mut started) = (0, Instant::now());
        self.bucket.retry(|| {
            probes += 1;
            started = Instant::now();

            // A new name needs no `PROBE_PAUSE`.
            let name = probe_name();
            let probe = put(&name, "\n".into());
            self.names.push(name);
            self.bucket.call(&probe)
        })?;
        self.probe_time = started.elapsed();
        Ok(probes > 1)
    }

    /// Counts a failure after which the server has accepted a probe. Returns whether the request is repeated.
    fn judge(
        &mut self,
        folder: Option<&str>,
        attempts: &mut Attempts,
        error: &Error,
        had_outage: bool,
    ) -> bool {
        let now = Instant::now();
        // A first attempt may have failed during an outage that is over.
        if attempts.due.replace(now).is_none() {
            attempts.since = Some(now);
            return true;
        }
        let Some(pause) = self.bucket.back_off(&mut attempts.backoff, error) else { return false };
        if had_outage {
            attempts.strikes = 0;
            attempts.since = Some(now);
            attempts.backoff.shorten();
            return true;
        }

        attempts.due = Some(now + pause);
        attempts.strikes += 1;
        let Some(folder) = folder else { return true };

        let wait = (SHORT_PATIENCE / self.bucket.wait_divisor).min(self.bucket.current_patience() / 2);
        let has_waited = self.has_waited || attempts.since.is_some_and(|since| since.elapsed() >= wait);
        let timeout = self.bucket.location.uploads.timeout;
        let has_timed_out = attempts.started.is_some_and(|started| started.elapsed() >= timeout);
        let is_lasting = has_waited && (attempts.strikes >= STRIKES_MAX || has_timed_out);
        self.has_waited |= is_lasting;

        let is_suspect = self.suspects.get(folder) == Some(&false)
            || self.failed.keys().any(|failed| topic_of(failed) == topic_of(folder));
        !is_lasting && !is_suspect
    }
}
