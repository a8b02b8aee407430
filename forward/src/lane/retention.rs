//! Compares the unsent records with the [limits](crate::retention) of the cluster's topic.

use kseg_store::Partition;

use super::fill::sizes;
use super::{HaltKind, Lane};
use crate::plan;
use crate::progress::timestamp;
use crate::retention::{Expired, Gauge, SizeLimit};

/// The most bytes by which [`sizes`] overstates a record in a segment.
const OVERSTATED_BYTES: u64 = 5;
const TOO_LARGE: &str = "the unsent records exceed the topic's retention.bytes, so the cluster would delete the first of them at once; \
                         raise that limit in the cluster, or allow it with --send-expired or send_expired";

/// The results of earlier measurements, so that no record is measured twice.
#[derive(Default)]
pub(super) struct Backlog {
    /// The offset below which the records have fitted.
    measured: u64,
    /// The limit that the later records have exceeded.
    exceeded: Option<SizeLimit>,
    /// The offset below which the records have been searched for one that the cluster keeps, and the limit at that time.
    searched: (u64, Option<u64>),
    has_kept_record: bool,
}

impl Lane {
    /// Halts if the cluster could not keep all unsent records.
    pub(crate) fn check_backlog(&mut self) {
        if !self.is_active() {
            return;
        }
        if self.retention.needs_kept_record() && !self.backlog.has_kept_record {
            self.find_kept_record();
        }
        let Some(limit) = self.retention.size else { return };

        // A few records fit even if each has the largest size.
        let from = self.pending.next.max(self.backlog.measured);
        let end = self.feed.partition().map(Partition::end_offset).or(self.end);
        if let Some(end) = end
            && end.saturating_sub(from).saturating_mul(limit.record_bytes) <= limit.target.bytes
        {
            self.backlog.measured = end.max(from);
            return;
        }

        if self.backlog.exceeded == Some(limit) || !self.measure_backlog(limit) {
            self.backlog.exceeded = Some(limit);
            self.halt(HaltKind::Refused, TOO_LARGE);
        }
    }

    /// Returns the offset from which records must wait for the next check.
    pub(super) fn unchecked_offset(&self) -> u64 {
        if self.retention.size.is_some() { self.backlog.measured } else { u64::MAX }
    }

    pub(super) fn expired(&self) -> Expired {
        self.retention.expired(plan::now_ms(), self.backlog.has_kept_record)
    }

    /// Searches the unsent records for one that has not expired.
    fn find_kept_record(&mut self) {
        let (searched, limit) = self.backlog.searched;
        let mut from = self.pending.next.max(if limit == self.retention.ms { searched } else { 0 });
        if self.end.is_some_and(|end| end <= from) {
            return;
        }

        let expired = self.expired();
        let mut is_found = false;
        from = from.max(self.feed.bounds().map_or(0, |(start, _)| start));
        while !is_found
            && let Ok(Some(next)) =
                self.feed.read(from, &mut |record| is_found |= !expired.contains(timestamp(record)))
        {
            from = next;
        }
        self.release();

        self.backlog.searched = (from, self.retention.ms);
        self.backlog.has_kept_record = is_found;
    }

    /// Returns whether the records that were not measured before are within `limit`.
    fn measure_backlog(&mut self, limit: SizeLimit) -> bool {
        let start = self.feed.bounds().map_or(0, |(start, _)| start);
        let mut from = start.max(self.pending.next).max(self.backlog.measured);
        let mut target = Gauge::new(limit.target);
        let mut source = limit.source.map(Gauge::new);
        let mut fits = true;

        while fits {
            let read = self.feed.read(from, &mut |record| {
                let bytes = sizes(record).0 as u64;
                target.add(timestamp(record), bytes);
                if let Some(source) = &mut source {
                    source.add(timestamp(record), bytes - OVERSTATED_BYTES);
                }
            });
            fits = target.fits() || source.as_ref().is_some_and(Gauge::fits);

            // The lane reports an unreadable record when it gets there.
            let Ok(Some(next)) = read else { break };
            from = next;
        }
        self.release();

        if fits {
            self.backlog.measured = from;
        }
        fits
    }
}
