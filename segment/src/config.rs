//! The topic settings that apply to a segment.

/// The maximum size of a `.log` file in bytes. Kafka stores file positions as signed 32-bit integers.
pub const MAX_SEGMENT_SIZE: u64 = i32::MAX as u64;

/// The settings of a segment, fixed when it is opened. The field docs name the corresponding Kafka topic
/// settings. End a literal with `..Default::default()`, because releases add fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentConfig {
    /// The number of appended bytes that must be exceeded before the next index entry is added
    /// (`index.interval.bytes`). Default: 4096.
    pub index_interval_bytes: u32,
    /// The maximum size of an index file in bytes, rounded down to whole entries (`segment.index.bytes`).
    /// Default: 10 MiB. Minimum: 12.
    pub index_size_max: u32,
    /// The initial length of a new `.log` file in bytes. Default: `None`, which corresponds to
    /// `preallocate=false`.
    pub preallocate: Option<u64>,
    /// The milliseconds subtracted from `segment.ms` for this segment. The log picks a random value bounded
    /// by `segment.jitter.ms`. Default: 0.
    pub roll_jitter_ms: i64,
    /// The maximum decompressed size of a batch in bytes. It applies to lookups by timestamp and to reads of
    /// compressed legacy batches. Default: `i32::MAX`, the largest possible batch.
    pub decompressed_limit: usize,
    /// Whether the segment uses few resources, for programs with many partitions. Default: `false`.
    ///
    /// | While the segment is active | Default, as in Kafka | Lean |
    /// |---|---|---|
    /// | Index files | Are sparse files of the maximum size | Grow with their entries |
    /// | The `.log` file after repeated large flushes with direct I/O | Has its exact length | Can end with zeros, which saves a write |
    /// | The descriptor and any maps | Stay open | Are closed near the limits of the process, and reopened on demand |
    #[doc(hidden)]
    pub is_lean: bool,
    /// Whether a call fails if a full disk refuses the file of an index. By default, the index then stays in memory.
    ///
    /// Set it if you can free space for the file, because other processes take a missing index for damage.
    #[doc(hidden)]
    pub requires_index_files: bool,
    /// Whether the index files of an active segment may lag, because no program trusts them without a check. Default: `false`.
    ///
    /// A close then does not sync entries that only extend their last block. A new segment keeps the descriptors that created them.
    #[doc(hidden)]
    pub has_lagging_indexes: bool,
}

impl Default for SegmentConfig {
    fn default() -> Self {
        SegmentConfig {
            index_interval_bytes: 4096,
            index_size_max: 10_485_760,
            preallocate: None,
            roll_jitter_ms: 0,
            decompressed_limit: i32::MAX as usize,
            is_lean: false,
            requires_index_files: false,
            has_lagging_indexes: false,
        }
    }
}
