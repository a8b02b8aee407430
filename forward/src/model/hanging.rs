//! Scenarios in which the coordinator skips the marker of a transaction, or another producer leaves one open.

use std::ops::Range;
use std::time::Duration;

use kseg_store::{Partition, TopicConfig};

use super::cluster::{Cluster, Message, OTHER_PRODUCER, SharedCluster};
use super::device::{Device, append, memory_store, partition, record};
use crate::error::ErrorKind::Incomplete;
use crate::progress::Entry;
use crate::settings::PROGRESS_TOPIC;
use crate::test_sample::size;

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Records,
    Progress,
    Both,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Commit,
    Abort,
}

/// A forwarder that has sent the records 0 to 9 of the topic `t`. Like the command, it has no ledger.
struct Case {
    cluster: SharedCluster,
    device: Device,
    events: Partition,
}

impl Case {
    fn new(configure: impl FnOnce(&mut Device)) -> Case {
        let cluster = Cluster::new("near");
        let mut device = Device::new(&memory_store(), &cluster);
        device.keeps_ledger = false;
        configure(&mut device);

        let events = device.store.topic_with("t", TopicConfig::new()).unwrap().partition(0).unwrap();
        let mut case = Case { cluster, device, events };
        case.add();
        case.device.start();
        case.device.await_sent(10);
        case
    }

    /// Appends ten records, each with its own key.
    fn add(&self) {
        let end = self.events.end_offset();
        let records = (end..end + 10).map(|number| record(number, 8).key(number.to_string()));
        self.events.append_all(records).unwrap().wait().unwrap();
    }

    /// Sends ten records in a transaction whose markers are skipped. After an abort, the forwarder is dead.
    fn hang(&mut self, place: Place, end: End) {
        let progress = self.device.status().progress_topic;
        let topics = match place {
            Place::Records => vec!["t".to_owned()],
            Place::Progress => vec![progress],
            Place::Both => vec!["t".to_owned(), progress],
        };
        self.cluster.borrow_mut().skips_next.extend(topics.into_iter().map(|topic| (topic, 0)));

        self.add();
        if end == End::Abort {
            self.die_at_commit();
        }
        while !self.cluster.borrow().skips_next.is_empty() {
            self.device.step();
            self.cluster.borrow_mut().pass(Duration::from_millis(100));
        }
    }

    fn die_at_commit(&mut self) {
        self.device.link.borrow_mut().dies_at_commit = true;
        self.device.run_until(|device| !device.is_running());
        self.device.link.borrow_mut().dies_at_commit = false;
    }

    /// Lets another producer delete the keys of these records, and compaction remove every trace of them.
    fn erase(&self, numbers: Range<u64>) {
        let mut cluster = self.cluster.borrow_mut();
        for number in numbers {
            cluster.append(None, "t", 0, Message { key: number.to_string().into(), value: None, time_ms: 1 });
        }
        cluster.clean("t", true);
        cluster.expire_tombstones("t");
    }

    fn restart(&mut self) -> Result<(), crate::ErrorKind> {
        self.device.start();
        self.device.finish()
    }

    fn assert_exact(&self, context: impl std::fmt::Debug) {
        let cluster = self.cluster.borrow();
        assert_eq!(cluster.numbers("t", 0), Vec::from_iter(0..self.events.end_offset()), "{context:?}");
        assert!(!cluster.has_open_transaction(), "{context:?}");
    }

    /// Returns the numbers that a consumer with Kafka's default isolation level gets.
    fn uncommitted_numbers(&self) -> Vec<u64> {
        let cluster = self.cluster.borrow();
        let values =
            cluster.log("t", 0).unwrap().iter().filter_map(|entry| entry.record.as_ref()?.value.as_ref());
        values.map(|value| u64::from_be_bytes(value[..8].try_into().unwrap())).collect()
    }
}

fn all_faults() -> impl Iterator<Item = (Place, End)> {
    [Place::Records, Place::Progress, Place::Both]
        .into_iter()
        .flat_map(|place| [(place, End::Commit), (place, End::Abort)])
}

fn open_other_transaction(cluster: &SharedCluster, topic: &str, timeout: Duration) {
    let mut cluster = cluster.borrow_mut();
    let session = cluster.start_producer(OTHER_PRODUCER, timeout);
    cluster.append(Some(&session), topic, 0, Message { key: b"other".into(), value: None, time_ms: 1 });
}

#[test]
fn a_skipped_marker_is_repaired_whichever_step_a_kill_interrupts() {
    let configurations: [fn(&mut Device); 3] = [
        |_| {},
        |device| device.settings.progress_topic = Some("progress".to_owned()),
        |device| device.has_id = false,
    ];

    for (number, configure) in configurations.into_iter().enumerate() {
        for (place, end) in all_faults() {
            for steps in (1 + size(4 * number, 0)..).step_by(size(13, 1)) {
                let mut case = Case::new(configure);
                case.hang(place, end);
                case.add();

                case.device.link.borrow_mut().dies_after = Some(steps);
                case.device.start();
                case.device.run_until(|device| !device.is_running() || device.status().lag == 0);
                let has_survived = case.device.link.borrow_mut().dies_after.take().is_some();

                // The killed transaction expires, and the cleaner removes what it can.
                case.cluster.borrow_mut().pass(2 * MINUTE);
                case.cluster.borrow_mut().clean(&case.device.status().progress_topic, true);
                case.cluster.borrow_mut().clean("t", true);

                assert_eq!(case.restart(), Ok(()), "{number} {place:?} {end:?} {steps}");
                case.assert_exact((number, place, end, steps));
                if has_survived {
                    break;
                }
            }
        }
    }
}

#[test]
fn a_running_forwarder_repairs_a_commit_within_seconds() {
    for place in [Place::Records, Place::Progress, Place::Both] {
        let mut case = Case::new(|device| device.settings.delete_sent = true);
        case.hang(place, End::Commit);
        case.add();

        assert!(case.device.await_sent(30) < Duration::from_secs(15), "{place:?}");
        assert_eq!((case.device.finish(), case.device.status().sent), (Ok(()), 30));
        case.assert_exact(place);
    }
}

#[test]
fn hidden_records_are_not_counted_deleted_or_finished() {
    let mut case = Case::new(|device| {
        device.keeps_ledger = true;
        device.settings.delete_sent = true;
    });
    case.cluster.borrow_mut().marker_delay = Duration::from_secs(1);
    case.add();
    case.device.run_for(Duration::from_millis(500));

    case.cluster.borrow_mut().leaderless.insert(("t".to_owned(), 0));
    case.device.request_finish();
    case.device.run_for(10 * MINUTE);
    let status = case.device.status();
    assert_eq!((status.sent, status.lag, case.events.start_offset()), (10, 10, 10));
    assert!(case.device.is_running() && status.error.unwrap().contains("t-0"));

    case.cluster.borrow_mut().leaderless.clear();
    assert_eq!((case.device.finish(), case.events.start_offset()), (Ok(()), 20));
    case.assert_exact(());
}

#[test]
fn visible_records_are_deleted_before_the_next_transaction() {
    let mut case = Case::new(|device| device.settings.delete_sent = true);
    append(&case.events, 10..2010, 8);
    case.device.step();

    append(&case.events, 2010..2020, 8);
    case.die_at_commit();
    assert_eq!(case.events.start_offset(), 2010);
}

#[test]
fn a_repair_finishes_while_another_topic_has_a_backlog() {
    let mut case = Case::new(|device| {
        device.link.borrow_mut().round_trip = Duration::from_millis(100);
        device.link.borrow_mut().bytes_per_second = 10_000.0;
    });
    case.hang(Place::Records, End::Commit);
    append(&partition(&case.device.store, "u", 1, 0), 0..500, 10_000);

    let cluster = case.cluster.clone();
    assert!(case.device.run_until(|_| cluster.borrow().numbers("t", 0).len() == 20) < MINUTE);
    assert!(case.device.status().lag > 400);
}

#[test]
fn a_repair_sends_again_only_records_that_have_an_abort_marker() {
    for (place, end) in all_faults() {
        let mut case = Case::new(|_| {});
        case.hang(place, end);
        assert_eq!(case.restart(), Ok(()));

        // Records that hang together with their progress are committed, whatever the coordinator had decided.
        let repeated = if end == End::Abort && place != Place::Both { 10..20 } else { 0..0 };
        assert_eq!(case.uncommitted_numbers(), Vec::from_iter((0..20).chain(repeated)), "{place:?} {end:?}");
    }
}

#[test]
fn a_repair_keeps_the_order_of_other_producers_keys() {
    let mut case = Case::new(|_| {});
    case.hang(Place::Records, End::Commit);
    case.erase(19..20);

    assert_eq!(case.restart(), Ok(()));
    case.cluster.borrow_mut().clean("t", true);
    assert_eq!(case.cluster.borrow().numbers("t", 0), Vec::from_iter(0..19));
}

#[test]
fn a_hanging_abort_is_ended_although_nothing_is_left_to_send() {
    let mut case = Case::new(|_| {});
    case.hang(Place::Records, End::Abort);
    case.events.delete_before(20).unwrap();

    assert_eq!(case.restart(), Err(Incomplete));
    assert!(case.device.reports("offsets 10 to 19 were not sent"));
    assert!(!case.cluster.borrow().has_open_transaction());
}

#[test]
fn a_kill_without_a_skipped_marker_needs_no_permission_to_read() {
    let mut case = Case::new(|_| {});
    case.cluster.borrow_mut().write_only.insert("t".to_owned());
    case.add();
    case.die_at_commit();

    case.device.start();
    assert!(case.device.await_sent(10) < Duration::from_secs(1));
    assert_eq!(case.device.link.borrow().inspections, 0);
    case.assert_exact(());
}

#[test]
fn a_repair_that_must_read_the_topic_names_the_permission() {
    for end in [End::Commit, End::Abort] {
        let mut case = Case::new(|_| {});
        case.hang(Place::Progress, end);

        case.cluster.borrow_mut().write_only.insert("t".to_owned());
        assert_eq!(case.restart(), Err(Incomplete));
        assert!(case.device.reports("committed: the client needs permission to read this topic"));

        case.cluster.borrow_mut().write_only.clear();
        assert_eq!(case.restart(), Ok(()));
        case.assert_exact(end);
    }
}

#[test]
fn without_permission_to_read_only_the_hanging_partition_waits() {
    for end in [End::Commit, End::Abort] {
        let mut case = Case::new(|_| {});
        case.hang(Place::Records, end);
        case.cluster.borrow_mut().write_only.insert("t".to_owned());

        append(&partition(&case.device.store, "u", 1, 0), 0..5, 8);
        case.device.start();
        case.device.run_for(30 * MINUTE);
        assert!(case.device.status().error.unwrap().contains("permission to read"));
        assert_eq!(case.uncommitted_numbers(), Vec::from_iter(0..20));
        assert_eq!(case.cluster.borrow().numbers("u", 0).len(), 5);

        case.cluster.borrow_mut().write_only.clear();
        assert!(case.device.run_until(|device| device.status().lag == 0) < MINUTE);
        case.assert_exact(end);
    }
}

#[test]
fn a_hanging_commit_with_the_only_copy_is_never_aborted_in_silence() {
    for dies in [false, true] {
        let mut case = Case::new(|_| {});
        case.hang(Place::Records, End::Commit);
        case.events.delete_before(20).unwrap();
        if !dies {
            assert_eq!(case.restart(), Ok(()));
            case.assert_exact(());
            continue;
        }

        case.device.link.borrow_mut().dies_in_repair = true;
        case.device.start();
        case.device.run_until(|device| !device.is_running());

        case.add();
        assert_eq!(case.restart(), Err(Incomplete));
        assert!(case.device.reports("offsets 10 to 19 were not sent"));
        assert_eq!(case.cluster.borrow().numbers("t", 0), Vec::from_iter((0..10).chain(20..30)));
    }
}

#[test]
fn a_run_without_transactions_waits_for_a_hanging_commit() {
    let mut case = Case::new(|_| {});
    case.hang(Place::Records, End::Commit);

    case.device.settings.at_least_once = true;
    case.device.start();
    case.device.request_finish();
    case.device.run_for(MINUTE);
    assert!(
        case.device.is_running() && case.device.status().error.unwrap().contains("a run with transactions")
    );

    case.device.settings.at_least_once = false;
    assert_eq!(case.restart(), Ok(()));
    case.assert_exact(());
}

#[test]
fn two_sources_whose_transactions_hide_each_other_both_repair() {
    let cluster = Cluster::new("near");
    let mut devices = ["a", "b"].map(|id| {
        let mut device = Device::new(&memory_store(), &cluster);
        device.keeps_ledger = false;
        device.settings.source_id = Some(id.to_owned());
        device
    });
    let add =
        |device: &Device, index, first| append(&partition(&device.store, "t", 2, index), first..first + 5, 8);
    let step_both =
        |devices: &mut [Device; 2]| (0..2000).for_each(|_| devices.iter_mut().for_each(Device::step));
    for device in &mut devices {
        partition(&device.store, "t", 2, 0);
        device.start();
    }
    step_both(&mut devices);

    for (device, first) in devices.iter_mut().zip([0, 100]) {
        add(device, 0, first);
        add(device, 1, first);
        device.link.borrow_mut().dies_at_commit = true;
        device.run_until(|device| !device.is_running());
        device.link.borrow_mut().dies_at_commit = false;
    }

    // The second source's records have overtaken the first one's in one partition.
    {
        let mut cluster = cluster.borrow_mut();
        cluster.topics.get_mut("t").unwrap().partitions[1].rotate_left(5);
        for (id, first) in [("a", 5), ("b", 0)] {
            let log = &mut cluster.topics.get_mut(&format!("{PROGRESS_TOPIC}-{id}")).unwrap().partitions[0];
            let record = log
                .iter_mut()
                .filter_map(|entry| entry.record.as_mut())
                .rfind(|one| one.key.ends_with(b"/1"));
            let value = record.unwrap().value.as_mut().unwrap();
            let Some(Entry::Progress(mut progress)) = Entry::parse(value) else { panic!("no progress") };

            progress.last.as_mut().unwrap().after = first + 5;
            progress.undo.as_mut().unwrap().first = Some(first);
            *value = Entry::Progress(progress).to_string().into();
        }

        let names = Vec::from_iter(cluster.topics.keys().cloned());
        cluster.leaderless.extend(names.into_iter().flat_map(|name| [(name.clone(), 0), (name, 1)]));
        cluster.pass(2 * MINUTE);
        cluster.leaderless.clear();
        assert_eq!(cluster.skipped, 6);
    }

    devices.iter_mut().for_each(Device::start);
    step_both(&mut devices);
    for index in 0..2 {
        let mut numbers = cluster.borrow().numbers("t", index);
        numbers.sort_by_key(|number| number / 100);
        assert_eq!(numbers, Vec::from_iter((0..5).chain(100..105)));
    }
}

#[test]
fn compaction_does_not_hide_the_outcome_of_hanging_progress() {
    for end in [End::Commit, End::Abort] {
        let mut case = Case::new(|_| {});
        case.hang(Place::Progress, end);
        case.cluster.borrow_mut().clean("t", true);

        assert_eq!(case.restart(), Ok(()));
        case.assert_exact(end);
    }
}

#[test]
fn an_erased_last_record_is_not_taken_for_an_abort() {
    let mut case = Case::new(|_| {});
    case.hang(Place::Progress, End::Commit);
    case.erase(19..20);

    assert_eq!((case.restart(), case.device.status().sent), (Ok(()), 0));
    assert_eq!(case.uncommitted_numbers(), Vec::from_iter(0..19));
}

#[test]
fn the_marker_shows_the_outcome_after_its_records_were_deleted() {
    for (end, sent) in [(End::Commit, 0), (End::Abort, 10)] {
        let mut case = Case::new(|_| {});
        case.hang(Place::Progress, end);
        case.cluster.borrow_mut().delete_before("t", 0, 21);

        assert_eq!((case.restart(), case.device.status().sent), (Ok(()), sent));
        case.assert_exact(end);
    }
}

#[test]
fn an_outcome_that_the_cluster_no_longer_shows_stops_the_partition() {
    let mut case = Case::new(|_| {});
    case.hang(Place::Progress, End::Commit);
    case.erase(10..20);

    for _ in 0..2 {
        assert_eq!(case.restart(), Err(Incomplete));
        assert!(case.device.reports("no longer shows whether it has committed"));
    }

    // The remedy that the message names.
    case.device.settings.at_least_once = true;
    assert_eq!((case.restart(), case.device.status().sent), (Ok(()), 10));
    case.device.settings.at_least_once = false;
    assert_eq!((case.restart(), case.device.status().sent), (Ok(()), 0));
}

#[test]
fn a_hanging_first_claim_is_ended_in_both_progress_topics() {
    for (skipped, dies) in [(1, false), (2, false), (3, false), (1, true), (2, true), (3, true)] {
        let cluster = Cluster::new("near");
        let mut device = Device::new(&memory_store(), &cluster);
        device.settings.source_id = Some("s".to_owned());
        append(&partition(&device.store, "t", 1, 0), 0..10, 8);

        let topics = [(1, PROGRESS_TOPIC.to_owned()), (2, format!("{PROGRESS_TOPIC}-s"))];
        let topics = topics.into_iter().filter(|(bit, _)| skipped & bit != 0);
        cluster.borrow_mut().skips_next.extend(topics.map(|(_, topic)| (topic, 0)));
        device.link.borrow_mut().dies_at_commit = dies;
        device.start();
        device.step();

        device.link.borrow_mut().dies_at_commit = false;
        device.start();
        assert_eq!(device.finish(), Ok(()), "{skipped} {dies}");
        assert_eq!(cluster.borrow().numbers("t", 0), Vec::from_iter(0..10));
        assert!(cluster.borrow().skipped > 0 && !cluster.borrow().has_open_transaction(), "{skipped} {dies}");

        // The shared topic must still show that the source had progress.
        cluster.borrow_mut().topics.remove(&format!("{PROGRESS_TOPIC}-s"));
        device.keeps_ledger = false;
        assert_eq!(device.finish(), Err(Incomplete), "{skipped} {dies}");
    }
}

#[test]
fn sources_that_share_a_progress_topic_each_end_their_own_transaction() {
    let cluster = Cluster::new("near");
    let mut devices = ["t", "u"].map(|topic| {
        let mut device = Device::new(&memory_store(), &cluster);
        device.settings.progress_topic = Some("progress".to_owned());
        append(&partition(&device.store, topic, 1, 0), 0..10, 8);
        device.start();
        device.await_sent(10);
        (topic, device)
    });

    for (topic, device) in &mut devices {
        cluster.borrow_mut().skips_next.insert(("progress".to_owned(), 0));
        append(&partition(&device.store, topic, 1, 0), 10..20, 8);
        device.run_until(|_| cluster.borrow().skips_next.is_empty());
    }
    devices[1].1.start();
    devices[1].1.run_for(MINUTE);
    assert!(devices[1].1.status().error.unwrap().contains("another source"));

    // Each hanging transaction hides the other source's progress, so both must run.
    devices[0].1.run_for(MINUTE);
    for (topic, device) in devices.iter_mut().rev() {
        assert_eq!(device.finish(), Ok(()));
        assert_eq!(cluster.borrow().numbers(topic, 0), Vec::from_iter(0..20));
    }
}

#[test]
fn a_long_transaction_of_another_producer_causes_no_abort() {
    for restarts in [false, true] {
        let mut case = Case::new(|_| {});
        open_other_transaction(&case.cluster, "t", 14 * MINUTE);
        if restarts {
            case.device.start();
        }

        case.add();
        append(&partition(&case.device.store, "u", 1, 0), 0..5, 8);
        case.device.run_for(10 * MINUTE);
        let status = case.device.status();
        assert_eq!((status.lag, case.cluster.borrow().numbers("u", 0).len()), (10, 5));
        assert!(status.error.unwrap().contains("t-0: waiting for an open transaction at offset 11"));

        assert_eq!(case.device.finish(), Ok(()));
        assert_eq!(case.uncommitted_numbers(), Vec::from_iter(0..20));
    }
}

#[test]
fn a_hanging_transaction_behind_that_of_another_producer_is_repaired() {
    for (place, end) in all_faults() {
        let mut case = Case::new(|_| {});
        open_other_transaction(&case.cluster, "t", 5 * MINUTE);
        case.hang(place, end);
        case.add();

        assert_eq!(case.restart(), Ok(()));
        case.assert_exact((place, end));
    }
}

#[test]
fn another_producers_deleted_transaction_is_not_taken_for_ours() {
    for restarts in [false, true] {
        let mut case = Case::new(|_| {});
        open_other_transaction(&case.cluster, "t", 5 * MINUTE);
        // The last stable offset is now that of the next record.
        case.cluster.borrow_mut().delete_before("t", 0, 12);
        case.add();
        case.device.run_for(Duration::from_secs(1));
        if restarts {
            case.device.start();
        }

        case.device.run_for(MINUTE);
        assert!(
            case.device
                .status()
                .error
                .unwrap()
                .contains("at offset 11; the producer with the id 2 must end it")
        );
        assert_eq!(case.device.finish(), Ok(()));
        assert_eq!(case.uncommitted_numbers(), Vec::from_iter(0..20));
    }
}

#[test]
fn a_stable_offset_below_the_log_start_delays_only_its_partition() {
    let mut case = Case::new(|_| {});
    {
        let mut cluster = case.cluster.borrow_mut();
        let session = cluster.start_producer(OTHER_PRODUCER, 10 * MINUTE);
        for _ in 0..4 {
            cluster.append(Some(&session), "t", 0, Message { key: b"other".into(), value: None, time_ms: 1 });
        }
        cluster.delete_before("t", 0, 14);
    }
    case.add();
    case.device.start();
    case.device.run_for(MINUTE);

    append(&partition(&case.device.store, "u", 1, 0), 0..5, 8);
    assert!(case.device.await_sent(5) < Duration::from_secs(2));
    assert_eq!(case.device.finish(), Ok(()));
    case.assert_exact(());
}

#[test]
fn a_hanging_transaction_is_ended_however_many_of_its_records_are_deleted() {
    // The transaction has the offsets 11 to 20, and two records of another producer follow it.
    for log_start in 11..=23 {
        for (place, end, has_more) in [
            (Place::Records, End::Commit, false),
            (Place::Records, End::Commit, true),
            (Place::Records, End::Abort, false),
            (Place::Both, End::Commit, false),
        ] {
            let mut case = Case::new(|_| {});
            case.hang(place, end);
            for _ in 21..log_start {
                case.cluster.borrow_mut().append(
                    None,
                    "t",
                    0,
                    Message { key: Vec::new(), value: None, time_ms: 1 },
                );
            }
            case.cluster.borrow_mut().delete_before("t", 0, log_start);
            if has_more {
                case.add();
            }

            assert_eq!(case.restart(), Ok(()));
            case.assert_exact((log_start, place, end, has_more));
        }
    }
}

#[test]
fn an_emptied_partition_needs_no_permission_to_read() {
    let mut case = Case::new(|_| {});
    case.cluster.borrow_mut().write_only.insert("t".to_owned());
    case.cluster.borrow_mut().delete_before("t", 0, 11);
    case.add();

    assert_eq!(case.restart(), Ok(()));
    case.assert_exact(());
}

#[test]
fn an_operator_can_abort_a_transaction_whose_producer_id_has_expired() {
    for (place, end) in all_faults() {
        let mut case = Case::new(|_| {});
        case.hang(place, end);
        case.cluster.borrow_mut().expire_producers();
        case.device.start();

        while case.cluster.borrow().has_open_transaction() {
            case.device.run_for(MINUTE);
            let error = case.device.status().error.unwrap();
            let is_named = error.contains("abort it with kafka-transactions.sh");
            // The records of an aborted transaction are in no progress, so nothing shows whose they are.
            assert!(is_named || (place, end) == (Place::Records, End::Abort), "{place:?} {end:?}: {error}");

            let (name, _) = error.split_once(':').unwrap();
            case.cluster.borrow_mut().abort_by_hand(name.trim_end_matches("-0"));
        }

        // The cleaner has not run, so the batch header shows the former producer id.
        assert_eq!(case.device.finish(), Ok(()), "{place:?} {end:?}");
        case.assert_exact((place, end));
    }
}

#[test]
fn the_hanging_transactions_of_an_earlier_release_are_ended() {
    for (place, end) in all_faults() {
        let mut case = Case::new(|_| {});
        case.hang(place, end);

        // That release stores no `undo`, which is the last field.
        let progress = case.device.status().progress_topic;
        for entry in &mut case.cluster.borrow_mut().topics.get_mut(&progress).unwrap().partitions[0] {
            let Some(value) = entry.record.as_mut().and_then(|record| record.value.as_mut()) else {
                continue;
            };
            value.truncate(str::from_utf8(value).unwrap().find(" undo=").unwrap_or(value.len()));
        }

        case.device.start();
        let started = case.cluster.borrow().now;
        assert_eq!(case.device.finish(), Ok(()));
        assert!(case.cluster.borrow().now - started < MINUTE / 2);
        case.assert_exact((place, end));
    }
}

#[test]
fn the_check_of_the_markers_adds_no_round_trip_on_a_distant_link() {
    let round_trip = Duration::from_millis(600);
    let mut case = Case::new(|device| device.link.borrow_mut().round_trip = round_trip);
    case.cluster.borrow_mut().marker_delay = Duration::from_millis(20);

    for sent in [20, 30, 40] {
        case.add();
        // The records and the progress each join the transaction and arrive. Then comes the commit.
        assert!(case.device.await_sent(sent) < round_trip * 5 + round_trip / 4);
    }
}
