//! The rule for damage: missing offsets are within typed reports, and those are within the damaged bytes.

use std::ops::Range;

use kseg_store::Loss;

use super::{Oracle, Place, Tick, Written};
use crate::damage::{Damage, Harm, POSITIONS_FOLDER, Target};
use crate::excuses::Excuse;
use crate::expected::Symptom;
use crate::run::{Checked, require};

impl Oracle {
    /// Returns whether damage can have destroyed the record at `offset`.
    pub(crate) fn can_destroy(&self, place: Place, offset: u64) -> bool {
        let call = self.record_at(place, offset).map_or(0, |record| record.call);
        self.is_damaged_within(place, offset..offset + 1, call)
    }

    /// Returns whether damage can have destroyed a record, whose offset may be unknown.
    pub(super) fn can_destroy_record(&self, record: &Written) -> bool {
        let offsets = record.offset.map_or(record.offset_min..u64::MAX, |offset| offset..offset + 1);
        self.is_damaged_within(record.place, offsets, record.call)
    }

    /// Returns whether damage has hit any of `offsets`, which were written at the time `written`.
    pub(super) fn is_damaged_within(&self, place: Place, offsets: Range<u64>, written: Tick) -> bool {
        self.damage.iter().any(|damage| {
            let folder = place.to_string();
            damage.extents.iter().filter(|extent| extent.folder == folder).any(|extent| {
                let Range { mut start, end } = extent.offsets;
                // The offsets of a new topic start again.
                if end == u64::MAX && damage.target == Target::Journal && self.has_deletion(place.name, 0) {
                    start = 0;
                }

                let is_inside = written < damage.until && offsets.start < end;
                start < end && offsets.end > start && is_inside
            })
        })
    }

    /// Returns whether a file of the partition was removed, shortened or zeroed.
    pub(super) fn has_lost_file(&self, place: Place) -> bool {
        self.damage
            .iter()
            .any(|damage| damage.is_in(&place.to_string()) && !matches!(damage.harm, Harm::FlipBit { .. }))
    }

    /// Returns whether damage has hit saves of positions.
    pub(super) fn can_destroy_positions(&self) -> bool {
        self.damage.iter().any(|damage| {
            damage.target == Target::Positions
                || damage.extents.iter().any(|extent| extent.folder == POSITIONS_FOLDER)
        })
    }

    /// Returns whether damage has hit the only evidence of a deletion.
    pub(super) fn can_destroy_deletion(&self, place: Place) -> bool {
        self.damage.iter().any(|damage| {
            let folder = place.to_string();
            let is_start_file = damage.is_in(&folder) && damage.path.ends_with("kseg-log-start");
            (is_start_file && self.may_lack_claims)
                || damage.extents.iter().any(|extent| extent.has_deletion && extent.folder == folder)
        })
    }

    /// Returns whether damage has hit the journal's entry that deletes the records before exactly `offset`.
    /// Ignores the first `earlier` cases of damage.
    pub(crate) fn has_damaged_deletion(&self, place: Place, offset: u64, earlier: usize) -> bool {
        let folder = place.to_string();
        let mut extents = self.damage.iter().skip(earlier).flat_map(|damage| &damage.extents);
        extents.any(|extent| {
            extent.has_deletion && extent.folder == folder && extent.offsets == (offset..offset)
        })
    }

    /// Returns whether no intact file may show that the log had reached `offset`. See the limits in `log/src/files/manifest.rs`.
    pub(super) fn may_be_unclaimed(&self, place: Place, offset: u64) -> bool {
        (self.may_lack_claims && offset >= self.partition(place).claimed)
            || (self.is_outside && !self.damage.is_empty())
    }

    /// Returns whether a loss `is_unclaimed`, and counts that excuse.
    pub(super) fn excuses_unclaimed(&self, is_unclaimed: bool) -> bool {
        let excuse =
            if self.is_outside { Excuse::OutsideReaderLacksReports } else { Excuse::UnclaimedRecords };
        self.excused.allows(excuse, is_unclaimed)
    }

    /// Returns whether `damage` has hit only an index or deleted records.
    pub(crate) fn is_harmless(&self, damage: &Damage) -> bool {
        let is_deleted = || {
            let extent = &damage.extents[0];
            let place = self.places_in(&extent.folder).pop();
            place.is_some_and(|place| extent.offsets.end <= self.partition(place).start.at(self.now))
        };
        damage.target == Target::Index || (damage.target == Target::Segment && is_deleted())
    }

    /// Returns the partitions that have had this folder, oldest first.
    fn places_in(&self, folder: &str) -> Vec<Place> {
        let places = self.topics.iter().enumerate().flat_map(|(topic, state)| {
            (0..state.plan.partitions).map(move |index| Place { topic, name: state.plan.name, index })
        });
        places.filter(|place| place.to_string() == folder).collect()
    }

    pub(crate) fn durable_end(&self, name: &'static str, index: u32) -> u64 {
        self.stable_place(name, index).map_or(0, |place| self.partition(place).durable.at(self.now))
    }

    /// Checks that a store which has just opened had no damage that must be accepted first.
    pub(crate) fn check_may_open(&self) -> Checked {
        let refused = self.damage.iter().find(|damage| damage.must_be_refused && !self.may_accept_losses);
        require!(
            Losses,
            refused.is_none(),
            "the store opened despite {:?}",
            refused.map(|one| (&one.path, one.harm))
        );
        Ok(())
    }

    /// Checks an entry of `Store::losses`.
    pub(crate) fn check_loss(&mut self, loss: &Loss) -> Checked {
        let is_new = self.losses.insert(loss.clone());
        let is_compacted = ["table", "__kseg_positions"].contains(&&*loss.topic);
        let is_described = loss.keys_may_be_stale == is_compacted || self.has_deletion(&loss.topic, 0);
        require!(Records, is_described, "wrong report {loss:?}");
        require!(NoFalseAlarm, !is_new || !self.damage.is_empty(), "an undamaged store reports {loss}");
        if is_new && !self.may_accept_losses {
            self.check_was_unknown(loss)?;
        }

        let verdict =
            self.accept_loss(&format!("{}-{}", loss.topic, loss.partition), loss.offsets.clone(), is_new);
        // A loss stays listed after its damage is repaired.
        if is_new { verdict } else { Ok(()) }
    }

    /// Checks that no file showed the offsets of a `loss` to be durable, because nobody has accepted it.
    fn check_was_unknown(&self, loss: &Loss) -> Checked {
        let places = self.places_in(&format!("{}-{}", loss.topic, loss.partition));
        let is_unknown = |&place: &Place| {
            let deleted = self.partition(place).start.at(self.now);
            let is_excused = |offset| {
                offset < deleted
                    || self.may_be_torn(place, offset)
                    || self.excuses_unclaimed(self.may_be_unclaimed(place, offset))
            };
            loss.offsets.clone().all(is_excused)
        };

        require!(Losses, places.is_empty() || places.iter().any(is_unknown), "nobody has accepted {loss}");
        Ok(())
    }

    /// Checks that damage explains the reported loss of `offsets`, which may be missing from then on.
    pub(crate) fn accept_loss(&mut self, folder: &str, offsets: Range<u64>, is_new: bool) -> Checked {
        // A repair estimates the offsets of a damaged last batch generously, so that it reuses none.
        let unused = offsets.end.saturating_sub(self.end_max());
        require!(Losses, unused < 1 << 20, "{folder}: {offsets:?} are reported lost, but were never written");
        self.unused_offsets += unused;

        let mut unexplained = Vec::new();

        // A report does not name the topic's id.
        for place in self.places_in(folder) {
            let mut wrong = None;
            for offset in offsets.clone() {
                if self.can_destroy(place, offset) || (is_new && self.may_be_torn(place, offset)) {
                    self.partition_mut(place).lost.insert(offset);
                } else if !self.may_be_missing(place, offset) {
                    wrong.get_or_insert(offset);
                }
            }
            unexplained.push(wrong);
        }

        let is_explained = unexplained.is_empty() || unexplained.contains(&None);
        require!(
            Losses => Some(Symptom::UndamagedRecordsReportedLost),
            is_explained,
            "{folder}: {offsets:?} are reported lost, but {unexplained:?} is undamaged"
        );
        Ok(())
    }

    /// Returns an upper bound for the end of any partition.
    pub(super) fn end_max(&self) -> u64 {
        self.records.len() as u64 + self.unused_offsets
    }

    /// Returns whether a crash may have interrupted the write of `offset`. A repair reports that as a loss too.
    fn may_be_torn(&self, place: Place, offset: u64) -> bool {
        offset >= self.partition(place).durable.at(self.now)
            && self.record_at(place, offset).is_none_or(|record| record.call < self.last_stop)
    }

    /// Returns the model for a reader that cannot list the store's losses. It may miss the damaged records.
    pub(crate) fn without_reports(&self) -> Oracle {
        let mut oracle = Oracle { is_outside: true, ..self.clone() };
        for extent in self.damage.iter().flat_map(|damage| &damage.extents) {
            drop(oracle.accept_loss(&extent.folder, 0..self.end_max(), false));
        }
        oracle
    }

    /// Records a clean shutdown without a fault, after which the manifest has all records.
    pub(crate) fn note_clean_shutdown(&mut self) {
        if !self.damage.is_empty() {
            return;
        }

        self.may_lack_claims = false;
        self.last_clean_shutdown = self.now;
        for partition in self.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            partition.claimed = partition.durable.at(self.now);
        }
    }

    /// Records that the store is healthy again, so that earlier damage explains nothing from now on.
    pub(crate) fn forget_damage(&mut self) {
        self.healthy_since = self.tick();
        self.damage.clear();
        self.may_accept_losses = self.repairs_itself;
        self.old_position_losses.append(&mut self.position_losses);
    }
}
