//! Per-message checksums of the legacy formats (magic 0 and 1).

/// The offset and the size field in front of a message.
const LOG_OVERHEAD: usize = 12;
/// Checksum, magic, attributes and the lengths of key and value.
const MESSAGE_MIN: usize = 14;

/// Returns whether a message, including its offset and size fields, is long enough and matches `crc`.
///
/// Source: Kafka `LegacyRecord.isValid`, which takes the minimum of magic 0 for magic 1 too.
pub(super) fn is_valid(entry: &[u8], crc: u32) -> bool {
    entry.len() >= LOG_OVERHEAD + MESSAGE_MIN && crc32fast::hash(&entry[LOG_OVERHEAD + 4..]) == crc
}
