//! The model: the calls that were made, their outcomes, and the contents that these allow.
//!
//! A call that overlaps a read, fails or is cancelled may or may not have taken effect. The model therefore holds bounds
//! and sets of values, which each recovery narrows to the state that it finds.
//!
//! These rules apply to positions, settings and copies:
//!
//! - A consumer's position changes only when a call changes it. After damage it may move back, and `position_losses` then names it.
//! - A topic keeps its limits, or `lost_settings` names it.
//! - A plain copy of a running store has each durable record, or lists it in its `losses`. It opens without a repair unless it lacks a
//!   folder, the journal, or records that others follow. Only a backup must have whole transactions.

mod losses;
mod partition;
mod positions;
mod register;
mod store;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::time::SystemTime;

use kseg_io_backends::internal::env;
use kseg_store::Durability;
use kseg_store::{Loss, PositionLoss};

pub(crate) use self::partition::{Demand, PartitionView};
pub(crate) use self::register::Tick;
use self::register::{Floor, Register};
pub(crate) use self::store::{StoreView, TopicView};
use crate::damage::Damage;
use crate::excuses::Excused;
use crate::plan::TopicPlan;
use crate::records::Entry;
use crate::run::{Checked, require};

pub(crate) const CONSUMERS: [&str; 3] = ["a", "b:c", "owned"];
/// The position that an opening consumer saves, while the model does not know it.
pub(crate) const UNKNOWN_POSITION: Option<u64> = Some(u64::MAX);

#[derive(Clone, Default)]
pub(crate) struct Oracle {
    now: Tick,
    /// Every topic that has existed. One that is created again under its name is another.
    topics: Vec<Topic>,
    /// By topic name. `None` stands for the time before the first creation.
    settings: BTreeMap<&'static str, Register<Option<Settings>>>,
    calls: BTreeMap<Tick, Call>,
    /// Indexed by the number of the record.
    records: Vec<Written>,
    /// The latest time that the wall clock showed before it was set back.
    latest_time: Option<SystemTime>,
    /// The damage since the store was last known to be healthy.
    pub(crate) damage: Vec<Damage>,
    /// When earlier damage was last forgotten.
    pub(crate) healthy_since: Tick,
    /// Whether the store repairs itself, and must therefore list each lost offset.
    pub(crate) repairs_itself: bool,
    /// Whether an option, or a repair since the store was last healthy, has allowed it to accept a loss.
    pub(crate) may_accept_losses: bool,
    /// The store's typed reports.
    pub(crate) losses: HashSet<Loss>,
    /// Whether the manifest may lack records, because of a fault since the last clean shutdown without damage.
    pub(crate) may_lack_claims: bool,
    /// Whether the model is that of a reader without reports.
    is_outside: bool,
    position_losses: Vec<PositionLoss>,
    /// Those of forgotten damage. An open may repeat them, but they excuse nothing.
    old_position_losses: Vec<PositionLoss>,
    last_clean_shutdown: Tick,
    /// The number of offsets that repairs have filled beyond all records.
    unused_offsets: u64,
    /// When a writer last began to end.
    pub(crate) last_stop: Tick,
    /// The number of recoveries that have dropped records.
    pub(crate) rollbacks: u32,
    excused: Excused,
}

/// The settings of a topic that change during a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Settings {
    pub(crate) durability: Durability,
    pub(crate) cap: Option<u64>,
}

/// A partition of one of the model's topics.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    topic: usize,
    pub(crate) name: &'static str,
    pub(crate) index: u32,
}

#[derive(Clone)]
struct Topic {
    id: String,
    plan: TopicPlan,
    partitions: Vec<Partition>,
    /// When a call first returned the topic.
    created: Tick,
    /// The beginning of the latest call that returned it.
    confirmed: Tick,
    deleted: Tick,
}

#[derive(Clone, Default)]
struct Partition {
    /// The number of the record at each offset that was acknowledged or read.
    records: BTreeMap<u64, u32>,
    /// The offsets whose loss was reported.
    lost: BTreeSet<u64>,
    visible: Floor,
    durable: Floor,
    start: Floor,
    /// The end at the last clean shutdown.
    claimed: u64,
    /// The highest start offset that has been checked.
    checked_start: u64,
    positions: [Register<Option<u64>>; CONSUMERS.len()],
}

#[derive(Clone)]
struct Written {
    entry: Entry,
    place: Place,
    call: Tick,
    /// The lowest offset that the record can get.
    offset_min: u64,
    offset: Option<u64>,
}

#[derive(Clone)]
struct Call {
    changes: Vec<Change>,
    is_transaction: bool,
    ended: Tick,
    /// When the call was first known to have taken effect. For a cancelled call, that can be after its end.
    applied: Tick,
    effect: Effect,
    admission: Admission,
}

/// The response of a cap to the records of a call.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Admission {
    /// No cap is known to have held them back.
    Direct,
    /// They wait for room, or have done so.
    Delayed,
    /// The call has failed, because this partition is full.
    Refused(Place),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Effect {
    Unknown,
    Applied,
    None,
}

/// A part of a call. All parts of one call are atomic.
#[derive(Clone)]
pub(crate) enum Change {
    Configure(&'static str, Settings),
    DeleteTopic(&'static str),
    Append(Place, Vec<Entry>),
    /// Saves or deletes the position of the consumer with this index.
    Position(Place, usize, Option<u64>),
    DeleteBefore(Place, u64),
}

impl Place {
    /// Returns another partition of the same topic.
    pub(crate) fn sibling(self, index: u32) -> Place {
        Place { index, ..self }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.name, self.index)
    }
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Configure(name, settings) => write!(f, "configure {name} with {settings:?}"),
            Change::DeleteTopic(name) => write!(f, "delete topic {name}"),
            Change::Append(place, entries) => {
                let bytes: u64 = entries.iter().map(Entry::size_min).sum();
                write!(f, "append {} with {bytes} bytes to {place}", entries.len())
            }
            Change::Position(place, consumer, offset) => {
                write!(f, "set position {} of {place} to {offset:?}", CONSUMERS[*consumer])
            }
            Change::DeleteBefore(place, offset) => write!(f, "delete before {offset} in {place}"),
        }
    }
}

impl Oracle {
    pub(crate) fn new(excused: Excused) -> Oracle {
        Oracle { excused, ..Oracle::default() }
    }

    pub(crate) fn tick(&mut self) -> Tick {
        self.now += 1;
        self.now
    }

    fn partition(&self, place: Place) -> &Partition {
        &self.topics[place.topic].partitions[place.index as usize]
    }

    fn partition_mut(&mut self, place: Place) -> &mut Partition {
        &mut self.topics[place.topic].partitions[place.index as usize]
    }

    /// Returns a partition of the topic with this id, which a call that began at `since` has returned.
    pub(crate) fn place(&mut self, plan: TopicPlan, id: &str, index: u32, since: Tick) -> Place {
        let topic = self.topics.iter().position(|topic| topic.id == id).unwrap_or_else(|| {
            let partitions = vec![Partition::default(); plan.partitions as usize];
            let created = self.tick();
            self.topics.push(Topic {
                id: id.to_owned(),
                plan,
                partitions,
                created,
                confirmed: 0,
                deleted: Tick::MAX,
            });
            self.topics.len() - 1
        });

        self.topics[topic].confirmed = self.topics[topic].confirmed.max(since);
        Place { topic, name: plan.name, index }
    }

    /// Returns a partition of the topic `name`, unless that may have been deleted or replaced.
    pub(crate) fn stable_place(&self, name: &'static str, index: u32) -> Option<Place> {
        let topic = self.topics.iter().rposition(|topic| topic.plan.name == name)?;
        Some(Place { topic, name, index }).filter(|&place| !self.may_be_deleted(place))
    }

    /// Returns whether one process has had a store with a topic open from `since` until now.
    pub(crate) fn has_stayed_open(&self, since: Tick) -> bool {
        self.last_stop < since
            && self.topics.iter().any(|topic| topic.created < since && topic.deleted > since)
    }

    pub(crate) fn may_be_deleted(&self, place: Place) -> bool {
        self.has_deletion(place.name, self.topics[place.topic].confirmed)
    }

    /// Returns whether a deletion of the topic `name` was in progress at any time from `since` until now.
    pub(crate) fn has_deletion(&self, name: &str, since: Tick) -> bool {
        let mut calls = self.calls.values().filter(|call| call.ended > since);
        calls.any(|call| matches!(call.changes[..], [Change::DeleteTopic(deleted)] if deleted == name))
    }

    pub(crate) fn settings(&self, name: &str, since: Tick) -> Vec<Settings> {
        self.settings.get(name).into_iter().flat_map(|register| register.values(since)).flatten().collect()
    }

    fn is_always_synced(&self, name: &str, since: Tick) -> bool {
        self.settings(name, since).iter().all(|settings| settings.durability == Durability::Sync)
    }

    /// Records the beginning of a call, and numbers its records.
    pub(crate) fn begin(&mut self, changes: &mut [Change], is_transaction: bool) -> Tick {
        let call = self.tick();
        for change in &mut *changes {
            match *change {
                Change::Configure(name, settings) => {
                    self.settings.entry(name).or_default().begin(call, Some(settings))
                }
                Change::Append(place, ref mut entries) => {
                    let offset_min = self.partition(place).visible.at(call);
                    for entry in entries {
                        entry.number = self.records.len() as u32;
                        self.records.push(Written { entry: *entry, place, call, offset_min, offset: None });
                    }
                }
                Change::Position(place, consumer, offset) => {
                    self.partition_mut(place).positions[consumer].begin(call, offset);
                }
                Change::DeleteTopic(_) | Change::DeleteBefore(..) => {}
            }
        }

        let changes = changes.to_vec();
        self.calls.insert(
            call,
            Call {
                changes,
                is_transaction,
                ended: Tick::MAX,
                applied: Tick::MAX,
                effect: Effect::Unknown,
                admission: Admission::Direct,
            },
        );
        call
    }

    pub(crate) fn set_admission(&mut self, call: Tick, admission: Admission) {
        self.calls.get_mut(&call).unwrap().admission = admission;
    }

    /// Records that a call has returned or was cancelled.
    pub(crate) fn end(&mut self, call: Tick, effect: Effect) -> Checked {
        let now = self.tick();
        self.calls.get_mut(&call).unwrap().ended = now;
        for change in self.calls[&call].changes.clone() {
            match change {
                Change::Configure(name, _) => self.settings.get_mut(name).unwrap().end(call, now),
                Change::Position(place, consumer, _) => {
                    self.partition_mut(place).positions[consumer].end(call, now)
                }
                _ => {}
            }
        }

        match effect {
            Effect::Unknown => {}
            Effect::Applied => self.commit(call, now),
            Effect::None => {
                let was_read =
                    self.records.iter().any(|record| record.call == call && record.offset.is_some());
                require!(Records, !was_read, "call {call} was refused, but its records were read");
                self.abort(call);
            }
        }
        Ok(())
    }

    /// Records the offset that `call` returned for its first record.
    pub(crate) fn assign(&mut self, call: Tick, offset: u64) -> Checked {
        match self.records.iter().find(|record| record.call == call) {
            Some(first) => self.bind(first.place, first.entry.number, offset),
            None => Ok(()),
        }
    }

    /// Records that `call` has taken effect by `now`.
    fn commit(&mut self, call: Tick, now: Tick) {
        let state = self.calls.get_mut(&call).unwrap();
        state.effect = Effect::Applied;
        state.applied = state.applied.min(now);

        let Call { changes, is_transaction, .. } = self.calls[&call].clone();
        for change in changes {
            match change {
                Change::Configure(name, _) => self.settings.get_mut(name).unwrap().commit(call, now),
                Change::DeleteTopic(name) => {
                    for topic in
                        self.topics.iter_mut().filter(|topic| topic.plan.name == name && topic.created < call)
                    {
                        topic.deleted = topic.deleted.min(now);
                    }
                }
                Change::Append(place, entries) => {
                    let first = &self.records[entries[0].number as usize];
                    let end = first.offset.unwrap_or(first.offset_min) + entries.len() as u64;
                    self.partition_mut(place).visible.raise(end, now);
                    if is_transaction || self.is_always_synced(place.name, call) {
                        self.partition_mut(place).durable.raise(end, now);
                    }
                }
                Change::Position(place, consumer, offset) => {
                    let partition = self.partition_mut(place);
                    partition.positions[consumer].commit(call, now);
                    partition.durable.raise(offset.unwrap_or(0), now);
                }
                Change::DeleteBefore(place, offset) => self.raise_start(place, offset, now),
            }
        }
    }

    /// Records that the deletion of the records below `offset` is durable.
    pub(crate) fn raise_start(&mut self, place: Place, offset: u64, now: Tick) {
        let partition = self.partition_mut(place);
        partition.start.raise(offset, now);
        partition.durable.raise(offset, now);
    }

    /// Returns the model as it would be if `call` had no effect.
    pub(crate) fn without_call(&self, call: Tick) -> Oracle {
        let mut oracle = self.clone();
        oracle.abort(call);
        oracle
    }

    /// Records that `call` has no effect.
    fn abort(&mut self, call: Tick) {
        self.calls.get_mut(&call).unwrap().effect = Effect::None;

        for change in self.calls[&call].changes.clone() {
            if let Change::Position(place, consumer, _) = change {
                self.partition_mut(place).positions[consumer].abort(call);
            }
        }
    }

    /// Records a successful flush of one partition or of all, which began at `since`.
    pub(crate) fn flushed(&mut self, only: Option<Place>, since: Tick) {
        let now = self.tick();
        for (number, topic) in self.topics.iter_mut().enumerate() {
            for (index, partition) in (0..).zip(&mut topic.partitions) {
                if only.is_none_or(|place| (place.topic, place.index) == (number, index)) {
                    partition.durable.raise(partition.visible.at(since), now);
                }
            }
        }
    }

    /// Records the wall clock before it is set.
    pub(crate) fn note_time(&mut self) {
        self.latest_time = Some(self.latest_time());
    }

    pub(crate) fn latest_timestamp(&self) -> SystemTime {
        let written = self.records.iter().map(|record| record.entry.time);
        written.chain(self.latest_time).max().unwrap_or(SystemTime::UNIX_EPOCH)
    }

    fn latest_time(&self) -> SystemTime {
        env::now().max(self.latest_time.unwrap_or(SystemTime::UNIX_EPOCH))
    }

    /// Returns whether a call that creates a topic can have been left unfinished.
    pub(crate) fn has_unfinished_creation(&self) -> bool {
        let mut unfinished = self.calls.values().filter(|call| call.effect == Effect::Unknown);
        unfinished.any(|call| matches!(call.changes[..], [Change::Configure(..) | Change::Position(..)]))
    }
}
