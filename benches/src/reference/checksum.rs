//! The reference for encoding and decoding.

use std::hint::black_box;
use std::time::Duration;

use super::{crc, repeat};
use crate::contest::{Slice, Work};
use crate::error::BenchError;

/// The codec reference: a CRC-32C over all values, stored contiguously.
#[derive(Debug)]
pub(crate) struct CrcLoop {
    values: Vec<u8>,
    copy: Option<Vec<u8>>,
}

impl CrcLoop {
    /// Checksums the values in place, like the decoder.
    pub(crate) fn in_place(values: &[Vec<u8>]) -> CrcLoop {
        CrcLoop { values: values.concat(), copy: None }
    }

    /// Copies the values into a reused buffer and checksums the copy, like the encoder.
    pub(crate) fn copying(values: &[Vec<u8>]) -> CrcLoop {
        let values = values.concat();
        CrcLoop { copy: Some(vec![0; values.len()]), values }
    }

    fn pass(&mut self) -> u32 {
        let values = black_box(&self.values);
        let Some(copy) = &mut self.copy else { return crc(values) };
        copy.copy_from_slice(values);
        crc(copy)
    }
}

impl Work for CrcLoop {
    fn check(&mut self) -> Result<u64, BenchError> {
        Ok(self.pass().into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let len = self.values.len();
        let passes = passes(len);
        repeat(at_least, || {
            for _ in 0..passes {
                black_box(self.pass());
            }
            Ok((passes * len) as u64)
        })
    }
}

/// Returns the number of passes over `len` bytes between two clock readings.
pub(crate) fn passes(len: usize) -> usize {
    ((256 << 10) / len.max(1)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_millis(2);

    #[test]
    fn crc_loops_checksum_all_values() {
        let values = [b"ab".to_vec(), Vec::new(), b"cde".to_vec()];
        for mut work in [CrcLoop::copying(&values), CrcLoop::in_place(&values)] {
            assert_eq!(work.check().unwrap(), u64::from(crc_fast::crc32_iscsi(b"abcde")));
            assert_eq!(work.slice(MOMENT).unwrap().units % 5, 0);
        }
    }
}
