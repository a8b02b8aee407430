//! Checks the tables of `docs/costs.md`. It counts work, and never time.
//!
//! Each call runs at one size, and with ten times the data in each [dimension](table::Dimension). The simulation runs
//! all threads on one real thread and in a fixed order, so the counts include background work and repeat exactly.
//! Pass `--nocapture` to see them.
//!
//! Each call runs after a restart, warm, and after an idle period. The counts of appends, flushes, rolls, truncations and lookups are
//! also pinned.
//!
//! A broker's calls run with ten times the producers, open transactions, transactions above the high watermark, aborts or leader epochs.
//! For these calls, the test also counts the instructions of the calling thread with Valgrind, and allows a quarter more. That reveals
//! even a loop that allocates nothing. The other calls and the first append of an epoch have no such check. The README's test command
//! counts instructions for one of these five quantities, and the nightly run for all. Without Valgrind, that part prints `SKIPPED`.
#![cfg(not(loom))]

mod broker_calls;
mod cost;
mod index_memory;
mod instructions;
mod log_calls;
mod open_calls;
mod retention;
mod roll_calls;
mod sample;
mod skip;
mod store_calls;
mod system_calls;
mod table;
mod topic_calls;

#[test]
fn costs_of_a_log_grow_only_as_stated() {
    table::check(log_calls::ROWS);
}

#[test]
fn costs_of_rolls_grow_only_as_stated() {
    table::check(roll_calls::ROWS);
}

#[test]
fn costs_of_a_broker_grow_only_as_stated() {
    table::check(broker_calls::ROWS);
    table::check(broker_calls::BACKGROUND_ROWS);
}

#[test]
fn instructions_of_a_broker_grow_only_as_stated() {
    instructions::check(&Vec::from_iter(broker_calls::ROWS.iter().chain(broker_calls::BULK_ROWS)));
}

#[test]
fn costs_of_a_store_grow_only_as_stated() {
    table::check(store_calls::ROWS);
}

#[test]
fn costs_of_topic_changes_grow_only_as_stated() {
    table::check(topic_calls::ROWS);
}
