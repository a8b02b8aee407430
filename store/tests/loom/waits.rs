//! Calls that wait for a record, a timer or a failure.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kseg_io_backends::{Call, Fault};
use kseg_log::model::{self, spawn};
use kseg_store::{Error, Record, Store, TopicConfig};

use crate::operations::{Fixture, next};
use crate::{append, append_concurrently};

const TIMEOUT: Duration = Duration::from_secs(3600);

/// Checks that `body` returns `true` in some interleavings and `false` in others.
fn ends_in_either_way(body: fn(Fixture) -> bool) {
    let seen = Arc::new(Mutex::new(BTreeSet::new()));
    let shared = Arc::clone(&seen);
    model::check(move || {
        let outcome = body(Fixture::new().unwrap());
        shared.lock().unwrap().insert(outcome);
    });
    assert_eq!(*seen.lock().unwrap(), [false, true].into());
}

#[test]
fn a_consumer_gets_the_record_of_a_concurrent_producer() {
    crate::model(1 << 20, |store, partition, _| {
        let mut consumer = store.consumer("c", "t").open().unwrap();
        let producer = append_concurrently(&partition);

        consumer.next_batch(1).unwrap().commit().unwrap();

        assert_eq!(producer.join().unwrap().unwrap(), 0);
        assert_eq!(partition.position("c").unwrap(), Some(1));
    });
}

#[test]
fn blocking_calls_of_one_thread_have_one_interleaving() {
    let runs = Arc::new(Mutex::new(0));
    let counted = Arc::clone(&runs);
    model::check(move || {
        *counted.lock().unwrap() += 1;
        let f = Fixture::new().unwrap();
        f.topic.consumer("c").open().unwrap().next_batch(1).unwrap().commit().unwrap();
    });
    assert_eq!(*runs.lock().unwrap(), 1);
}

#[test]
fn a_record_that_nobody_waits_for_is_committed() {
    for is_async in [false, true] {
        model::check(move || {
            let f = Fixture::new().unwrap();
            drop(f.partition.append(Record::new("value")).unwrap());

            let record = match is_async {
                true => next(f.partition.stream_from(1).unwrap()),
                false => f.partition.tail_from(1).unwrap().next().unwrap(),
            };
            assert_eq!(record.unwrap().offset(), 1);
        });
    }
}

#[test]
fn the_time_limit_of_a_tail_ends_in_either_way() {
    ends_in_either_way(|f| {
        drop(f.partition.append(Record::new("value")).unwrap());
        f.partition.tail_from(1).unwrap().next_timeout(TIMEOUT).unwrap().is_some()
    });
}

#[test]
fn the_time_limit_of_a_read_only_tail_ends_in_either_way() {
    ends_in_either_way(|f| {
        let mut tail = f.read_only().unwrap().tail_from(1).unwrap();
        let producer = append_concurrently(&f.partition);

        let record = tail.next_timeout(TIMEOUT).unwrap();
        producer.join().unwrap().unwrap();
        record.is_some()
    });
}

#[test]
fn the_time_limit_of_an_append_ends_in_either_way() {
    ends_in_either_way(|f| {
        let jobs =
            f.store.topic_with("jobs", TopicConfig::new().max_bytes(1024)).unwrap().partition(0).unwrap();
        let job = "j".repeat(600);
        append(&jobs, &job).unwrap();
        let worker = spawn({
            let jobs = jobs.clone();
            move || jobs.delete_before(1).unwrap()
        });

        let appended = jobs.append_timeout(Record::new(&job), TIMEOUT);
        worker.join().unwrap();
        assert!(matches!(appended, Ok(_) | Err(Error::PartitionFull { .. })));
        appended.is_ok()
    });
}

#[test]
fn a_consumer_of_an_empty_topic_times_out() {
    model::check(|| {
        let f = Fixture::new().unwrap();
        let mut consumer = f.store.topic("empty").unwrap().consumer("c").open().unwrap();

        assert!(consumer.next_batch_timeout(1, Duration::from_millis(100)).unwrap().is_empty());
    });
}

#[test]
fn a_failed_sync_wakes_a_subscriber() {
    crate::model(1 << 20, |_store, partition, backend| {
        append(&partition, "first").unwrap();
        let stream = partition.stream_from(1).unwrap();
        backend.inject(Fault::on(Call::Flush).always());
        let producer = append_concurrently(&partition);

        assert!(next(stream).is_err());
        assert!(producer.join().unwrap().is_err());
    });
}

#[test]
fn a_deletion_does_not_fail_a_change_of_settings() {
    // One preemption can interrupt the change, because it runs on the first thread.
    let mut limits = model::builder();
    limits.preemption_bound = Some(1);
    model::check_with(&limits, || {
        let store = Store::builder().backend("memory").journal_size(0).open("/d").unwrap();
        let partition = store.topic("t").unwrap().partition(0).unwrap();
        partition.append(Record::new("value").key("key")).unwrap().wait().unwrap();

        let deleter = spawn(move || partition.delete_before(1).unwrap());
        store.topic_with("t", TopicConfig::new().set("cleanup.policy", "compact,delete")).unwrap();
        deleter.join().unwrap();
    });
}

#[test]
fn maintenance_expires_a_record_during_a_long_sleep() {
    // The search of the deletion's background work would not end.
    let mut limits = model::builder();
    limits.max_permutations = Some(4);
    model::check_with(&limits, || {
        let store = Store::builder().backend("memory").open("/d").unwrap();
        let topic = store.topic_with("t", TopicConfig::new().retention(TIMEOUT)).unwrap();
        let partition = topic.partition(0).unwrap();
        partition.append(Record::new("value")).unwrap().wait().unwrap();

        model::sleep(24 * TIMEOUT);

        assert_eq!(partition.start_offset(), 1);
    });
}
