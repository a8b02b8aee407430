//! Checks of the offset index and time index against the batches of a segment.
//!
//! An offset index entry with the offset of a later batch is only a warning, because older brokers write such entries.

use std::ops::Range;

use kseg_format::{BatchHeader, Timestamp};
use kseg_log::internal::inspect::field;

use super::entries::{Entries, Entry};
use super::problem::Problem;

#[derive(Clone, Copy)]
pub(super) struct OffsetEntry {
    offset: i64,
    position: i64,
}

impl Entry for OffsetEntry {
    const LEN: u64 = 8;
    const LENGTH: Problem = Problem::IndexLength;
    const ORDER: Problem = Problem::IndexOrder;
    const DANGLING: Problem = Problem::IndexPosition;
    const PADDING: Option<Problem> = Some(Problem::IndexPadding);

    fn decode(bytes: &[u8], base: i64) -> Self {
        let number = |at| i64::from(i32::from_be_bytes(field(bytes, at)));
        Self { offset: base.saturating_add(number(0)), position: number(4) }
    }

    fn key(&self) -> i64 {
        self.position
    }

    fn offset(&self) -> i64 {
        self.offset
    }

    fn precedes(&self, other: &Self) -> bool {
        self.offset < other.offset && self.position < other.position
    }

    fn dangling(&self) -> String {
        format!(
            "the entry for offset {} points to byte {}, where no batch starts",
            self.offset, self.position
        )
    }
}

/// The check of an offset index.
pub(super) struct OffsetCheck {
    pub(super) entries: Entries<OffsetEntry>,
    /// An entry whose offset is after its batch. Older brokers index the first position and last offset of a whole append.
    pub(super) pending: Option<(i64, Range<u64>)>,
}

impl OffsetCheck {
    #[inline]
    pub(super) fn batch(&mut self, position: u64, header: &BatchHeader, offsets: &Range<i64>) {
        let last = offsets.end - 1;
        while let Some(entry) = self.entries.before(position as i64 + 1) {
            self.reject_pending();
            if entry.position != position as i64 {
                self.entries.reject(OffsetEntry::DANGLING, entry.dangling());
            } else if entry.offset == last || (header.magic().is_legacy() && offsets.contains(&entry.offset))
            {
                self.entries.accept();
            } else {
                self.pending = Some((entry.offset, self.entries.bytes()));
                self.entries.skip(entry.position + 1);
            }
        }
        match &self.pending {
            Some((offset, bytes)) if *offset == last => {
                let message = "the entry has the offset of a later batch; older brokers write such entries, and lookups work";
                self.entries.unusual(Problem::IndexMismatch, bytes.clone(), message);
                self.pending = None;
            }
            Some((offset, _)) if *offset < last => self.reject_pending(),
            _ => {}
        }
    }

    pub(super) fn reject_pending(&mut self) {
        if let Some((offset, bytes)) = self.pending.take() {
            self.entries.error(
                Problem::IndexMismatch,
                bytes,
                format!("offset {offset} is not the last offset of the batch that the entry points to"),
            );
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct TimeEntry {
    pub(super) timestamp: i64,
    offset: i64,
}

impl Entry for TimeEntry {
    const LEN: u64 = 12;
    const LENGTH: Problem = Problem::TimeLength;
    const ORDER: Problem = Problem::TimeOrder;
    const DANGLING: Problem = Problem::TimeOffset;
    const PADDING: Option<Problem> = Some(Problem::TimePadding);

    fn decode(bytes: &[u8], base: i64) -> Self {
        let offset = base.saturating_add(i32::from_be_bytes(field(bytes, 8)).into());
        Self { timestamp: i64::from_be_bytes(field(bytes, 0)), offset }
    }

    fn key(&self) -> i64 {
        self.offset
    }

    fn precedes(&self, other: &Self) -> bool {
        self.timestamp < other.timestamp && self.offset <= other.offset
    }

    fn dangling(&self) -> String {
        format!("the entry has offset {}, which is not in the segment", self.offset)
    }
}

impl Entries<TimeEntry> {
    #[inline]
    pub(super) fn batch(&mut self, header: &BatchHeader, offsets: &Range<i64>) {
        while let Some(entry) = self.before(offsets.end) {
            let largest = Timestamp::to_raw(header.max_timestamp());
            if entry.offset < offsets.start {
                self.reject(TimeEntry::DANGLING, entry.dangling());
            } else if entry.timestamp != largest {
                self.reject(
                    Problem::TimeMismatch,
                    format!(
                        "expected timestamp {largest} for offset {}, found {}",
                        entry.offset, entry.timestamp
                    ),
                );
            } else {
                if entry.offset != offsets.end - 1 && !header.magic().is_legacy() {
                    self.unusual(
                        Problem::TimeOffset,
                        self.bytes(),
                        "the entry has an offset inside its batch instead of the last one; lookups work",
                    );
                }
                self.accept();
            }
        }
    }
}
