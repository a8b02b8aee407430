//! The choices that make Kafka's storage fast, each paired with its alternative.
//!
//! The alternative is the reference of its scenario. All candidates use blocking system calls and the page cache, as Kafka
//! does, whatever the backends of the run.
//!
//! | Scenario | Verification |
//! |---|---|
//! | `design-writes` | Every block of a slice is read back |
//! | `design-cache` | Equal checksums. The process's device reads confirm the cache state. |
//! | `design-sendfile` | The checksum of the received bytes once, and their number in each slice |
//! | `design-index` | The position of every lookup |

mod index;
mod reads;
mod send;
mod writes;

use std::sync::Arc;

use kseg_io_backends::{Backend, StdBackend};

use crate::bench::Bench;
use crate::contest::{Entrant, Unit, Work};
use crate::error::BenchError;
use crate::filled::Filled;
use crate::medium::Medium;
use crate::scenario::Scenario;

/// The size of the files at full scale.
const FILE_BYTES_MAX: u64 = 128 << 20;

pub(super) fn scenarios() -> Vec<Scenario> {
    let scenarios = [
        Scenario::new(
            "design-writes",
            "Overwrites 4 KiB blocks of one file (128 MiB at full scale) in order, with a sync after each MiB. Reference: \
             the same blocks in random order.",
            Unit::Bytes,
            writes::entrants,
        ),
        Scenario::new(
            "design-cache",
            "Reads a segment from the page cache in 1 MiB reads. Reference: the same reads after an eviction.",
            Unit::Bytes,
            reads::entrants,
        ),
        Scenario::new(
            "design-sendfile",
            "Sends a cached segment to a loopback socket with sendfile, 256 KiB at a time. Reference: read and write.",
            Unit::Bytes,
            send::entrants,
        ),
        Scenario::new(
            "design-index",
            "Finds random offsets in a cached log of 256-byte batches, with an index entry every 4 KiB and every 64 KiB. \
             Reference: an entry for every batch.",
            Unit::Lookups,
            index::entrants,
        ),
    ];
    // The three logs of `design-index` and their indexes take the most space.
    scenarios.map(|scenario| scenario.with_disk_bytes(|bench, _| 2 * file_bytes(bench))).into()
}

fn file_bytes(bench: &Bench) -> u64 {
    bench.scale().file_cap.min(FILE_BYTES_MAX)
}

fn backend() -> Arc<dyn Backend> {
    Arc::new(StdBackend::new())
}

/// Returns a log with one cached segment.
fn cached_log(bench: &Bench) -> Result<Arc<Filled>, BenchError> {
    bench.require_memory(file_bytes(bench))?;
    Filled::new(backend(), Medium::File, bench.dir(), file_bytes(bench)).map(Arc::new)
}

/// Returns the reference, which must be the first candidate.
fn alternative(name: &str, work: impl Work + 'static) -> Entrant {
    Entrant { name: name.to_owned(), reference: None, goal: None, work: Box::new(work) }
}

/// Returns a candidate that is compared with the [`alternative`].
fn choice(name: &str, work: impl Work + 'static) -> Entrant {
    Entrant { reference: Some(0), ..alternative(name, work) }
}

/// Skips the scenario if the directory is in memory.
fn require_disk(bench: &Bench) -> Result<(), BenchError> {
    let dir = bench.dir().canonicalize().map_err(BenchError::io("resolve", bench.dir()))?;
    let mount = crate::environment::Mount::of(&dir)?;

    if mount.is_in_memory() {
        return Err(BenchError::Unsuited(format!("{} has no disk; point --dir at one", mount.kind)));
    }
    Ok(())
}
