//! Recognizes a v2 batch whose only damage is in the length or the magic, which the checksum does not cover.

use kseg_format::{BATCH_OVERHEAD, BatchHeader, HEADER_UP_TO_MAGIC, LOG_OVERHEAD};

use super::Walk;
use super::resync::CHECKSUMMED_FROM;
use crate::verify::window::{Result, field};

/// The number of zeros that a batch may end with before preallocated space, if its length is unknown.
const TRAILING_ZEROS_MAX: u64 = 64;

/// Writes the length and magic of a v2 batch of `size` bytes into its header.
pub(crate) fn set_frame(header: &mut [u8; BATCH_OVERHEAD], size: u64) {
    let length = i32::try_from(size.saturating_sub(LOG_OVERHEAD as u64)).unwrap_or(-1);
    header[8..LOG_OVERHEAD].copy_from_slice(&length.to_be_bytes());
    header[HEADER_UP_TO_MAGIC - 1] = 2;
}

impl Walk<'_> {
    /// Returns the corrected header at `start`, if the checksum matches up to the `next` batch or the end of the data.
    pub(super) fn reframe(&mut self, start: u64, next: Option<u64>) -> Result<Option<BatchHeader>> {
        let stored: [u8; BATCH_OVERHEAD] = field(self.file.bytes(start, BATCH_OVERHEAD)?, 0);
        let first = next.unwrap_or(self.file.data_end()?).max(start + BATCH_OVERHEAD as u64);
        let last = next.unwrap_or(self.file.size.min(first + TRAILING_ZEROS_MAX));
        let (mut summed, mut crc) = (start + CHECKSUMMED_FROM, 0);
        for end in first..=last {
            self.file.stream(summed..end, |piece| crc = crc32c::crc32c_append(crc, piece))?;
            summed = end;
            if crc == u32::from_be_bytes(field(&stored, HEADER_UP_TO_MAGIC)) {
                let mut corrected = stored;
                set_frame(&mut corrected, end - start);
                // An unchanged header means that a writer has just completed the batch.
                return Ok(BatchHeader::read(&corrected)
                    .ok()
                    .filter(|header| corrected != stored && header.codec().is_ok()));
            }
        }
        Ok(None)
    }
}
