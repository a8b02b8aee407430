//! Process-wide bounds on the descriptors, maps and index memory of segments, enforced by second-chance eviction.
//!
//! Kafka keeps a descriptor and two maps open for every segment, and two sparse 10 MiB files for every active one. That
//! limits the number of segments and topics.
//!
//! A file with unsynced changes is synced before its descriptor is closed. After a failed sync it stays open, so that the
//! next append or flush reports the error.
//!
//! | Kept open | Bound for the process |
//! |---|---|
//! | The `.log` files of inactive segments | `ulimit -n` / 8, up to 16,384 |
//! | The indexes of inactive segments | 16,384 segments |
//! | Index files that are written repeatedly | `ulimit -n` / 64 descriptors, or twice that with direct I/O |
//!
//! Other files are reopened on demand. A file that a `FileRegion` holds stays open, and so does an active segment, unless it is lean.

mod queue;

use kseg_io_backends::Backend;
use kseg_io_backends::internal::descriptor_limit;

pub(crate) use self::queue::{Evict, Queue, Usage};
use crate::error::Error;
use crate::sync::{ProcessLocal, is_simulated};

/// The most segments in a queue. Each can have two maps, and Linux allows a process 65,530 by default.
const SEGMENTS_MAX: usize = if cfg!(test) { 64 } else { 16_384 };

/// The files by which [`FILES`] stays below its share. With direct I/O, the queues and the running jobs can take nine tenths of
/// the descriptors. Under a low limit, the rest is too little for the journal, locks, rings and standard streams.
const FILES_HEADROOM: u64 = 8;

/// Open `.log` files. With direct I/O, each takes two descriptors.
pub(crate) static FILES: ProcessLocal<Queue> = ProcessLocal::new(|| Queue::new(files_max));

fn files_max() -> usize {
    let share = descriptor_limit().unwrap_or(u64::MAX) / 8;
    share.saturating_sub(FILES_HEADROOM).clamp(2, SEGMENTS_MAX as u64) as usize
}

/// The open `.log` files of active lean segments. Evicting one can cost a sync, so they get half of the descriptors.
pub(crate) static ACTIVE_FILES: ProcessLocal<Queue> =
    ProcessLocal::new(|| Queue::new(|| active_files_max(1)));

/// Like [`ACTIVE_FILES`], for direct I/O.
pub(crate) static ACTIVE_DIRECT_FILES: ProcessLocal<Queue> =
    ProcessLocal::new(|| Queue::new(|| active_files_max(2)));

fn active_files_max(descriptors_each: u64) -> usize {
    (descriptor_limit().unwrap_or(u64::MAX) / 2 / descriptors_each).clamp(2, 1 << 20) as usize
}

/// The index files that stay open between writes.
pub(crate) static INDEX_FILES: ProcessLocal<Queue> =
    ProcessLocal::new(|| Queue::new(|| (descriptor_limit().unwrap_or(u64::MAX) / 64).min(1024) as usize));

/// Open pairs of indexes.
pub(crate) static OPEN_INDEXES: ProcessLocal<Queue> = ProcessLocal::new(|| Queue::new(|| SEGMENTS_MAX));

/// The pairs of indexes that have cached blocks.
pub(crate) static CACHED_INDEXES: ProcessLocal<Queue> = ProcessLocal::new(|| Queue::new(|| SEGMENTS_MAX));

/// The limit for those blocks. It holds the offset indexes of at least 32 GiB of segments at Kafka's interval of 4 KiB, and
/// of 8 GiB at a store's 1 KiB.
pub(crate) const CACHE_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 64 << 20 };

/// Returns whether the backend's files count against the limits of the process.
pub(crate) fn is_limited(backend: &dyn Backend) -> bool {
    // The queues would only add interleavings to a loom model. They have a model of their own.
    !cfg!(loom) && (backend.name() != "memory" || is_simulated())
}

/// Halves the queues if `error` is a resource limit, so that a retry can succeed even if the application frees nothing.
pub(crate) fn relieve(backend: &dyn Backend, error: &Error) {
    if error.is_resource_limit() && is_limited(backend) {
        INDEX_FILES.get().shrink_to(0);
        for queue in [&FILES, &ACTIVE_FILES, &ACTIVE_DIRECT_FILES, &OPEN_INDEXES].map(ProcessLocal::get) {
            queue.shrink_to(queue.len() / 2);
        }
    }
}

#[cfg(all(test, target_os = "linux", not(loom)))]
mod tests {
    use kseg_format::{Offset, testing};

    use super::{CACHE_BYTES_MAX, SEGMENTS_MAX};
    use crate::indexes::blocks::cached_bytes;
    use crate::{Segment, SegmentConfig};

    #[test]
    fn the_cache_is_bounded_for_active_and_sealed_segments() {
        const BATCHES: i64 = 2000;
        let (dir, backend) = (tempfile::tempdir().unwrap(), kseg_io_backends::open("std").unwrap());
        let config = SegmentConfig { index_interval_bytes: 0, ..SegmentConfig::default() };

        let mut segments = Vec::new();
        for number in 0..8 {
            let base = number * BATCHES;
            let segment =
                Segment::create(backend.clone(), dir.path(), Offset::new(base), config.clone(), 0).unwrap();
            for offset in base..base + BATCHES {
                let batch = testing::padded(testing::stored(offset, 0), &[offset], 100);
                segment.append(Offset::new(offset), batch.into()).unwrap();
                assert!(cached_bytes() <= CACHE_BYTES_MAX);
            }
            if number % 2 == 0 {
                segment.seal().unwrap();
            }
            segments.push(segment);
        }

        for number in (1..BATCHES).step_by(97) {
            for segment in &segments {
                let offset = Offset::new(segment.base_offset().get() + number);
                let entry = segment.with_offset_index(|index| Ok(index.lookup(offset))).unwrap();
                assert_eq!((entry.offset, entry.position), (offset, 100 * number as u32));
                assert!(cached_bytes() <= CACHE_BYTES_MAX);
            }
        }
    }

    #[test]
    fn the_maps_of_sealed_segments_are_bounded() {
        let (dir, backend) =
            (tempfile::tempdir().unwrap(), kseg_io_backends::open("std,index=mmap").unwrap());
        let sealed = |base| {
            let config = SegmentConfig { index_size_max: 120, ..SegmentConfig::default() };
            let segment = Segment::create(backend.clone(), dir.path(), base, config, 0).unwrap();
            let options = kseg_format::BatchOptions { base_offset: base, ..Default::default() };
            segment.append(base, testing::batch(options, 1, None::<&[u8]>, ["value"]).freeze()).unwrap();
            segment.seal().unwrap();
            segment
        };
        let segments: Vec<_> = (0..2 * SEGMENTS_MAX as i64).map(|base| sealed(Offset::new(base))).collect();
        assert!(segments.iter().all(|segment| segment.time_entries().unwrap().len() == 1));
        let (maps, folder) =
            (std::fs::read_to_string("/proc/self/maps").unwrap(), dir.path().to_str().unwrap());
        let count = maps.lines().filter(|line| line.contains(folder) && line.ends_with(".timeindex")).count();
        assert!((1..=SEGMENTS_MAX).contains(&count), "{count} maps");
    }
}
