//! Comparing the results of one partition with the model.

use std::collections::BTreeMap;
use std::ops::Range;

use kseg_store::StoredRecord;

use super::{Admission, CONSUMERS, Change, Effect, Oracle, Place, Settings, Tick, Written};

use crate::excuses::Excuse;
use crate::expected::Symptom;
use crate::plan::DAY;
use crate::records::number_of;
use crate::run::{Checked, Rule, require};

/// The size of the largest batch that combines the records of several calls. It is the driver's largest `batch_size`.
const COMBINED_BATCH_MAX: u64 = 64 << 10;

/// The result of reading a partition.
#[derive(Default)]
pub(crate) struct PartitionView {
    /// The start offset after the read.
    pub(crate) start: u64,
    /// The end offset before the read.
    pub(crate) end: u64,
    /// The offsets that the read has covered.
    pub(crate) covered: Range<u64>,
    pub(crate) records: Vec<StoredRecord>,
    /// The offsets that errors have reported as unreadable.
    pub(crate) skipped: Vec<Range<u64>>,
    pub(crate) positions: Option<BTreeMap<String, u64>>,
}

/// The records that a reader must find, among those from before its read.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Demand {
    Acknowledged,
    Durable,
    /// Any may be missing, but those that are found must be right.
    Nothing,
}

impl Oracle {
    /// Checks a read that began at `since`.
    pub(crate) fn check_partition(
        &mut self,
        place: Place,
        view: &PartitionView,
        since: Tick,
        demand: Demand,
    ) -> Checked {
        self.identify(place, &view.records)?;
        if demand == Demand::Nothing {
            return Ok(());
        }

        self.check_end(place, view.end, since, demand)?;
        self.check_start(place, view.start, since)?;
        self.check_gaps(place, view)?;

        let deleted = self.partition(place).start.at(since);
        let first = view.records.first().map_or(deleted, StoredRecord::offset);
        require!(
            Offsets,
            first >= deleted || self.excused.allows(Excuse::UndoneDeletion, self.can_destroy_deletion(place)),
            "{place}: read the deleted offset {first}"
        );

        let Some(positions) = &view.positions else { return Ok(()) };
        for (consumer, name) in CONSUMERS.iter().enumerate() {
            self.check_position(place, consumer, positions.get(*name).copied(), since)?;
        }
        Ok(())
    }

    /// Records that the application has seen the offsets below `end`. In a durable topic, no crash may lose them.
    pub(crate) fn saw_end(&mut self, place: Place, end: u64) {
        let now = self.tick();
        self.partition_mut(place).visible.raise(end, now);

        if self.is_always_synced(place.name, 0) {
            self.partition_mut(place).durable.raise(end, now);
        }
    }

    /// Checks that each record was written to this partition, and has only ever had this offset.
    pub(super) fn identify(&mut self, place: Place, records: &[StoredRecord]) -> Checked {
        let is_ordered = records.is_sorted_by(|first, second| first.offset() < second.offset());
        require!(Records, is_ordered, "{place}: the offsets of a read do not increase");

        for record in records {
            let offset = record.offset();
            let written = number_of(record).and_then(|number| self.records.get(number as usize));
            let Some(written) =
                written.filter(|written| written.place == place && written.entry.matches(record))
            else {
                return Rule::Records
                    .broken(format_args!("{place}: nobody wrote the record at offset {offset}"));
            };

            let call = written.call;
            let may_exist = self.calls[&call].effect != Effect::None;
            require!(Records, may_exist, "{place}: offset {offset} is from call {call}, which had no effect");
            self.bind(place, written.entry.number, offset)?;
        }
        Ok(())
    }

    /// Records the offset of a record. The others of its call in this partition are its neighbours.
    pub(super) fn bind(&mut self, place: Place, number: u32, offset: u64) -> Checked {
        let Written { call, offset: known, offset_min, .. } = self.records[number as usize];
        if let Some(known) = known {
            require!(
                Records,
                known == offset,
                "{place}: the record of offset {known} also has offset {offset}"
            );
            return Ok(());
        }

        let group = self.records.iter().filter(|record| record.call == call && record.place == place);
        let numbers: Vec<u32> = group.map(|record| record.entry.number).collect();
        let index = u64::from(number - numbers[0]);
        require!(Offsets, offset >= offset_min + index, "{place}: call {call} reused offset {offset}");

        for (offset, number) in (offset - index..).zip(numbers) {
            self.records[number as usize].offset = Some(offset);
            let previous = self.partition_mut(place).records.insert(offset, number);
            require!(Offsets, previous.is_none(), "{place}: call {call} reused offset {offset}");
        }
        Ok(())
    }

    pub(crate) fn check_end(&self, place: Place, end: u64, since: Tick, demand: Demand) -> Checked {
        self.check_end_with(place, end, since, demand, |_| true)
    }

    /// Works like [`check_end`](Self::check_end), if only the calls that satisfy `is_atomic` must be whole.
    pub(super) fn check_end_with(
        &self,
        place: Place,
        end: u64,
        since: Tick,
        demand: Demand,
        is_atomic: impl Fn(Tick) -> bool,
    ) -> Checked {
        let partition = self.partition(place);
        let floor = if demand == Demand::Durable { &partition.durable } else { &partition.visible };
        let required = floor.at(since);

        let is_gone = |offset| self.can_destroy(place, offset) || self.may_be_missing(place, offset);
        let may_be_cut = self.may_be_unclaimed(place, end)
            && self.is_damaged_within(place, end..u64::MAX, 0)
            && (end..required).all(is_gone);
        require!(
            Records,
            end >= required || self.excuses_unclaimed(may_be_cut),
            "{place}: expected an end of at least {required}, found {end}"
        );

        let call_at =
            |offset| partition.records.get(&offset).map(|&number| self.records[number as usize].call);
        let is_inside = end > 0 && call_at(end).is_some_and(is_atomic) && call_at(end) == call_at(end - 1);
        require!(
            Atomicity,
            !is_inside || self.excuses_unclaimed(may_be_cut),
            "{place}: the end {end} is inside an atomic append"
        );
        Ok(())
    }

    pub(crate) fn check_start(&mut self, place: Place, start: u64, since: Tick) -> Checked {
        let required = self.partition(place).start.at(since);
        let is_kept = start >= required
            || self.excused.allows(Excuse::UndoneDeletion, self.can_destroy_deletion(place));
        require!(Offsets, is_kept, "{place}: expected a start of at least {required}, found {start}");

        let mut allowed = self.partition(place).checked_start;
        for change in
            self.calls.values().filter(|call| call.effect != Effect::None).flat_map(|call| &call.changes)
        {
            match *change {
                Change::DeleteBefore(other, offset) if other == place => allowed = allowed.max(offset),
                _ => {}
            }
        }
        for &offset in
            self.partition(place).records.range(allowed.min(start)..start).map(|(offset, _)| offset)
        {
            let is_unnoticed = self.can_destroy(place, offset) && self.may_be_unclaimed(place, offset);
            let may_be_gone = self.may_have_expired(place, offset)
                || self.may_be_missing(place, offset)
                || self.excuses_unclaimed(is_unnoticed)
                || self.excused.allows(Excuse::BatchBlockedAppend, self.has_blocked_append(place, offset));
            require!(
                Records,
                may_be_gone,
                "{place}: the start is {start}, but nothing deleted offset {offset}"
            );
        }

        let partition = self.partition_mut(place);
        partition.checked_start = partition.checked_start.max(start);
        Ok(())
    }

    pub(super) fn check_gaps(&mut self, place: Place, view: &PartitionView) -> Checked {
        let written = self.end_max();
        require!(
            Offsets,
            view.end <= written,
            "{place}: the end is {} after {written} appended records",
            view.end
        );

        for offset in view.covered.start.max(view.start)..view.covered.end {
            if view.records.binary_search_by_key(&offset, StoredRecord::offset).is_ok() {
                continue;
            }
            let is_reported = view.skipped.iter().any(|skipped| skipped.contains(&offset));
            if is_reported && self.can_destroy(place, offset) {
                continue;
            }
            // Without a claim, a lost segment looks like the work of a compaction.
            let is_unnoticed = self.topics[place.topic].plan.is_compacted
                && self.may_be_unclaimed(place, offset)
                && self.can_destroy(place, offset)
                && self.has_lost_file(place);
            require!(
                Records => Some(if is_reported { Symptom::UndamagedBatchIsCorrupt } else { Symptom::UnreportedGap }),
                self.may_be_missing(place, offset) || self.excuses_unclaimed(is_unnoticed),
                "{place}: offset {offset} is missing; damaged: {}",
                self.can_destroy(place, offset)
            );

            // Compaction may have removed the record for a later one that is now lost.
            if !self.damage.is_empty() {
                self.partition_mut(place).lost.insert(offset);
            }
        }
        Ok(())
    }

    /// Returns the records of a partition that may be stored at `offset` or later.
    fn records_from(&self, place: Place, offset: u64) -> impl Iterator<Item = &Written> {
        self.records.iter().filter(move |record| {
            let is_later = record.offset.is_none_or(|own| own >= offset);
            record.place == place && is_later && self.calls[&record.call].effect != Effect::None
        })
    }

    pub(super) fn record_at(&self, place: Place, offset: u64) -> Option<&Written> {
        self.partition(place).records.get(&offset).map(|&number| &self.records[number as usize])
    }

    fn may_have_expired(&self, place: Place, offset: u64) -> bool {
        let plan = self.topics[place.topic].plan;
        let is_old =
            self.record_at(place, offset).is_none_or(|record| record.entry.time + DAY <= self.latest_time());

        (plan.expires && is_old)
            || plan.retention_bytes.is_some_and(|limit| self.bytes_after(place, offset) >= limit)
    }

    /// Returns an upper bound for the size that the records after `offset` have had, including those that a crash has dropped.
    fn bytes_after(&self, place: Place, offset: u64) -> u64 {
        let is_later = |record: &&Written| {
            let is_refused = matches!(self.calls[&record.call].admission, Admission::Refused(_));
            record.place == place && !is_refused && record.offset.is_none_or(|own| own > offset)
        };
        self.records.iter().filter(is_later).map(|record| record.entry.size_max()).sum()
    }

    /// Returns an upper bound for the size of the records that `call` appends to a partition.
    fn bytes_of(&self, place: Place, call: Tick) -> u64 {
        let own = self.records.iter().filter(|record| record.place == place && record.call == call);
        own.map(|record| record.entry.size_max()).sum()
    }

    /// Returns whether the cap has held back a later append, for which the size limit may have had to give up the batch at `offset`.
    fn has_blocked_append(&self, place: Place, offset: u64) -> bool {
        let has_limit = self.topics[place.topic].plan.retention_bytes.is_some();
        let Some(own) = self.record_at(place, offset).filter(|_| has_limit) else { return false };
        let kept = self.bytes_of(place, own.call).max(COMBINED_BATCH_MAX) + self.bytes_after(place, offset);

        self.calls.iter().filter(|(_, state)| state.ended > own.call).any(|(&call, state)| {
            let bytes = self.bytes_of(place, call);
            let was_held_back = match state.admission {
                Admission::Direct => false,
                Admission::Delayed => bytes > 0 && self.may_exceed_cap(place, call),
                Admission::Refused(full) => full == place,
            };
            let is_exceeded = |settings: &Settings| settings.cap.is_some_and(|cap| kept + bytes > cap);
            was_held_back && self.settings(place.name, call).iter().any(is_exceeded)
        })
    }

    pub(super) fn may_be_missing(&self, place: Place, offset: u64) -> bool {
        if self.partition(place).lost.contains(&offset) {
            return true;
        }
        if !self.topics[place.topic].plan.is_compacted {
            return false;
        }

        let Some(Written { entry, .. }) = self.record_at(place, offset) else { return true };
        let is_expired_tombstone = entry.size.is_none() && self.may_expire_tombstones(entry.time);
        is_expired_tombstone || self.records_from(place, offset + 1).any(|later| later.entry.key == entry.key)
    }

    /// A tombstone's day starts with its first compaction, by the wall clock of that time.
    fn may_expire_tombstones(&self, written: std::time::SystemTime) -> bool {
        self.latest_time.is_some() || written + DAY <= self.latest_time()
    }

    /// Returns whether the partition may have been too full for `call`.
    pub(crate) fn may_exceed_cap(&self, place: Place, call: Tick) -> bool {
        // The first batch counts whole, and it can have any of the deleted records.
        let start = self.partition(place).start.at(call);
        // Queued records count too, even if they fail later.
        let overlaps = |record: &&Written| record.place == place && self.calls[&record.call].ended > call;
        let queued = self.records.iter().filter(overlaps);
        let is_empty = self.records_from(place, start).all(|record| record.call == call);
        let stored =
            self.records_from(place, if is_empty { start } else { 0 }).filter(|record| !overlaps(record));
        let counted = stored.chain(queued);

        let bytes: u64 = counted.map(|record| record.entry.size_max()).sum();
        self.settings(place.name, call).iter().any(|settings| settings.cap.is_some_and(|cap| bytes > cap))
    }

    /// Checks that the records of `call` did not take the partition above its cap. `start` was read after the call.
    pub(crate) fn check_cap(&self, place: Place, call: Tick, start: u64) -> Checked {
        let partition = self.partition(place);
        let earlier = partition.records.range(start..partition.visible.at(call).max(start));
        let earlier = earlier
            .filter(|(offset, _)| !partition.lost.contains(offset) && !self.can_destroy(place, **offset));
        let own = self.records.iter().filter(|record| record.call == call && record.place == place);
        let counted = earlier.map(|(_, &number)| &self.records[number as usize]).chain(own);

        let bytes: u64 = counted.map(|record| record.entry.size_min()).sum();
        let fits = self
            .settings(place.name, call)
            .iter()
            .any(|settings| settings.cap.is_none_or(|cap| bytes <= cap));
        require!(DiskUse, fits, "{place}: call {call} exceeded the cap with {bytes} bytes");
        Ok(())
    }
}
