//! Checks, at each connection and while it lasts, that the cluster still has what was sent.
//!
//! The client reports no topic id, so a topic is recognized by the offset after the last sent record, and by a landmark. That is an
//! observation such as "no record below offset 500 has a timestamp of 12:00 or later". Appends, retention and compaction keep it
//! true, so such a record shows that the topic was recreated. Only a search that has found a record or a marker gives a landmark,
//! because Kafka searches one segment, and can find nothing although a later segment has such a record.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Worker;
use crate::client::{Described, Isolation, NO_RECORD, Position, Query};
use crate::error::Stop;
use crate::lane::{Context, HaltKind, Lane};
use crate::progress::Landmark;
use crate::progress_log::ProgressLog;

/// The least time between two checks of the cluster's topics.
const INTERVAL: Duration = Duration::from_secs(30);
/// The least time between two checks of the owner.
const OWNER_INTERVAL: Duration = Duration::from_secs(5);
/// A check is followed by this many times its duration without one.
const COST_FACTOR: u32 = 50;

/// Returns the newest timestamp that a lane has sent.
fn newest_ms(lane: &Lane) -> Option<i64> {
    lane.committed.newest.map(|newest| newest.time_ms.max(0))
}

pub(super) fn needs_landmark(lane: &Lane) -> bool {
    let is_outdated = |time_ms| lane.pending.landmark.is_none_or(|landmark| landmark.time_ms < time_ms);
    lane.expects_records() && newest_ms(lane).is_some_and(is_outdated)
}

impl Worker {
    /// Schedules the next check. One takes about three round trips, unless `cost` is more.
    pub(super) fn schedule_check(&mut self, cost: Duration) {
        let cost = cost.max(self.client.round_trip() * 3);
        self.next_check = self.client.now() + INTERVAL.max(cost * COST_FACTOR);
    }

    pub(super) fn check_if_due(&mut self) -> Result<(), Stop> {
        let started = self.client.now();
        if started >= self.next_check {
            let names = self.all_topics();
            if !self.check_targets(&names)? {
                // A topic may have been deleted, or have lost its leader.
                self.survey(&names, false)?;
                self.prepare(&names)?;
            }

            self.schedule_check(self.client.now() - started);
            self.publish();
        }

        // The cluster fences a producer only if both use transactions.
        let book = self.connection.book();
        let is_due = book.next_owner_check.is_none_or(|time| time <= started);
        if book.is_disturbed && is_due {
            self.read_owner()?;
        }
        Ok(())
    }

    fn read_owner(&mut self) -> Result<(), Stop> {
        let started = self.client.now();
        let keys = self.keys();
        let book = self.connection.book();
        let mut log = ProgressLog::open(&mut *self.client, &book.topic, keys)?;
        log.read_own(&mut *self.client)?;

        let now = self.client.now();
        book.is_disturbed = false;
        // Other sources disturb a shared topic all the time.
        let is_rare = book.topic == book.shared_topic && !self.shared.settings.at_least_once;
        let interval = if is_rare { INTERVAL } else { OWNER_INTERVAL };
        book.next_owner_check = Some(now + interval.max((now - started) * 10));
        self.check_owner(log.owner())
    }

    /// Reports the partitions of these topics whose sent records are gone. Returns whether all partitions have answered.
    pub(super) fn check_targets(&mut self, names: &BTreeSet<String>) -> Result<bool, Stop> {
        let is_wanted = |lane: &Lane| lane.expects_records() && names.contains(&lane.topic);
        let is_missing = |lane: &Lane| match &self.topics[&lane.topic].target {
            Some(Described::Found(layout)) => lane.index >= layout.partitions,
            target => *target == Some(Described::Missing),
        };
        let lanes = self.lanes.iter().enumerate();
        let mut lost = BTreeSet::from_iter(
            lanes.filter(|(_, lane)| is_wanted(lane) && is_missing(lane)).map(|(number, _)| number),
        );

        let numbers = self.reachable_lanes(is_wanted);
        let ends = self.look_up(&numbers, |_| Position::End)?;
        let answered = numbers.iter().zip(&ends).filter_map(|(&number, end)| Some((number, (*end)?)));
        let answered = Vec::from_iter(answered);
        lost.extend(
            answered
                .iter()
                .filter(|(number, end)| *end < self.lanes[*number].committed.after())
                .map(|(number, _)| number),
        );

        let marked = answered
            .iter()
            .map(|(number, _)| *number)
            .filter(|&number| self.lanes[number].pending.landmark.is_some());
        let marked = Vec::from_iter(marked);
        let found = self.look_up(&marked, |lane| {
            Position::Time(lane.pending.landmark.expect("the lane is marked").time_ms)
        })?;
        let mut unverified = BTreeSet::new();
        for (number, found) in marked.into_iter().zip(found) {
            match (found, self.lanes[number].pending.landmark) {
                (Some(found), Some(landmark)) if found < landmark.offset => lost.insert(number),
                (Some(_), _) => false,
                (None, _) => unverified.insert(number),
            };
        }

        let context = Context { shared: &self.shared, source: &*self.source };
        for &number in &lost {
            self.lanes[number].lose_sent(context);
        }

        for &(number, end) in &answered {
            let lane = &mut self.lanes[number];
            if let Some(watch) = &mut lane.watch {
                watch.end.get_or_insert(end);
            }
            self.sent += lane.update_visibility();
        }

        let is_complete = answered.len() == numbers.len();
        let verified =
            answered.into_iter().map(|(number, _)| number).filter(|number| !unverified.contains(number));
        self.set_landmarks(verified.collect())?;
        Ok(is_complete)
    }

    /// Records new landmarks for those of the lanes that need one. A search that finds nothing proves nothing.
    fn set_landmarks(&mut self, mut numbers: Vec<usize>) -> Result<(), Stop> {
        // Usually a marker is newer than all sent records. Otherwise, the newest of them is the landmark.
        for later_ms in [1, 0] {
            numbers.retain(|&number| needs_landmark(&self.lanes[number]));
            let time_ms =
                |lane: &Lane| newest_ms(lane).expect("the lane has sent records").saturating_add(later_ms);
            let found = self.look_up(&numbers, |lane| Position::Time(time_ms(lane)))?;

            for (&number, found) in numbers.iter().zip(found) {
                let lane = &mut self.lanes[number];
                if let Some(offset) = found.filter(|&offset| offset != NO_RECORD) {
                    lane.pending.landmark = Some(Landmark { time_ms: time_ms(lane), offset });
                }
            }
        }
        Ok(())
    }

    /// Returns the numbers of the wanted lanes whose partitions exist in the cluster and are expected to answer.
    pub(super) fn reachable_lanes(&self, is_wanted: impl Fn(&Lane) -> bool) -> Vec<usize> {
        let is_reachable = |lane: &Lane| {
            let is_stalled = lane.halt_kind() == Some(HaltKind::Stalled) && !lane.is_active();
            self.has_leader(lane) && !is_stalled
        };
        (0..self.lanes.len())
            .filter(|&number| is_wanted(&self.lanes[number]) && is_reachable(&self.lanes[number]))
            .collect()
    }

    /// Returns whether the last survey has found a leader for the lane's partition.
    pub(super) fn has_leader(&self, lane: &Lane) -> bool {
        let Some(Described::Found(layout)) = &self.topics[&lane.topic].target else { return false };
        lane.index < layout.partitions && !layout.leaderless.contains(&lane.index)
    }

    /// Returns an offset in the cluster for each lane. Uncommitted records count.
    pub(super) fn look_up(
        &mut self,
        numbers: &[usize],
        position: impl Fn(&Lane) -> Position,
    ) -> Result<Vec<Option<u64>>, Stop> {
        self.look_up_with(Isolation::Uncommitted, numbers, position)
    }

    pub(super) fn look_up_with(
        &mut self,
        isolation: Isolation,
        numbers: &[usize],
        position: impl Fn(&Lane) -> Position,
    ) -> Result<Vec<Option<u64>>, Stop> {
        let lanes = numbers.iter().map(|&number| &self.lanes[number]);
        let queries = Vec::from_iter(lanes.map(|lane| Query {
            topic: &lane.topic,
            partition: lane.index,
            position: position(lane),
        }));
        if queries.is_empty() {
            return Ok(Vec::new());
        }
        self.client.offsets(&queries, isolation)
    }
}
