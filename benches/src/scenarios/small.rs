//! Small operations in the page cache, which is where a memory map can differ from system calls.
//!
//! Both use a `Buffered` topic with default options. The reference for appends checks the CRC of an encoded batch and writes it. The
//! reference for lookups reads only the value, at a known position.
//! On maps, the reference writes zeros ahead in the same steps as `mmap`.

mod appends;
mod lookups;

use std::sync::Arc;

use kseg_io_backends::Backend;
use kseg_store::{Durability, Partition, Store, TopicConfig};

use super::passes::entrants;
use crate::contest::Unit;
use crate::error::BenchError;
use crate::filled::ScratchDir;
use crate::mapped::TUNED_MMAP;
use crate::scenario::{Category, Scenario};

const INTERFACES: &[&str] = &[TUNED_MMAP, "default"];
/// The operations between two readings of the clocks.
const PASS_RECORDS: u64 = 1024;
/// The factor by which slices of appends are longer than those of the plan: 0.1 s by default.
const STRETCH: u32 = 2;

pub(super) fn scenarios() -> Vec<Scenario> {
    let appends = Scenario::new(
        "small-appends",
        "Appends one 100-byte record per write to a buffered topic, final sync included. Reference: the same writes to a \
         bare file.",
        Unit::Appends,
        |bench| entrants(bench, appends::SHAPE, appends::on_store, appends::bare),
    );
    let lookups = Scenario::new(
        "cached-lookups",
        "Gets one random 1 KiB record at a time from a cached topic with default batches. Reference: reads of only the \
         values from a bare file.",
        Unit::Lookups,
        |bench| entrants(bench, lookups::SHAPE, lookups::on_store, lookups::bare),
    );

    let appends = appends.titled("small appends").with_disk_bytes(|_, plan| appends::disk_bytes(plan));
    let lookups = lookups.titled("cached lookups").with_disk_bytes(|bench, _| lookups::disk_bytes(bench));
    [appends.stretched(STRETCH), lookups].map(|scenario| scenario.in_category(Category::Small)).into()
}

/// Creates a store with default options, and the buffered partition `t-0`.
fn buffered_partition(backend: &Arc<dyn Backend>, dir: &ScratchDir) -> Result<Partition, BenchError> {
    let store = Store::builder().custom_backend(Arc::clone(backend)).open(dir.path())?;
    let topic = store.topic_with("t", TopicConfig::new().durability(Durability::Buffered))?;

    // Otherwise, the first checkpoints would be written during the measurement.
    store.run_maintenance()?;
    Ok(topic.partition(0)?)
}
