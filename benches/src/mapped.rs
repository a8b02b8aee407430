//! The techniques of the `mmap` backend, for bare loops.

use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use kseg_io_backends::{Advice, BackendSpec, Engine, Op, RawFile, write_all};

use crate::error::BenchError;

/// `mmap` with the store's tuning.
pub(crate) const TUNED_MMAP: &str = "mmap,zeroed=auto,dirty=32m";
/// The size below which kseg copies appends into a map.
pub(crate) const COPIED_BELOW: usize = 2 << 10;
/// The number of small appends before the first map, and the largest step. kseg has the same.
const APPENDS_MIN: u64 = 32;
const STEP_MAX: u64 = 256 << 10;
const PAGE: u64 = 4096;

static ZEROS: LazyLock<Bytes> = LazyLock::new(|| vec![0; 2 * STEP_MAX as usize].into());

/// Returns whether `name` selects the `mmap` engine.
pub(crate) fn is_mmap(name: &str) -> bool {
    name.parse::<BackendSpec>().is_ok_and(|spec| spec.engine == Engine::Mmap)
}

/// Returns whether `name` maps segments or indexes, so that a failure of the disk can raise `SIGBUS`.
pub(crate) fn maps_files(name: &str) -> bool {
    is_mmap(name) || name.parse::<BackendSpec>().is_ok_and(|spec| spec.options.mapped_indexes == Some(true))
}

/// The zeros that are written and mapped ahead of consecutive small appends.
#[derive(Debug, Default)]
pub(crate) struct MapAhead {
    /// The consecutive small appends since the last sync, and their number.
    run: Range<u64>,
    appends: u64,
    zeroed_end: u64,
    mapped_end: u64,
}

impl MapAhead {
    /// Prepares `file` for a small append at `bytes`.
    #[inline]
    pub(crate) fn prepare(&mut self, file: &dyn RawFile, bytes: Range<u64>) -> Result<(), BenchError> {
        if self.run.end != bytes.start {
            self.restart(bytes.start);
        }
        self.run.end = bytes.end;
        self.appends += 1;
        if bytes.end <= self.mapped_end || self.appends < APPENDS_MIN {
            return Ok(());
        }

        let step = (bytes.end - self.run.start).min(STEP_MAX);
        self.mapped_end = (bytes.end + step).next_multiple_of(PAGE);
        let from = self.zeroed_end.max(bytes.start);
        if from < self.mapped_end {
            let zeros = ZEROS.slice(..(self.mapped_end - from) as usize);
            write_all(file, from, zeros.into())?;
            self.zeroed_end = self.mapped_end;
        }

        // Without a map, the append is a system call.
        drop(file.submit(Op::Advise { range: bytes.start..self.mapped_end, how: Advice::WillWrite }).wait());
        Ok(())
    }

    /// Starts a new run at `position`. A sync requires this, because it removes the map.
    pub(crate) fn restart(&mut self, position: u64) {
        *self = MapAhead { run: position..position, zeroed_end: self.zeroed_end, ..MapAhead::default() };
    }
}
