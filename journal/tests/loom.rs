//! Loom models of commit, checkpoint and close. Run with `cargo xtask loom kseg-journal`.
#![cfg(loom)]

use std::sync::Arc;

use kseg_io_backends::{IoError, Loss, PowerLoss};
use kseg_journal::{Error, Event, Journal};
use loom::sync::Mutex;
use loom::thread::{self, JoinHandle};

struct World {
    disk: Arc<PowerLoss>,
    journal: Journal,
    /// The entries whose changes have been made elsewhere, and those of them that are synced.
    changes: Mutex<(Vec<u8>, Vec<u8>)>,
}

impl World {
    /// Returns the entries that a replay would find after a power loss.
    fn journalled(&self) -> Vec<u8> {
        let mut found = Vec::new();
        let replayed = kseg_journal::replay(&self.disk.after(Loss::Everything), "/".as_ref(), |event| {
            let Event::Entry(entry) = event else { panic!("{event:?}") };
            found.extend_from_slice(entry);
            Ok::<_, IoError>(())
        });
        replayed.unwrap();
        found
    }

    fn assert_durable(&self, entry: u8) {
        let is_durable =
            self.journalled().contains(&entry) || self.changes.lock().unwrap().1.contains(&entry);
        assert!(is_durable, "entry {entry} is lost");
    }

    fn commit(&self, entry: u8) -> Result<(), Error> {
        self.changes.lock().unwrap().0.push(entry);
        self.journal.commit(&[entry]).inspect(|()| self.assert_durable(entry))
    }

    /// Runs a checkpoint after entry 1 has been committed.
    fn checkpoint(&self) -> Result<(), Error> {
        self.journal.checkpoint(|| {
            self.assert_durable(1);
            let mut changes = self.changes.lock().unwrap();
            changes.1 = changes.0.clone();
            Ok(())
        })
    }
}

fn spawn<T: Send + 'static>(world: &Arc<World>, body: fn(&Arc<World>) -> T) -> JoinHandle<T> {
    let world = world.clone();
    thread::Builder::new().stack_size(1 << 17).spawn(move || body(&world)).unwrap()
}

/// Runs `body` in every interleaving, with a journal whose files hold `frames` frames each.
fn model(frames: u64, body: fn(&Arc<World>)) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound.get_or_insert(2);
    builder.max_branches = 100_000;
    let run = move || {
        let disk = Arc::new(PowerLoss::new());
        let journal = Journal::create(disk.clone(), "/".as_ref(), 2 * 4096 * (frames + 1)).unwrap();
        body(&Arc::new(World { disk, journal, changes: Mutex::default() }));
    };
    // The stack of loom's first thread is too small.
    builder.check(move || thread::Builder::new().stack_size(1 << 17).spawn(run).unwrap().join().unwrap());
}

#[test]
fn concurrent_commits_are_durable_when_they_return() {
    model(4, |world| {
        let other = spawn(world, |world| world.commit(1).unwrap());
        world.commit(2).unwrap();
        other.join().unwrap();
        assert!(matches!(world.journalled()[..], [1, 2] | [2, 1]));
    });
}

#[test]
fn a_checkpoint_frees_only_synced_entries() {
    // With one frame in a file, the commit seals the file too.
    for frames in [1, 4] {
        model(frames, |world| {
            world.commit(1).unwrap();
            let other = spawn(world, |world| world.commit(2).unwrap());
            world.checkpoint().unwrap();
            assert!(!world.journalled().contains(&1), "the checkpoint kept an earlier entry");
            other.join().unwrap();
            world.commit(3).unwrap();
            [1, 2].into_iter().for_each(|entry| world.assert_durable(entry));
        });
    }
}

#[test]
fn close_waits_for_a_running_commit() {
    model(4, |world| {
        let other = spawn(world, |world| world.commit(1));
        world.journal.close();
        let calls = world.disk.calls();
        let result = other.join().unwrap();
        assert!(matches!((result, &world.journalled()[..]), (Ok(()), [1]) | (Err(Error::Closed), [])));
        assert_eq!(world.disk.calls(), calls, "a closed journal was written");
    });
}

/// Checks that no checkpoint writes to the journal once `end` has returned.
fn end_during_a_checkpoint(world: &Arc<World>, end: fn(&Journal)) {
    world.commit(1).unwrap();
    let other = spawn(world, |world| world.checkpoint());
    end(&world.journal);

    let calls = world.disk.calls();
    assert!(matches!(other.join().unwrap(), Ok(()) | Err(Error::Closed)));
    assert_eq!(world.disk.calls(), calls, "a closed journal was written");
    world.assert_durable(1);
}

#[test]
fn close_waits_for_a_running_checkpoint() {
    model(4, |world| end_during_a_checkpoint(world, Journal::close));
}

#[test]
fn stop_waits_for_a_running_checkpoint() {
    model(4, |world| end_during_a_checkpoint(world, Journal::stop));
}

#[test]
fn zeros_never_overwrite_a_concurrent_frame() {
    model(32, |world| {
        let mut committed = 0;
        while !world.journal.needs_zeros() {
            world.journal.commit(&[0]).unwrap();
            committed += 1;
        }

        let other = spawn(world, |world| world.journal.write_zeros().unwrap());
        // This frame reaches beyond the present zeros.
        world.journal.commit(&[1; 5 * 4096]).unwrap();
        other.join().unwrap();

        world.commit(2).unwrap();
        assert_eq!(world.journalled().len(), committed + 5 * 4096 + 1);
    });
}
