//! Backups during transactions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::Mutex;
use kseg_io_backends::{Backend, Call, Loss, MemoryBackend, Moment, Watched};
use kseg_store::{Record, Result, Store};

use super::concurrent::under_load;
use super::{CONSUMER, Contents, back_up_directory, builder, contents, fill, open_clean, partition, small};
use crate::sample::size;
use crate::sweep::{simulated_disk, sweep};
use crate::topics::{eventually, with_fixed_schedule};
use crate::{real_files, real_store};

/// Copies the next input record to both outputs in one transaction, and then deletes it.
fn process(store: &Store) -> Result<()> {
    let [input, left, right] = ["input", "left", "right"].map(|name| store.topic(name)?.partition(0));
    let (input, mut transaction) = (input?, store.transaction());
    let offset = input.position(CONSUMER)?.unwrap_or(0);
    for output in [left?, right?] {
        transaction.append(&output, Record::new(offset.to_string()))?;
    }
    transaction.save_position(&input, CONSUMER, offset + 1)?;
    transaction.commit()?.wait()?;
    input.delete_before(offset + 1)
}

fn prepare(store: &Store) {
    ["left", "right"].into_iter().for_each(|name| drop(partition(store, name, small())));
    fill(&partition(store, "input", small()), 3, 80);
    process(store).unwrap();
}

/// Checks that each input record was either processed once or is still there. Returns the number processed.
fn processed(found: &Contents) -> u64 {
    let (start, end, position, records) = &found["input"].1[0];
    let position = position.unwrap();
    assert!((*start..=*end).contains(&position), "position {position} is outside {start}..{end}");
    assert!(records.iter().map(|record| record.0).eq(*start..*end));
    for name in ["left", "right"] {
        let expected = Vec::from_iter((0..position).map(|offset| (offset, offset.to_string().into_bytes())));
        assert!(found[name].1[0].3 == expected, "{name} ends at {}, expected {position}", found[name].1[0].1);
    }
    position
}

#[test]
fn backups_of_a_running_processor_hold_whole_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let (backend, target) = (real_files::backend(), dir.path().join("backup"));
    let store = real_store::open(dir.path().join("store")).unwrap();
    prepare(&store);
    let input = partition(&store, "input", small());
    let step = || {
        fill(&input, 1, 50_000);
        process(&store).unwrap();
    };
    under_load(&[&step], || {
        for round in 0..size(2, 12) {
            let acknowledged = input.position(CONSUMER).unwrap().unwrap();
            match round % 2 {
                0 => store.backup(&target),
                _ => real_store::open_read_only(store.path()).unwrap().backup(&target, |_, _| {}),
            }
            .unwrap();
            assert!(processed(&contents(&open_clean(&backend, &target))) >= acknowledged);
        }
    });
}

#[test]
fn transaction_that_has_reached_one_segment_is_copied_whole() {
    with_fixed_schedule(|| {
        let disk: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
        let (gate, waiting) = (Arc::new(Mutex::new(())), Arc::new(AtomicBool::new(false)));
        let (writer_gate, writer_waiting) = (gate.clone(), waiting.clone());
        let watched = Watched::new(disk.clone(), move |moment, call, path| {
            if (moment, call) == (Moment::Before, Call::Write) && path.starts_with("/store/right-0") {
                writer_waiting.store(true, Ordering::SeqCst);
                drop(writer_gate.lock());
            }
        });
        let store = builder(Arc::new(watched)).open("/store").unwrap();
        prepare(&store);
        waiting.store(false, Ordering::SeqCst);
        let blocked = gate.lock();
        let processor = store.clone();
        let processing = env::spawn("processor", move || process(&processor)).unwrap();
        eventually(|| waiting.load(Ordering::SeqCst));
        back_up_directory(&disk).unwrap();
        drop(blocked);
        processing.join().unwrap().unwrap();
        // The transaction was durable in the journal.
        assert_eq!(processed(&contents(&open_clean(&disk, "/backup"))), 2);
        assert_eq!(
            store.backup("/backup").map(|_| processed(&contents(&open_clean(&disk, "/backup")))).unwrap(),
            2
        );
    });
}

#[test]
fn store_that_crashed_in_a_transaction_is_backed_up_as_it_recovers() {
    sweep(0.., 3, |call| {
        let disk = Arc::new(simulated_disk());
        let store = builder(disk.clone()).open("/store").unwrap();
        prepare(&store);
        disk.cut_at(disk.calls() + call);
        let finished = process(&store).is_ok();
        for loss in [Loss::Nothing, Loss::Everything, Loss::Bytes, Loss::Random(call)] {
            let crashed: Arc<dyn Backend> = Arc::new(disk.after(loss));
            back_up_directory(&crashed).unwrap();
            let found = contents(&open_clean(&crashed, "/backup"));
            assert!(processed(&found) > u64::from(finished), "{loss:?} at call {call}");
            assert!(found == contents(&builder(crashed).open("/store").unwrap()), "{loss:?} at call {call}");
        }
        if !disk.is_off() {
            assert!(finished && call > 3);
            return false;
        }
        true
    });
}

#[test]
fn transactions_on_new_topics_do_not_starve_a_backup() {
    let disk: Arc<dyn Backend> = Arc::new(MemoryBackend::new());
    let store = builder(disk.clone()).open("/store").unwrap();
    let names = partition(&store, "names", small());
    let add_topic = move || {
        let name = format!("new{}", names.end_offset());
        let mut transaction = store.transaction();
        transaction.append(&partition(&store, &name, small()), Record::new("first")).unwrap();
        transaction.append(&names, Record::new(name)).unwrap();
        transaction.commit().unwrap().wait().unwrap();
    };
    add_topic();
    let watched: Arc<dyn Backend> = Arc::new(Watched::new(disk.clone(), move |moment, call, path| {
        if (moment, call) == (Moment::Before, Call::Open) && path.ends_with("kseg-journal.0") {
            add_topic();
        }
    }));
    back_up_directory(&watched).unwrap();
    let found = contents(&open_clean(&disk, "/backup"));
    let named = BTreeSet::from_iter(found["names"].1[0].3.iter().map(|record| &record.1[..]));
    let filled = found.iter().filter(|(name, topic)| name.starts_with("new") && topic.1[0].1 == 1);
    assert_eq!(BTreeSet::from_iter(filled.map(|(name, _)| name.as_bytes())), named);
    assert!(named.len() > 1);
}
