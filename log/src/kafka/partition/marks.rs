//! The offsets of a log, stored as one value so that readers get a consistent copy.

use kseg_format::Offset;

use crate::kafka::partition::read::Isolation;
pub use crate::kafka::producer::LogPosition;

/// An offset with an optional cached location (Kafka's `LogOffsetMetadata`).
///
/// Resolving the location never changes the offset, even if it is inside a batch or in a gap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    /// The offset.
    pub(crate) offset: Offset,
    /// The location, if known.
    pub(crate) place: Option<LogPosition>,
}

impl Mark {
    /// Creates a mark with an unknown location.
    pub(crate) const fn at(offset: Offset) -> Self {
        Mark { offset, place: None }
    }
}

/// All offsets of a log.
///
/// Normally `log_start <= last stable <= high_watermark <= log_end` and `recovery_point <= log_end`. A full
/// truncation can put the log start and high watermark above the log end, until appends catch up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    /// First offset that may be read.
    pub(crate) log_start: Offset,
    /// The offset of the latest durable deletion since the log was opened, or 0. It can be in the tail, and the log start
    /// follows it when the deletion moves from the journal to the start file.
    pub(crate) deleted_before: Offset,
    /// The next offset to be written. Its location is always known.
    pub(crate) log_end: Mark,
    /// Exclusive bound of committed records.
    pub(crate) high_watermark: Mark,
    /// The offset after the records in the tail, which are committed, or 0 if there are none.
    pub(crate) tail_end: Offset,
    /// The start of the earliest transaction that is open, or whose marker is not below the high watermark.
    pub(crate) first_unstable: Option<Mark>,
    /// First offset not known to be durable, or the log start offset where that is higher.
    pub(crate) recovery_point: Offset,
    /// All records below this offset are synced. Unlike `recovery_point`, it does not advance with the log
    /// start, because recovery may still scan deleted records.
    pub(crate) durable: Offset,
    /// The indexes of the segments before the one with this offset are synced. See [`sealed_indexes`](super::sealed_indexes).
    pub(crate) indexed_end: Offset,
    /// The segment list's swap count that the cached locations are valid for.
    pub(crate) swaps: u64,
    /// Counts truncations.
    pub(crate) truncations: u64,
    /// The lowest truncation offset since the last `Log::take_dropped`. Used when moving a partition.
    pub(crate) dropped_from: Option<Offset>,
    /// The end to which a data directory is truncating the log. Its checkpoints must not exceed it.
    pub(crate) ceiling: Option<Offset>,
}

impl Marks {
    /// Returns the last stable offset: the lower of the first unstable offset and the high watermark.
    pub(crate) fn last_stable(&self) -> Mark {
        match self.first_unstable {
            Some(unstable) if unstable.offset < self.high_watermark.offset => unstable,
            _ => self.high_watermark,
        }
    }

    /// Returns the first offset that record readers return.
    #[inline]
    pub(crate) fn readable_start(&self) -> Offset {
        self.log_start.max(self.deleted_before)
    }

    /// Returns the offset at which record readers stop under `isolation`.
    pub(crate) fn readable_end(&self, isolation: Isolation) -> Offset {
        let end = match isolation {
            Isolation::LogEnd => self.log_end,
            Isolation::HighWatermark => self.high_watermark,
            Isolation::Committed if self.first_unstable.is_some() => {
                return self.last_stable().offset.min(self.log_end.offset);
            }
            Isolation::Committed => self.high_watermark,
        };
        end.offset.min(self.log_end.offset).max(self.tail_end)
    }

    /// Returns the offset after the last record in the segments or the tail.
    pub(crate) fn appended_end(&self) -> Offset {
        self.log_end.offset.max(self.tail_end)
    }

    /// Returns whether readers must take `offset` from the tail.
    pub(crate) fn is_in_tail(&self, offset: Offset) -> bool {
        (self.high_watermark.offset..self.tail_end).contains(&offset)
    }

    /// Clears cached locations that point into the replaced segments `gone`.
    pub(crate) fn forget_places(&mut self, gone: &[Offset], swaps: u64) {
        let forget = |mark: &mut Mark| {
            if mark.place.is_some_and(|place| gone.contains(&place.segment)) {
                mark.place = None;
            }
        };
        forget(&mut self.high_watermark);
        if let Some(unstable) = &mut self.first_unstable {
            forget(unstable);
        }
        self.swaps = swaps;
    }

    /// Sets the log end, and lowers the recovery point to it if necessary.
    pub(crate) fn set_log_end(&mut self, offset: Offset, place: LogPosition) {
        self.log_end = Mark { offset, place: Some(place) };
        self.recovery_point = self.recovery_point.min(offset);
        self.durable = self.durable.min(offset);
        self.indexed_end = self.indexed_end.min(offset);
    }

    /// Sets the log end after a truncation removed the records at or above `from`.
    pub(crate) fn truncate(&mut self, from: Offset, offset: Offset, place: LogPosition) {
        self.set_log_end(offset, place);
        self.truncations += 1;
        self.deleted_before = Offset::ZERO;
        self.dropped_from = Some(self.dropped_from.map_or(from, |before| before.min(from)));
    }

    /// Advances the recovery point to `end` after a sync. `begun` holds the marks from before the sync.
    /// Changes nothing if a truncation intervened, because those offsets may now hold unsynced records.
    pub(crate) fn flushed(&mut self, end: Offset, begun: &Marks) {
        if self.truncations == begun.truncations {
            self.recovery_point = self.recovery_point.max(end);
            self.durable = self.durable.max(end);
        }
    }

    /// Sets the high watermark to the log end if it is at or above it.
    pub(crate) fn refresh_high_watermark(&mut self) {
        if self.high_watermark.offset >= self.log_end.offset {
            self.high_watermark = self.log_end;
        }
    }

    /// Sets the high watermark to `offset`, clamped to `[log_start, log_end]`; returns the offset set.
    pub(crate) fn set_high_watermark(&mut self, offset: Offset) -> Offset {
        let mark = Mark::at(offset.max(self.log_start));
        self.high_watermark = if mark.offset >= self.log_end.offset {
            // If the log start is above the log end, the high watermark stays at the log start.
            if mark.offset == self.log_start && self.log_start > self.log_end.offset {
                mark
            } else {
                self.log_end
            }
        } else if mark.offset == self.high_watermark.offset {
            self.high_watermark
        } else {
            mark
        };
        self.high_watermark.offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marks(log_start: i64, high_watermark: i64, log_end: i64) -> Marks {
        Marks {
            log_start: Offset::new(log_start),
            log_end: Mark {
                offset: Offset::new(log_end),
                place: Some(LogPosition { segment: Offset::ZERO, position: 100 }),
            },
            high_watermark: Mark::at(Offset::new(high_watermark)),
            ..Marks::default()
        }
    }

    #[test]
    fn high_watermark_is_clamped_to_the_log() {
        let mut marks = marks(2, 2, 10);
        assert_eq!(marks.set_high_watermark(Offset::new(50)).get(), 10);
        assert!(marks.high_watermark.place.is_some());
        assert_eq!(marks.set_high_watermark(Offset::new(1)).get(), 2);
        assert_eq!(marks.set_high_watermark(Offset::new(7)).get(), 7);
    }

    #[test]
    fn last_stable_offset_is_capped_by_the_high_watermark() {
        let mut marks = marks(0, 8, 10);
        assert_eq!(marks.last_stable().offset.get(), 8);
        marks.first_unstable = Some(Mark::at(Offset::new(5)));
        assert_eq!(marks.last_stable().offset.get(), 5);
        marks.first_unstable = Some(Mark::at(Offset::new(9)));
        assert_eq!(marks.last_stable().offset.get(), 8);
    }

    #[test]
    fn recovery_point_never_exceeds_the_log_end() {
        let mut marks = marks(0, 0, 10);
        marks.recovery_point = Offset::new(9);
        marks.set_log_end(Offset::new(4), LogPosition { segment: Offset::ZERO, position: 40 });
        assert_eq!(marks.recovery_point.get(), 4);
    }

    #[test]
    fn flush_overtaken_by_a_truncation_is_ignored() {
        let mut marks = marks(0, 0, 10);
        let begun = marks;
        marks.flushed(Offset::new(6), &begun);
        assert_eq!(marks.durable.get(), 6);
        let place = |position| LogPosition { segment: Offset::ZERO, position };
        marks.truncate(Offset::new(4), Offset::new(4), place(40));
        marks.set_log_end(Offset::new(20), place(200));
        marks.flushed(Offset::new(10), &begun);
        assert_eq!((marks.recovery_point.get(), marks.durable.get()), (4, 4));
        let begun = marks;
        marks.flushed(Offset::new(10), &begun);
        assert_eq!((marks.recovery_point.get(), marks.durable.get()), (10, 10));
    }

    fn placed(offset: i64, segment: i64) -> Mark {
        Mark {
            offset: Offset::new(offset),
            place: Some(LogPosition { segment: Offset::new(segment), position: 7 }),
        }
    }

    #[test]
    fn high_watermark_stays_at_a_log_start_above_the_log_end() {
        assert_eq!(marks(15, 15, 10).set_high_watermark(Offset::new(10)).get(), 15);
        let mut empty = marks(10, 10, 10);
        empty.set_high_watermark(Offset::new(10));
        assert_eq!(empty.high_watermark, empty.log_end);
    }

    #[test]
    fn refresh_lowers_the_high_watermark_to_the_log_end() {
        let mut below = marks(0, 8, 10);
        below.refresh_high_watermark();
        assert_eq!(below.high_watermark.offset.get(), 8);

        let mut above = marks(0, 12, 10);
        above.refresh_high_watermark();
        assert_eq!(above.high_watermark, above.log_end);
    }

    #[test]
    fn last_stable_offset_at_the_high_watermark_has_its_location() {
        let (high_watermark, first_unstable) = (placed(8, 0), Some(Mark::at(Offset::new(8))));
        assert_eq!(Marks { high_watermark, first_unstable, ..marks(0, 8, 10) }.last_stable(), high_watermark);
    }

    #[test]
    fn readable_end_follows_the_isolation_up_to_the_log_end() {
        let ends = |high_watermark| {
            let marks = Marks { first_unstable: Some(placed(5, 0)), ..marks(0, high_watermark, 10) };
            [Isolation::LogEnd, Isolation::HighWatermark, Isolation::Committed]
                .map(|isolation| marks.readable_end(isolation).get())
        };
        assert_eq!((ends(8), ends(12)), ([10, 8, 5], [10, 10, 5]));
    }

    #[test]
    fn swap_clears_only_the_locations_in_replaced_segments() {
        let mut marks =
            Marks { high_watermark: placed(8, 6), first_unstable: Some(placed(5, 0)), ..marks(0, 8, 10) };
        marks.forget_places(&[Offset::ZERO], 3);
        assert_eq!(
            (marks.first_unstable, marks.high_watermark),
            (Some(Mark::at(Offset::new(5))), placed(8, 6))
        );
        marks.forget_places(&[Offset::new(6)], 4);
        assert_eq!((marks.high_watermark, marks.swaps), (Mark::at(Offset::new(8)), 4));
    }
}
