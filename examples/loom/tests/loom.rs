//! Run with `RUSTFLAGS="--cfg loom" cargo test --test loom`.
#![cfg(loom)]

use std::sync::Arc;

use kseg_log::{Log, Offset, Result, model};
use kseg_loom_example::{publish, publish_racy};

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
