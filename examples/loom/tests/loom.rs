//! Run with `RUSTFLAGS="--cfg loom" cargo test --test loom`.
#![cfg(loom)]

use std::sync::Arc;

use kseg_log::{Log, Offset, Result, model};
use kseg_loom_example::{book, book_racy, publish, publish_racy};
use kseg_store::{Partition, Store, TopicConfig};

fn two_publishers(publish: fn(&Arc<Log>, &[u8]) -> Result<Offset>) {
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
        let config = TopicConfig::new().set("segment.index.bytes", 48);
        let seats = store.topic_with("seats", config).unwrap().partition(0).unwrap();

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
