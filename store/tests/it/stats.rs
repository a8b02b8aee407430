//! Statistics for monitoring.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, SystemTime};

use kseg_io_backends::{Call, Fault, Faulty, Metered, Moment, Watched};
use kseg_store::{Partition, Record, Store, TopicConfig};

use crate::read::{append_segments, memory, open, small_segments};
use crate::topics::{DAY, append, first, settle, with_fixed_schedule};

fn transact(store: &Store, partitions: &[Partition]) {
    let mut transaction = store.transaction();
    partitions.iter().for_each(|partition| transaction.append(partition, Record::new("v").key("k")).unwrap());
    transaction.commit().unwrap().wait().unwrap();
}

#[test]
fn stats_report_sizes_offsets_and_lag() {
    let backend = memory();
    let (store, partition) = open(backend.clone(), small_segments().partitions(11));
    append_segments(&partition, 4);
    for (name, position) in [("a:b", 3), ("behind", 0), ("done", 4)] {
        partition.save_position(name, position).unwrap();
    }
    store.topic("t").unwrap().partition(10).unwrap().save_position("other", 0).unwrap();
    partition.delete_before(2).unwrap();
    store.run_maintenance().unwrap();
    let stats = store.stats().partitions;
    assert!(stats.iter().map(|stats| (&*stats.topic, stats.index)).eq((0..11).map(|index| ("t", index))));
    let file = |base: u64| backend.names().read(format!("/data/t-0/{base:020}.log").as_ref(), 1 << 20);
    let bytes = (0..4).filter_map(|base| file(base).unwrap()).map(|file| file.len() as u64).sum();
    assert_eq!(
        (stats[0].bytes, stats[0].segments, stats[0].start_offset..stats[0].end_offset),
        (bytes, 2, 2..4)
    );
    assert_eq!(
        stats[0].lag,
        [("a:b", 1), ("behind", 2), ("done", 0)].map(|(name, n)| (name.into(), n)).into()
    );
    assert_eq!((stats[1].lag.len(), &stats[10].lag), (0, &BTreeMap::from([("other".into(), 0)])));
}

#[test]
fn stats_count_the_syncs_of_segments_and_the_journal() {
    with_fixed_schedule(|| {
        const DELAY: Duration = Duration::from_millis(5);
        let backend = Arc::new(Faulty::new(memory()));
        let (store, partition) = open(backend.clone(), TopicConfig::new().partitions(2));
        backend.inject(Fault::on(Call::Flush).always().late(DELAY));
        let before = store.stats();
        (0..3).for_each(|_| _ = partition.append(Record::new(vec![0; 64 << 10])).unwrap().wait().unwrap());
        let alone = store.stats();
        assert_eq!((alone.syncs - before.syncs, alone.journal_syncs, alone.journal_bytes), (3, 0, 0));
        assert!(alone.sync_time >= before.sync_time + 3 * DELAY, "{alone:?}");
        (0..4).for_each(|_| transact(&store, &store.topic("t").unwrap().partitions()));
        let shared = store.stats();
        assert!(
            shared.journal_syncs == 4 && shared.syncs >= alone.syncs + 4 && shared.journal_bytes > 0,
            "{shared:?}"
        );
        assert!(shared.journal_sync_time >= 4 * DELAY && shared.sync_time >= 7 * DELAY, "{shared:?}");
    });
}

#[test]
fn stats_show_the_bytes_queued_behind_a_running_write() {
    let ((entered, stalled), gate) = (mpsc::channel(), Arc::new(Mutex::new(())));
    let pass = gate.clone();
    let backend = Watched::new(memory(), move |moment, call, path| {
        if (moment, call) == (Moment::Before, Call::Write) && path.extension() == Some("log".as_ref()) {
            let _ = entered.send(());
            drop(pass.lock());
        }
    });
    let (store, partition) = open(Arc::new(backend), TopicConfig::new());
    let held = gate.lock().unwrap();
    drop(partition.append(Record::new(vec![0; 64 << 10])).unwrap());
    stalled.recv().unwrap();
    let ack = partition.append(Record::new([0; 5000])).unwrap();
    let queued = store.stats().partitions[0].queued_bytes;
    drop(held);
    ack.wait().unwrap();
    assert!((5000..5100).contains(&queued) && store.stats().partitions[0].queued_bytes == 0, "{queued}");
}

#[test]
fn stats_show_when_a_future_timestamp_blocks_retention() {
    let (store, partition) = open(memory(), TopicConfig::new().retention(DAY));
    let is_blocked =
        || store.run_maintenance().map(|()| store.stats().partitions[0].retention_blocked).unwrap();
    append(&partition, 0);
    assert!(!is_blocked());
    partition.append(Record::new("v").timestamp(SystemTime::now() + DAY / 48)).unwrap().wait().unwrap();
    assert!(is_blocked());
    store.topic_with("t", TopicConfig::new().keep_forever()).unwrap();
    assert!(!store.stats().partitions[0].retention_blocked);
    store.topic_with("t", TopicConfig::new().retention(DAY)).unwrap();
    partition.delete_before(2).unwrap();
    assert!(!is_blocked());
}

/// Holds up each backend call of a workload until another thread has read the statistics.
#[test]
fn stats_do_no_io_and_never_wait_for_it() {
    let observed = Arc::new(Mutex::new(None::<Store>));
    let (slot, checks, blocked) = (observed.clone(), Arc::new(AtomicU64::new(0)), Arc::new(Mutex::new(None)));
    let (counter, culprit) = (checks.clone(), blocked.clone());
    let store = crate::topics::open(Arc::new(Watched::new(memory(), move |moment, call, path| {
        let store = slot.lock().unwrap().clone();
        let Some(store) = store.filter(|_| moment == Moment::Before) else { return };
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || sender.send(store.stats()));
        if receiver.recv_timeout(Duration::from_secs(20)).is_err() {
            slot.lock().unwrap().take();
            *culprit.lock().unwrap() = Some((call, path.to_owned()));
        }
        counter.fetch_add(1, Ordering::Relaxed);
    })));
    *observed.lock().unwrap() = Some(store.clone());
    let (plain, compacted) =
        (first(&store, "a", small_segments()), first(&store, "b", small_segments().compacted(true)));
    for partition in [&plain, &compacted] {
        append_segments(partition, 4);
        partition.save_position("c", 2).unwrap();
    }
    transact(&store, &[plain.clone(), compacted]);
    plain.delete_before(2).unwrap();
    store.backup("/backup").unwrap();
    store.topic_with("a", TopicConfig::new().retention(DAY)).unwrap();
    store.run_maintenance().unwrap();
    store.delete_topic("b").unwrap();
    store.close().unwrap();
    observed.lock().unwrap().take();
    assert_eq!(*blocked.lock().unwrap(), None);
    assert!(checks.load(Ordering::Relaxed) > 200);
}

#[test]
fn stats_of_a_reopened_store_do_no_io() {
    with_fixed_schedule(|| {
        let metered = Arc::new(Metered::new(memory()));
        let (store, partition) = open(metered.clone(), small_segments());
        append_segments(&partition, 4);
        partition.save_position("c", 3).unwrap();
        partition.delete_before(2).unwrap();
        store.close().unwrap();

        let store = crate::topics::open(metered.clone());
        settle();
        metered.reset();
        assert_eq!((store.stats().partitions[0].lag["c"], metered.total()), (1, 0));
    });
}
