//! Deleted files that wait for their delay. A standalone log has one queue, and the logs of a data directory share one.
//!
//! | Event | Effect |
//! |---|---|
//! | A delay passes | The removal runs in the background. Those of one log run in order, on one thread at a time. |
//! | A deletion or a roll finds little free space | All delays end. |
//! | A call lacks bytes or inodes | It runs the removals of all queues on that disk itself, and is repeated. |
//! | A log is closed or dropped | Its removals are discarded, which closes their files. |
//!
//! A store runs its removals itself, without a delay. Its calls only run those of the other queues.
//!
//! The call that finds the disk full can hold any lock of a log. A removal therefore takes none of them.
//!
//! Outside a store, each roll and each deletion queries the free space once while deleted files await their removal.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kseg_io_backends::Backend;
use kseg_io_backends::internal::{DirAnchor, FreeSpace, Relief};
use kseg_segment::Segment;

use crate::runtime::scheduler::{Scheduler, run_isolated};
use crate::sync::Mutex;
use crate::sync::env::Instant;

/// The free space that no disk loses within [`PLENTY_TIME`], so that the tails of one flush share a query.
const PLENTY_BYTES: u64 = 1 << 30;
const PLENTY_TIME: Duration = Duration::from_millis(20);

/// The free space that waiting files leave for small files and preallocation.
const SPACE_MIN: u64 = 2 << 20;

/// The log whose files a removal deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    /// The log at this address.
    Log(usize),
    /// The data directory, for the folders of deleted partitions.
    Dir,
}

/// The removal of a segment, a snapshot or a folder.
pub(crate) struct Removal {
    name: &'static str,
    owner: Owner,
    /// The name of the folder, if it removes one.
    folder: Option<String>,
    /// The segment to close first, because its descriptors and maps would keep the blocks.
    segment: Option<Arc<Segment>>,
    /// Returns whether the files are gone. Locked while it runs, so that a second caller waits for the space.
    work: Mutex<Option<Box<dyn FnOnce() -> bool + Send>>>,
}

impl Removal {
    pub(crate) fn new(
        name: &'static str,
        owner: Owner,
        segment: Option<Arc<Segment>>,
        work: impl FnOnce() -> bool + Send + 'static,
    ) -> Removal {
        Removal { name, owner, folder: None, segment, work: Mutex::new(Some(Box::new(work))) }
    }

    /// Creates the removal of a deleted partition's `folder`.
    pub(crate) fn of_folder(folder: String, work: impl FnOnce() -> bool + Send + 'static) -> Removal {
        Removal { folder: Some(folder), ..Removal::new("kafka-delete-logs", Owner::Dir, None, work) }
    }

    fn size(&self) -> u64 {
        self.segment.as_ref().map_or(0, |segment| segment.size())
    }
}

/// The removals that have not run yet.
pub(crate) struct Removals {
    backend: Arc<dyn Backend>,
    scheduler: Arc<dyn Scheduler>,
    dir: PathBuf,
    relief: Relief,
    /// Never held across I/O.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The time and result of the latest query, if it has found plenty of free space.
    space: Option<(Instant, u64)>,
    /// The removals by their owner and number, with their sizes. One stays here while it runs.
    waiting: BTreeMap<(Owner, u64), (Arc<Removal>, u64)>,
    /// The sum of those sizes.
    bytes: u64,
    /// The numbers of the removals that are due. An owner has an entry while a task works through them.
    due: BTreeMap<Owner, VecDeque<u64>>,
    added: u64,
    /// The number up to which a lack of space has ended the delays.
    hastened: u64,
    /// The number of removals that have succeeded.
    succeeded: u64,
}

impl State {
    /// Returns the waiting removals with a number above `after`, oldest first.
    fn list(&self, after: u64) -> Vec<(u64, Arc<Removal>)> {
        let later = self.waiting.iter().filter(|((_, number), _)| *number > after);
        let ordered =
            BTreeMap::from_iter(later.map(|(&(_, number), (removal, _))| (number, removal.clone())));
        Vec::from_iter(ordered)
    }

    fn take(&mut self, owner: Owner, number: u64) -> Option<Arc<Removal>> {
        let (removal, size) = self.waiting.remove(&(owner, number))?;
        self.bytes -= size;
        Some(removal)
    }

    /// Marks a removal as due. Returns whether its owner needs a task.
    fn make_due(&mut self, owner: Owner, number: u64) -> bool {
        let has_task = self.due.contains_key(&owner);
        self.due.entry(owner).or_default().push_back(number);
        !has_task
    }
}

impl Removals {
    /// Creates the queue for the files in `dir`.
    pub(crate) fn new(
        backend: &Arc<dyn Backend>,
        scheduler: &Arc<dyn Scheduler>,
        dir: &Path,
        anchor: &DirAnchor,
    ) -> Arc<Removals> {
        Arc::new_cyclic(|this: &Weak<Removals>| Removals {
            backend: Arc::clone(backend),
            scheduler: Arc::clone(scheduler),
            dir: dir.to_owned(),
            relief: if scheduler.holds_removals() {
                anchor.relief()
            } else {
                Relief::with_owner(anchor.disk(), this.clone())
            },
            state: Mutex::default(),
        })
    }

    /// Returns the backend of the directory, whose calls run no removals.
    pub(crate) fn plain_backend(&self) -> Arc<dyn Backend> {
        Arc::clone(&self.backend)
    }

    /// Returns a wrapper of `backend` that runs the removals of the disk when it is full.
    pub(crate) fn relieve(&self, backend: Arc<dyn Backend>) -> Arc<dyn Backend> {
        self.relief.wrap(backend)
    }

    /// Returns the free space, if it is known. If that is less than `bytes`, runs the removals of the disk first.
    ///
    /// The caller may hold any lock of a log.
    pub(crate) fn free_space_for(&self, bytes: u64) -> Option<u64> {
        if let Some((checked, free)) = self.state.lock().space
            && free >= PLENTY_BYTES.saturating_add(bytes)
            && checked.elapsed() < PLENTY_TIME
        {
            return Some(free);
        }

        let free = self.relief.free_space_for(bytes, || self.backend.names().available_space(&self.dir))?;
        self.state.lock().space = (free >= PLENTY_BYTES).then(|| (Instant::now(), free));
        Some(free)
    }

    /// Runs `removal` after `delay_ms`, or earlier if space runs out. Readers must no longer find its files.
    pub(crate) fn add(self: &Arc<Self>, removal: Removal, delay_ms: u64) {
        let (name, owner, size) = (removal.name, removal.owner, removal.size());
        let mut state = self.state.lock();
        state.added += 1;
        state.bytes += size;
        let number = state.added;
        state.waiting.insert((owner, number), (Arc::new(removal), size));
        drop(state);

        if self.scheduler.holds_removals() {
            return;
        }
        let this = Arc::downgrade(self);
        let task = move || {
            let Some(this) = this.upgrade() else { return };
            if delay_ms == 0 {
                // An inline scheduler removes the files before the deletion returns.
                return this.run_waiting(owner, number);
            }

            let needs_task = this.state.lock().make_due(owner, number);
            if needs_task {
                this.run_due(owner);
            }
        };
        self.scheduler.schedule(name, delay_ms, Box::new(task));
    }

    /// Ends all delays if space is low, or will be after `coming` more bytes. Does no I/O unless a removal waits.
    pub(crate) fn check_space(self: &Arc<Self>, coming: u64) {
        if self.scheduler.holds_removals() || !self.is_space_low(coming) {
            return;
        }

        let mut state = self.state.lock();
        let mut idle = state.list(state.hastened);
        state.hastened = state.added;
        idle.retain(|(number, removal)| state.make_due(removal.owner, *number));
        drop(state);

        for (_, removal) in idle {
            let (this, owner) = (Arc::downgrade(self), removal.owner);
            let task = move || {
                if let Some(this) = this.upgrade() {
                    this.run_due(owner);
                }
            };
            // With a delay, no scheduler makes the caller wait for the files of other logs.
            self.scheduler.schedule(removal.name, 1, Box::new(task));
        }
    }

    /// Returns whether files wait, and take about as much space as is free.
    fn is_space_low(&self, coming: u64) -> bool {
        let state = self.state.lock();
        if state.waiting.is_empty() {
            return false;
        }
        let needed = state.bytes + coming + SPACE_MIN;
        drop(state);

        self.backend.names().available_space(&self.dir).is_some_and(|free| free < needed)
    }

    /// Runs all removals now, and waits for those that other threads run. Returns whether any has succeeded meanwhile.
    pub(crate) fn run_all(&self) -> bool {
        let state = self.state.lock();
        let (all, before) = (state.list(0), state.succeeded);
        drop(state);

        for (number, removal) in all {
            self.run_waiting(removal.owner, number);
        }
        self.state.lock().succeeded > before
    }

    /// Works like [`run_all`](Self::run_all) for the removals of `owner`. `select` gets the name of each folder among them.
    pub(crate) fn run_of(&self, owner: Owner, select: &dyn Fn(&str) -> bool) -> bool {
        let state = self.state.lock();
        let own = state.waiting.range((owner, 0)..=(owner, u64::MAX));
        let mut own = Vec::from_iter(own.map(|(&(_, number), (removal, _))| (number, Arc::clone(removal))));
        let before = state.succeeded;
        drop(state);

        own.retain(|(_, removal)| removal.folder.as_deref().is_none_or(select));
        if own.is_empty() {
            return false;
        }
        for (number, _) in own {
            self.run_waiting(owner, number);
        }
        self.state.lock().succeeded > before
    }

    /// Forgets the removals of a log that is closed or dropped.
    pub(crate) fn discard(&self, owner: Owner) {
        let mut state = self.state.lock();
        let own = state.waiting.range((owner, 0)..=(owner, u64::MAX));
        let numbers = Vec::from_iter(own.map(|(&(_, number), _)| number));
        let discarded = Vec::from_iter(numbers.into_iter().map(|number| state.take(owner, number)));

        // Closing a file is I/O.
        drop(state);
        drop(discarded);
    }

    /// Runs the due removals of `owner` until none is left.
    fn run_due(&self, owner: Owner) {
        loop {
            let mut state = self.state.lock();
            let Some(number) = state.due.get_mut(&owner).and_then(VecDeque::pop_front) else {
                state.due.remove(&owner);
                return;
            };
            drop(state);

            run_isolated(|| self.run_waiting(owner, number));
        }
    }

    /// Runs a removal unless it has ended or was discarded. The caller holds no lock of a segment.
    fn run_waiting(&self, owner: Owner, number: u64) {
        let found = self.state.lock().waiting.get(&(owner, number)).map(|(removal, _)| removal.clone());
        let Some(removal) = found else { return };

        if let Some(segment) = &removal.segment {
            segment.abandon_deleted();
        }
        self.run(number, &removal);
    }

    /// Runs a removal whose segment is closed.
    fn run(&self, number: u64, removal: &Removal) {
        let mut work = removal.work.lock();
        let has_succeeded = work.take().is_some_and(|work| work());

        let mut state = self.state.lock();
        state.succeeded += u64::from(has_succeeded);
        state.take(removal.owner, number);
    }
}

impl FreeSpace for Removals {
    fn free_space(&self) {
        let all = self.state.lock().list(0);
        for (number, removal) in all {
            // The caller may be in the middle of a call on that very segment.
            if removal.segment.as_ref().is_none_or(|segment| segment.try_abandon_deleted()) {
                self.run(number, &removal);
            }
        }
    }

    fn freed(&self) -> u64 {
        self.state.lock().succeeded
    }
}

impl fmt::Debug for Removals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Removals").field("dir", &self.dir).finish_non_exhaustive()
    }
}
