//! The retention limits that apply to the segments on disk.

use kseg_log::LogConfig;

use crate::space::offload::local_limits;

/// The number of segments into which a retention limit is divided.
pub(crate) const SEGMENTS_PER_LIMIT: u8 = 4;
/// The smallest value of `segment.bytes`.
pub(crate) const SEGMENT_BYTES_MIN: i32 = 1 << 20;

/// Returns whether retention or compaction applies, which see only the records in the segments.
pub(crate) fn is_managed(config: &LogConfig, archived: bool) -> bool {
    config.cleanup_policy.compact || retention_limits(config, archived) != (None, None)
}

/// Returns the lowest limits of size and age for the segments on disk.
pub(crate) fn retention_limits(config: &LogConfig, archived: bool) -> (Option<u64>, Option<i64>) {
    let (bytes, ms) = if archived { local_limits(config) } else { (None, None) };
    let total = Some(config).filter(|config| config.cleanup_policy.delete);
    (
        total.and_then(LogConfig::retention_size_max).into_iter().chain(bytes).min(),
        total.and_then(LogConfig::retention_age_ms_max).into_iter().chain(ms).min(),
    )
}

/// Returns the size at which appends must roll a segment, if the retention limit requires less than `segment.bytes`.
pub(crate) fn segment_size_for_retention(config: &LogConfig, archived: bool) -> Option<i32> {
    let limit = retention_limits(config, archived).0?;
    let size = i32::try_from(limit / u64::from(SEGMENTS_PER_LIMIT)).ok()?;
    // A segment must hold the largest batch.
    Some(size.max(SEGMENT_BYTES_MIN).max(config.max_message_bytes))
        .filter(|&size| size < config.segment_size_max())
}
