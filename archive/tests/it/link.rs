//! The speed and the recurring faults of a client's connection. The times need a simulation.

use std::collections::BTreeMap;
use std::time::Duration;

use kseg_archive::object_store::{Error, Result};
use kseg_io_backends::internal::env::Instant;

use crate::server::Fault;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Trigger {
    Bytes(usize),
    Requests(usize),
}

/// Outages of one length. Each starts once the link has carried the amount in `trigger` since the previous one.
#[derive(Debug)]
pub(crate) struct Outages {
    trigger: Trigger,
    length: Duration,
    /// Whether reads still succeed.
    pub(crate) spares_reads: bool,
    carried: usize,
    started: Option<Instant>,
}

impl Outages {
    pub(crate) fn new(trigger: Trigger, length: Duration) -> Outages {
        Outages { trigger, length, spares_reads: false, carried: 0, started: None }
    }

    fn hits(&mut self, request: &str, bytes: usize) -> bool {
        if self.started.is_some_and(|started| started.elapsed() < self.length) {
            return !(self.spares_reads && (request.starts_with("get") || request.starts_with("list")));
        }

        let (amount, limit) = match self.trigger {
            Trigger::Bytes(limit) => (bytes, limit),
            Trigger::Requests(limit) => (1, limit),
        };
        self.carried += amount;
        if self.carried >= limit {
            self.carried = 0;
            self.started = Some(Instant::now());
        }
        false
    }
}

/// Requests that always fail.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    /// The start of their method, and a part of their object's name.
    pub(crate) method: &'static str,
    pub(crate) object: String,
    /// Whether the error is a denial instead of a failure of the server.
    pub(crate) is_denied: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Link {
    pub(crate) bytes_per_second: Option<u64>,
    pub(crate) outages: Option<Outages>,
    /// The number of requests from one lost reply to the next.
    pub(crate) lost_reply_period: Option<usize>,
    pub(crate) refusal: Option<Refusal>,
    /// Parts of the names of objects whose requests fail after the given time.
    pub(crate) stalls: Vec<(String, Duration)>,
    /// The time from one break of the connection to the next. A break lasts a second, and fails the running transfers.
    pub(crate) breaks: Option<(Instant, Duration)>,
    /// The time for which listings lack a new object.
    pub(crate) listing_lag: Duration,
    /// The time after a put in which another put of the same object fails, as on Cloudflare R2.
    pub(crate) key_pause: Duration,
    /// The puts that came within that time.
    pub(crate) early_puts: Vec<String>,
    last_puts: BTreeMap<String, Instant>,
    /// The bytes that were sent for the objects of topics, also in requests that have failed.
    pub(crate) sent_bytes: u64,
    /// The number of requests that were disturbed.
    pub(crate) faults: usize,
    requests: usize,
    busy_until: Option<Instant>,
}

impl Link {
    /// Returns the time after which `request` fails, if it is stalled.
    pub(crate) fn stall(&self, request: &str) -> Option<Duration> {
        self.stalls.iter().find(|(object, _)| request.contains(object)).map(|(_, time)| *time)
    }

    /// Returns the time until the connection breaks, if that is within the next `delay`.
    pub(crate) fn break_within(&mut self, delay: Duration) -> Option<Duration> {
        let (start, period) = self.breaks?;
        let phase = Duration::from_nanos((start.elapsed().as_nanos() % period.as_nanos()) as u64);
        let left = (period - Duration::from_secs(1)).saturating_sub(phase);
        if left > delay {
            return None;
        }
        let end = Instant::now() + left;
        self.busy_until = self.busy_until.map(|time| time.min(end));
        Some(left)
    }

    /// Returns the time until `bytes` have arrived.
    pub(crate) fn reserve(&mut self, bytes: usize) -> Duration {
        let (Some(speed), 1..) = (self.bytes_per_second, bytes) else { return Duration::ZERO };
        let now = Instant::now();
        let start = self.busy_until.map_or(now, |time| time.max(now));
        let end = start + Duration::from_secs_f64(bytes as f64 / speed as f64);
        self.busy_until = Some(end);
        end.saturating_duration_since(now)
    }

    /// Records a put, and returns whether it comes too soon after the previous one for its object.
    fn is_early_put(&mut self, request: &str) -> bool {
        if self.key_pause.is_zero() || !request.starts_with("put ") {
            return false;
        }
        if self.last_puts.get(request).is_some_and(|time| time.elapsed() < self.key_pause) {
            self.early_puts.push(request.to_owned());
            return true;
        }

        self.last_puts.insert(request.to_owned(), Instant::now());
        false
    }

    /// Returns the fault of a request that has arrived.
    pub(crate) fn judge(&mut self, request: &str, bytes: usize) -> Result<Option<Fault>> {
        self.requests += 1;
        if request.contains(" topics/") {
            self.sent_bytes += bytes as u64;
        }

        let is_early = self.is_early_put(request);
        let is_refused =
            |refusal: &&Refusal| request.starts_with(refusal.method) && request.contains(&refusal.object);
        let fault = match self.refusal.as_ref().filter(is_refused) {
            Some(Refusal { is_denied: true, .. }) => {
                Err(Error::PermissionDenied { path: request.to_owned(), source: "403".into() })
            }
            Some(_) => Ok(Some(Fault::Fail)),
            None if is_early => Ok(Some(Fault::Fail)),
            None if self.outages.as_mut().is_some_and(|outages| outages.hits(request, bytes)) => {
                Ok(Some(Fault::Fail))
            }
            None if self.lost_reply_period.is_some_and(|period| self.requests.is_multiple_of(period)) => {
                Ok(Some(Fault::LostReply))
            }
            None => Ok(None),
        };
        self.faults += usize::from(!matches!(fault, Ok(None)));
        fault
    }
}
