//! Comparing a whole store with the model, after a recovery or in a copy.

use std::collections::BTreeMap;

use crate::expected::Symptom;
use kseg_store::{Durability, Loss};

use super::{CONSUMERS, Change, Demand, Effect, Oracle, PartitionView, Place, Tick};
use crate::excuses::Excuse;
use crate::plan::{DAY, TopicPlan};
use crate::run::{Checked, Violation, require};

/// The contents of a store that no call is changing.
#[derive(Default)]
pub(crate) struct StoreView {
    pub(crate) names: Vec<String>,
    /// The topics that could be opened.
    pub(crate) topics: Vec<TopicView>,
    pub(crate) losses: Vec<Loss>,
}

pub(crate) struct TopicView {
    pub(crate) plan: TopicPlan,
    pub(crate) id: String,
    pub(crate) durability: Durability,
    pub(crate) config: BTreeMap<String, String>,
    pub(crate) partitions: Vec<PartitionView>,
}

type Views<'a> = Vec<(Place, &'a PartitionView)>;

impl Oracle {
    /// Returns the id and the name of each topic so far, and whether it still exists.
    pub(crate) fn topic_ids(&self) -> impl Iterator<Item = (&str, &str, bool)> {
        self.topics.iter().map(|topic| (topic.id.as_str(), topic.plan.name, topic.deleted == Tick::MAX))
    }

    /// Checks a copy of the store that was begun at `since`.
    pub(crate) fn check_copy(&self, view: &StoreView, since: Tick, demand: Demand) -> Checked {
        let mut oracle = self.without_reports();
        let views = oracle.identify_all(view, 0)?;
        if demand == Demand::Nothing {
            return oracle.check_live_copy(&views, &view.losses, since);
        }

        oracle.check_topics(view, since)?;
        oracle.decide_calls(&views, since)?;
        views.iter().try_for_each(|(place, view)| oracle.check_partition(*place, view, since, demand))
    }

    /// Checks that no record follows the losses that a copy has accepted by itself.
    pub(crate) fn check_lacks_only_newest(&self, view: &StoreView) -> Checked {
        for loss in view.losses.iter().filter(|loss| self.damage.is_empty() && !self.losses.contains(loss)) {
            let Some(topic) = view.topics.iter().find(|topic| topic.plan.name == loss.topic) else {
                continue;
            };
            let partition = &topic.partitions[loss.partition as usize];
            let is_newest =
                partition.records.last().is_none_or(|record| record.offset() < loss.offsets.start);
            let is_deleted = loss.offsets.end <= partition.start;
            require!(
                Losses,
                is_newest || self.excused.allows(Excuse::DeletedRecordsListed, is_deleted),
                "the copy has accepted {loss}, although later records exist"
            );
        }
        Ok(())
    }

    /// Checks that a copy of a running store has each record that was durable at `since`, or lists it among its `losses`.
    fn check_live_copy(&mut self, views: &Views<'_>, losses: &[Loss], since: Tick) -> Checked {
        for &(place, view) in views {
            let own = losses.iter().filter(|loss| loss.topic == place.name && loss.partition == place.index);
            self.partition_mut(place).lost.extend(own.flat_map(|loss| loss.offsets.clone()));

            // Only a backup promises whole transactions. An atomic append is one batch, and a transaction can be several.
            let is_one_batch = |call| !self.calls[&call].is_transaction;
            match self.check_end_with(place, view.end, since, Demand::Durable, is_one_batch) {
                Err(_)
                    if self
                        .excused
                        .allows(Excuse::UnclaimedRecords, self.may_be_unclaimed(place, view.end)) => {}
                checked => checked?,
            }
            self.check_start(place, view.start, 0)?;
            self.check_gaps(place, view)?;
        }
        Ok(())
    }

    /// Records that the writing process has ended, and with it all of its calls.
    pub(crate) fn end_calls(&mut self) {
        let running: Vec<Tick> =
            self.calls.keys().copied().filter(|call| self.calls[call].ended == Tick::MAX).collect();
        for call in running {
            self.end(call, Effect::Unknown).expect("an unknown effect contradicts nothing");
        }

        let now = self.tick();
        for damage in &mut self.damage {
            damage.until = damage.until.min(now);
        }
    }

    /// Checks a store that has just been opened, and continues from its state, which must be durable.
    pub(crate) fn recover(&mut self, view: &StoreView) -> Checked {
        let now = self.tick();
        let views = self.identify_all(view, now)?;
        self.check_topics(view, now)?;
        self.decide_calls(&views, now)?;

        for (place, view) in views {
            self.check_end(place, view.end, now, Demand::Durable)?;
            // A record that replaced another in a compaction must survive, unless it was damaged.
            if !self.is_damaged_within(place, view.end..u64::MAX, 0) {
                self.roll_back(place, view.end);
            }
            self.check_partition(place, view, now, Demand::Durable)?;
            self.roll_back(place, view.end);

            let partition = self.partition_mut(place);
            partition.visible.raise(view.end, now);
            partition.durable.raise(view.end, now);
            partition.start.lower(view.start);
            for (register, name) in partition.positions.iter_mut().zip(CONSUMERS) {
                view.positions.iter().for_each(|found| register.settle(found.get(name).copied(), now));
            }
        }

        for topic in self.topics.iter_mut().filter(|topic| !view.may_have(topic.plan.name, &topic.id)) {
            topic.deleted = topic.deleted.min(now);
        }

        // An unavailable topic may have lost its unsynced records, which a later flush does not bring back.
        let is_available = |name: &str| view.topics.iter().any(|topic| topic.plan.name == name);
        for topic in
            self.topics.iter_mut().filter(|topic| topic.deleted > now && !is_available(topic.plan.name))
        {
            for partition in &mut topic.partitions {
                partition.visible.lower(partition.durable.at(now));
            }
        }
        Ok(())
    }

    /// Forgets the records from `end` on.
    fn roll_back(&mut self, place: Place, end: u64) {
        let partition = self.partition_mut(place);
        let dropped = partition.records.split_off(&end);
        partition.lost.split_off(&end);
        partition.visible.lower(end);
        partition.durable.lower(end);
        partition.checked_start = partition.checked_start.min(end);

        for number in dropped.into_values() {
            self.rollbacks += 1;
            let call = self.records[number as usize].call;
            if !self.is_call_damaged(call) {
                self.calls.get_mut(&call).unwrap().effect = Effect::None;
            }
        }
    }

    /// Returns whether damage can have destroyed a record of `call`.
    fn is_call_damaged(&self, call: Tick) -> bool {
        !self.damage.is_empty()
            && self.records.iter().any(|record| record.call == call && self.can_destroy_record(record))
    }

    fn identify_all<'a>(&mut self, view: &'a StoreView, confirmed: Tick) -> Result<Views<'a>, Violation> {
        let mut views = Vec::new();
        for topic in &view.topics {
            let (name, count) = (topic.plan.name, topic.partitions.len());
            require!(Topics => Some(Symptom::EntryIsLost(name)), count == topic.plan.partitions as usize, "topic {name} has {count} partitions");

            let has_new_id = self.topics.iter().all(|known| known.id != topic.id);
            for (index, partition) in (0..).zip(&topic.partitions) {
                let place = self.place(topic.plan, &topic.id, index, confirmed);
                self.identify(place, &partition.records).map_err(|found| {
                    if has_new_id { found.showing(Some(Symptom::EntryIsLost(name))) } else { found }
                })?;
                views.push((place, partition));
            }
        }
        Ok(views)
    }

    fn check_topics(&self, view: &StoreView, since: Tick) -> Checked {
        for topic in &self.topics {
            let name = topic.plan.name;
            let must_exist = topic.created < since && !self.has_deletion(name, topic.confirmed);
            require!(Topics => Some(Symptom::EntryIsLost(name)), !must_exist || view.may_have(name, &topic.id), "topic {name} is missing");

            let Some(found) = view.topics.iter().find(|found| found.id == topic.id) else { continue };
            require!(Topics, topic.deleted > since, "the deleted topic {name} exists");

            let limit = |key| found.config.get(key).and_then(|value: &String| value.parse().ok());
            let limits = (limit("retention.ms"), limit("retention.bytes"));
            let expected = (topic.plan.expires.then_some(DAY.as_millis() as u64), topic.plan.retention_bytes);
            require!(
                Topics => Some(Symptom::EntryIsLost(name)),
                limits == expected,
                "topic {name}: expected the limits {expected:?}, found {limits:?}"
            );

            let allowed = self.settings(name, since);
            let is_allowed = allowed.iter().any(|settings| settings.durability == found.durability);
            require!(
                Topics => Some(Symptom::EntryIsLost(name)),
                is_allowed,
                "topic {name}: expected one of {allowed:?}, found {:?}",
                found.durability
            );
        }
        Ok(())
    }

    /// Determines from their records which calls have taken effect. Their other changes must then agree.
    fn decide_calls(&mut self, views: &Views<'_>, since: Tick) -> Checked {
        for (call, state) in self.calls.clone().split_off(&self.healthy_since) {
            if self.is_call_damaged(call) {
                continue;
            }

            let parts: Vec<bool> =
                state.changes.iter().filter_map(|change| self.is_present(change, views)).collect();
            let (has_some, lacks_some) = (parts.contains(&true), parts.contains(&false));
            let is_applied_later = state.effect == Effect::Applied && state.applied > since;
            let is_open = state.effect == Effect::Unknown || state.ended > since || is_applied_later;

            if !is_open {
                let is_promised = state.is_transaction && state.effect == Effect::Applied;
                require!(
                    Atomicity,
                    !(is_promised && lacks_some),
                    "a part of the acknowledged call {call} is missing"
                );
            } else if has_some {
                require!(Atomicity, !lacks_some, "only a part of call {call} is stored");
                self.commit(call, since);
            } else if lacks_some {
                self.rollbacks += 1;
                self.abort(call);
            }
        }
        Ok(())
    }

    /// Returns whether an append is stored, or `None` if that cannot be determined.
    fn is_present(&self, change: &Change, views: &Views<'_>) -> Option<bool> {
        let Change::Append(place, entries) = change else { return None };
        let (_, view) = views.iter().find(|(other, _)| other == place)?;
        let first = &self.records[entries[0].number as usize];
        if let Some(offset) = first.offset {
            return Some(offset < view.end);
        }

        // It may have had an offset that was deleted or compacted before anybody read it.
        let known = &self.partition(*place).records;
        (first.offset_min..view.end).all(|offset| known.contains_key(&offset)).then_some(false)
    }
}

impl StoreView {
    /// Returns whether the store has this topic, or one of its name that could not be opened.
    fn may_have(&self, name: &str, id: &str) -> bool {
        match self.topics.iter().find(|topic| topic.plan.name == name) {
            Some(topic) => topic.id == id,
            None => self.names.iter().any(|listed| listed == name),
        }
    }
}
