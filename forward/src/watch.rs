//! The wait for the end of a transaction in one partition of the cluster.
//!
//! The coordinator confirms a commit or an abort before it writes the markers, and some Kafka releases skip the marker of a
//! partition without a leader. The producer's next marker then ends both transactions with its own outcome. A partition
//! therefore joins no transaction until its last stable offset shows that the previous one has ended.
//!
//! That offset never shows whose transaction is open. Once the first records of a transaction are deleted, Kafka reports the
//! log start offset instead, or the start of the batch that contains it. Only the producer id identifies a transaction.
//!
//! For example, if offsets 10 to 19 are committed without a marker, and the next transaction aborts offsets 20 to 29, consumers
//! lose all twenty records. In the opposite case, they see aborted records. The progress topic needs the same wait.
//!
//! The check needs no `Read` permission, and costs one `ListOffsets` request per broker and transaction if the markers are prompt.
//! The price is that another producer's open transaction also holds the partition back. Continuing would be safe only for a client
//! that can read its records back.
//!
//! After a wait of 3 s, the forwarder asks the partition's leader for the open transactions (`DescribeProducers`), and looks for its
//! own producer id. Without an answer, only that partition waits. If a check comes late or after a new connection, the forwarder
//! also looks up the log start offset, because an equal last stable offset can hide a transaction whose records are all deleted.

use std::time::Duration;

use crate::client::{Answer, NoAnswer, OpenTransaction, Producers};
use crate::sync::Instant;

/// The time after which a transaction is open for longer than Kafka's default limit.
pub(crate) const USUAL_LIFE: Duration = Duration::from_secs(75);
/// The time after a commit in which the partition is assumed to be neither truncated nor trimmed.
pub(crate) const PROMPT: Duration = Duration::from_millis(1500);
/// The time after which the status reports a wait.
const REPORT_TIME: Duration = Duration::from_secs(5);
/// The range of the pauses between two checks.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The pause after a check without an answer, which can take several seconds. It is also the longest between inspections.
const SILENT_PAUSE: Duration = Duration::from_secs(40);
/// The round trip from which a lookup accompanies a commit, and the longest head start that the markers get.
const OVERLAP_ROUND_TRIP: Duration = Duration::from_millis(10);
const MARKER_TIME: Duration = Duration::from_millis(40);

/// Returns the time from the start of a commit to its lookup, or `None` if the lookup can wait for the commit's reply.
pub(crate) fn lookup_delay(round_trip: Duration) -> Option<Duration> {
    (round_trip >= OVERLAP_ROUND_TRIP).then(|| MARKER_TIME.min(round_trip / 2))
}

#[derive(Default)]
pub(crate) struct Watch {
    /// The last stable offset from which the transaction has ended. If it is unknown, the partition's end is used.
    pub(crate) end: Option<u64>,
    /// The last stable offset at the latest check.
    pub(crate) stable: Option<u64>,
    /// The log start offset, if it has been looked up since that check.
    pub(crate) log_start: Option<u64>,
    /// Whether all checks have directly followed the commit.
    is_prompt: bool,
    /// Whether a producer has started since. The coordinator allows that only after it has written or skipped all markers.
    pub(crate) is_fenced: bool,
    /// Whether the partition has not answered the latest check.
    pub(crate) is_silent: bool,
    pub(crate) finding: Option<Finding>,
    first_check: Option<Instant>,
    next_check: Option<Instant>,
    wait: Wait,
}

/// The part of a watch that outlasts its transaction and its producer.
#[derive(Clone, Copy, Default)]
struct Wait {
    since: Option<Instant>,
    /// Its duration at the latest check.
    age: Duration,
    /// The age before which no further inspection is due.
    next_inspection: Duration,
}

/// The result of inspecting the open transactions of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// This source's producer id has one, whose first record had the offset `start`.
    Own {
        start: u64,
        log_start: u64,
    },
    /// Only other producer ids have any. These are ordered by their start.
    Others(Vec<OpenTransaction>),
    Unknown(NoAnswer),
}

impl Finding {
    pub(crate) fn new(own_id: i64, answer: Answer<Producers>) -> Finding {
        let Producers { log_start, mut open } = match answer {
            Ok(producers) => producers,
            Err(cause) => return Finding::Unknown(cause),
        };

        open.sort_by_key(|transaction| transaction.start);
        match open.iter().find(|transaction| transaction.producer_id == own_id) {
            Some(own) => Finding::Own { start: own.start, log_start },
            None => Finding::Others(open),
        }
    }
}

impl Watch {
    /// Returns the watch of a commit that has just been confirmed.
    pub(crate) fn until(end: u64) -> Watch {
        Watch { end: Some(end), is_prompt: true, ..Watch::default() }
    }

    /// Discards the offsets and the finding after another transaction or producer has started.
    pub(crate) fn restart(&mut self, is_fenced: bool) {
        let mut wait = self.wait;
        if is_fenced {
            wait.next_inspection = Duration::ZERO;
        }
        *self = Watch { is_fenced, wait, ..Watch::default() };
    }

    /// Returns whether this source's transaction with the records before `end` has ended.
    pub(crate) fn has_passed(&self, end: u64) -> bool {
        let Some(stable) = self.stable.filter(|&stable| stable >= end) else { return false };
        if self.is_prompt || self.log_start.is_some_and(|log_start| stable > log_start) {
            return true;
        }

        // The last stable offset is the same whether a transaction without remaining records is open or not.
        match self.finding {
            None | Some(Finding::Own { .. }) => false,
            Some(Finding::Others(_)) => true,
            // A healthy run needs no permission to read. There, at least the marker follows the records.
            Some(Finding::Unknown(_)) => stable > end,
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.stable.zip(self.end).is_some_and(|(stable, end)| stable >= end)
    }

    /// Returns the time until the next check.
    pub(crate) fn pause(&self, now: Instant) -> Duration {
        self.next_check.filter(|&next| next > now).map_or(Duration::ZERO, |next| next - now)
    }

    /// Returns the time since the first check.
    pub(crate) fn age(&self, now: Instant) -> Duration {
        self.first_check.map_or(Duration::ZERO, |first| now - first)
    }

    pub(crate) fn observe(&mut self, stable: u64, now: Instant) {
        self.stable = Some(stable);
        self.is_silent = false;
        self.log_start = None;

        self.first_check.get_or_insert(now);
        self.is_prompt &= self.age(now) < PROMPT;
        self.wait.age = now - *self.wait.since.get_or_insert(now);
        self.next_check = Some(now + (self.age(now) / 4).clamp(PAUSE_MIN, PAUSE_MAX));
    }

    pub(crate) fn observe_silence(&mut self, now: Instant) {
        self.stable = None;
        self.is_silent = true;
        self.is_prompt = false;
        self.next_check = Some(now + SILENT_PAUSE);
    }

    /// Makes the next check due.
    pub(crate) fn hasten(&mut self) {
        self.next_check = None;
    }

    /// Returns the last stable offset if the wait has lasted for `time`, and the latest check has not ended it.
    pub(crate) fn blocked_for(&self, time: Duration) -> Option<u64> {
        let is_blocked = self.wait.age >= time && self.stable? < self.end?;
        if is_blocked { self.stable } else { None }
    }

    /// Returns whether the latest check has found an open transaction that is this source's, or has not been inspected.
    pub(crate) fn may_be_own(&self) -> bool {
        self.blocked_for(Duration::ZERO).is_some() && matches!(self.finding, None | Some(Finding::Own { .. }))
    }

    /// Returns whether to ask whose transaction is open. The cluster gets the time `grace` to write a marker.
    pub(crate) fn is_inspection_due(&self, grace: Duration) -> bool {
        self.wait.age >= grace.max(self.wait.next_inspection)
    }

    pub(crate) fn note_finding(&mut self, finding: Finding) {
        self.finding = Some(finding);
        self.wait.next_inspection = self.wait.age + self.wait.age.clamp(PAUSE_MAX, SILENT_PAUSE);
    }

    /// Describes a long wait in the partition `name`.
    pub(crate) fn describe(&self, name: &str) -> Option<String> {
        let stable = self.stable?;
        (self.wait.age >= REPORT_TIME).then(|| describe_wait(name, stable, self.finding.as_ref()))
    }
}

/// Describes the wait in the partition `name`, whose last stable offset is `stable`.
pub(crate) fn describe_wait(name: &str, stable: u64, finding: Option<&Finding>) -> String {
    let wait = format!("{name}: waiting for an open transaction");
    match finding {
        Some(Finding::Own { start, .. }) => {
            format!("{wait} at offset {start}; it is this source's, and the forwarder is ending it")
        }
        Some(Finding::Others(open)) if !open.is_empty() => {
            let OpenTransaction { producer_id, start } = open[0];
            format!(
                "{wait} at offset {start}; the producer with the id {producer_id} must end it, so start that one if it has stopped"
            )
        }
        Some(Finding::Unknown(cause)) => {
            format!("{wait} at offset {stable}; cannot find out whether it is this source's: {cause}")
        }
        Some(Finding::Others(_)) | None => format!("{wait} at offset {stable}"),
    }
}
