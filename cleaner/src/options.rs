//! Options for a single cleaner.

use crate::error::{Error, Result};
use crate::offset_map::SLOT_BYTES;

/// The compaction policy for records without a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[allow(clippy::exhaustive_enums, reason = "records are either kept or discarded")]
pub enum NullKey {
    /// Retains keyless records, so switching a log from `cleanup.policy=delete` to `compact` does not lose
    /// them.
    #[default]
    Keep,
    /// Discards keyless records and counts them as invalid, as Kafka does.
    Discard,
}

/// Options for a [`Cleaner`](crate::Cleaner). The default sizes match Kafka's with one cleaner thread.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct CleanerOptions {
    /// The memory budget of the offset map in bytes (`log.cleaner.dedupe.buffer.size`). Must fit at least one
    /// key after applying `load_factor`. Default: 134217728.
    ///
    /// Each key takes 24 bytes. The first round after an open can take an eighth more than the budget.
    pub map_bytes: usize,
    /// The fraction of the offset map that a round may fill (`log.cleaner.io.buffer.load.factor`). Must be
    /// strictly between 0 and 1. Default: 0.9.
    pub load_factor: f64,
    /// The size of each read and write buffer (half of `log.cleaner.io.buffer.size`). Default: 262144.
    /// Minimum: 512.
    ///
    /// A parallel round uses four of each. A buffer grows temporarily to hold a larger batch.
    pub io_buffer_bytes: usize,
    /// The policy for records without a key. Default: [`NullKey::Keep`].
    pub null_key: NullKey,
    /// Whether to compare the actual keys, not just their hashes, before discarding a record. Costs one
    /// lookup per discarded record. Default: false.
    pub verify_keys: bool,
    /// Whether a round uses two extra threads: one to read ahead, and one to write, sync and swap segments.
    /// If `false`, the calling thread does everything in a deterministic order. Default: true.
    pub parallel: bool,
    /// The maximum decompressed size of one batch in bytes. Default: 2147483647.
    pub decompressed_limit: usize,
}

impl Default for CleanerOptions {
    fn default() -> Self {
        CleanerOptions {
            map_bytes: 128 << 20,
            load_factor: 0.9,
            io_buffer_bytes: 256 << 10,
            null_key: NullKey::Keep,
            verify_keys: false,
            parallel: true,
            decompressed_limit: i32::MAX as usize,
        }
    }
}

impl CleanerOptions {
    /// Returns the maximum number of distinct keys that one round can index.
    pub(crate) fn usable_slots(&self) -> usize {
        ((self.map_bytes / SLOT_BYTES) as f64 * self.load_factor) as usize
    }

    /// Checks that every option is in range.
    ///
    /// # Errors
    /// [`Error::Config`] for the first invalid option.
    pub fn validate(&self) -> Result<()> {
        let wrong = |name, expected: String, found: String| Err(Error::Config { name, expected, found });
        if !(self.load_factor > 0.0 && self.load_factor < 1.0) {
            let found = self.load_factor.to_string();
            return wrong("load_factor", "a number above 0 and below 1".to_owned(), found);
        }
        if self.usable_slots() < 1 {
            let expected = format!("enough for one {SLOT_BYTES}-byte entry after applying load_factor");
            return wrong("map_bytes", expected, self.map_bytes.to_string());
        }
        if self.io_buffer_bytes < 512 {
            return wrong("io_buffer_bytes", "at least 512".to_owned(), self.io_buffer_bytes.to_string());
        }
        Ok(())
    }
}
