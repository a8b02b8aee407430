//! Reference loops: the least work that a scenario requires, written directly over system calls and memory.
//!
//! A reference uses the same optimizations as the log and the same input in the same cache state. Its result is verified
//! like the log's.
//!
//! | Type | Reference for |
//! |---|---|
//! | [`BareFile`] | Appends to one file |
//! | [`BarePartition`] | Appends with rolls, retention and a shared sync |
//! | [`ReadLoop`] | Sequential reads |
//! | [`SearchLoop`] | Lookups by offset |
//! | [`CrcLoop`] | Encoding and decoding |
//! | [`Fastest`] | A row whose loop can use several interfaces |
//!
//! # Single operations
//!
//! A reference does the least work that the scenario requires, with the techniques that kseg uses, including `crc-fast`.
//!
//! | Scenario | Reference |
//! |---|---|
//! | Appends | The fastest bare loop, with the backend's preallocation, zeroing, padding, writeback, maps, queue depth and registered buffers |
//! | Many durable producers | One thread per partition writes all batches and syncs once, without waking producers |
//! | Tailing readers | Readers copy from memory. `append-128k-tailed` compares each backend with itself without readers. |
//! | `append-128k-direct` | fio, if installed: io_uring, depth 8, registered files, registered buffers in huge pages, a zeroed file and a sync after 48 MiB |
//! | `batch-writer-*` | Encodes, writes and syncs the same batches |
//! | `lookup` | A binary search and one `pread` in a cached 1 GiB log. For `mmap`, a copy from a map. |
//! | `read-*`, `scan-crc` | `pread` or a pass over memory, in the same cache state |
//! | `recover`, `recover-cold` | Reads 512 MiB from the device and checks the CRCs |
//! | `clean` | Compacts 256 MiB with about 25,000 keys, with read-ahead and writer threads, preallocation and a sync |
//! | `encode-*`, `decode-*` | One copy and a CRC; only a CRC |
//! | `many-*` | One partition or segment instead of 64 of 10,000. With `-all`, as many bare files. |
//!
//! `mmap` is left out of `read-cold`, because mapped pages cannot be evicted, and of `many-*-all`, whose references have no maps. It also cannot run
//! `append-durable-4k-zeroed`.
//!
//! The references for compaction, the batch writer and `broker` use buffered writes, so a direct backend can exceed them.
//!
//! # The check against fio
//!
//! `cargo xtask nightly --only references` requires the bare loop to reach 0.9 of fio in the six default rows that measure a store's rate.
//! It selects fio's best engine in three trials, and takes the median of seven paired rounds, or of 14 after a miss. fio cannot run
//! `mixed`, and has no group commit, so it is a low bar for `durable-64`. `KSEG_BENCH` names a program to use instead of a release build.

mod batch;
mod checksum;
mod fastest;
mod file;
mod interfaces;
mod partition;
mod read;
mod search;
mod threads;

use std::time::{Duration, Instant};

pub(crate) use self::batch::{assign_offset, crc, crc_is_right, offset_count, wrong_crc};
pub(crate) use self::checksum::{CrcLoop, passes};
pub(crate) use self::fastest::Fastest;
pub(crate) use self::file::{BareFile, Syncs};
pub(crate) use self::interfaces::available;
pub(crate) use self::partition::{BarePartition, BatchPlace, Cursor, PartitionOptions};
pub(crate) use self::read::{READ_BYTES, ReadLoop, Reader, Store, Use, sum};
pub(crate) use self::search::{CHECKED_LOOKUPS, IndexEntry, Indexed, LOOKUP_SEED, LOOKUPS, SearchLoop};
pub(crate) use self::threads::read_on_threads;
use crate::contest::{Slice, Watch};
use crate::error::BenchError;

/// Calls `step`, which returns the units it completed, for at least `at_least` without stopping the clock.
pub(crate) fn repeat(
    at_least: Duration,
    mut step: impl FnMut() -> Result<u64, BenchError>,
) -> Result<Slice, BenchError> {
    let mut watch = Watch::new(at_least);
    watch.time(|| {
        let start = Instant::now();
        let mut units = step()?;
        while start.elapsed() < at_least {
            units += step()?;
        }
        Ok(units)
    })?;
    Ok(watch.stop())
}
