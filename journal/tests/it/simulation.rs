//! Random calls from two threads in a deterministic simulation. A call may fail, but may not lose or revive an entry.
//!
//! Each thread overwrites its own counter. After every call, the oracle recovers the counters from a power loss.
//! `KSEG_SEEDS=first..end` selects the seeds, which otherwise follow from `KSEG_SWEEP`.

use std::collections::BTreeSet;
use std::io;
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation;
use kseg_io_backends::{Backend, Call, Fault, Faulty, IoError, Loss, Metered, PowerLoss};
use kseg_journal::internal::FILE_NAMES;
use kseg_journal::{Error, Event, Follower, Journal, Journaled, Location, Mark, Target};

use crate::copy_over::copied_over;
use crate::sample::{random_seed, simulation_seeds};
use crate::{BLOCK, root};

const SIZE: u64 = 8 * BLOCK as u64;
/// The third byte of a retained entry.
const COPY: u8 = 1;
const MARK_NAME: &str = "kseg-journal.mark";

fn below(end: u64) -> u64 {
    env::random() % end
}

#[derive(Clone, Debug, Default)]
struct Model {
    written: [u8; 2],
    synced: [u8; 2],
    committed: [u8; 2],
    /// The values up to which no entry may be replayed.
    freed: [u8; 2],
    refused: BTreeSet<(usize, u8)>,
    /// Whether a full disk has refused the latest write of the mark, or a power loss or a failed sync may have undone it.
    mark_lags: bool,
}

/// The caller's files. The lock is never held across a simulated call.
#[derive(Clone, Default)]
struct Counters(Arc<Mutex<Model>>);

impl Counters {
    fn with<T>(&self, work: impl FnOnce(&mut Model) -> T) -> T {
        work(&mut self.0.lock().unwrap())
    }
}

impl Target for Counters {
    fn apply(&self, entry: &[u8]) -> io::Result<()> {
        env::yield_now();
        self.with(|model| model.written[usize::from(entry[0])] = entry[1]);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if below(20) == 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.with(|model| model.synced = model.written);
        env::yield_now();
        Ok(())
    }
}

/// The counters of a recovery from a copy of the disk.
struct Recovered(Mutex<[u8; 2]>);

impl Target for Recovered {
    fn apply(&self, entry: &[u8]) -> io::Result<()> {
        self.0.lock().unwrap()[usize::from(entry[0])] = entry[1];
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Removes one file or both of the journal's, or with `overwrites` changes one. Returns a description.
fn damage(disk: &PowerLoss, overwrites: bool) -> String {
    let name = [FILE_NAMES[0], FILE_NAMES[1], MARK_NAME][below(5) as usize % 3];
    let path = root().join(name);
    let mut bytes = disk.names().read(&path, 1 << 30).unwrap().unwrap_or_default();

    // Most of a block is padding.
    let block = below(bytes.len().div_ceil(BLOCK).max(1) as u64) as usize * BLOCK;
    let at = block + below(if below(2) == 0 { 90 } else { BLOCK as u64 }) as usize;
    let kind = below(if overwrites && at < bytes.len() { 6 } else { 2 });
    match kind {
        0 => _ = disk.names().remove(&path).unwrap(),
        1 => FILE_NAMES.iter().for_each(|name| _ = disk.names().remove(&root().join(name)).unwrap()),
        2 => bytes[at] ^= 1 << below(8),
        3 => bytes.chunks_mut(512).nth(at / 512).unwrap().fill(0),
        4 => bytes[block..].fill(0),
        _ => bytes.truncate(block),
    }
    if kind > 1 {
        disk.names().write(&path, &bytes, true).unwrap();
    }
    format!("damage {kind} at byte {at} of {name}")
}

struct World {
    disk: Arc<PowerLoss>,
    backend: Arc<Faulty>,
    counters: Counters,
    journal: Mutex<Option<Arc<Journal>>>,
    journaled: Mutex<Option<Arc<Journaled<Counters>>>>,
}

/// The values that a thread keeps, even after they have become stale.
#[derive(Default)]
struct Caller {
    key: usize,
    value: u8,
    journal: Option<Arc<Journal>>,
    mark: Option<Mark>,
    follower: Follower,
    seen: Vec<(Vec<u8>, Location)>,
}

impl Caller {
    fn entry(&self) -> Vec<u8> {
        let mut entry = vec![self.key as u8, self.value, 0];
        entry.resize(if below(4) == 0 { 5000 } else { 50 }, self.value);
        entry
    }
}

impl World {
    fn new(disk: PowerLoss, counters: Counters, is_manual: bool) -> World {
        let disk = Arc::new(disk);
        let files = counters.clone();
        let backend = Faulty::with_rule(disk.clone(), move |call, path, _| {
            env::yield_now();
            // The caller of `remove` syncs its files, at the latest possible moment.
            if is_manual && matches!(call, Call::Remove | Call::Rename) {
                files.with(|model| model.synced = model.written);
            }
            let choice = below(60);
            if path.to_string_lossy().contains(MARK_NAME) {
                match (call, choice) {
                    (Call::Write, _) => files.with(|model| model.mark_lags = choice <= 1),
                    (Call::Flush, 1) => files.with(|model| model.mark_lags = true),
                    _ => {}
                }
            }
            match (call, choice) {
                (Call::Write, 0) => Some(Fault::on(call).error_after(below(2) * 4096, Fault::ENOSPC)),
                (Call::Write | Call::Flush | Call::Remove | Call::SyncDir | Call::Lock, 1) => {
                    Some(Fault::on(call))
                }
                _ => None,
            }
        });
        World {
            disk,
            backend: Arc::new(backend),
            counters,
            journal: Mutex::default(),
            journaled: Mutex::default(),
        }
    }

    fn note(&self, caller: &Caller, result: Result<(), Error>) {
        self.counters.with(|model| match result {
            Ok(()) => model.committed[caller.key] = caller.value,
            Err(Error::Full | Error::Closed) => _ = model.refused.insert((caller.key, caller.value)),
            Err(_) => {}
        });
    }

    /// Runs a call that frees all earlier entries if it succeeds.
    fn free<T, E>(&self, call: impl FnOnce() -> Result<T, E>) {
        let committed = self.counters.with(|model| model.committed);
        if call().is_ok() {
            self.counters.with(|model| model.freed = [0, 1].map(|key| model.freed[key].max(committed[key])));
        }
    }

    fn call_journal(&self, caller: &mut Caller) {
        if below(4) > 0 {
            let current = self.journal.lock().unwrap().clone();
            caller.journal = current;
        }
        let entry = caller.entry();
        let copy = |key: u8| vec![key, self.counters.with(|model| model.written[usize::from(key)]), COPY];

        match (below(32), caller.journal.clone()) {
            (0, _) => self.free(|| kseg_journal::remove(&*self.backend, root())),
            (1..=4, _) => self.read(caller),
            (5..=7, _) | (_, None) => {
                if below(4) > 0 {
                    self.free(|| kseg_journal::remove(&*self.backend, root()));
                }
                if let Ok(journal) = Journal::create(self.backend.clone(), root(), SIZE << (2 * below(2))) {
                    let _previous = self.journal.lock().unwrap().replace(Arc::new(journal));
                }
            }
            (8, _) => {
                let _dropped = self.journal.lock().unwrap().take();
            }
            (9, Some(journal)) => journal.close(),
            (10, Some(journal)) => self.free(|| journal.checkpoint(|| self.counters.sync())),
            (11..=12, Some(journal)) => drop(journal.recycle(|| self.counters.sync())),
            (13, Some(journal)) => self.free(|| {
                journal.retain(|| {
                    self.counters.with(|model| model.synced[0] = model.written[0]);
                    io::Result::Ok(vec![copy(1)])
                })
            }),
            (14, Some(journal)) => {
                self.free(|| journal.retain_appends(|| io::Result::Ok(vec![copy(0), copy(1)])))
            }
            (15, Some(journal)) => {
                journal.recycle_after(below(4 * SIZE));
                caller.mark = Some(Mark::from_bytes(&journal.mark().to_bytes()));
                let _ = (
                    journal.needs_zeros(),
                    journal.needs_checkpoint(),
                    journal.used_bytes(),
                    journal.syncs(),
                );
            }
            (16, Some(journal)) => drop(journal.write_zeros()),
            (_, Some(journal)) => {
                self.counters.apply(&entry).unwrap();
                self.note(caller, journal.commit(&entry));
            }
        }
    }

    fn call_journaled(&self, caller: &mut Caller) {
        let current = self.journaled.lock().unwrap().clone();
        match (below(20), current) {
            (0, _) => self.read(caller),
            (1, _) | (_, None) => {
                if let Ok(opened) = Journaled::open(self.backend.clone(), root(), SIZE, self.counters.clone())
                {
                    let _previous = self.journaled.lock().unwrap().replace(Arc::new(opened));
                }
            }
            (choice @ 2..=3, Some(journaled)) => {
                let shared = self.journaled.lock().unwrap().take();
                drop(shared);
                if let (2, Some(journaled)) = (choice, Arc::into_inner(journaled)) {
                    self.free(|| journaled.close());
                }
            }
            (4, Some(journaled)) => self.free(|| journaled.checkpoint()),
            (_, Some(journaled)) => {
                let result = journaled.commit(&caller.entry());
                let written = journaled.target().with(|model| model.written[caller.key]);
                assert_eq!(written == caller.value, result.is_ok());
                self.note(caller, result);
            }
        }
    }

    fn read(&self, caller: &mut Caller) {
        let backend = &*self.backend;
        let _ = kseg_journal::exists(backend, root());
        let _ = kseg_journal::internal::unsynced_ranges(backend, &root().join(FILE_NAMES[caller.key]));
        let _ = kseg_journal::replay(backend, root(), |_| Ok::<_, IoError>(()));
        let _ = caller.mark.map(|mark| mark.find_lost_file(backend, root()));
        let _ = caller
            .follower
            .poll_until_damage(backend, root(), |entry, at| caller.seen.push((entry.to_vec(), at)));

        for (entry, location) in &caller.seen {
            if let Ok(Some(bytes)) = caller.follower.read(backend, root(), &[*location]) {
                assert!(bytes == *entry, "a stale location returned another entry");
            }
        }
    }

    /// Checks that a crashed `Journaled` opens, and that after damage it has all commits or fails.
    fn check_damage(&self) {
        let model = self.counters.with(|model| model.clone());
        for round in 0..6 {
            let loss = if round % 3 == 0 { Loss::Random(env::random()) } else { Loss::Nothing };
            let disk = self.disk.after(loss);

            // A power loss can undo the mark of the last commits, whose damage then looks like a torn write.
            let is_damaged = round > 1 && !model.mark_lags;
            let damage =
                if is_damaged { damage(&disk, matches!(loss, Loss::Nothing)) } else { "no damage".into() };

            match Journaled::open(Arc::new(disk), root(), SIZE, Recovered(Mutex::new(model.synced))) {
                Ok(opened) => {
                    let values = *opened.target().0.lock().unwrap();
                    let is_whole = (0..2).all(|key| values[key] >= model.committed[key]);
                    assert!(is_whole, "{loss:?} and {damage} left {values:?}: {model:?}");
                }
                Err(error) => {
                    assert!(
                        is_damaged && error.kind() == io::ErrorKind::InvalidData,
                        "{loss:?} and {damage}: {error}"
                    );
                }
            }
        }
    }

    /// Checks that the directory of a closed `Journaled` gets no entry from the one that it is copied over.
    fn check_copy(&self) {
        let open = |disk| Journaled::open(disk, root(), SIZE, Recovered(Mutex::new([0; 2]))).unwrap();
        let below = self.disk.after(Loss::Nothing);

        // A new directory is the older state, and a recovery of this one is the newer.
        for closed in [PowerLoss::new(), below.after(Loss::Nothing)].map(Arc::new) {
            open(closed.clone()).close().unwrap();

            let mixed = copied_over(&closed, &below, root());
            for _ in 0..2 {
                let applied = *open(mixed.clone()).target().0.lock().unwrap();
                assert_eq!(applied, [0; 2], "the entries of another moment were applied");
            }
        }
    }

    /// Checks the recovery from a power loss at this moment. Returns the disk and the recovered counters.
    fn check(&self) -> (PowerLoss, [u8; 2]) {
        let before = self.counters.with(|model| model.clone());
        let loss = [Loss::Nothing, Loss::Everything, Loss::Random(env::random())][below(3) as usize];
        let disk = self.disk.after(loss);
        let mut values = self.counters.with(|model| model.synced);

        let replayed = kseg_journal::replay(&disk, root(), |event| {
            if matches!(event, Event::InvalidLastFrame { .. } | Event::LostEntry(_)) {
                // A frame that was complete is also reported as damage.
                return Ok(());
            }
            let Event::Entry(&[key, value, kind, ..]) = event else { panic!("{event:?} after {loss:?}") };
            let key = usize::from(key);
            let is_gone = value <= before.freed[key] || before.refused.contains(&(key, value));
            assert!(kind == COPY || !is_gone, "{loss:?} revived {value} of counter {key}: {before:?}");
            values[key] = value;
            Ok::<_, IoError>(())
        });
        replayed.unwrap();

        assert!(
            (0..2).all(|key| values[key] >= before.committed[key]),
            "{loss:?} left {values:?}: {before:?}"
        );
        (disk, values)
    }
}

/// Runs three processes that each end in a power loss. Returns whether any entry was committed.
fn run(is_manual: bool) -> bool {
    let mut disk = PowerLoss::new();
    let counters = Counters::default();
    for first in [1, 41, 81] {
        disk.cut_at(disk.calls() + below(400));
        let world = World::new(disk, counters.clone(), is_manual);
        let keys = Mutex::new(0..2);
        env::on_threads(2, &|| {
            let key = keys.lock().unwrap().next().unwrap();
            let mut caller = Caller { key, ..Caller::default() };
            for value in first..first + 40 {
                caller.value = value;
                if is_manual {
                    world.call_journal(&mut caller)
                } else {
                    world.call_journaled(&mut caller)
                }
                world.check();
            }
        });

        if !is_manual {
            world.check_damage();
            world.check_copy();
        }

        let recovered;
        (disk, recovered) = world.check();
        counters.with(|model| model.mark_lags = true);
        counters.with(|model| model.written = if is_manual { recovered } else { model.synced });
    }
    counters.with(|model| model.committed != [0; 2])
}

fn run_seeds(is_manual: bool) {
    let mut failed = Vec::new();
    let mut has_committed = false;
    for seed in simulation_seeds(16, 1000) {
        let process = move || {
            let result = simulation::process(simulation::DESCRIPTOR_LIMIT, || run(is_manual));
            assert_eq!(simulation::take_panics(), [""; 0]);
            result
        };
        match catch_unwind(|| simulation::run(seed, process)) {
            Ok(committed) => has_committed |= committed,
            Err(_) => {
                eprintln!(
                    "to repeat: KSEG_SEEDS={seed}..{} cargo test -p kseg-journal simulation::",
                    seed + 1
                );
                failed.push(seed);
            }
        }
    }
    assert_eq!(failed, [0_u64; 0], "these seeds failed");
    assert!(has_committed, "every commit was refused");
}

#[test]
fn no_call_of_a_journal_loses_or_revives_an_entry() {
    run_seeds(true);
}

#[test]
fn no_call_of_a_journaled_target_loses_or_revives_an_entry() {
    run_seeds(false);
}

#[test]
fn concurrent_commits_share_syncs() {
    simulation::run(random_seed(), || {
        let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
        let metered = Arc::new(Metered::new(faulty.clone()));
        let journal = Journal::create(metered.clone(), root(), 1 << 20).unwrap();
        metered.reset();
        faulty.inject(Fault::on(Call::Flush).late(Duration::from_millis(200)).always());
        let next = AtomicU8::new(0);
        env::on_threads(16, &|| {
            let number = next.fetch_add(1, Ordering::Relaxed);
            journal.commit(&crate::entry(number)).unwrap();
        });
        let tallies = metered.tallies().into_iter();
        let syncs: u64 =
            tallies.filter(|((call, _), _)| *call == Call::Flush).map(|(_, tally)| tally.calls).sum();
        let mut numbers = crate::read(&*metered).0;
        numbers.sort_unstable();
        assert_eq!(numbers, (0..16).collect::<Vec<_>>());
        assert!(syncs < 16, "{syncs} syncs");
    });
}
