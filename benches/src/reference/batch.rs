//! The fields of a version 2 batch that the references check and assign.

use crate::error::BenchError;

const CRC_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const LAST_OFFSET_DELTA_AT: usize = 23;

#[inline]
fn field(batch: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([batch[at], batch[at + 1], batch[at + 2], batch[at + 3]])
}

/// Returns the CRC-32C of `bytes`. As in `kseg-format`, all callers share one copy of the large kernel.
pub(crate) fn crc(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Returns whether the batch's CRC-32C is valid.
#[inline]
pub(crate) fn crc_is_right(batch: &[u8]) -> bool {
    crc(&batch[ATTRIBUTES_AT..]) == field(batch, CRC_AT)
}

/// Returns the error for a corrupt batch at position `at`.
pub(crate) fn wrong_crc(at: u64) -> BenchError {
    BenchError::Wrong {
        what: format!("the CRC validity of the batch at position {at}"),
        expected: 1,
        found: 0,
    }
}

/// Returns the number of offsets that a batch covers.
#[inline]
pub(crate) fn offset_count(batch: &[u8]) -> u64 {
    u64::from(field(batch, LAST_OFFSET_DELTA_AT)) + 1
}

/// Writes `next_offset` into the batch as its base offset, and advances it past the batch.
#[inline]
pub(crate) fn assign_offset(batch: &mut [u8], next_offset: &mut u64) {
    batch[..8].copy_from_slice(&next_offset.to_be_bytes());
    *next_offset += offset_count(batch);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supply::Supply;

    #[test]
    fn a_damaged_batch_stops_the_loop() {
        let mut batch = Supply::new(4 << 10, 1024).unwrap().one();
        assert!(crc_is_right(&batch));
        batch[200] ^= 1;
        assert!(!crc_is_right(&batch));
    }
}
