//! Writes zeros ahead of a file that receives repeated small syncs.
//!
//! Syncing an overwrite changes no metadata, so it needs no journal commit. The appending thread writes the
//! zeros under the writer lock, so they cannot overwrite data. The next sync makes them durable.

use bytes::Bytes;

use crate::backend::RawFile;
use crate::error::IoError;
use crate::op::Through;

/// The most bytes in a small sync. For much larger ones, writing twice costs more than the journal commit.
const SMALL_SYNC: u64 = 16 << 10;
/// The number of consecutive small syncs after which zeroing starts.
const SYNCS_MIN: u32 = 8;
/// The largest step. Larger steps add latency to one append without raising throughput.
const STEP_MAX: u64 = 256 << 10;
const PAGE: u64 = 4096;
/// Zeros stop at the maximum size of a Kafka segment, because a longer file could not be opened after a crash.
const END_MAX: u64 = i32::MAX as u64;

/// The state of [`AppendPlan::zeroed_auto`](crate::AppendPlan::zeroed_auto) for one file.
#[derive(Debug, Default)]
pub(super) struct ZeroFill {
    /// The end of the zeros written so far.
    end: u64,
    /// The durable mark at the previous append.
    durable: u64,
    /// The number of consecutive small syncs, and the position of the first.
    syncs: u32,
    first_sync: u64,
}

impl ZeroFill {
    /// Writes more zeros if an append at `start..end` would use them up and recent syncs were small.
    ///
    /// # Errors
    /// Returns write errors, except a shortage: the append itself may still fit.
    pub(super) fn prepare(
        &mut self,
        file: &dyn RawFile,
        start: u64,
        end: u64,
        durable: u64,
    ) -> Result<(), IoError> {
        if end.saturating_sub(durable) > SMALL_SYNC {
            self.syncs = 0;
        } else if durable != self.durable {
            if self.syncs == 0 {
                self.first_sync = durable;
            }
            self.syncs = self.syncs.saturating_add(1);
        }
        self.durable = durable;
        if self.syncs < SYNCS_MIN || end < self.end || end >= END_MAX {
            return Ok(());
        }
        // The step grows with the data, so a small file stays small.
        let step = end.saturating_sub(self.first_sync).min(STEP_MAX);
        let (from, to) = (start.max(self.end), (end + step).next_multiple_of(PAGE).min(END_MAX));
        let zeros = Bytes::from(vec![0; (to - from) as usize]);
        // A short write is not continued, because it indicates a full disk or a file size limit.
        match file.write(from, zeros.into(), Through::No).result {
            Ok(written) => self.end = from + written,
            Err(error) if error.is_shortage() => self.syncs = 0,
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
