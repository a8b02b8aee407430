//! Transactions and conditional appends.

mod crashes;
mod isolation;

use std::sync::{Arc, Barrier};
use std::thread;

use futures::executor::block_on;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, Moment, PowerLoss, Watched};
use kseg_store::{Ack, Codec, Durability, Error, Partition, Record, Result, Store, TopicConfig};

use crate::topics::{builder, settle, with_fixed_schedule};

fn open(backend: Arc<dyn Backend>, partitions: u32) -> (Store, Vec<Partition>) {
    let store = builder(backend).open("/data").unwrap();
    let partitions = store.topic_with("t", TopicConfig::new().partitions(partitions)).unwrap().partitions();
    (store, partitions)
}

fn memory() -> Arc<dyn Backend> {
    kseg_io_backends::open("memory").unwrap()
}

fn values(partition: &Partition) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    partition.read_all().unwrap().map(|record| text(record.unwrap().value().unwrap())).collect()
}

fn to_all(store: &Store, partitions: &[Partition], value: &str) -> Result<Ack> {
    let mut transaction = store.transaction();
    partitions.iter().try_for_each(|partition| transaction.append(partition, Record::new(value).key("k")))?;
    transaction.commit()
}

#[test]
fn a_transaction_keeps_its_place_among_other_appends() {
    let (store, partitions) = open(memory(), 2);
    let before = partitions[1].append(Record::new("before")).unwrap();
    let reversed = [partitions[1].clone(), partitions[0].clone(), partitions[1].clone()];
    let transaction = to_all(&store, &reversed, "inside").unwrap();
    let after = partitions[1].append(Record::new("after")).unwrap();
    assert_eq!(transaction.partition(), 1);
    assert_eq!([after, transaction, before].map(|ack| block_on(ack).unwrap()), [3, 1, 0]);
    assert_eq!(values(&partitions[0]), ["inside"]);
    assert_eq!(values(&partitions[1]), ["before", "inside", "inside", "after"]);
}

#[test]
fn a_transaction_takes_one_sync() {
    with_fixed_schedule(|| {
        let syncs = Arc::new(std::sync::Mutex::new(Vec::new()));
        let seen = syncs.clone();
        let watched = Watched::new(memory(), move |moment, call, path| {
            if moment == Moment::Before && call == Call::Flush {
                seen.lock().unwrap().push(path.file_name().unwrap().to_owned());
            }
        });
        let (store, partitions) = open(Arc::new(watched), 5);
        for round in 0..3 {
            syncs.lock().unwrap().clear();
            let _earlier = partitions[2].append(Record::new("plain")).unwrap();
            let mut transaction = store.transaction();
            partitions.iter().for_each(|partition| transaction.append(partition, Record::new("v")).unwrap());
            transaction.save_position(&partitions[0], "reader", round).unwrap();
            transaction.commit().unwrap().wait().unwrap();
        }
        assert_eq!(*syncs.lock().unwrap(), ["kseg-journal.0"]);
        assert_eq!(partitions[0].position("reader").unwrap(), Some(2));
    });
}

#[test]
fn dropped_empty_and_failed_transactions_write_nothing() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let (store, partitions) = open(disk.clone(), 2);
        let (_other, foreign) = open(memory(), 1);
        let compacted =
            store.topic_with("c", TopicConfig::new().compacted(true)).unwrap().partition(0).unwrap();
        let begin = || {
            let mut transaction = store.transaction();
            transaction.append(&partitions[0], Record::new("v")).unwrap();
            transaction.save_position(&partitions[1], "reader", 0).unwrap();
            transaction
        };
        settle();
        let calls = disk.calls();
        drop(begin());
        assert_eq!(store.transaction().commit().unwrap().wait().unwrap(), 0);
        type Mistake<'a> = &'a dyn Fn(&mut kseg_store::Transaction) -> Result<()>;
        let mistakes: [Mistake<'_>; 6] = [
            &|transaction| transaction.append(&compacted, Record::new("no key")),
            &|transaction| transaction.append(&foreign[0], Record::new("v")),
            &|transaction| transaction.save_position(&foreign[0], "reader", 0),
            &|transaction| transaction.save_position(&partitions[0], "reader", 1),
            &|transaction| (0..2).try_for_each(|offset| transaction.expect_offset(&partitions[0], offset)),
            &|transaction| {
                (0..5).try_for_each(|_| transaction.append(&partitions[1], Record::new(vec![0; 900_000])))
            },
        ];
        for mistake in mistakes {
            let mut transaction = begin();
            let error = mistake(&mut transaction).unwrap_err();
            assert_eq!(transaction.commit().unwrap_err().to_string(), error.to_string());
        }
        assert_eq!((disk.calls(), partitions[0].end_offset()), (calls, 0));
        assert_eq!(partitions[1].position("reader").unwrap(), None);
    });
}

#[test]
fn a_transaction_requires_the_journal_and_open_partitions() {
    let store = builder(memory()).journal_size(0).open("/data").unwrap();
    let error = to_all(&store, &store.topic("t").unwrap().partitions(), "v").unwrap_err();
    assert!(error.to_string().contains("requires a journal_size"), "{error}");

    let (store, mut partitions) = open(memory(), 1);
    partitions.push(store.topic("gone").unwrap().partition(0).unwrap());
    store.delete_topic("gone").unwrap();
    assert!(matches!(to_all(&store, &partitions, "v"), Err(Error::Closed { .. })));
    store.close().unwrap();
    assert_eq!(partitions[0].end_offset(), 0);
}

#[test]
fn large_transactions_of_any_topic_survive_power_loss() {
    let disk = Arc::new(PowerLoss::new());
    let configs = [
        TopicConfig::new().segment_bytes(1 << 20),
        TopicConfig::new().durability(Durability::Buffered),
        TopicConfig::new().codec(Codec::Lz4),
        TopicConfig::new().set("message.timestamp.type", "LogAppendTime"),
    ];
    let open = |disk| {
        let store = builder(disk).journal_size(1 << 20).open("/data").unwrap();
        let topic = |n: usize| store.topic_with(&format!("t{n}"), configs[n].clone()).unwrap().partitions();
        ([0, 1, 2, 3].map(topic).concat(), store)
    };
    let (partitions, store) = open(disk.clone());
    let value = "x".repeat(300_000);
    partitions[1].append(Record::new(value.as_str())).unwrap().wait().unwrap();
    let targets = [&partitions[..], &vec![partitions[0].clone(); 7]].concat();
    // Together they exceed what one journal entry holds.
    let acks: Vec<_> = (0..6).map(|_| to_all(&store, &targets, &value).unwrap()).collect();
    assert!(acks.into_iter().map(|ack| ack.wait().unwrap()).eq((0..48).step_by(8)));
    let (recovered, _store) = open(Arc::new(disk.after(Loss::Everything)));
    for (partition, count) in recovered.iter().zip([48, 7, 6, 6]) {
        assert!(values(partition) == vec![value.clone(); count], "{partition:?}");
    }
}

#[test]
fn a_transaction_that_does_not_fit_fails_whole() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let backend = Arc::new(Faulty::new(disk.clone()));
        let (store, partitions) = open(backend.clone(), 3);
        to_all(&store, &partitions, "first").unwrap().wait().unwrap();
        backend.inject(Fault::on(Call::Write).under("/data/t-2").always().error(Fault::ENOSPC));
        partitions[2].flush_to_segments().unwrap_err();
        let earlier = partitions[0].append(Record::new("earlier")).unwrap();
        let error = to_all(&store, &partitions, "refused").unwrap().wait().unwrap_err();
        assert!(error.to_string().contains("No space left"), "{error}");
        assert_eq!(earlier.wait().unwrap(), 1);
        let ends =
            |partitions: &[Partition]| partitions.iter().map(Partition::end_offset).collect::<Vec<_>>();
        assert_eq!(ends(&open(Arc::new(disk.after(Loss::Nothing)), 3).1), [2, 1, 1]);
        backend.clear();
        to_all(&store, &partitions, "last").unwrap().wait().unwrap();
        let (recovered, partitions) = open(Arc::new(disk.after(Loss::Everything)), 3);
        assert_eq!(values(&partitions[0]), ["first", "earlier", "last"]);
        assert!(partitions[1..].iter().all(|partition| values(partition) == ["first", "last"]));
        assert!(recovered.recovery().warnings.is_empty(), "{}", recovered.recovery());
        store.close().unwrap();
    });
}

#[test]
fn append_at_reports_the_actual_offset_once_it_is_readable() {
    let (_store, partitions) = open(memory(), 1);
    let partition = &partitions[0];
    let first = partition.append_at(0, ["a", "b"].map(Record::new)).unwrap();
    for wrong in [0, 1, 3, u64::MAX] {
        let error = partition.append_at(wrong, [Record::new("no")]).unwrap().wait().unwrap_err();
        assert!(
            matches!(error, Error::UnexpectedOffset { expected, actual: 2, .. } if expected == wrong),
            "{error}"
        );
        assert_eq!(partition.end_offset(), 2);
    }
    assert_eq!(first.wait().unwrap(), 0);
    assert_eq!(block_on(async { partition.append_at_async(2, [Record::new("c")]).await?.await }).unwrap(), 2);
    assert_eq!(values(partition), ["a", "b", "c"]);
}

#[test]
fn exactly_one_racing_caller_wins_each_offset() {
    const THREADS: usize = 6;
    let (store, partitions) = open(memory(), 2);
    let barrier = Barrier::new(THREADS);
    let race = |thread: usize, offset: u64| {
        barrier.wait();
        let record = Record::new(thread.to_string());
        let ack = if thread.is_multiple_of(2) {
            partitions[0].append_at(offset, [record])
        } else {
            let mut transaction = store.transaction();
            transaction.expect_offset(&partitions[0], offset).unwrap();
            partitions.iter().for_each(|partition| transaction.append(partition, record.clone()).unwrap());
            transaction.commit()
        };
        match ack.unwrap().wait() {
            Ok(won) => Some((won, thread.to_string())),
            Err(Error::UnexpectedOffset { actual, .. }) if actual == offset + 1 => None,
            Err(error) => panic!("{error}"),
        }
    };
    let mut wins: Vec<_> = thread::scope(|scope| {
        let run = |thread| {
            scope.spawn(move || (0..200).filter_map(|offset| race(thread, offset)).collect::<Vec<_>>())
        };
        (0..THREADS)
            .map(run)
            .collect::<Vec<_>>()
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect()
    });
    wins.sort();
    assert_eq!(wins, (0..).zip(values(&partitions[0])).collect::<Vec<_>>());
    assert_eq!(wins.len(), 200);
    let transactions = wins.into_iter().map(|(_, thread)| thread).filter(|thread| "135".contains(thread));
    assert!(transactions.eq(values(&partitions[1])));
}
