//! The simulated machine of the `testing` feature.

mod guide;
mod guide_fixed;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::channel;
use std::time::Duration;

use futures::future::try_join_all;
use futures::{FutureExt, StreamExt};
use kseg_store::testing::{Machine, TestResult, simulate};
use kseg_store::{Record, Store, TopicConfig};

use self::guide_fixed::bill as bill_in_transactions;
use crate::sample::size;

/// Returns the message with which `test` fails for seed 7.
fn failure(test: fn(&Machine) -> TestResult) -> String {
    let panic = catch_unwind(AssertUnwindSafe(|| simulate([7], test))).unwrap_err();
    let message = *panic.downcast::<String>().unwrap();

    assert!(message.starts_with("seed 7 failed: "), "{message}");
    message
}

fn place_orders(store: &Store) -> TestResult {
    let orders = store.topic("orders")?.partition(0)?;
    let records = (0..10).map(|number| Record::new(vec![number; 700]));
    orders.append_all(records)?.wait()?;
    Ok(())
}

/// Bills the remaining orders, and checks that each order has one invoice.
fn finish_billing(store: &Store) -> TestResult {
    bill_in_transactions(store)?;

    let invoices = store.topic("invoices")?.partition(0)?;
    let numbers = invoices.read_all()?.map(|invoice| invoice.unwrap().value().unwrap()[0]);
    assert_eq!(Vec::from_iter(numbers), Vec::from_iter(0..10));
    Ok(())
}

#[test]
fn the_guide_shows_the_tested_example() {
    for file in [include_str!("machine/guide.rs"), include_str!("machine/guide_fixed.rs")] {
        let (_, source) = file.split_once("\n\n").unwrap();
        let lines = source.split_inclusive('\n').filter(|line| !line.starts_with("#[should_panic"));
        let shown = String::from_iter(lines).replace("pub(crate) ", "");

        assert!(include_str!("../../guides/store-guide.md").contains(&shown));
    }
}

#[test]
fn a_transactional_consumer_bills_each_order_once() {
    simulate(0..size(2, 10), |machine| {
        let store = machine.open()?;
        place_orders(&store)?;

        machine.cut_power_during(|| bill_in_transactions(&store))?;

        finish_billing(&machine.open()?)
    });
}

#[test]
fn the_power_can_fail_again_during_a_recovery() {
    simulate(0..3, |machine| {
        place_orders(&machine.open()?)?;

        for _ in 0..3 {
            machine.cut_power_during(|| bill_in_transactions(&machine.open()?))?;
        }

        finish_billing(&machine.open()?)
    });
}

#[test]
fn an_interrupted_backup_can_be_repeated() {
    simulate(0..3, |machine| {
        let store = machine.open()?;
        place_orders(&store)?;

        machine.cut_power_during(|| Ok(store.backup("/backup").map(drop)?))?;
        machine.open()?.backup("/backup")?;
        machine.cut_power();

        finish_billing(&machine.builder().open("/backup")?)
    });
}

#[test]
fn a_seed_repeats_its_ids_and_times_with_joined_and_cancelled_futures() {
    let (sender, receiver) = channel();
    simulate([1, 1, 2], move |machine| {
        let store = machine.open()?;
        drop(store.topic_async("cancelled").now_or_never());
        let creations = ["a", "b", "c"].map(|name| store.topic_async(name));
        let topics = machine.block_on(try_join_all(creations))?;

        Ok(sender.send((topics[0].id(), machine.now()))?)
    });

    let runs = Vec::from_iter(receiver.try_iter());
    assert_eq!(runs[0], runs[1]);
    assert_ne!(runs[0], runs[2]);
}

#[test]
fn an_old_handle_cannot_change_the_restarted_store() {
    simulate(0..3, |machine| {
        let old = machine.open()?;
        place_orders(&old)?;
        machine.cut_power();
        let new = machine.open()?;

        assert!(place_orders(&old).is_err());
        assert!(old.delete_topic("orders").is_err());
        drop(old);

        finish_billing(&new)
    });
}

#[test]
fn errors_and_panics_with_the_power_on_fail_the_test() {
    let error = failure(|machine| machine.cut_power_during(|| Err("no stock".into())));
    assert!(error.contains("no stock"), "{error}");

    let panic = failure(|machine| {
        machine.cut_power_during(|| {
            let _store = machine.open()?;
            panic!("no stock")
        })
    });
    assert!(panic.contains("no stock"), "{panic}");
}

#[test]
fn a_second_cut_does_not_hide_an_error_in_the_recovery_from_the_first() {
    let message = failure(|machine| {
        let mut is_complete = false;
        machine.cut_power_during(|| {
            let store = machine.open()?;
            place_orders(&store)?;
            store.close()?;
            is_complete = true;
            Ok(())
        })?;

        machine.cut_power_during(|| {
            let _store = machine.open()?;
            if is_complete { Ok(()) } else { Err("cannot recover".into()) }
        })
    });

    assert!(message.contains("cannot recover"), "{message}");
}

#[test]
fn nested_cuts_are_refused() {
    let message = failure(|machine| machine.cut_power_during(|| machine.cut_power_during(|| Ok(()))));

    assert!(message.contains("cannot be nested"), "{message}");
}

#[test]
fn an_overflow_of_the_clock_is_refused() {
    let message = failure(|machine| {
        machine.advance(Duration::MAX);
        Ok(())
    });

    assert!(message.contains("cannot advance the clock"), "{message}");
}

#[test]
fn an_endless_wait_fails_the_test() {
    let message = failure(|machine| {
        let events = machine.open()?.topic("events")?.partition(0)?;
        machine.block_on(events.stream_from(0)?.next());
        Ok(())
    });

    assert!(message.contains("deadlock"), "{message}");
}

#[test]
fn retention_follows_the_simulated_clock() {
    simulate(0..3, |machine| {
        let day = Duration::from_secs(86_400);
        let events = machine.open()?.topic_with("events", TopicConfig::new().retention(7 * day))?;
        events.append(Record::new("event"))?.wait()?;

        machine.advance(6 * day);
        assert_eq!(events.read_all()?.count(), 1);

        machine.advance(2 * day);
        assert_eq!(events.read_all()?.count(), 0);
        Ok(())
    });
}

#[test]
fn an_append_stops_waiting_for_room_when_the_store_goes_offline() {
    simulate(0..3, |machine| {
        let jobs = machine.open()?.topic_with("jobs", TopicConfig::new().max_bytes(1500))?.partition(0)?;
        jobs.append(Record::new([7; 900]))?.wait()?;
        machine.cut_power();
        jobs.delete_before(1).unwrap_err();

        let error = jobs.append_timeout(Record::new([7; 900]), Duration::MAX).unwrap_err();
        assert_eq!(error.kind(), kseg_store::ErrorKind::ReopenRequired);
        Ok(())
    });
}

#[test]
#[should_panic(expected = "has waited for more than 12 simulated hours")]
fn a_loop_that_polls_for_ever_fails() {
    simulate([0], |machine| {
        let mut tail = machine.open()?.topic("events")?.partition(0)?.tail_from(0)?;
        while tail.next_timeout(Duration::from_secs(60))?.is_none() {}
        Ok(())
    });
}
