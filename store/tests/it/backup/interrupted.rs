//! Interrupts a first and a repeated backup at every modifying call.

use std::sync::Arc;

use kseg_io_backends::{Backend, Fault, Faulty, Loss, MemoryBackend, Overlay};
use kseg_store::Store;

use super::{CONSUMER, Contents, back_up_directory, builder, contents, fill, open_clean, partition, small};
use crate::sweep::{simulated_disk, sweep, sweep_copies};

/// Creates a store, optionally backs it up, and changes it. Returns it with the contents of that backup.
fn prepare(backend: Arc<dyn Backend>, repeated: bool) -> (Store, Option<Contents>) {
    let store = builder(backend).journal_size(0).open("/store").unwrap();
    // With this index size, a segment rolls after three indexed batches.
    let config = small().set("segment.index.bytes", 48);
    let events = partition(&store, "events", config.clone());
    fill(&events, 3, 1200);
    events.save_position(CONSUMER, 2).unwrap();
    ["deleted", "replaced"]
        .into_iter()
        .for_each(|name| fill(&partition(&store, name, config.clone()), 2, 80));
    let previous = repeated.then(|| store.backup("/backup").map(|_| contents(&store)).unwrap());
    ["deleted", "replaced"].into_iter().for_each(|name| store.delete_topic(name).unwrap());
    ["created", "replaced"]
        .into_iter()
        .for_each(|name| fill(&partition(&store, name, config.clone()), 1, 160));
    fill(&events, 12, 1200);
    events.save_position(CONSUMER, 9).unwrap();
    (store, previous)
}

/// Checks that the target opens as a whole backup or not at all.
fn check(disk: &Arc<dyn Backend>, previous: Option<&Contents>, new: &Contents, finished: bool, case: &str) {
    let started = disk.names().stat("/backup".as_ref()).unwrap().is_some();
    let readable = builder(disk.clone()).open_read_only("/backup").and_then(|store| store.topics());
    match builder(Arc::new(Overlay::new(disk.clone()))).open("/backup") {
        Ok(store) if started => {
            let found = contents(&store);
            assert!(store.recovery().warnings.is_empty(), "{case}: {}", store.recovery());
            assert!(found == *new || (!finished && Some(&found) == previous), "{case}: a mixed backup");
            assert!(readable.ok().is_none_or(|topics| topics == store.topics()), "{case}");
        }
        // The directory does not exist yet.
        Ok(store) => assert!(previous.is_none() && !finished && store.topics().is_empty(), "{case}"),
        Err(error) => {
            assert!(previous.is_none() && !finished && readable.is_err(), "{case}: {error}");
            assert!(error.to_string().contains("unfinished"), "{case}: {error}");
        }
    }
}

/// Checks that another backup completes the target.
fn resume(disk: &Arc<dyn Backend>, new: &Contents, case: &str) {
    back_up_directory(disk).expect(case);
    assert!(contents(&open_clean(disk, "/backup")) == *new, "{case}");
}

#[test]
fn first_backup_is_whole_or_refused_after_a_crash_at_any_call() {
    crash_at_every_call(false);
}

#[test]
fn update_leaves_a_whole_backup_after_a_crash_at_any_call() {
    crash_at_every_call(true);
}

/// Simulates each kind of power loss, and a kill that keeps the page cache.
fn crash_at_every_call(repeated: bool) {
    let base = Arc::new(simulated_disk());
    let (store, previous) = prepare(base.clone(), repeated);
    let new = contents(&store);
    store.close().unwrap();
    sweep_copies(&base, 12, |disk, call| {
        let backend: Arc<dyn Backend> = disk.clone();
        disk.cut_at(disk.calls() + call);
        let finished = back_up_directory(&backend).is_ok();
        let losses = Vec::from_iter(crate::journal::losses(call));
        for &loss in &losses {
            let case = format!("{loss:?} lost at call {call}, repeated: {repeated}");
            let restarted: Arc<dyn Backend> = Arc::new(disk.after(loss));
            check(&restarted, previous.as_ref(), &new, finished, &case);
            if loss == losses[call as usize % losses.len()] {
                resume(&restarted, &new, &case);
            }
        }
        if !disk.is_off() {
            assert!(finished && call > 40);
            return false;
        }
        disk.cut_at(u64::MAX);
        check(&backend, previous.as_ref(), &new, finished, &format!("killed at call {call}"));
        resume(&backend, &new, &format!("killed at call {call}"));
        let restarted: Arc<dyn Backend> = Arc::new(disk.after(Loss::Everything));
        assert!(contents(&open_clean(&restarted, "/backup")) == new, "killed at call {call}");
        true
    });
}

#[test]
fn error_at_any_call_leaves_a_whole_backup_and_a_working_store() {
    sweep(1.., 12, |call| {
        let disk: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let (store, previous) = prepare(faulty.clone(), true);
        let errno = [Fault::EIO, Fault::ENOSPC][call as usize % 2];
        faulty.inject(Fault::on_any().under("/backup").nth(call).error(errno));
        let finished = store.backup("/backup").is_ok();
        check(&disk, previous.as_ref(), &contents(&store), finished, &format!("error at call {call}"));
        resume(&disk, &contents(&store), &format!("error at call {call}"));
        fill(&partition(&store, "events", small()), 1, 80);
        store.close().unwrap();
        if faulty.fired() == 0 {
            assert!(finished && call > 40);
            return false;
        }
        true
    });
}
