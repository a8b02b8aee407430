//! Run with `RUSTFLAGS="--cfg loom" cargo test --test loom`.
#![cfg(loom)]

use std::sync::Arc;

use kseg_io_backends::{Loss, PowerLoss};
use kseg_log::{Log, Offset, Result, model};
use kseg_loom_example::{
    book, book_async, book_racy, publish, publish_racy, transfer, transfer_racy, work, work_racy,
};
use kseg_store::{Consumer, Partition, Record, Store, TopicConfig};

fn two_publishers(publish: fn(&Log, &[u8]) -> Result<Offset>) {
    model::check(move || {
        let log = model::log();
        let other = model::spawn({
            let log = Arc::clone(&log);
            move || publish(&log, b"a").unwrap()
        });
        publish(&log, b"b").unwrap();
        other.join().unwrap();
        assert_eq!(log.high_watermark().get(), 2, "a published record is hidden");
    });
}

#[test]
#[should_panic(expected = "a published record is hidden")]
fn check_then_update_hides_a_record() {
    two_publishers(publish_racy);
}

#[test]
fn advance_keeps_every_record_visible() {
    two_publishers(publish);
}

fn two_customers(book: fn(&Partition) -> bool) {
    model::check(move || {
        let store = Store::builder().backend("memory").open("data").unwrap();
        let seats = store.topic("seats").unwrap().partition(0).unwrap();

        let other = model::spawn({
            let seats = seats.clone();
            move || book(&seats)
        });
        assert_ne!(book(&seats), other.join().unwrap(), "the seat is not booked exactly once");
    });
}

#[test]
#[should_panic(expected = "the seat is not booked exactly once")]
fn check_then_append_books_a_seat_twice() {
    two_customers(book_racy);
}

#[test]
fn a_conditional_append_books_a_seat_once() {
    two_customers(book);
}

#[test]
fn the_logic_of_the_server_books_a_seat_once() {
    model::check(|| {
        let store = Store::builder().backend("memory").open("data").unwrap();
        let seats = store.topic("seats").unwrap().partition(0).unwrap();

        let other = model::spawn({
            let seats = seats.clone();
            move || book(&seats)
        });
        assert_ne!(loom::future::block_on(book_async(&seats)), other.join().unwrap());
    });
}

fn a_producer_and_a_worker(work: fn(&mut Consumer, &Partition) -> kseg_store::Result<()>) {
    model::check(move || {
        let store = Store::builder().backend("memory").open("data").unwrap();
        let jobs = store.topic("jobs").unwrap().partition(0).unwrap();
        jobs.append(Record::new("first")).unwrap().wait().unwrap();
        let mut worker = store.consumer("worker", "jobs").open().unwrap();

        let producer = model::spawn({
            let jobs = jobs.clone();
            move || jobs.append(Record::new("second")).unwrap().wait().unwrap()
        });
        work(&mut worker, &jobs).unwrap();
        producer.join().unwrap();
        assert_eq!(jobs.start_offset(), 1, "a job is deleted unread");
    });
}

#[test]
#[should_panic(expected = "a job is deleted unread")]
fn deleting_up_to_the_end_loses_a_job() {
    a_producer_and_a_worker(work_racy);
}

#[test]
fn deleting_up_to_the_finished_job_loses_none() {
    a_producer_and_a_worker(work);
}

fn open_bank(disk: Arc<PowerLoss>) -> (Store, Vec<Partition>) {
    let store = Store::builder().custom_backend(disk).open("/bank").unwrap();
    let accounts = store.topic_with("accounts", TopicConfig::new().partitions(2)).unwrap().partitions();
    (store, accounts)
}

fn a_transfer_and_a_power_loss(transfer: fn(&Store, &[Partition]) -> kseg_store::Result<()>) {
    model::check(move || {
        let disk = Arc::new(PowerLoss::new());
        let (store, accounts) = open_bank(disk.clone());

        let power_loss = model::spawn(move || disk.after(Loss::Everything));
        transfer(&store, &accounts).unwrap();

        let (_store, accounts) = open_bank(Arc::new(power_loss.join().unwrap()));
        assert_eq!(accounts[0].end_offset(), accounts[1].end_offset(), "half of a transfer survives");
    });
}

#[test]
#[should_panic(expected = "half of a transfer survives")]
fn a_power_loss_splits_two_appends() {
    a_transfer_and_a_power_loss(transfer_racy);
}

#[test]
fn a_power_loss_does_not_split_a_transaction() {
    a_transfer_and_a_power_loss(transfer);
}
