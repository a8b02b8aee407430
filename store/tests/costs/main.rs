//! Checks the table of `docs/costs.md`. It counts work, and never time.
//!
//! Each call runs at one size, and with ten times the data in each [dimension](table::Dimension). The simulation runs
//! all threads on one real thread and in a fixed order, so the counts include background work and repeat exactly.
//! Pass `--nocapture` to see them.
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
