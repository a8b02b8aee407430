//! The consumer, and the recipe on positions and transactions that it replaces.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, UNIX_EPOCH};

use kseg_io_backends::internal::env;
use kseg_io_backends::{Call, Fault, Faulty, Metered};
use kseg_store::testing::simulate;
use kseg_store::{Consumer, ErrorKind, Record, Result, Store, Topic, TopicConfig};

use crate::sample::size;
use crate::topics::{first, memory, open, simulated, with_fixed_schedule};

/// Creates three partitions of ten records, whose timestamps are their offsets in seconds.
fn orders(store: &Store) -> Topic {
    let topic = store.topic_with("orders", TopicConfig::new().partitions(3)).unwrap();
    for (index, partition) in (0..).zip(topic.partitions()) {
        let record = |offset: u8| {
            Record::new([10 * index + offset]).timestamp(UNIX_EPOCH + Duration::from_secs(offset.into()))
        };
        partition.append_all((0..10).map(record)).unwrap().wait().unwrap();
    }
    topic
}

fn billing(store: &Store) -> Consumer {
    store.consumer("billing", "orders").open().unwrap()
}

async fn bill(store: &Store, consumer: &mut Consumer, invoices: &Topic) -> Result<()> {
    let batch = consumer.next_batch_async(4).await?;
    let mut transaction = store.transaction();
    batch.iter().try_for_each(|(_, order)| transaction.append_to(invoices, order.into()))?;
    batch.commit_with_async(transaction).await
}

/// Drops `future` after `polls` further polls.
async fn cancel_after<T>(mut polls: u32, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Pending if polls == 0 => Poll::Ready(None),
        Poll::Pending => {
            polls -= 1;
            env::sleep(Duration::from_micros(200));
            context.waker().wake_by_ref();
            Poll::Pending
        }
        ready => ready.map(Some),
    })
    .await
}

#[test]
fn each_record_is_processed_once_through_cancellations_and_power_loss() {
    simulate(0..size(3, 20), |machine| {
        let mut rng = fastrand::Rng::with_seed(machine.seed());
        let mut work = |store: &Store| {
            let invoices = store.topic("invoices")?;
            let options = store.consumer("billing", "orders");
            loop {
                let Some(consumer) =
                    machine.block_on(cancel_after(rng.u32(..5), options.clone().open_async()))
                else {
                    continue;
                };
                let mut consumer = consumer?;
                if consumer.lag() == 0 {
                    return Ok(());
                }
                for _ in 0..rng.u32(1..4) {
                    machine
                        .block_on(cancel_after(rng.u32(..5), bill(store, &mut consumer, &invoices)))
                        .transpose()?;
                }
            }
        };

        let store = machine.open()?;
        orders(&store);
        machine.cut_power_during(|| work(&store))?;
        let store = machine.open()?;
        work(&store)?;

        let mut values = Vec::from_iter(
            store.topic("invoices")?.read_all()?.map(|found| found.unwrap().1.value().unwrap()[0]),
        );
        values.sort_unstable();
        assert_eq!(values, Vec::from_iter(0..30));
        Ok(())
    });
}

#[test]
fn a_position_includes_a_commit_whose_ack_was_dropped() {
    simulated(|| {
        let store = open(memory());
        let input = orders(&store).partition(0).unwrap();
        for next in 1..=10 {
            let mut transaction = store.transaction();
            transaction.save_position(&input, "billing", next).unwrap();
            drop(transaction.commit().unwrap());
            assert_eq!(input.position("billing").unwrap(), Some(next));
        }
    });
}

#[test]
fn a_name_has_one_owner_in_each_partition() {
    let store = open(memory());
    let topic = orders(&store);
    let input = topic.partition(1).unwrap();
    let mut transaction = store.transaction();
    transaction.save_position(&input, "billing", 1).unwrap();
    let owner = topic.consumer("billing").partitions([1]).open().unwrap();

    let refused = [
        topic.consumer("billing").open().unwrap_err(),
        input.save_position("billing", 1).unwrap_err(),
        input.delete_position("billing").unwrap_err(),
        transaction.commit().unwrap_err(),
    ];
    assert_eq!(refused.map(|error| error.kind()), [ErrorKind::Locked; 4]);
    assert_eq!(topic.consumer("billing").partitions([0, 2]).open().unwrap().lag(), 20);

    drop(owner);
    assert_eq!(billing(&store).lag(), 30);
}

#[test]
fn a_new_consumer_has_the_lag_of_all_partitions_and_creates_no_topic() {
    let store = open(memory());
    assert_eq!(store.consumer("billing", "orders").open().unwrap_err().kind(), ErrorKind::InvalidInput);
    assert!(store.topics().is_empty());

    orders(&store);
    assert_eq!(billing(&store).lag(), 30);
    assert_eq!(store.stats().partitions.iter().map(|partition| partition.lag["billing"]).sum::<u64>(), 30);
}

#[test]
fn the_start_applies_only_until_there_is_a_position() {
    let store = open(memory());
    let topic = orders(&store);
    let options = [
        topic.consumer("end").start_at_end(),
        topic.consumer("time").start_at_time(UNIX_EPOCH + Duration::from_secs(8)),
    ];
    assert_eq!(options.clone().map(|options| options.open().unwrap().lag()), [0, 6]);

    topic.append(Record::new("later")).unwrap().wait().unwrap();
    assert_eq!(options.map(|options| options.open().unwrap().lag()), [1, 7]);
}

#[test]
fn deleted_records_are_an_error_or_are_skipped_and_reported() {
    let store = open(memory());
    let topic = orders(&store);
    drop(billing(&store));
    topic.partition(2).unwrap().delete_before(7).unwrap();
    assert_eq!(billing(&store).recv().unwrap_err().kind(), ErrorKind::OffsetOutOfRange);

    let mut consumer = topic.consumer("billing").skip_deleted(true).open().unwrap();
    assert_eq!(consumer.lag(), 23);
    assert_eq!(consumer.recv().unwrap().0, 0);
    topic.partition(1).unwrap().delete_before(10).unwrap();
    let mut count = 1;
    while consumer.lag() > 0 {
        count += usize::from(consumer.recv().unwrap().0 != 1);
    }
    assert_eq!((count, consumer.take_skipped()), (13, vec![(2, 0..7), (1, 0..10)]));
}

#[test]
fn a_batch_is_delivered_until_it_is_committed_with_one_sync() {
    simulated(|| {
        let disk = Arc::new(Metered::new(memory()));
        let store = open(disk.clone());
        let topic = orders(&store);
        let mut consumer = billing(&store);
        assert_eq!(consumer.next_batch(5).unwrap().len(), 5);

        disk.reset();
        let mut batch = consumer.next_batch(100).unwrap();
        batch.truncate(25);
        batch.commit().unwrap();
        let syncs = disk
            .tallies()
            .into_iter()
            .filter(|((call, _), _)| *call == Call::Flush)
            .map(|(_, tally)| tally.calls);
        assert_eq!(syncs.sum::<u64>(), 1);
        assert_eq!(Vec::from_iter(topic.positions("billing").unwrap().into_values()), [10, 10, 5]);

        consumer.seek(2, 10).unwrap();
        assert!(consumer.next_batch_timeout(100, Duration::from_secs(5)).unwrap().is_empty());
        store.close().unwrap();
        assert_eq!(consumer.recv().unwrap_err().kind(), ErrorKind::Closed);
    });
}

#[test]
fn on_a_full_disk_a_batch_returns_and_positions_alone_are_saved() {
    with_fixed_schedule(|| {
        let faulty = Arc::new(Faulty::new(memory()));
        let store = open(faulty.clone());
        let topic = orders(&store);
        let invoices = first(&store, "invoices", TopicConfig::new());
        let mut consumer = billing(&store);
        for path in ["/data/__kseg_positions-0", "/data/kseg-journal.0", "/data/kseg-journal.1"] {
            faulty.inject(Fault::on(Call::Write).under(path).always().error(Fault::ENOSPC));
        }

        let mut transaction = store.transaction();
        transaction.append(&invoices, Record::new("invoice")).unwrap();
        assert_eq!(
            consumer.next_batch(100).unwrap().commit_with(transaction).unwrap_err().kind(),
            ErrorKind::DiskFull
        );
        assert_eq!((consumer.lag(), invoices.end_offset()), (30, 0));

        consumer.next_batch(100).unwrap().commit().unwrap();
        assert_eq!(topic.positions("billing").unwrap().values().sum::<u64>(), 30);
    });
}

#[test]
fn a_task_on_any_thread_wakes_for_a_new_record() {
    let store = open(memory());
    let topic = store.topic("orders").unwrap();
    let invoices = store.topic("invoices").unwrap();
    let output = invoices.clone();
    let task = async move {
        bill(&store, &mut store.consumer("billing", "orders").open_async().await?, &output).await
    };
    let worker = std::thread::spawn(|| futures::executor::block_on(task));

    topic.append(Record::new("order")).unwrap().wait().unwrap();
    worker.join().unwrap().unwrap();
    assert_eq!(invoices.read_all().unwrap().count(), 1);
}

#[test]
fn the_positions_of_a_batch_fit_in_a_full_transaction() {
    let store = open(memory());
    let topic = store.topic_with(&"t".repeat(200), TopicConfig::new().partitions(260)).unwrap();
    topic.partitions().iter().for_each(|partition| drop(partition.append(Record::new("order")).unwrap()));
    store.flush().unwrap();
    let mut consumer = topic.consumer(&"c".repeat(255)).open().unwrap();

    let output = first(&store, "output", TopicConfig::new());
    let mut transaction = store.transaction();
    while transaction.fits(&Record::new([7; 2000])) {
        transaction.append(&output, Record::new([7; 2000])).unwrap();
    }
    consumer.next_batch(1000).unwrap().commit_with(transaction).unwrap();
    assert_eq!(consumer.lag(), 24);
}

#[test]
fn partitions_take_turns_across_restarts_and_seeks() {
    let store = Store::builder().backend("memory").open("data").unwrap();
    orders(&store);
    for _ in 0..9 {
        billing(&store).next_batch(1).unwrap().commit().unwrap();
    }
    let mut consumer = billing(&store);
    assert!(consumer.next_offsets().values().all(|&offset| offset > 0), "{consumer:?}");

    let mut retried = [(); 3].map(|()| {
        let (partition, record) = consumer.recv().unwrap();
        consumer.seek(partition, record.offset()).unwrap();
        partition
    });
    retried.sort_unstable();
    assert_eq!(retried, [0, 1, 2]);
}
