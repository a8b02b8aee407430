//! Sampling the latency of appends.

use crate::kafka::dir_shared::pressure::Pressure;
use crate::kafka::partition::{Inner, Log};

/// One in this many appends is timed, because reading the clock has a measurable cost.
const SAMPLED: u64 = 16;

/// # Backpressure
#[doc(hidden)]
impl Log {
    /// Returns the cumulative append and flush latency.
    pub fn pressure(&self) -> Pressure {
        self.inner.pressure.snapshot()
    }
}

impl Inner {
    /// Records the duration of the log's `count`th append, if it is sampled.
    #[inline]
    pub(crate) fn note_append(&self, count: u64, begun_ms: i64) {
        if count.is_multiple_of(SAMPLED) {
            self.pressure.appended(self.clock.now_ms().saturating_sub(begun_ms));
        }
    }
}
