//! Committed reads next to followers, replays, swaps and lost indexes.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use kseg_format::transaction_index::AbortedTransaction;
use kseg_io_backends::{Call, Faulty, Loss, PowerLoss};
use kseg_log::runtime::{ManualClock, ManualScheduler};

use super::*;

const INDEX: &str = "/data/t-0/00000000000000000000.txnindex";

/// One producer aborts twice, and a second one then commits. Offsets 0 and 4 are aborted.
fn write_bursts(node: &Node) {
    let (mut first, mut second) = (Client::new(1), Client::new(2));
    [false, true, false].into_iter().for_each(|committed| first.transaction(node, committed));
    second.transaction(node, true);
    node.expose();
}

/// Returns the first offsets of the aborts that a fetch of the batch at `offset` lists.
fn aborts_at(node: &Node, offset: i64) -> Vec<i64> {
    let fetch = node.log.read(at(offset), 1, Isolation::Committed, true).unwrap();
    fetch.aborted.unwrap().iter().map(|aborted| aborted.first_offset.get()).collect()
}

/// Returns a backend in memory, and the number of its reads of segments.
fn counting_reads() -> (Arc<dyn Backend>, Arc<AtomicU64>) {
    let reads = Arc::new(AtomicU64::new(0));
    let counted = reads.clone();
    let backend = Faulty::with_rule(memory(), move |call, path, _| {
        counted.fetch_add(u64::from(call == Call::Read && path.extension()? == "log"), SeqCst);
        None
    });
    (Arc::new(backend), reads)
}

#[test]
fn a_fetch_of_several_transactions_is_indexed_as_on_the_leader() {
    let (first_disk, second_disk) = (memory(), memory());
    let (leader, follower) = (Node::open(first_disk.clone()), Node::open(second_disk.clone()));
    write_bursts(&leader);

    follower.follow(&leader).unwrap();

    let index = |disk: &Arc<dyn Backend>| disk.names().read(Path::new(INDEX), 1 << 20).unwrap().unwrap();
    assert_eq!(index(&second_disk), index(&first_disk));
    assert_eq!(follower.committed(), ["committed"; 2]);
}

#[test]
fn stable_offsets_of_a_kafka_follower_hide_no_abort() {
    let backend = memory();
    let node = Node::open(backend.clone());
    write_bursts(&node);
    let aborted = node.log.aborted_transactions(at(0), at(8)).unwrap();
    node.dir.shutdown().unwrap();

    // A follower of Kafka or of release 0.1.3 stores the start of the second producer's transaction.
    let raised = aborted.iter().map(|&entry| AbortedTransaction { last_stable_offset: at(6), ..entry });
    let bytes = Vec::from_iter(raised.flat_map(|entry| entry.encode()));
    backend.names().write(Path::new(INDEX), &bytes, true).unwrap();
    let node = Node::open(backend);

    assert_eq!(node.log.load_report().aborted_rebuilt, []);
    assert_eq!(node.log.aborted_transactions(at(0), at(5)).unwrap().len(), 2);
    assert!(aborts_at(&node, 4).contains(&4));
}

#[test]
fn a_replay_of_the_journal_keeps_aborted_records_hidden() {
    let disk = Arc::new(PowerLoss::new());
    let node = Node::unreplicated(disk.clone());
    write_bursts(&node);
    node.dir.commit(&[&node.log]).remove(0).unwrap();

    let node = Node::unreplicated(Arc::new(disk.after(Loss::Everything)));

    assert_eq!(node.committed(), ["committed"; 2]);
    let stable = node.log.aborted_transactions(at(0), at(8)).unwrap();
    assert_eq!(Vec::from_iter(stable.iter().map(|entry| entry.last_stable_offset.get())), [2, 6]);
}

#[test]
fn a_replaced_segment_has_its_aborts_or_fails() {
    let clock = Arc::new(ManualClock::new(0));
    let scheduler = ManualScheduler::new(clock);
    let node =
        Node::with(LogDirOptions { scheduler: scheduler.clone(), ..LogDirOptions::new(memory()) }).unwrap();
    node.dir.alter_topic("t", [("file.delete.delay.ms", "1000")], []).unwrap();
    node.seal_two_transactions();
    let (old, _) = node.log.sealed_segments().unwrap();
    let empty =
        node.log.begin_rewrite().unwrap().begin_replacement(Offset::ZERO).unwrap().finish(None).unwrap();

    node.log.begin_rewrite().unwrap().replace_segments(&old, &[empty]).unwrap();
    assert_eq!(old[0].segment().aborted().unwrap().len(), 1);

    scheduler.advance(1000);
    old[0].segment().aborted().unwrap_err();
}

#[test]
fn a_lost_or_shortened_transaction_index_is_rebuilt() {
    for len in [None, Some(0), Some(34), Some(40)] {
        for is_query_first in [false, true] {
            let backend = memory();
            let (names, path) = (backend.names(), Path::new(INDEX));
            let node = Node::unreplicated(backend.clone());
            write_bursts(&node);
            node.log.roll(None).unwrap();
            node.dir.shutdown().unwrap();

            let whole = names.read(path, 1 << 20).unwrap().unwrap();
            match len {
                Some(len) => names.write(path, &whole[..len], true).unwrap(),
                None => assert!(names.remove(path).unwrap()),
            }
            let node = Node::unreplicated(backend.clone());

            if is_query_first {
                assert_eq!(node.log.aborted_transactions(at(0), at(8)).unwrap().len(), 2, "{len:?}");
            }
            assert_eq!(node.committed(), ["committed"; 2], "{len:?}");
            assert_eq!(names.read(path, 1 << 20).unwrap(), Some(whole), "{len:?}");
        }
    }
}

#[test]
fn an_index_that_is_lost_while_the_log_is_open_is_rebuilt() {
    let backend = memory();
    let node = Node::open(backend.clone());
    node.seal_two_transactions();

    assert!(backend.names().remove(Path::new(INDEX)).unwrap());

    assert_eq!(node.committed(), ["committed"]);
}

#[test]
fn a_log_without_transactions_is_not_scanned_by_an_open() {
    let reads_of_open = |segments| {
        let (backend, reads) = counting_reads();
        let node = Node::open(backend.clone());
        for _ in 0..segments {
            node.log.roll(None).unwrap();
            node.put("plain");
        }
        node.dir.shutdown().unwrap();

        reads.store(0, SeqCst);
        drop(Node::open(backend));
        reads.load(SeqCst)
    };

    assert_eq!(reads_of_open(30), reads_of_open(3));
}

#[test]
fn only_the_first_committed_read_after_an_open_checks_headers() {
    let (backend, reads) = counting_reads();
    let node = Node::open(backend.clone());
    write_bursts(&node);
    node.dir.shutdown().unwrap();
    let node = Node::open(backend);
    let reads_of = |isolation| {
        reads.store(0, SeqCst);
        node.log.read(Offset::ZERO, 1 << 20, isolation, true).unwrap();
        reads.load(SeqCst)
    };
    reads_of(Isolation::HighWatermark);

    let [plain, first, second] =
        [Isolation::HighWatermark, Isolation::Committed, Isolation::Committed].map(reads_of);

    assert!(first > plain, "{first} and {plain}");
    assert_eq!(second, plain);
}
