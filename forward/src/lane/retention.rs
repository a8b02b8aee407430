//! Keeps back a backlog that is larger than the cluster's topic would keep.

use kseg_store::Partition;

use super::fill::sizes;
use super::{HaltKind, Lane};

const TOO_LARGE: &str = "the unsent records exceed the topic's retention.bytes, so the cluster would delete the first of them at once; \
                         raise that limit in the cluster, or allow it with --send-expired or send_expired";

/// The results of earlier measurements, so that no record is measured twice.
#[derive(Default)]
pub(super) struct Backlog {
    /// The offset below which the records have fitted.
    measured: u64,
    /// The limit that the later records have exceeded.
    exceeded: Option<u64>,
}

impl Lane {
    /// Halts if the cluster could not keep all unsent records.
    pub(crate) fn check_backlog(&mut self) {
        let Some(limit) = self.retention.bytes else { return };
        if !self.is_active() {
            return;
        }

        // A few records fit even if each has the largest size.
        let from = self.pending.next.max(self.backlog.measured);
        let end = self.feed.partition().map(Partition::end_offset).or(self.end);
        if let Some(end) = end
            && end.saturating_sub(from).saturating_mul(self.retention.record_bytes) <= limit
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
        if self.retention.bytes.is_some() { self.backlog.measured } else { u64::MAX }
    }

    /// Returns whether the records that were not measured before take at most `limit` bytes.
    fn measure_backlog(&mut self, limit: u64) -> bool {
        let start = self.feed.bounds().map_or(0, |(start, _)| start);
        let mut from = start.max(self.pending.next).max(self.backlog.measured);
        let mut bytes = 0;

        // The lane reports an unreadable record when it gets there.
        while bytes <= limit
            && let Ok(Some(next)) = self.feed.read(from, &mut |record| bytes += sizes(record).0 as u64)
        {
            from = next;
        }
        self.release();

        if bytes <= limit {
            self.backlog.measured = from;
        }
        bytes <= limit
    }
}
