//! Batching, back-pressure, atomic appends and failed writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::FutureExt;
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::RwLock;
use kseg_io_backends::internal::env::simulation::block_on;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Metered, Moment, Watched};
use kseg_store::{Codec, Durability, Error, Partition, Record, Store, TopicConfig};

use crate::read::{memory, open, open_with};
use crate::topics::{builder, eventually, settle, with_fixed_schedule};

fn values(partition: &Partition) -> Vec<String> {
    let records = partition.read_all().unwrap();
    records.map(|record| String::from_utf8_lossy(record.unwrap().value().unwrap()).into()).collect()
}

/// The journal sizes to test, each with the extension of the file that a small durable commit writes.
const PATHS: [(u64, &str); 2] = [(0, "log"), (1 << 20, "0")];

/// Opens a store whose first commit has created the files, and has written no record.
fn open_used(backend: Arc<dyn Backend>, journal_size: u64) -> (Store, Partition) {
    let (store, partition) = open_with(builder(backend).journal_size(journal_size), TopicConfig::new());
    let other = store.topic("other").unwrap();
    other.append(Record::new("v")).unwrap().wait().unwrap();
    other.partition(0).unwrap().flush().unwrap();
    settle();
    (store, partition)
}

/// Runs `body` while the commit of the record at offset 0 is blocked in `call`.
fn with_blocked<T>(
    backend: Arc<dyn Backend>,
    (call, (journal_size, role)): (Call, (u64, &'static str)),
    body: impl FnOnce(&Partition) -> T,
) -> (Partition, T) {
    let gate = Arc::new(RwLock::new(()));
    let has_arrived = Arc::new(AtomicBool::new(false));
    let (waiting, arrived) = (gate.clone(), has_arrived.clone());
    let backend = Watched::new(backend, move |moment, current, path| {
        let has_role = path.extension().is_some_and(|extension| extension == role);
        if (moment, current) == (Moment::Before, call) && has_role && waiting.try_read().is_none() {
            arrived.store(true, Ordering::SeqCst);
            drop(waiting.read());
        }
    });
    let (_, partition) = open_used(Arc::new(backend), journal_size);
    let _closed = gate.write();
    drop(partition.append(Record::new("first")).unwrap());
    // A record is written even if no caller waits.
    eventually(|| has_arrived.load(Ordering::SeqCst));
    let result = body(&partition);
    (partition, result)
}

#[test]
fn concurrent_records_share_a_write_and_a_sync_and_are_hidden_until_then() {
    with_fixed_schedule(|| {
        for path in PATHS {
            let metered = Arc::new(Metered::new(memory()));
            let (_partition, acks) = with_blocked(metered.clone(), (Call::Flush, path), |partition| {
                metered.reset();
                let mut acks: Vec<_> =
                    (0..500).map(|_| partition.append(Record::new("v")).unwrap()).collect();
                assert!(acks.iter_mut().all(|ack| ack.now_or_never().is_none()));
                assert_eq!((partition.end_offset(), values(partition).len()), (0, 0));
                acks
            });
            assert!(acks.into_iter().map(|ack| block_on(ack).unwrap()).eq(1..=500));
            let [writes, syncs] = [Call::Write, Call::Flush].map(|call| metered.calls(call, path.1).calls);
            // The journal also writes zeros ahead, and its extent.
            assert!(
                syncs == 2 && (1..=if path.0 == 0 { 1 } else { 3 }).contains(&writes),
                "{writes} {syncs}"
            );
        }
    });
}

#[test]
fn a_full_queue_holds_back_blocking_and_async_appends() {
    with_fixed_schedule(|| {
        for path in PATHS {
            let (partition, (queued, blocked)) = with_blocked(memory(), (Call::Flush, path), |partition| {
                let queued = (0..100)
                    .map_while(|_| partition.append_async(Record::new(vec![0; 100 << 10])).now_or_never())
                    .count();
                let partition = partition.clone();
                let blocked = env::spawn("producer", move || partition.append(Record::new("last"))).unwrap();
                env::sleep(Duration::from_millis(30));
                assert!(!blocked.is_finished());
                (queued, blocked)
            });
            assert_eq!(queued, 11, "1 MiB, exceeded by one record");
            assert_eq!(
                blocked.join().unwrap().unwrap().wait().unwrap(),
                12,
                "the cancelled append took no offset"
            );
            assert_eq!(partition.end_offset(), 13);
        }
    });
}

#[test]
fn every_producer_gets_the_offsets_of_its_own_records() {
    let (_, partition) = open(memory(), TopicConfig::new());
    thread::scope(|scope| {
        for producer in 0..8 {
            let partition = &partition;
            scope.spawn(move || {
                for n in 0..50 {
                    let sent: Vec<_> = (0..=n % 3).map(|part| format!("{producer} {n} {part}")).collect();
                    let ack = match &sent[..] {
                        [one] => partition.append(Record::new(one)).unwrap(),
                        all => partition.append_all(all.iter().map(Record::new)).unwrap(),
                    };
                    let first = if producer % 2 == 0 { ack.wait() } else { block_on(ack) }.unwrap();
                    for (offset, value) in (first..).zip(&sent) {
                        assert_eq!(partition.get(offset).unwrap().unwrap().value(), Some(value.as_bytes()));
                    }
                }
            });
        }
    });
    assert_eq!(partition.end_offset(), 8 * 99);
}

#[test]
fn an_invalid_append_fails_alone() {
    let (_, partition) = open(memory(), TopicConfig::new().compacted(true).set("max.message.bytes", "1000"));
    let valid = |value| Record::new(value).key("k");
    let before = partition.append(valid("before")).unwrap();
    let future = SystemTime::now() + Duration::from_secs(86_400);
    for invalid in [
        Record::new("no key"),
        valid("").timestamp(future),
        valid("").timestamp(UNIX_EPOCH - Duration::from_millis(1)),
    ] {
        assert!(matches!(partition.append(invalid.clone()), Err(Error::InvalidInput { .. })));
        assert!(matches!(partition.append_all([valid("partial"), invalid]), Err(Error::InvalidInput { .. })));
    }
    for result in [
        partition.append(Record::new([0; 1000]).key("k")),
        partition.append_all(std::iter::repeat(valid("v"))),
    ] {
        assert!(matches!(result, Err(Error::RecordTooLarge { limit: 1000, size: 1001.., .. })), "{result:?}");
    }
    assert_eq!(partition.append_all([]).unwrap().wait().unwrap(), 1);
    assert_eq!((partition.append(valid("after")).unwrap().wait().unwrap(), before.wait().unwrap()), (1, 0));
    assert_eq!(values(&partition), ["before", "after"]);
}

fn random(size: u64) -> Vec<u8> {
    let mut seed = size;
    let byte = |_| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        seed.to_be_bytes()[0]
    };
    (0..size).map(byte).collect()
}

#[test]
fn a_record_that_compression_makes_too_large_fails_alone() {
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4] {
        let (_, partition) = open(memory(), TopicConfig::new().codec(codec));
        let rejected = partition.append(Record::new(random(1_048_490)));
        assert!(matches!(rejected, Err(Error::RecordTooLarge { .. })), "{codec}: {rejected:?}");
        assert_eq!(partition.append(Record::new("after")).unwrap().wait().unwrap(), 0);
    }
}

#[test]
fn a_panic_in_the_backend_fails_the_append_and_does_not_block_closing() {
    for (journal_size, role) in PATHS {
        let backend = Watched::new(memory(), move |_, call, path| {
            assert!(call != Call::Write || path.extension().is_none_or(|extension| extension != role));
        });
        let (store, partition) =
            open_with(builder(Arc::new(backend)).journal_size(journal_size), TopicConfig::new());
        let error = block_on(partition.append(Record::new("a")).unwrap()).unwrap_err();
        assert!(error.to_string().contains("t-0: a write panicked"), "{error}");
        assert!(partition.append(Record::new("b")).and_then(|ack| ack.wait()).is_err());
        assert!(store.close().is_err());
    }
}

#[test]
fn random_data_near_the_size_limit_is_accepted_with_every_codec() {
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let (_, partition) = open(memory(), TopicConfig::new().codec(codec).set("max.message.bytes", "1000"));
        for size in 420..480 {
            drop(partition.append(Record::new(random(size))).unwrap());
        }
        partition.flush().unwrap();
        assert_eq!(values(&partition).len(), 60);
    }
}

/// Fails all writes of the journal and of segments, as a full disk does.
fn refuse_writes(faulty: &Faulty) {
    faulty.inject(Fault::on(Call::Write).always().error(Fault::ENOSPC));
}

#[test]
fn a_failed_write_fails_the_records_queued_after_it() {
    with_fixed_schedule(|| {
        for path in PATHS {
            let faulty = Arc::new(Faulty::new(memory()));
            let (partition, later) = with_blocked(faulty.clone(), (Call::Write, path), |partition| {
                refuse_writes(&faulty);
                partition.append(Record::new("later")).unwrap()
            });
            assert!(later.wait().is_err());
            faulty.clear();
            assert!(matches!(
                partition.append(Record::new("rejected")),
                Err(Error::RecordsLost { count: 1, .. })
            ));
            assert!(matches!(partition.flush(), Err(Error::RecordsLost { count: 1, .. })));
            assert_eq!(partition.append(Record::new("retried")).unwrap().wait().unwrap(), 0);
            partition.flush().unwrap();
            assert_eq!(values(&partition), ["retried"]);
        }
    });
}

#[test]
fn close_reports_only_failures_that_no_ack_reported() {
    with_fixed_schedule(|| {
        for waited in [true, false] {
            let faulty = Arc::new(Faulty::new(memory()));
            let (store, partition) = open(faulty.clone(), TopicConfig::new());
            refuse_writes(&faulty);
            let ack = partition.append(Record::new("v")).unwrap();
            if waited {
                assert!(ack.wait().is_err());
                faulty.clear();
                assert_eq!(partition.append(Record::new("v")).unwrap().wait().unwrap(), 0);
            }
            let closed = store.close();
            assert!(
                if waited { closed.is_ok() } else { matches!(closed, Err(Error::RecordsLost { .. })) },
                "{closed:?}"
            );
            assert!(matches!(partition.append(Record::new("v")), Err(Error::Closed { .. })));
        }
    });
}

#[test]
fn a_failed_sync_acknowledges_and_shows_nothing() {
    with_fixed_schedule(|| {
        for (journal_size, role) in PATHS {
            let faulty = Arc::new(Faulty::new(memory()));
            let (_, partition) = open_used(faulty.clone(), journal_size);
            faulty.inject(Fault::on(Call::Flush).role(role));
            for _ in 0..2 {
                assert!(partition.append(Record::new("v")).unwrap().wait().is_err());
            }
            assert_eq!(partition.end_offset(), 0);
        }
    });
}

#[test]
fn a_buffered_topic_syncs_only_on_flush() {
    with_fixed_schedule(|| {
        let metered = Arc::new(Metered::new(memory()));
        let (_, partition) = open(metered.clone(), TopicConfig::new().durability(Durability::Buffered));
        metered.reset();
        partition.append(Record::new("v")).unwrap().wait().unwrap();
        assert_eq!((partition.end_offset(), metered.calls(Call::Flush, "log").calls), (1, 0));
        block_on(partition.flush_async()).unwrap();
        assert_eq!(metered.calls(Call::Flush, "log").calls, 1);
    });
}

#[tokio::test]
async fn futures_can_be_spawned() {
    let (_, partition) = open(memory(), TopicConfig::new());
    let task = tokio::spawn(async move {
        partition.append_all_async([Record::new("a"), Record::new("b")]).await?.await?;
        partition.flush_async().await?;
        partition.append_async(Record::new("c")).await?.await
    });
    assert_eq!(task.await.unwrap().unwrap(), 2);
}
