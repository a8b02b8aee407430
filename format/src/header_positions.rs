//! The byte positions of the fields of a v2 batch header. Not part of the stable API.

pub const BASE_OFFSET: usize = 0;
pub const LENGTH: usize = BASE_OFFSET + 8;
pub const EPOCH: usize = LENGTH + 4;
pub const MAGIC: usize = EPOCH + 4;
pub const CRC: usize = MAGIC + 1;
pub const ATTRIBUTES: usize = CRC + 4;
pub const LAST_OFFSET_DELTA: usize = ATTRIBUTES + 2;
pub const BASE_TIMESTAMP: usize = LAST_OFFSET_DELTA + 4;
pub const MAX_TIMESTAMP: usize = BASE_TIMESTAMP + 8;
pub const PRODUCER_ID: usize = MAX_TIMESTAMP + 8;
pub const PRODUCER_EPOCH: usize = PRODUCER_ID + 8;
pub const BASE_SEQUENCE: usize = PRODUCER_EPOCH + 2;
pub const RECORDS_COUNT: usize = BASE_SEQUENCE + 4;
pub const RECORDS: usize = RECORDS_COUNT + 4;
