//! Runs random sequences of store calls against an in-memory model, with power loss, failed syncs and a full disk.
//!
//! `KSEG_MODEL_SEEDS=first..end` selects the seeds, which otherwise follow from `KSEG_SWEEP`.
//! A seed fixes the calls, but not the timing of background tasks.

mod calls;
mod random;
mod reads;
mod state;
mod threads;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::SystemTime;

use futures::executor::block_on;
use kseg_io_backends::{AppendPlan, Fault, Faulty, Loss, PowerLoss};
use kseg_store::{Error, ErrorKind, Result, Store};

use self::random::Rng;
use self::state::{Change, State};
use crate::sweep::{self, QUEUED, imitation};
use crate::topics::builder;

const ROOT: &str = "/data";
const STEPS: usize = 150;

struct Run {
    rng: Rng,
    now: SystemTime,
    disk: Arc<PowerLoss>,
    /// The backend of the current store.
    faulty: Arc<Faulty>,
    /// Whether the disk imitates a backend that accepts bytes before it writes them.
    queues_writes: bool,
    /// The call from which such a disk is full, and whether it was full earlier in the current store's life.
    full_at: u64,
    was_full: bool,
    journal_size: u64,
    sync_failure_armed: bool,
    power_loss_armed: bool,
    /// Whether the page cache has outlived a store, whose last syncs may have failed.
    has_unsaved_pages: bool,
    /// The effects of all calls that succeeded.
    state: State,
    /// The changes of failed calls. Each must be found whole or not at all.
    uncertain: Vec<Change>,
    /// The states that the backup may have. `None` stands for an unfinished first backup.
    backups: Vec<Option<State>>,
    backup_number: u32,
    history: Vec<String>,
}

/// Returns the result of an async call or of its blocking form, at random.
macro_rules! either {
    ($run:expr, $blocking:expr, $future:expr) => {
        if $run.rng.one_in(2) { $blocking } else { futures::executor::block_on($future) }
    };
}
use either;

impl Run {
    fn new(seed: u64) -> Run {
        let (mut rng, mut plan) = (Rng(seed), AppendPlan::PLAIN);
        plan.zeroed_auto = rng.one_in(2);
        plan.through_commits = seed.is_multiple_of(3);
        let queued = (seed % 2 == 1).then(|| QUEUED[seed as usize / 2 % QUEUED.len()]);
        let disk = Arc::new(queued.map_or_else(|| PowerLoss::with_plan(plan), |spec| imitation(spec, seed)));
        Run {
            rng,
            now: SystemTime::UNIX_EPOCH
                + std::time::Duration::from_secs(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()),
            faulty: Arc::new(Faulty::new(disk.clone())),
            disk,
            queues_writes: queued.is_some(),
            full_at: u64::MAX,
            was_full: false,
            journal_size: 0,
            sync_failure_armed: false,
            power_loss_armed: false,
            has_unsaved_pages: false,
            state: State::default(),
            uncertain: Vec::new(),
            backups: vec![None],
            backup_number: 0,
            history: Vec::new(),
        }
    }

    fn run(&mut self) {
        let mut store = self.recover(false);
        for _ in 0..STEPS {
            if self.rng.one_in(14) {
                self.arm_fault();
            }
            let result = self.call(&store);
            if let Err(error) = &result {
                self.explain(error);
            }
            if result.is_err() || self.rng.one_in(40) {
                store = self.restart(store);
            }
        }
        drop(self.restart(store));
    }

    fn note(&mut self, event: String) {
        self.history.push(event);
    }

    fn arm_fault(&mut self) {
        let (kind, scale) = (self.rng.u64(..4), self.rng.u64(1..7));
        let distance = self.rng.u64(..1 << scale);
        self.note(format!(
            "arm {} in {distance}",
            ["power loss", "failed sync", "full disk", "free space"][kind as usize]
        ));
        match kind {
            0 => self.arm_power_loss(2 * distance),
            1 if !self.sync_failure_armed => {
                self.sync_failure_armed = true;
                self.disk.fail_sync(1 + distance / 2);
            }
            // These backends rely on preallocated space, which `set_space` does not honour.
            2 if self.queues_writes => self.fill_at(self.disk.calls() + distance),
            2 => self.faulty.set_space(Some(distance * 311)),
            3 => self.free_space(),
            _ => {}
        }
    }

    fn fill_at(&mut self, calls: u64) {
        self.disk.fill_at(calls);
        self.was_full = self.has_been_full();
        self.full_at = calls;
    }

    fn free_space(&mut self) {
        self.faulty.set_space(None);
        self.fill_at(u64::MAX);
    }

    fn has_been_full(&self) -> bool {
        self.was_full || self.faulty.fired() > 0 || self.disk.calls() > self.full_at
    }

    fn arm_power_loss(&mut self, calls: u64) {
        // Moving a scheduled loss could turn the power back on.
        if !std::mem::replace(&mut self.power_loss_armed, true) {
            self.disk.cut_at(self.disk.calls() + calls);
        }
    }

    fn has_sync_failed(&self) -> bool {
        self.sync_failure_armed && !self.disk.will_fail_sync()
    }

    /// Checks that an injected fault explains `error`, and that the error has the kind of that fault.
    fn explain(&mut self, error: &Error) {
        let last_call = self.history.iter().rfind(|event| !event.starts_with("refused:"));
        let in_backup = last_call.is_some_and(|call| call == "backup");
        self.note(format!("failed with {:?}: {error}", error.kind()));
        let explained = match error.kind() {
            _ if self.disk.is_off() => true,
            ErrorKind::ReopenRequired => self.has_sync_failed(),
            // A failed sync of a backup leaves the store usable.
            ErrorKind::Other if in_backup => self.has_sync_failed(),
            ErrorKind::DiskFull => self.has_been_full(),
            _ => false,
        };
        assert!(explained, "no fault explains this error");
    }

    /// Ends the store by closing it, killing its process or cutting the power, and opens it again.
    fn restart(&mut self, store: Store) -> Store {
        let mut is_clean = false;
        if self.rng.one_in(3) {
            self.note("close".into());
            let closed = either!(self, store.close(), store.close_async());
            is_clean = closed.inspect_err(|error| self.explain(error)).is_ok();
            let refused = store.topic("plain").unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::Closed);
        }
        self.stop(Some(store));
        self.recover(!is_clean)
    }

    fn stop(&mut self, store: Option<Store>) {
        self.disk.cut_at(0);
        drop(store);
        // Background tasks of the old store must not reach the disk again.
        self.faulty.inject(Fault::on_any().always());
        let losses = [Loss::Everything, Loss::Names, Loss::Bytes, Loss::Random(self.rng.u64(..))];
        let loss = losses.get(self.rng.pick([0, 1, 2, 3, 3, 3, 4, 4]));
        self.note(format!("stop, losing {loss:?}"));
        self.has_unsaved_pages = loss.is_none();
        match loss {
            Some(&loss) => self.disk = Arc::new(self.disk.after(loss)),
            None => self.disk.cut_at(u64::MAX),
        }
        self.disk.fail_sync(0);
        self.free_space();
        self.was_full = false;
        (self.sync_failure_armed, self.power_loss_armed) = (false, false);
        self.faulty = Arc::new(Faulty::new(self.disk.clone()));
    }

    /// Opens the store, also with faults during its recovery, and continues from the state that it has.
    fn recover(&mut self, may_lose_unsynced: bool) -> Store {
        let mut was_interrupted = false;
        let (store, found) = loop {
            if self.rng.one_in(4) {
                self.arm_fault();
            }
            self.journal_size = self.rng.pick([0, 64 << 10, 64 << 10, 128 << 20, 128 << 20, 128 << 20]);
            self.note(format!("open with a journal of {}", self.journal_size));
            let options = builder(self.faulty.clone()).journal_size(self.journal_size);
            // The small size gives every partition a resume point at each run of the maintenance.
            let options = options.recovery_size(self.rng.pick([0, 4 << 20, 4 << 20, 256 << 20]));
            let (store, error) = match either!(self, options.open(ROOT), options.open_async(ROOT)) {
                Ok(store) => match state::observe(&store) {
                    Ok(found) => break (store, found),
                    Err(error) => (Some(store), error),
                },
                Err(error) => (None, error),
            };
            // Recovery evicts the pages of a failed sync to rewrite them. If it stops in between, their blocks are
            // unreadable until the file system is mounted again, as the guide describes.
            if was_interrupted
                && self.has_unsaved_pages
                && error.to_string().contains("read of")
                && !self.disk.is_off()
            {
                self.note(format!("remount after {error}"));
                self.stop(store);
                (self.disk, self.has_unsaved_pages) = (Arc::new(self.disk.after(Loss::Everything)), false);
                self.faulty = Arc::new(Faulty::new(self.disk.clone()));
                continue;
            }
            self.explain(&error);
            self.stop(store);
            was_interrupted = true;
        };
        let mut candidates = vec![self.state.clone()];
        for change in std::mem::take(&mut self.uncertain) {
            candidates.extend(candidates.clone().into_iter().map(|state| state.with(&change)));
        }
        let results: Vec<_> = candidates.iter().map(|state| state.check(&found, may_lose_unsynced)).collect();
        let Some(index) = results.iter().rposition(Result::is_ok) else {
            panic!("the recovered state is impossible: {results:#?}\n{}", store.recovery());
        };
        self.check_backup();
        self.state = candidates.swap_remove(index);
        if self.state.settle(&found) {
            // A backup with records that the store has lost cannot be updated.
            (self.backups, self.backup_number) = (vec![None], self.backup_number + 1);
        }
        store
    }

    fn backup_path(&self) -> String {
        format!("/backup-{}", self.backup_number)
    }

    /// Checks the backup on a copy of the disk that has lost everything unsynced.
    fn check_backup(&mut self) {
        if self.backups.iter().all(Option::is_none) {
            return;
        }
        let opened =
            block_on(builder(Arc::new(self.disk.after(Loss::Everything))).open_async(self.backup_path()));
        let found = match opened {
            Err(error) if error.kind() == ErrorKind::InvalidInput && self.backups[0].is_none() => return,
            opened => state::observe(&opened.expect("the backup")).expect("the backup"),
        };
        let check = |state: &Option<State>| state.clone().unwrap_or_default().check(&found, false);
        let results: Vec<_> = self.backups.iter().map(check).collect();
        assert!(results.iter().any(Result::is_ok), "the state of the backup is impossible: {results:#?}");
    }
}

/// Runs `case` for the selected seeds, and returns the first ones for which it panics.
fn failed_seeds(case: impl Fn(u64)) -> Vec<u64> {
    let sample = sweep::seed().map_or(0..8, |seed| seed..seed.saturating_add(3));
    let seeds = std::env::var("KSEG_MODEL_SEEDS").unwrap_or(format!("{sample:?}"));
    let (first, end) = seeds.split_once("..").expect("KSEG_MODEL_SEEDS must be first..end");
    let fails = |&seed: &u64| {
        let failed = |_: &_| eprintln!("KSEG_MODEL_SEEDS={seed}..{} failed\n", seed + 1);
        catch_unwind(AssertUnwindSafe(|| case(seed))).inspect_err(failed).is_err()
    };
    (first.parse().unwrap()..end.parse().unwrap()).filter(fails).take(20).collect()
}

#[test]
fn random_calls_and_faults_agree_with_the_model() {
    let case = |seed| {
        let mut run = Run::new(seed);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run.run())) {
            eprintln!("{}", run.history.join("\n"));
            std::panic::resume_unwind(panic);
        }
    };
    assert_eq!(failed_seeds(case), [0_u64; 0]);
}
