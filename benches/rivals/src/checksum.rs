//! CRC-32C benchmarks.

use bytes::Bytes;
use kseg_bench::BenchError;

use crate::coder::Coder;

/// The `crc32c` crate, which kseg-format uses by default.
#[derive(Debug)]
pub(crate) struct Crc32c(pub(crate) Bytes);

impl Coder for Crc32c {
    fn pass(&mut self) -> Result<u64, BenchError> {
        Ok(crc32c::crc32c(&self.0).into())
    }
}

/// The `crc-fast` crate, which kseg-format uses with the `crc-fast` feature.
#[derive(Debug)]
pub(crate) struct CrcFast(pub(crate) Bytes);

impl Coder for CrcFast {
    fn pass(&mut self) -> Result<u64, BenchError> {
        Ok(crc_fast::crc32_iscsi(&self.0).into())
    }
}
