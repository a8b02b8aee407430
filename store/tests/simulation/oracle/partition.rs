//! Comparing the results of one partition with the model.

use std::collections::BTreeMap;
use std::ops::Range;

use kseg_store::StoredRecord;

use super::{CONSUMERS, Change, Effect, Oracle, Place, Tick, Written};
use crate::damage::{Damage, Harm, Target};
use crate::plan::DAY;
use crate::records::number_of;
use crate::run::{Rule, Verdict, require};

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
    ) -> Verdict {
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
            first >= deleted || self.may_lose_deletions(),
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
    pub(super) fn identify(&mut self, place: Place, records: &[StoredRecord]) -> Verdict {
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
    pub(super) fn bind(&mut self, place: Place, number: u32, offset: u64) -> Verdict {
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

    pub(crate) fn check_end(&self, place: Place, end: u64, since: Tick, demand: Demand) -> Verdict {
        let partition = self.partition(place);
        let floor = if demand == Demand::Durable { &partition.durable } else { &partition.visible };
        let required = floor.at(since);
        let may_be_cut =
            self.damage.iter().any(|damage| damage.may_truncate) && self.is_reported_lost(place, end);
        require!(
            Records,
            end >= required || may_be_cut,
            "{place}: expected an end of at least {required}, found {end}"
        );

        let call_at =
            |offset| partition.records.get(&offset).map(|&number| self.records[number as usize].call);
        let is_inside = end > 0 && call_at(end).is_some() && call_at(end) == call_at(end - 1);
        require!(Atomicity, !is_inside || may_be_cut, "{place}: the end {end} is inside an atomic append");
        Ok(())
    }

    pub(crate) fn check_start(&mut self, place: Place, start: u64, since: Tick) -> Verdict {
        let required = self.partition(place).start.at(since);
        let is_kept = start >= required || self.may_lose_deletions();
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
            let may_be_gone = self.may_have_expired(place, offset) || self.may_be_missing(place, offset);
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

    fn check_gaps(&mut self, place: Place, view: &PartitionView) -> Verdict {
        let written = self.records.len() as u64;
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
            // Without the manifest's claims, a repair can take expired records for lost ones.
            let has_expired =
                self.may_lack_claims && !self.damage.is_empty() && self.may_have_expired(place, offset);
            require!(
                Records,
                has_expired || self.may_be_missing(place, offset),
                "{place}: offset {offset} is missing"
            );

            let is_listed = self.losses.iter().any(|loss| {
                loss.topic == place.name && loss.partition == place.index && loss.offsets.contains(&offset)
            });
            let must_be_listed = self.repairs_itself
                && !self.topics[place.topic].plan.is_compacted
                && !self.partition(place).lost.contains(&offset);
            require!(Records, is_listed || !must_be_listed, "{place}: the losses lack offset {offset}");

            // Compaction may have removed the record for a later one that is now lost.
            if !self.damage.is_empty() {
                self.partition_mut(place).lost.insert(offset);
            }
        }
        Ok(())
    }

    pub(crate) fn check_position(
        &self,
        place: Place,
        consumer: usize,
        found: Option<u64>,
        since: Tick,
    ) -> Verdict {
        let register = &self.partition(place).positions[consumer];
        let allowed = register.values(since);

        let has_lost_saves =
            self.is_reported(Target::Positions, "position") || self.is_reported(Target::Journal, "");
        let is_older = match self.repairs_itself && !self.may_lack_claims {
            true => allowed
                .iter()
                .any(|saved| found <= Some(saved.unwrap_or(0).max(self.partition(place).checked_start))),
            false => register
                .values(0)
                .iter()
                .any(|&saved| saved == found || (self.repairs_itself && saved > found)),
        };
        let is_older = has_lost_saves && is_older;
        let is_lowered = found.is_some_and(|end| self.is_reported_lost(place, end))
            && register.values(0).iter().any(|&saved| saved > found);

        let name = CONSUMERS[consumer];
        let is_allowed = allowed.contains(&found) || is_older || is_lowered;
        require!(Positions, is_allowed, "{place}: expected position {name} in {allowed:?}, found {found:?}");
        Ok(())
    }

    /// Returns the records of a partition that may be stored at `offset` or later.
    fn records_from(&self, place: Place, offset: u64) -> impl Iterator<Item = &Written> {
        self.records.iter().filter(move |record| {
            let is_later = record.offset.is_none_or(|own| own >= offset);
            record.place == place && is_later && self.calls[&record.call].effect != Effect::None
        })
    }

    fn record_at(&self, place: Place, offset: u64) -> Option<&Written> {
        self.partition(place).records.get(&offset).map(|&number| &self.records[number as usize])
    }

    fn may_have_expired(&self, place: Place, offset: u64) -> bool {
        let plan = self.topics[place.topic].plan;
        let is_old =
            self.record_at(place, offset).is_none_or(|record| record.entry.time + DAY <= self.latest_time());

        // Records that a crash has dropped since then also counted.
        let later = self.records.iter().filter(|record| record.offset.is_none_or(|own| own > offset));
        let bytes: u64 =
            later.filter(|record| record.place == place).map(|record| record.entry.size_max()).sum();
        (plan.expires && is_old) || plan.retention_bytes.is_some_and(|limit| bytes >= limit)
    }

    fn may_be_missing(&self, place: Place, offset: u64) -> bool {
        if self.partition(place).lost.contains(&offset) || self.is_reported_lost(place, offset) {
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

    /// Returns whether damage can have cost the record at `offset`, and a message has named its file or partition.
    fn is_reported_lost(&self, place: Place, offset: u64) -> bool {
        if self.damage.is_empty() {
            return false;
        }

        let folder = place.to_string();
        // A repair keeps the intact records after a torn write, and reports the others.
        let is_unsynced = offset >= self.partition(place).durable.at(self.now);
        if is_unsynced && self.may_lack_claims && self.reports.iter().any(|report| report.contains(&folder)) {
            return true;
        }

        let costs_record = |damage: &Damage| {
            // The end of a truncated, compacted partition is that of its last remaining batch.
            let is_after = offset >= damage.offsets.start || self.topics[place.topic].plan.is_compacted;
            let is_cut = damage.may_truncate && is_after && !self.is_harmless(damage);
            damage.is_in(&folder) && (damage.offsets.contains(&offset) || is_cut)
        };
        (self.damage.iter().any(costs_record) && self.is_reported(Target::Segment, &folder))
            || self.is_reported(Target::Journal, "")
    }

    /// Returns whether a file of the kind `target` is damaged, and a message since then contains `word`.
    ///
    /// After a power loss, the loss of a file's end can go unnoticed. See `docs/lost-files.md`.
    fn is_reported(&self, target: Target, word: &str) -> bool {
        let has_message = self.reports.iter().any(|report| report.contains(word));
        // On a full disk, a failed recovery can truncate a segment and empty the manifest.
        let was_emptied = self.reports.iter().any(|report| report.starts_with("open failed with DiskFull"));
        let may_be_unnoticed = |damage: &Damage| {
            self.may_lack_claims && (was_emptied || !matches!(damage.harm, Harm::FlipBit { .. }))
        };
        self.damage.iter().any(|damage| damage.target == target && (has_message || may_be_unnoticed(damage)))
    }

    fn may_lose_deletions(&self) -> bool {
        let has_lost_start = self.damage.iter().any(|damage| damage.path.ends_with("kseg-log-start"));
        (has_lost_start && self.may_lack_claims) || self.is_reported(Target::Journal, "")
    }

    /// Returns whether `damage` has hit only an index or deleted records.
    pub(crate) fn is_harmless(&self, damage: &Damage) -> bool {
        let is_deleted = self.topics.iter().filter(|topic| topic.deleted == Tick::MAX).any(|topic| {
            (0..).zip(&topic.partitions).any(|(index, partition): (u32, _)| {
                damage.is_in(&format!("{}-{index}", topic.plan.name))
                    && damage.offsets.end <= partition.start.at(self.now)
            })
        });
        damage.target == Target::Index || (damage.target == Target::Segment && is_deleted)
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
    pub(crate) fn check_cap(&self, place: Place, call: Tick, start: u64) -> Verdict {
        let partition = self.partition(place);
        let earlier = partition.records.range(start..partition.visible.at(call).max(start));
        let earlier = earlier.filter(|(offset, _)| !partition.lost.contains(offset));
        let own = self.records.iter().filter(|record| record.call == call && record.place == place);
        let counted = earlier.map(|(_, &number)| &self.records[number as usize]).chain(own);

        let bytes: u64 = counted.map(|record| record.entry.size_min()).sum();
        let fits = self
            .settings(place.name, call)
            .iter()
            .any(|settings| settings.cap.is_none_or(|cap| bytes <= cap));
        require!(
            DiskUse,
            fits || !self.damage.is_empty(),
            "{place}: call {call} exceeded the cap with {bytes} bytes"
        );
        Ok(())
    }
}
