//! A store's own record of the clusters that it feeds, in the file `kseg-forwarded`.
//!
//! It lags behind the clusters' progress, and never runs ahead of it. That is enough to keep one forwarder from deleting
//! what another cluster lacks, and to notice a cluster that has lost progress. The file is written every 10 s and when the
//! forwarder ends. A damaged or missing one causes a warning.

mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use kseg_format::crc32c_append;
use kseg_store::Store;

use self::file::{Contents, Destination, DestinationId};
use crate::settings::{Settings, to_name};
use crate::source::Source;
use crate::sync::{Mutex, ProcessLocal, rng};

/// The ledgers of the stores that have a running forwarder.
static OPEN: ProcessLocal<Mutex<Vec<Weak<Ledger>>>> = ProcessLocal::new(Mutex::default);

/// The start of the name that stands in for the id of a cluster which has not been reached.
const UNREACHED: &str = "unreached-";

struct Ledger {
    /// `None` if the ledger is only read.
    store: Option<Store>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    contents: Contents,
    is_dirty: bool,
    /// The running forwarders, by number.
    members: BTreeMap<u64, Member>,
}

struct Member {
    bootstrap: String,
    /// Empty for all topics.
    topics: BTreeSet<String>,
    /// `None` until the forwarder has read its progress.
    destination: Option<DestinationId>,
}

/// The reason why a forwarder must not delete from some offset on.
pub(crate) struct Hold {
    pub(crate) offset: u64,
    /// The cluster that lacks the records, unless its forwarder is running.
    pub(crate) idle_cluster: Option<String>,
}

/// One forwarder's access to the ledger. Until it is dropped, other forwarders keep the records that this one needs.
pub(crate) struct Membership {
    ledger: Arc<Ledger>,
    number: u64,
    /// The reason why the file was ignored.
    pub(crate) damage: Option<String>,
    pub(crate) was_missing: bool,
}

impl Membership {
    /// Joins the ledger of `source`. It is only read unless `may_write` is set and the source is an open store.
    pub(crate) fn join(
        source: &dyn Source,
        settings: &Settings,
        may_write: bool,
    ) -> Result<Membership, String> {
        let store = source.store().filter(|_| may_write);
        let ledgers = OPEN.get();
        let mut open = ledgers.lock();
        open.retain(|ledger| ledger.strong_count() > 0);

        let is_same = |ledger: &Arc<Ledger>| {
            ledger.store.as_ref().zip(store).is_some_and(|(own, other)| own.is_same(other))
        };
        let mut damage = None;
        let mut was_missing = false;
        let ledger = match open.iter().filter_map(Weak::upgrade).find(is_same) {
            Some(ledger) => ledger,
            None => {
                let parsed = source.ledger()?.map(|bytes| Contents::parse(&bytes)).transpose();
                was_missing = matches!(parsed, Ok(None));
                let contents = parsed.unwrap_or_else(|cause| {
                    damage = Some(cause);
                    None
                });
                let state = State { contents: contents.unwrap_or_default(), ..State::default() };
                let ledger = Arc::new(Ledger { store: store.cloned(), state: Mutex::new(state) });
                open.push(Arc::downgrade(&ledger));
                ledger
            }
        };

        let number = ledger.state.lock().join(settings);
        let membership = Membership { ledger, number, damage, was_missing };
        // The forwarder's next attempt reports a failure.
        membership.save().ok();
        Ok(membership)
    }

    /// Returns the random id that a store gets when it is first forwarded.
    pub(crate) fn instance(&self) -> Option<String> {
        let mut state = self.ledger.state.lock();
        if self.ledger.store.is_some() && state.contents.instance.is_none() {
            state.contents.instance = Some(format!("{:016x}", rng().u64(..)));
            state.is_dirty = true;
        }
        state.contents.instance.clone()
    }

    /// Returns the source id that the store has used for `cluster` without the user setting one.
    pub(crate) fn implicit_id(&self, cluster: &str) -> Option<String> {
        let state = self.ledger.state.lock();
        let mut destinations = state.contents.destinations.iter();
        let (id, _) =
            destinations.find(|(id, destination)| id.cluster == cluster && destination.is_implicit)?;
        Some(id.source_id.clone())
    }

    /// Returns the offset that each partition is known to have reached in `cluster`.
    pub(crate) fn sent(&self, cluster: &str, source_id: &str, settings: &Settings) -> BTreeMap<String, u64> {
        let state = self.ledger.state.lock();
        let destination = state.contents.destinations.get(&destination_id(cluster, source_id, settings));
        destination.map(|destination| destination.sent.clone()).unwrap_or_default()
    }

    /// Records that this forwarder feeds `cluster`. Returns the clusters that earlier had the same address.
    pub(crate) fn attach(&self, cluster: &str, source_id: &str, settings: &Settings) -> Vec<String> {
        let id = destination_id(cluster, source_id, settings);
        let address = address_of(&settings.bootstrap);
        let mut state = self.ledger.state.lock();
        let member = state.members.get_mut(&self.number).expect("the member has joined");
        member.destination = Some(id.clone());
        let mut topics = member.topics.clone();

        let mut replaced = Vec::new();
        state.forget(|other, destination| {
            let is_replaced = other.cluster != id.cluster && destination.address == address;
            replaced.extend(
                (is_replaced && !other.cluster.starts_with(UNREACHED)).then(|| other.cluster.clone()),
            );
            is_replaced || (other.cluster == id.cluster && destination.topics == topics)
        });

        let earlier = state.contents.destinations.remove(&id);
        let sent = earlier.as_ref().map(|earlier| earlier.sent.clone()).unwrap_or_default();
        let is_implicit =
            settings.source_id.is_none() || earlier.as_ref().is_some_and(|earlier| earlier.is_implicit);
        // The cluster still needs the topics of earlier runs.
        match earlier.as_ref().map(|earlier| &earlier.topics) {
            Some(earlier) if earlier.is_empty() || topics.is_empty() => topics.clear(),
            earlier => topics.extend(earlier.into_iter().flatten().cloned()),
        }

        let destination = Destination { is_implicit, address, topics, sent };
        state.is_dirty |= earlier.as_ref() != Some(&destination);
        state.contents.destinations.insert(id, destination);
        replaced
    }

    /// Records the committed offsets of some partitions. `None` removes a partition whose topic was deleted.
    pub(crate) fn update<'a>(&self, partitions: impl Iterator<Item = (&'a str, Option<u64>)>) {
        let State { contents, is_dirty, members } = &mut *self.ledger.state.lock();
        let id = members[&self.number].destination.as_ref();
        let Some(destination) = id.and_then(|id| contents.destinations.get_mut(id)) else { return };

        for (key, next) in partitions {
            let earlier = match next {
                Some(next) => destination.sent.insert(key.to_owned(), next),
                None => destination.sent.remove(key),
            };
            *is_dirty |= earlier != next;
        }
    }

    /// Returns the lowest offset of a partition that another cluster or forwarder still needs.
    pub(crate) fn hold(&self, topic: &str, key: &str) -> Option<Hold> {
        let state = self.ledger.state.lock();
        let own = state.members[&self.number].destination.as_ref();
        let is_selected = |topics: &BTreeSet<String>| topics.is_empty() || topics.contains(topic);

        let mut starting = state.members.values().filter(|member| member.destination.is_none());
        if starting.any(|member| is_selected(&member.topics)) {
            return Some(Hold { offset: 0, idle_cluster: None });
        }

        let holds = state.contents.destinations.iter().filter_map(|(id, destination)| {
            let mut members = state.members.values();
            let is_running =
                members.any(|member| member.destination.as_ref() == Some(id) && is_selected(&member.topics));
            let is_other = own != Some(id) && (is_running || own.is_none_or(|own| own.cluster != id.cluster));
            let offset = destination.sent.get(key).copied().unwrap_or(0);
            let idle_cluster = (!is_running).then(|| id.cluster.clone());
            (is_other && is_selected(&destination.topics)).then_some(Hold { offset, idle_cluster })
        });
        holds.min_by_key(|hold| hold.offset)
    }

    /// Writes the file if the ledger has changed.
    pub(crate) fn save(&self) -> kseg_store::Result<()> {
        let Some(store) = &self.ledger.store else { return Ok(()) };
        let mut state = self.ledger.state.lock();
        if state.is_dirty {
            store.write_forwarded(&state.contents.encode())?;
            state.is_dirty = false;
        }
        Ok(())
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.ledger.state.lock().members.remove(&self.number);
    }
}

impl State {
    fn join(&mut self, settings: &Settings) -> u64 {
        self.forget(|id, _| settings.forgotten_clusters.contains(&id.cluster));

        let number = self.members.last_key_value().map_or(0, |(last, _)| last + 1);
        let topics = settings.topics.iter().map(|topic| to_name(topic)).collect();
        self.members
            .insert(number, Member { bootstrap: settings.bootstrap.clone(), topics, destination: None });
        if self.members.values().any(|member| member.bootstrap != settings.bootstrap) {
            self.add_unreached();
        }
        number
    }

    /// Records the clusters that the forwarders have not reached yet, so that they keep their records after the run.
    ///
    /// A forwarder that runs alone needs no such entry, which a mistyped address would leave behind.
    fn add_unreached(&mut self) {
        for member in self.members.values().filter(|member| member.destination.is_none()) {
            let address = address_of(&member.bootstrap);
            if self.contents.destinations.values().any(|destination| destination.address == address) {
                continue;
            }

            let cluster = format!("{UNREACHED}{}", to_name(&member.bootstrap));
            let id = DestinationId { cluster, progress_topic: "-".to_owned(), source_id: "-".to_owned() };
            let destination = Destination {
                is_implicit: false,
                address,
                topics: member.topics.clone(),
                sent: BTreeMap::new(),
            };
            self.contents.destinations.insert(id, destination);
            self.is_dirty = true;
        }
    }

    fn is_running(&self, id: &DestinationId) -> bool {
        self.members.values().any(|member| member.destination.as_ref() == Some(id))
    }

    /// Removes the selected destinations, unless their forwarder is running.
    fn forget(&mut self, mut is_selected: impl FnMut(&DestinationId, &Destination) -> bool) {
        let mut destinations = std::mem::take(&mut self.contents.destinations);
        let before = destinations.len();
        destinations.retain(|id, destination| self.is_running(id) || !is_selected(id, destination));

        self.is_dirty |= destinations.len() < before;
        self.contents.destinations = destinations;
    }
}

fn address_of(bootstrap: &str) -> u32 {
    crc32c_append(0, bootstrap.as_bytes())
}

fn destination_id(cluster: &str, source_id: &str, settings: &Settings) -> DestinationId {
    DestinationId {
        cluster: cluster.to_owned(),
        progress_topic: settings.shared_topic().to_owned(),
        source_id: to_name(source_id),
    }
}
