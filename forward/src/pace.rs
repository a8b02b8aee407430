//! Sizes transactions by the measured rate of the link.
//!
//! A transaction consists of rounds. A round queues some records of each partition and waits for their acknowledgement.
//! Its size is what the link can carry in the time that the transaction has left.
//!
//! The first round of a connection has 16 KiB. A transaction lasts 50 round trips, but at least 3 s and at most 40 % of its time
//! limit. After a failure, transactions are shorter and smaller. The time limit grows only for a single record that needs it.
//!
//! librdkafka's thread spins while a partition has a second batch waiting. On a slow link, a round therefore has one batch per partition.
//! The same holds for a topic that accepts only smaller batches than the others.
//!
//! A broker with a quota accepts a burst, and then delays its next reply. From 256 KiB on, a round is therefore at most twice as
//! large as the largest so far. A delay that the broker announces does not count as an unanswered request.
//!
//! A record that needs more than a minute takes several attempts. A source that has waited for another one's transaction makes its
//! own next transaction longer.

use std::time::Duration;

/// The most memory that the records of one round take in the client.
pub(crate) const MEMORY_MAX: usize = 32 << 20;

pub(crate) const LONG_ROUND_TRIP: Duration = Duration::from_millis(50);

/// The size of a connection's first round, and the factor by which a round can exceed the one before it.
const FIRST_BYTES: usize = 16 << 10;
const GROWTH: usize = 16;
/// The size from which a round is at most twice the largest so far. A quota takes a burst, and only delays the next one.
const BURST_BYTES: usize = 256 << 10;
/// The rate in bytes per second that is assumed until one has been measured.
const SLOWEST_RATE: f64 = 4000.0;
/// The rate from which, and the round trip up to which, a partition may queue several batches.
const FAST_RATE: f64 = 30e6;
const FAST_ROUND_TRIP: Duration = Duration::from_millis(20);
/// The size from which a round shows whether the link is fast.
const SAMPLE_BYTES: usize = 128 << 10;

/// A transaction needs about five round trips that carry no records, so it lasts for this many.
const ROUND_TRIPS: u32 = 50;
const DURATION_MIN: Duration = Duration::from_secs(3);
const DURATION_FIRST: Duration = Duration::from_secs(12);
/// Kafka's default and largest `transaction.timeout.ms`.
const TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_MAX: Duration = Duration::from_secs(900);
/// The number of commits after which a failure counts as a single event.
const STEADY_COMMITS: u32 = 4;
/// The least time without an acknowledgement after which a round fails.
const PATIENCE_MIN: Duration = Duration::from_secs(10);

pub(crate) struct Pace {
    round_trip: Duration,
    /// The bytes per second in the last round, and its size.
    rate: Option<f64>,
    last_bytes: usize,
    /// The size of the connection's largest round.
    largest_bytes: usize,
    is_fast: bool,
    is_throttled: bool,
    /// The longest wait for the end of the last transaction, which other producers' transactions can cause.
    waited: Duration,
    /// The bytes that the open transaction has delivered.
    open_bytes: usize,
    /// The longest and the largest transaction that the link is trusted to survive.
    trusted: Duration,
    trusted_bytes: usize,
    has_failed: bool,
    /// The number of transactions with records since the last failure.
    commits: u32,
    /// The number of rounds that have failed since the last commit of records.
    failures: u32,
    /// The time limit that the user has set.
    fixed_timeout: Option<Duration>,
    timeout: Duration,
}

impl Pace {
    pub(crate) fn new(fixed_timeout: Option<Duration>) -> Pace {
        Pace {
            round_trip: Duration::ZERO,
            rate: None,
            last_bytes: 0,
            largest_bytes: 0,
            is_fast: false,
            is_throttled: false,
            waited: Duration::ZERO,
            open_bytes: 0,
            trusted: DURATION_FIRST,
            trusted_bytes: usize::MAX,
            has_failed: false,
            commits: 0,
            failures: 0,
            fixed_timeout,
            timeout: fixed_timeout.unwrap_or(TIMEOUT),
        }
    }

    /// Forgets the rate, because a new connection may use another link.
    pub(crate) fn restart(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
        self.rate = None;
        self.last_bytes = 0;
        self.largest_bytes = 0;
        self.is_fast = false;
    }

    /// Notes that the cluster has a quota. A round that it has accepted at once then says little about the next one.
    pub(crate) fn throttle(&mut self) {
        self.is_throttled = true;
    }

    /// Notes the time for which a partition has waited for the end of a transaction. The next one lasts as long.
    pub(crate) fn waited(&mut self, time: Duration) {
        self.waited = self.waited.max(time);
    }

    /// Returns whether a transaction with this `memory` of records should commit before its time.
    pub(crate) fn is_large(&self, memory: usize, age: Duration) -> bool {
        let is_quick = self.is_fast && memory >= MEMORY_MAX && age >= self.waited;
        is_quick || self.open_bytes >= self.trusted_bytes / 8 * 7
    }

    pub(crate) fn begin(&mut self) {
        self.open_bytes = 0;
    }

    /// Returns the time limit for the transactions of a new producer.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns whether saving a round trip is worth some more work.
    pub(crate) fn is_distant(&self) -> bool {
        self.round_trip >= LONG_ROUND_TRIP
    }

    /// Returns the time in which a partition must queue its records, so that they form one batch.
    pub(crate) fn linger(&self) -> Duration {
        Duration::from_millis(if self.is_distant() { 20 } else { 5 })
    }

    /// Returns whether a partition may queue more than one batch.
    ///
    /// librdkafka sends one batch of a partition at a time, and its thread spins while another one waits.
    pub(crate) fn is_fast(&self) -> bool {
        self.is_fast
    }

    /// Returns the planned length of a transaction. It still commits if the rate falls by half.
    fn duration(&self) -> Duration {
        (self.round_trip * ROUND_TRIPS)
            .max(DURATION_MIN)
            .max(self.waited)
            .min(self.longest())
            .min(self.trusted)
    }

    fn longest(&self) -> Duration {
        self.fixed_timeout.unwrap_or(TIMEOUT) * 2 / 5
    }

    /// Returns the size of the next round of a transaction of this `age`, or `None` if it should commit.
    pub(crate) fn budget(&self, age: Duration) -> Option<usize> {
        let left =
            self.duration().checked_sub(age).filter(|&left| left >= self.round_trip * 2 || age.is_zero())?;
        let Some(rate) = self.rate else { return Some(FIRST_BYTES >> self.failures.min(4)) };
        if left < self.duration() / 8 {
            return None;
        }

        let growth = if self.failures > 0 || self.is_throttled { 2 } else { GROWTH };
        let grown = self.last_bytes.max(FIRST_BYTES).saturating_mul(growth);
        let burst = self.largest_bytes.saturating_mul(2).max(BURST_BYTES);
        let trusted = self.trusted_bytes.saturating_sub(self.open_bytes);
        Some(((rate * left.as_secs_f64()) as usize).min(grown).min(burst).min(trusted))
    }

    /// Returns how long a round of `bytes` waits for an acknowledgement.
    pub(crate) fn patience(&self, bytes: usize) -> Duration {
        let expected = Duration::from_secs_f64((bytes as f64 / self.rate.unwrap_or(SLOWEST_RATE)).min(1e6));
        let patience = PATIENCE_MIN + self.round_trip * 10 + expected * 3;
        (patience * (1 << self.failures.min(6))).min(self.timeout)
    }

    /// Records a round that has taken `time`, of which it has `waited` some after queuing its last record.
    pub(crate) fn delivered(&mut self, bytes: usize, time: Duration, waited: Duration) {
        debug_assert!(bytes > 0 && waited <= time);
        let rate = |time: Duration| bytes as f64 / time.as_secs_f64().max(1e-4);

        // The link was idle while the acknowledgement was under way.
        self.rate = Some(rate(time - self.round_trip.min(time / 3)));
        self.last_bytes = bytes;
        self.largest_bytes = self.largest_bytes.max(bytes);
        self.open_bytes += bytes;
        if bytes >= SAMPLE_BYTES {
            self.is_fast = rate(waited) >= FAST_RATE && self.round_trip <= FAST_ROUND_TRIP;
        }
    }

    /// Records a transaction with records that has committed after `time`.
    pub(crate) fn committed(&mut self, time: Duration) {
        let growth = if self.has_failed { 1.5 } else { 4.0 };
        self.trusted = self.trusted.max(time.mul_f64(growth)).min(TIMEOUT_MAX);
        let more = if self.commits < STEADY_COMMITS { self.open_bytes / 4 } else { self.open_bytes };
        self.trusted_bytes = self.trusted_bytes.max(self.open_bytes + more);
        if self.is_throttled && time > self.longest() {
            // A quota delays the progress and not the records, so the rounds have seemed fast.
            let share = self.longest().div_duration_f64(time);
            self.trusted_bytes = ((self.open_bytes as f64 * share) as usize).max(FIRST_BYTES);
        }
        self.commits = self.commits.saturating_add(1);
        self.waited = Duration::ZERO;
        self.failures = 0;
    }

    /// Records a transaction that the link has failed after `time`.
    ///
    /// `is_oversized` means that its only record was larger than the budget, so that a smaller round is impossible.
    pub(crate) fn failed(&mut self, time: Duration, is_oversized: bool) {
        // A link can also fail after a number of bytes, which a fast one carries within the shortest transaction.
        let is_repeated = self.has_failed && self.commits < STEADY_COMMITS;
        if self.open_bytes > if is_repeated { 0 } else { BURST_BYTES } {
            let planned = self.trusted_bytes.min(self.open_bytes.max(self.largest_bytes));
            self.trusted_bytes = (planned / 3).max(FIRST_BYTES);
        }
        self.commits = 0;

        self.trusted = (self.duration() / 3).max(Duration::from_secs(1));
        self.has_failed = true;
        self.failures = self.failures.saturating_add(1);
        self.restart(self.round_trip);

        if self.fixed_timeout.is_none() && !is_oversized {
            self.timeout = TIMEOUT;
        } else if self.fixed_timeout.is_none() && time >= self.timeout * 3 / 4 {
            self.timeout = (self.timeout * 3).min(TIMEOUT_MAX);
        }
    }
}
