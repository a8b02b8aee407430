//! The limits of the files that are read whole. `docs/limits.md` lists them.
//!
//! Each expansion covers the shortest entries of the format, and the copies that an open keeps.

use kseg_io_backends::internal::FileLimit;

/// A checkpoint of offsets or of leader epochs. It has room for 230,000 partitions with the longest names.
pub const CHECKPOINT: FileLimit = FileLimit::new(64 << 20, 32);
/// `kseg-topics.json`, `kseg-topics.changes` or `kseg-config.json`. It is ample for 100,000 topics.
pub const TOPICS: FileLimit = FileLimit::new(64 << 20, 32);
/// The settings of a standalone log.
pub(crate) const SETTINGS: FileLimit = FileLimit::new(1 << 20, 32);
/// The manifest. It has room for ten million segments.
pub const MANIFEST: FileLimit = FileLimit::new(512 << 20, 16);
/// A producer snapshot.
pub const SNAPSHOT: FileLimit = FileLimit::new(i32::MAX as u64, 12);
/// The files that a segment swap replaces.
pub(crate) const SWAP_LIST: FileLimit = FileLimit::new(16 << 20, 16);
/// `meta.properties`, a broker's settings or the marker of a clean shutdown.
pub(crate) const PROPERTIES: FileLimit = FileLimit::new(4 << 20, 48);

/// The size limit for reading the pending file of a partition.
pub(crate) const PENDING_SIZE_MAX: u64 = 1 << 31;

/// The maximum decompressed size of a batch. Kafka has the same limit, the maximum length of a Java array.
pub const DECOMPRESSED_MAX: usize = i32::MAX as usize;
