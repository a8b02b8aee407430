//! Workloads that keep many operations in flight, which is where asynchronous I/O can differ from threads.
//!
//! The files last for all rounds. The reference does the same on bare files.
//!
//! The flushes of `flush-partitions` are below 64 KiB, so `+direct` writes them through the page cache. Of the default columns, only
//! `default`, `mmap` and the bare loop write zeros ahead.
//!
//! Each pass of `uncached-reads` reads up to an eighth of 64 MiB. The row is skipped if the kernel reports that under half of the bytes came
//! from a device, but a cache in the device or its host can still serve them. Without `+direct`, recent kernels start a read during the check
//! for cached data, and the ring or a thread only waits for it.

mod flush;
mod reads;

use super::passes::{Passes, Shape, Values, Variants, entrants, entrants_with};
use crate::bench::Bench;
use crate::contest::Unit;
use crate::scenario::{Category, Scenario};

/// The size of a record's value.
const VALUE_BYTES: usize = 4096;
const FLUSH: Shape = Shape { value_bytes: VALUE_BYTES, interfaces: &["default", "uring,dirty=32m"] };
const READS: Shape = Shape { value_bytes: VALUE_BYTES, interfaces: &["default"] };
/// The factor by which slices of flushes are longer than those of the plan: 0.2 s by default.
const STRETCH: u32 = 4;

pub(super) fn scenarios() -> Vec<Scenario> {
    let flush = Scenario::new(
        "flush-partitions",
        "Appends 4 KiB to each of 200 buffered partitions, and flushes the store. Reference: the same writes and concurrent \
         syncs on bare files.",
        Unit::Appends,
        |bench| {
            if bench.deadline.is_set() {
                bench.clean_up_time = flush::clean_up_time(bench)?;
                bench.deadline.require(bench.clean_up_time)?;
            }
            entrants(bench, FLUSH, flush::on_store, flush::bare)
        },
    );
    let flush = flush.with_disk_bytes(|bench, plan| {
        flush::disk_bytes(bench, plan).saturating_mul(candidates(bench, FLUSH))
    });
    let flush = flush.titled("flush 200 logs").in_category(Category::Concurrent).stretched(STRETCH);
    vec![flush.on_request(), cold_reads("uncached-reads", 32)]
}

pub(crate) fn cold_reads(name: &str, in_flight: u8) -> Scenario {
    let about = format!(
        "One task keeps {in_flight} reads of random 4 KiB records in flight, none of which is in the page cache. Reference: \
         the same reads of a bare file."
    );
    let scenario = Scenario::new(name, about, Unit::Lookups, move |bench| {
        let sizes = reads::Sizes::new(in_flight);
        entrants_with(
            bench,
            READS,
            |backend, bench| reads::on_store(backend, bench, &sizes),
            |backend| reads::bare(backend, bench, &sizes),
        )
    });

    let scenario = scenario.with_disk_bytes(|bench, _| reads::disk_bytes(bench) * candidates(bench, READS));
    scenario.titled(&format!("{in_flight} cold reads")).in_category(Category::Concurrent)
}

fn candidates(bench: &Bench, shape: Shape) -> u64 {
    (bench.backends().len() + shape.interfaces.len()) as u64
}
