//! Full disks, kills, power losses and restarts.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use kseg_io_backends::{Call, Fault, Faulty, Loss, PowerLoss};
use kseg_log::runtime::{Scheduler, Task};
use kseg_repair::Repair;

use super::*;

/// A scheduler that is too busy to run anything.
#[derive(Debug)]
struct Busy;

impl Scheduler for Busy {
    fn schedule(&self, _name: &'static str, _delay_ms: u64, _task: Task) {}
}

fn busy_node(disk: Arc<PowerLoss>) -> Node {
    Node::with(LogDirOptions { scheduler: Arc::new(Busy), ..LogDirOptions::new(disk) }).unwrap()
}

fn after_power_loss(disk: &PowerLoss) -> Node {
    Node::open(Arc::new(disk.after(Loss::Everything)))
}

#[test]
fn an_abort_on_a_full_disk_leaves_the_log_writable() {
    let disk = Arc::new(PowerLoss::new());
    let node = Node::open(disk.clone());
    let mut client = Client::new(1);
    client.write(&node, "aborted").unwrap();

    // The marker fits in the last block of the segment, but its index needs a new one.
    disk.set_capacity(Some(disk.used_space()));
    client.write(&node, &"large".repeat(1000)).unwrap_err();
    client.end(&node, false);
    node.expose();
    assert_eq!(node.committed(), [""; 0]);

    disk.set_capacity(None);
    node.put("plain");
    node.expose();
    node.dir.shutdown().unwrap();
    assert_eq!(after_power_loss(&disk).committed(), ["plain"]);
}

#[test]
fn a_failed_append_of_a_follower_leaves_no_epoch() {
    let disk = Arc::new(Faulty::new(memory()));
    let (leader, follower) = (Node::open(memory()), Node::open(disk.clone()));
    leader.put("first");
    follower.follow(&leader).unwrap();
    for epoch in [1, 2] {
        leader.lead(epoch);
        leader.put("later");
    }

    disk.inject(Fault::on(Call::Write).role("log").error(Fault::ENOSPC));
    follower.follow(&leader).unwrap_err();
    assert_eq!(follower.log.latest_epoch(), Some(LeaderEpoch::new(0)));

    follower.follow(&leader).unwrap();
    assert_eq!(follower.log.state(false).unwrap().epochs, leader.log.state(false).unwrap().epochs);
}

#[test]
fn a_power_loss_after_a_shutdown_keeps_producers_and_transactions() {
    let disk = Arc::new(PowerLoss::new());
    let node = Node::open(disk.clone());
    let mut client = Client::new(1);
    client.write(&node, "aborted").unwrap();
    node.send_once();
    assert!(node.dir.shutdown().unwrap().clean);

    let node = after_power_loss(&disk);
    client.end(&node, false);
    node.expose();

    assert_eq!(node.send_once(), 1);
    assert_eq!(node.committed(), ["once"]);
}

#[test]
fn a_lost_snapshot_does_not_mean_that_there_are_no_producers() {
    for open in [Node::open, Node::unreplicated] {
        let backend = memory();
        let node = open(backend.clone());
        Client::new(1).write(&node, "open").unwrap();
        node.dir.shutdown().unwrap();

        assert!(backend.names().remove(Path::new("/data/t-0/00000000000000000001.snapshot")).unwrap());
        let node = open(backend);
        node.expose();

        assert_eq!(node.log.state(false).unwrap().first_unstable, Some(at(0)));
    }
}

#[test]
fn the_clean_marker_does_not_return_after_an_interrupted_open() {
    let disk = Arc::new(PowerLoss::new());
    Node::open(disk.clone()).dir.shutdown().unwrap();
    let faulty = Arc::new(Faulty::new(disk.clone()));
    faulty.inject(Fault::on(Call::SyncDir).error(Fault::EMFILE));
    assert!(Node::with(LogDirOptions::new(faulty)).is_err());

    let node = Node::open(disk.clone());
    Client::new(1).transaction(&node, false);
    node.log.flush(false).unwrap();

    assert!(!after_power_loss(&disk).dir.was_clean());
}

#[test]
fn a_truncation_of_a_killed_process_is_not_undone() {
    let disk = Arc::new(PowerLoss::new());
    let (is_armed, is_dead) = (Arc::new(AtomicBool::new(false)), AtomicBool::new(false));
    let armed = is_armed.clone();
    let mortal = Faulty::with_rule(disk.clone(), move |call, _, _| {
        is_dead.fetch_or(call == Call::Flush && armed.load(SeqCst), SeqCst);
        is_dead.load(SeqCst).then(Fault::on_any)
    });
    let (leader, killed) = (Node::open(memory()), Node::open(Arc::new(mortal)));
    killed.put("shared");
    leader.follow(&killed).unwrap();
    killed.put("never committed");
    killed.log.flush(false).unwrap();
    killed.dir.checkpoint().unwrap();
    leader.lead(1);
    leader.put("acknowledged");

    is_armed.store(true, SeqCst);
    killed.follow(&leader).unwrap_err();
    killed.log.abandon();
    drop(killed);
    let running = Node::open(disk.clone());
    running.follow(&leader).unwrap();
    let follower = after_power_loss(&disk);
    follower.follow(&leader).unwrap();

    assert_eq!(follower.values(Isolation::LogEnd).unwrap(), ["shared", "acknowledged"]);
}

#[test]
fn a_transaction_stays_unstable_until_its_marker_is_committed() {
    let backend = memory();
    let node = Node::open(backend.clone());
    let mut client = Client::new(1);
    client.write(&node, "undecided").unwrap();
    node.expose();
    client.end(&node, true);
    node.dir.shutdown().unwrap();

    let node = Node::open(backend);
    assert_eq!((node.log.high_watermark(), node.log.last_stable_offset()), (at(1), at(0)));

    node.dir.truncate_to(&partition(), at(1)).unwrap();
    assert_eq!(node.log.last_stable_offset(), at(0));
}

#[test]
fn recovery_keeps_no_hole_before_a_later_segment() {
    let disk = Arc::new(PowerLoss::new());
    let (leader, follower) = (Node::open(memory()), busy_node(disk.clone()));
    let mut client = Client::new(1);
    client.write(&leader, "aborted").unwrap();
    follower.follow(&leader).unwrap();
    follower.log.flush(false).unwrap();
    client.end(&leader, false);
    follower.follow(&leader).unwrap();
    follower.log.roll(None).unwrap();
    client.transaction(&leader, true);
    leader.expose();

    for seed in 0..50 {
        let follower = Node::open(Arc::new(disk.after(Loss::Random(seed))));
        follower.follow(&leader).unwrap();
        assert_eq!(follower.committed(), ["committed"], "seed {seed}");
    }
}

/// Returns a node whose sealed segment has two records and is not synced. The next segment has a third.
fn with_unsynced_roll(backend: Arc<dyn Backend>, policy: &str) -> Node {
    let options = LogDirOptions { scheduler: Arc::new(Busy), ..LogDirOptions::new(backend) };
    let dir = LogDir::open_replica(Path::new(ROOT), options).unwrap();
    dir.create_topic("t", 1, [("segment.index.bytes", "1024"), ("cleanup.policy", policy)]).unwrap();

    let node = Node::in_dir(dir).unwrap();
    node.put(&"first".repeat(100));
    node.put("second");
    node.log.roll(None).unwrap();
    node.put("third");
    node
}

#[test]
fn recovery_does_not_take_a_repaired_segment_for_one_with_a_hole() {
    let disk = Arc::new(PowerLoss::new());
    let _node = with_unsynced_roll(disk.clone(), "delete");
    let disk = Arc::new(disk.after(Loss::Nothing));
    let sealed = Path::new("/data/t-0/00000000000000000000.log");
    let mut bytes = disk.names().read(sealed, 1 << 20).unwrap().unwrap();
    bytes[100] ^= 1;
    disk.names().write(sealed, &bytes, true).unwrap();

    Repair::new(disk.clone()).plan(Path::new(ROOT)).unwrap().apply().unwrap();

    assert_eq!(Node::open(disk).values(Isolation::LogEnd).unwrap(), ["second", "third"]);
}

#[test]
fn a_repair_leaves_no_size_of_a_lost_segment_to_its_successor() {
    let disk = Arc::new(PowerLoss::new());
    let node = with_unsynced_roll(disk.clone(), "delete");
    for value in [&*"large".repeat(100), "fourth", "fifth"] {
        node.put(value);
        node.log.roll(None).unwrap();
    }
    let disk = Arc::new(disk.after(Loss::Nothing));
    for ending in ["log", "index", "timeindex"] {
        disk.names().remove(Path::new(&format!("/data/t-0/00000000000000000002.{ending}"))).unwrap();
    }

    Repair::new(disk.clone()).plan(Path::new(ROOT)).unwrap().apply().unwrap();

    assert!(disk.names().stat(Path::new("/data/t-0/00000000000000000002.log")).unwrap().is_some());
    assert_eq!(Node::open(disk).values(Isolation::LogEnd).unwrap()[1..], ["second", "fourth", "fifth"]);
}

#[test]
fn only_compaction_explains_a_segment_that_is_shorter_than_at_its_roll() {
    for (policy, expected) in [("compact", &["third"][..]), ("delete", &[])] {
        let disk = Arc::new(PowerLoss::new());
        let _node = with_unsynced_roll(disk.clone(), policy);
        let disk = Arc::new(disk.after(Loss::Nothing));
        disk.names().write(Path::new("/data/t-0/00000000000000000000.log"), &[], true).unwrap();
        disk.names().write(Path::new("/data/cleaner-offset-checkpoint"), b"0\n1\nt 0 2\n", true).unwrap();

        assert_eq!(Node::open(disk).values(Isolation::LogEnd).unwrap(), expected, "{policy}");
    }
}

#[test]
fn a_power_loss_during_a_truncation_leaves_no_hole() {
    for call in 0.. {
        let disk = Arc::new(PowerLoss::new());
        let node = with_unsynced_roll(disk.clone(), "delete");
        node.send_once();
        node.log.roll(None).unwrap();

        disk.cut_at(disk.calls() + call);
        let _ = node.dir.truncate_to(&partition(), at(1));

        for seed in 0..20 {
            let node = Node::open(Arc::new(disk.after(Loss::Random(seed))));
            let count = node.values(Isolation::LogEnd).unwrap().len();
            assert_eq!(node.log.log_end_offset(), at(count as i64), "call {call}, seed {seed}");
        }
        if !disk.is_off() {
            return;
        }
    }
}

#[test]
fn recovery_keeps_the_gap_that_a_follower_was_sent() {
    let disk = Arc::new(PowerLoss::new());
    let node = busy_node(disk.clone());
    for base in [0, 5] {
        let batch = testing::batch(testing::stored(base, 0), 0, None, ["kept"]).freeze();
        node.log.roll(Some(at(base))).unwrap();
        node.log.append_as_follower(batch, LeaderEpoch::new(0)).unwrap();
    }
    node.log.abandon();
    drop(node);

    assert_eq!(Node::open(disk).values(Isolation::LogEnd).unwrap(), ["kept"; 2]);
}

#[test]
fn a_restart_keeps_a_producer_whose_batches_are_deleted() {
    for is_clean in [true, false] {
        let disk = Arc::new(PowerLoss::new());
        let node = Node::open(disk.clone());
        node.send_once();
        node.dir.purge_before(&partition(), at(1)).unwrap();
        if is_clean {
            node.dir.shutdown().unwrap();
        }

        assert_eq!(after_power_loss(&disk).send_once(), 0, "clean: {is_clean}");
    }
}

#[test]
fn a_checkpointed_deletion_does_not_return() {
    let disk = Arc::new(PowerLoss::new());
    let node = Node::open(disk.clone());
    node.seal_two_transactions();
    node.log.delete_records_before(Some(at(4))).unwrap();
    node.dir.checkpoint().unwrap();

    node.log.delete_old_segments().unwrap();
    node.dir.checkpoint().unwrap();

    assert_eq!(after_power_loss(&disk).log.log_start_offset(), at(4));
}

#[test]
fn the_checkpointed_recovery_point_covers_only_synced_records() {
    let backend = memory();
    let node = Node::open(backend.clone());
    node.put("unsynced");
    node.expose();

    node.log.increment_log_start_offset(at(1)).unwrap();
    node.dir.checkpoint().unwrap();

    let stored = backend.names().read(Path::new("/data/recovery-point-offset-checkpoint"), 1 << 20);
    assert_eq!(stored.unwrap().unwrap(), b"0\n1\nt 0 0\n");
}

#[test]
fn records_that_a_crash_brings_back_have_their_epochs() {
    let disk = Arc::new(PowerLoss::new());
    let node = Node::open(disk.clone());
    for epoch in 0..3 {
        node.lead(epoch);
        node.put("record");
    }
    node.log.flush(false).unwrap();
    node.expose();
    node.log.increment_log_start_offset(at(2)).unwrap();

    let log = after_power_loss(&disk).log;

    assert_eq!([0, 1, 2].map(|offset| log.epoch_for_offset(at(offset)).unwrap().get()), [0, 1, 2]);
}

#[test]
fn a_failed_sync_does_not_discard_the_only_record_of_a_producer() {
    let disk = Arc::new(PowerLoss::new());
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let options = || LogDirOptions { scheduler: Arc::new(Busy), ..LogDirOptions::new(faulty.clone()) };
    let node = Node::with(options()).unwrap();
    node.send_once();
    node.log.roll(None).unwrap();
    node.put("later");
    node.expose();
    node.log.increment_log_start_offset(at(1)).unwrap();
    node.log.delete_old_segments().unwrap();
    node.log.abandon();
    drop(node);

    // The deletion has synced the snapshot, so only the next process syncs it again.
    let node = Node::with(options()).unwrap();
    faulty.inject(Fault::on(Call::SyncFile).role("snapshot"));
    node.log.flush(false).unwrap_err();
    node.log.abandon();
    drop(node);

    assert_eq!(Node::open(disk).send_once(), 0);
}

#[test]
fn a_failed_append_after_a_gap_takes_back_its_roll() {
    let disk = Arc::new(PowerLoss::new());
    let node = Node::open(disk.clone());
    node.put("first");
    // No segment can hold offsets that are this far apart.
    let after_gap = kseg_format::testing::stored(1 << 40, 0);
    let batch = kseg_format::testing::batch(after_gap, 0, None, ["large".repeat(10_000)]);

    disk.set_capacity(Some(disk.used_space() + 20_000));
    node.log.append_as_follower(batch.freeze(), node.epoch()).unwrap_err();
    assert_eq!(node.log.active_base_offset().unwrap(), at(0));

    node.put("second");
    node.log.flush(false).unwrap();
    let node = after_power_loss(&disk);
    node.expose();
    assert_eq!(node.log.log_end_offset(), at(2));
    assert_eq!(node.committed(), ["first", "second"]);
}
