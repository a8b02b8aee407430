//! The byte positions of the fields of a v2 batch header.

/// The base offset, 8 bytes.
pub const BASE_OFFSET: usize = 0;
/// The length of the rest of the batch, 4 bytes.
pub const LENGTH: usize = BASE_OFFSET + 8;
/// The leader epoch, 4 bytes.
pub const EPOCH: usize = LENGTH + 4;
/// The format version, 1 byte.
pub const MAGIC: usize = EPOCH + 4;
/// The CRC-32C of all later bytes of the batch, 4 bytes.
pub const CRC: usize = MAGIC + 1;
/// The codec and the flags, 2 bytes.
pub const ATTRIBUTES: usize = CRC + 4;
/// The last offset minus the base offset, 4 bytes.
pub const LAST_OFFSET_DELTA: usize = ATTRIBUTES + 2;
/// The first timestamp or the delete horizon, 8 bytes.
pub const BASE_TIMESTAMP: usize = LAST_OFFSET_DELTA + 4;
/// The largest timestamp, 8 bytes.
pub const MAX_TIMESTAMP: usize = BASE_TIMESTAMP + 8;
/// The producer id, 8 bytes.
pub const PRODUCER_ID: usize = MAX_TIMESTAMP + 8;
/// The producer epoch, 2 bytes.
pub const PRODUCER_EPOCH: usize = PRODUCER_ID + 8;
/// The sequence number of the first record, 4 bytes.
pub const BASE_SEQUENCE: usize = PRODUCER_EPOCH + 2;
/// The number of records, 4 bytes.
pub const RECORDS_COUNT: usize = BASE_SEQUENCE + 4;
/// The first record. This is also the size of the header.
pub const RECORDS: usize = RECORDS_COUNT + 4;
