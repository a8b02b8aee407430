//! The interface for benchmarked implementations.

use std::hint::black_box;
use std::time::Duration;

use kseg_bench::{BenchError, Slice, Watch, Work};

/// An implementation of a workload that can run repeatedly on the same input.
pub trait Coder {
    /// Runs the workload once. The result is deterministic and depends on all of the work, so none can be
    /// optimized away.
    ///
    /// # Errors
    /// Fails if encoding or decoding fails, which indicates a bug.
    fn pass(&mut self) -> Result<u64, BenchError>;

    /// Runs the workload once, untimed, and returns a hash that must be equal for all implementations.
    ///
    /// # Errors
    /// See [`pass`](Coder::pass).
    fn hash(&mut self) -> Result<u64, BenchError> {
        self.pass()
    }
}

/// An adapter that times a [`Coder`] as a [`Work`].
pub struct Timed {
    coder: Box<dyn Coder>,
    units: usize,
    passes: usize,
}

impl std::fmt::Debug for Timed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Timed").field("units", &self.units).finish_non_exhaustive()
    }
}

/// The number of bytes to process between clock reads.
const BYTES_PER_CLOCK_READ: usize = 1 << 20;

impl Timed {
    /// Wraps `coder`. Each pass processes `bytes` bytes and counts as `units` units.
    pub fn new(coder: Box<dyn Coder>, units: usize, bytes: usize) -> Timed {
        Timed { coder, units, passes: (BYTES_PER_CLOCK_READ / bytes.max(1)).max(1) }
    }
}

impl Work for Timed {
    fn check(&mut self) -> Result<u64, BenchError> {
        self.coder.hash()
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut watch = Watch::new(at_least);
        while watch.runs() {
            watch.time(|| {
                for _ in 0..self.passes {
                    black_box(self.coder.pass()?);
                }
                Ok((self.passes * self.units) as u64)
            })?;
        }
        Ok(watch.stop())
    }
}

/// Wraps an error from the named implementation.
pub(crate) fn failed(who: &str, error: impl std::fmt::Display) -> BenchError {
    BenchError::Asked(format!("{who}: {error}"))
}

/// Hashes record values in order, for comparing the output of encoders.
pub(crate) fn hash_values<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    values.into_iter().fold(0, |hash, value| crc32c::crc32c_append(hash, value)).into()
}
