//! The rule for positions: only a call changes one. A loss may move it back, and a typed report then names the consumer.

use kseg_store::PositionLoss;

use super::{CONSUMERS, Oracle, Place, Tick, UNKNOWN_POSITION};
use crate::damage::POSITIONS_TOPIC;
use crate::excuses::Excuse;
use crate::expected::Symptom;
use crate::run::{Checked, require};

impl Oracle {
    /// Records the reports of an open.
    pub(crate) fn note_position_losses(&mut self, losses: &[PositionLoss]) -> Checked {
        require!(
            NoFalseAlarm,
            losses.iter().all(|loss| self.old_position_losses.contains(loss)) || !self.damage.is_empty(),
            "an undamaged store reports {losses:?}"
        );
        if !self.damage.is_empty() {
            self.position_losses.extend_from_slice(losses);
        }
        Ok(())
    }

    pub(crate) fn check_position(
        &self,
        place: Place,
        consumer: usize,
        found: Option<u64>,
        since: Tick,
    ) -> Checked {
        let name = CONSUMERS[consumer];
        let partition = self.partition(place);
        let allowed = partition.positions[consumer].values(since);
        if allowed.contains(&found) || (found.is_some() && allowed.contains(&UNKNOWN_POSITION)) {
            return Ok(());
        }

        let is_reported = self
            .position_losses
            .iter()
            .any(|loss| (&*loss.topic, loss.partition, &*loss.consumer) == (place.name, place.index, name));
        let has_moved_back = found.is_some_and(|found| {
            let has_cause = self.can_destroy_positions() || self.is_damaged_within(place, found..u64::MAX, 0);
            has_cause
                && (found <= partition.checked_start || allowed.iter().any(|&saved| saved > Some(found)))
        });

        // Nothing reveals the loss of the latest saves if the manifest lacks them.
        let earlier = partition.positions[consumer].values(self.last_clean_shutdown);
        let is_earlier = self.can_destroy_positions() && earlier.contains(&found);

        let is_allowed = (has_moved_back && is_reported)
            || self
                .excused
                .allows(Excuse::OutsideReaderLacksReports, self.is_outside && (is_earlier || has_moved_back))
            || self.excused.allows(Excuse::UnclaimedPosition, self.may_lack_claims && is_earlier);
        let is_rewound = is_reported && found.is_some_and(|found| found <= partition.checked_start);
        let symptom = match has_moved_back {
            true => Some(Symptom::PositionMovedBackUnreported),
            false => is_rewound.then_some(Symptom::EntryIsLost(POSITIONS_TOPIC)),
        };
        require!(
            Positions => symptom,
            is_allowed,
            "{place}: expected position {name} in {allowed:?}, found {found:?}"
        );
        Ok(())
    }

    /// Returns whether the consumer may have had a position in any partition of the topic.
    pub(crate) fn may_be_known(&self, place: Place, consumer: usize) -> bool {
        let mut partitions = self.topics[place.topic].partitions.iter();
        self.can_destroy_positions()
            || partitions.any(|partition| partition.positions[consumer].values(0).iter().any(Option::is_some))
    }
}
