//! Loom models of the write queue, the committer and the positions. Run with `cargo xtask loom kseg-store`.
#![cfg(loom)]

#[path = "loom/handles.rs"]
mod handles;
#[path = "loom/operations.rs"]
mod operations;
#[path = "loom/positions.rs"]
mod positions;
#[path = "loom/waits.rs"]
mod waits;

use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty};
use kseg_log::model::spawn;
use kseg_store::{Ack, Durability, Error, Partition, Record, Store};
use loom::thread;

/// Runs `body` in every interleaving. Fails if it needs a timer, which would hide a lost wake-up.
fn check_without_timers(body: impl Fn() + Send + Sync + 'static) {
    kseg_log::model::check(move || {
        let started = kseg_io_backends::internal::env::Instant::now();
        body();
        assert!(started.elapsed().is_zero(), "a call has waited for a timer");
    });
}

/// Runs `body` on a new store in every interleaving.
fn model(queue_size: usize, body: fn(Store, Partition, Arc<Faulty>)) {
    check_without_timers(move || {
        let backend = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
        let store =
            Store::builder().custom_backend(backend.clone()).queue_size(queue_size).open("/d").unwrap();
        let config = kseg_store::TopicConfig::new().set("segment.index.bytes", "48");
        let partition = store.topic_with("t", config).unwrap().partition(0).unwrap();
        body(store, partition, backend);
    });
}

fn append(partition: &Partition, value: &str) -> kseg_store::Result<u64> {
    let offset = partition.append(Record::new(value)).and_then(Ack::wait)?;
    assert!(partition.end_offset() > offset, "an acknowledged record is visible");
    Ok(offset)
}

fn append_concurrently(partition: &Partition) -> thread::JoinHandle<kseg_store::Result<u64>> {
    let partition = partition.clone();
    spawn(move || append(&partition, "other"))
}

fn two_producers(_store: Store, partition: Partition, _: Arc<Faulty>) {
    let other = append_concurrently(&partition);
    for (offset, value) in [(append(&partition, "own"), "own"), (other.join().unwrap(), "other")] {
        assert_eq!(partition.get(offset.unwrap()).unwrap().unwrap().value(), Some(value.as_bytes()));
    }
}

#[test]
fn batched_producers_get_their_own_offsets() {
    model(1 << 20, two_producers);
}

#[test]
fn producers_of_a_buffered_topic_get_their_own_offsets() {
    // These commits do not run through the committer.
    model(1 << 20, |store, partition, backend| {
        store.topic_with("t", kseg_store::TopicConfig::new().durability(Durability::Buffered)).unwrap();
        two_producers(store, partition, backend);
    });
}

#[test]
fn a_producer_blocked_by_a_full_queue_resumes() {
    model(1, two_producers);
}

#[test]
fn close_commits_or_rejects_a_concurrent_append() {
    model(1 << 20, |store, partition, _| {
        let other = append_concurrently(&partition);
        store.close().unwrap();
        let stored = partition.end_offset();
        assert!(matches!((other.join().unwrap(), stored), (Ok(0), 1) | (Err(Error::Closed { .. }), 0)));
    });
}

#[test]
fn a_failed_sync_reaches_every_producer() {
    model(1 << 20, |_store, partition, backend| {
        backend.inject(Fault::on(Call::Flush).role("log"));
        // Records of this size go straight to the segment.
        let large = "v".repeat(64 << 10);
        let other = spawn({
            let (partition, large) = (partition.clone(), large.clone());
            move || append(&partition, &large)
        });
        assert!(append(&partition, &large).is_err() && other.join().unwrap().is_err());
        assert_eq!(partition.end_offset(), 0);
    });
}

#[test]
fn a_tail_is_woken_by_a_commit() {
    model(1 << 20, |_store, partition, _| {
        let mut tail = partition.tail_from(0).unwrap();
        let reader = spawn(move || tail.next().unwrap().unwrap().offset());
        assert_eq!(append(&partition, "own").unwrap(), reader.join().unwrap());
    });
}

/// Runs `body` on two partitions.
fn group_model(body: fn(Store, Vec<Partition>, Arc<Faulty>)) {
    check_without_timers(move || {
        let backend = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
        let store = Store::builder().custom_backend(backend.clone()).open("/d").unwrap();
        let config = kseg_store::TopicConfig::new().partitions(2).set("segment.index.bytes", "48");
        let partitions = store.topic_with("t", config).unwrap().partitions();
        body(store, partitions, backend);
    });
}

/// Appends to all partitions, and then waits for the records.
fn append_group(partitions: &[Partition]) -> Vec<kseg_store::Result<u64>> {
    let acks: Vec<_> = partitions.iter().map(|partition| partition.append(Record::new("group"))).collect();
    acks.into_iter().map(|ack| ack.and_then(Ack::wait)).collect()
}

#[test]
fn a_commit_that_arrives_during_a_group_runs_next() {
    group_model(|_store, partitions, _| {
        let other = append_concurrently(&partitions[1]);
        let own: Vec<_> = append_group(&partitions).into_iter().map(Result::unwrap).collect();
        assert_eq!((own[0], own[1] + other.join().unwrap().unwrap()), (0, 1));
        assert_eq!((partitions[0].end_offset(), partitions[1].end_offset()), (1, 2));
    });
}

#[test]
fn a_failed_journal_sync_reaches_every_partition() {
    group_model(|_store, partitions, backend| {
        assert!(append_group(&partitions).iter().all(Result::is_ok));
        backend.inject(Fault::on(Call::Flush).under("/d/kseg-journal.0"));
        let other = append_concurrently(&partitions[1]);
        assert!(append(&partitions[0], "own").is_err() && other.join().unwrap().is_err());
        assert!(partitions.iter().all(|partition| partition.end_offset() == 1));
    });
}

#[test]
fn close_commits_or_rejects_a_concurrent_group() {
    group_model(|store, partitions, backend| {
        let other = spawn({
            let partitions = partitions.clone();
            move || append_group(&partitions)
        });
        store.close().unwrap();
        let stored: Vec<_> = partitions.iter().map(Partition::end_offset).collect();
        for outcome in other.join().unwrap().into_iter().zip(stored) {
            assert!(matches!(outcome, (Ok(0), 1) | (Err(Error::Closed { .. }), 0)), "{outcome:?}");
        }
        let journal = backend.names().stat("/d/kseg-journal.0".as_ref()).unwrap().unwrap();
        assert_eq!(journal.len, 4096, "the journal has only its header");
    });
}

fn transfer(store: &Store, partitions: &[Partition], expected: Option<u64>) -> kseg_store::Result<u64> {
    let mut transaction = store.transaction();
    expected.into_iter().try_for_each(|offset| transaction.expect_offset(&partitions[0], offset))?;
    partitions.iter().try_for_each(|partition| transaction.append(partition, Record::new("transfer")))?;
    transaction.commit()?.wait()
}

fn ends(partitions: &[Partition]) -> Vec<u64> {
    partitions.iter().map(Partition::end_offset).collect()
}

#[test]
fn one_of_two_conditional_appends_wins() {
    model(1 << 20, |_store, partition, _| {
        let append = |partition: &Partition| partition.append_at(0, [Record::new("v")]).and_then(Ack::wait);
        let other = spawn({
            let partition = partition.clone();
            move || append(&partition)
        });
        let own = append(&partition);
        assert_eq!(partition.end_offset(), 1, "the loser can read the winner's record");
        let results = (own, other.join().unwrap());
        let lost = |error: &Error| matches!(error, Error::UnexpectedOffset { actual: 1, .. });
        assert!(matches!(&results, (Ok(0), Err(error)) | (Err(error), Ok(0)) if lost(error)), "{results:?}");
    });
}

#[test]
fn a_transaction_waits_for_a_running_commit() {
    group_model(|store, partitions, _| {
        let other = append_concurrently(&partitions[1]);
        assert_eq!(transfer(&store, &partitions, None).unwrap(), 0);
        let offset = other.join().unwrap().unwrap();
        assert_eq!(partitions[1].get(offset).unwrap().unwrap().value(), Some(&b"other"[..]));
        assert_eq!(ends(&partitions), [1, 2]);
    });
}

#[test]
fn one_of_two_conditional_transactions_wins_as_a_whole() {
    group_model(|store, partitions, _| {
        let other = spawn({
            let (store, partitions) = (store.clone(), partitions.clone());
            move || transfer(&store, &partitions, Some(0))
        });
        assert_ne!(transfer(&store, &partitions, Some(0)).is_ok(), other.join().unwrap().is_ok());
        assert_eq!(ends(&partitions), [1, 1]);
    });
}

#[test]
fn a_failed_append_cancels_all_or_none_of_a_later_transaction() {
    group_model(|store, partitions, backend| {
        // The next write of this partition's first record fails the commit that causes it.
        append(&partitions[1], "first").unwrap();
        backend.inject(Fault::on(Call::Write).under("/d/t-1").error(28).times(3));
        partitions[1].flush_to_segments().unwrap_err();
        let other = append_concurrently(&partitions[1]);
        let committed = u64::from(transfer(&store, &partitions, None).is_ok());
        let appended = u64::from(other.join().unwrap().is_ok());
        assert_eq!(ends(&partitions), [committed, 1 + committed + appended]);
    });
}

#[test]
fn close_commits_or_rejects_a_concurrent_transaction() {
    group_model(|store, partitions, _| {
        let other = spawn({
            let (store, partitions) = (store.clone(), partitions.clone());
            move || transfer(&store, &partitions, None)
        });
        store.close().unwrap();
        let stored = ends(&partitions);
        let outcome = (other.join().unwrap(), &stored[..]);
        assert!(matches!(outcome, (Ok(0), [1, 1]) | (Err(Error::Closed { .. }), [0, 0])), "{outcome:?}");
    });
}

#[test]
fn a_flush_covers_a_record_that_another_thread_is_committing() {
    group_model(|store, partitions, _| {
        append(&partitions[0], "first").unwrap();
        let ack = partitions[1].append(Record::new("queued")).unwrap();
        let other = spawn(move || ack.wait().unwrap());

        store.flush().unwrap();

        assert_eq!(ends(&partitions), [1, 1]);
        assert_eq!(other.join().unwrap(), 0);
    });
}

#[test]
fn an_awaited_ack_is_woken_by_another_leader() {
    model(1 << 20, |_store, partition, _| {
        let other = append_concurrently(&partition);
        let own = loom::future::block_on(partition.append(Record::new("own")).unwrap()).unwrap();
        assert_eq!(own + other.join().unwrap().unwrap(), 1);
    });
}

#[test]
fn a_deletion_and_an_append_wait_for_each_others_commit() {
    model(1 << 20, |_store, partition, _| {
        append(&partition, "first").unwrap();
        let other = append_concurrently(&partition);

        partition.delete_before(1).unwrap();

        assert_eq!(partition.start_offset(), 1);
        assert_eq!(other.join().unwrap().unwrap(), 1);
    });
}
