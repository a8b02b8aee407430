//! Process-wide bounds on the descriptors and index maps of sealed and lean segments, enforced by second-chance eviction.

mod queue;

use std::sync::LazyLock;

use kseg_io_backends::{Backend, descriptor_limit};

pub(crate) use self::queue::{Evict, Queue, Usage};
use crate::error::Error;

/// The most segments in either queue. Each has two maps, and Linux allows a process 65,530 by default.
const SEGMENTS_MAX: usize = 8192;

/// Open `.log` files. With direct I/O, each takes two descriptors.
pub(crate) static FILES: LazyLock<Queue> = LazyLock::new(|| {
    Queue::new(|| (descriptor_limit().unwrap_or(u64::MAX) / 8).clamp(2, SEGMENTS_MAX as u64) as usize)
});

/// The open `.log` files of active lean segments. Evicting one can cost a sync, so they get half of the descriptors.
pub(crate) static ACTIVE_FILES: LazyLock<Queue> = LazyLock::new(|| Queue::new(|| active_files_max(1)));

/// Like [`ACTIVE_FILES`], for direct I/O.
pub(crate) static ACTIVE_DIRECT_FILES: LazyLock<Queue> = LazyLock::new(|| Queue::new(|| active_files_max(2)));

fn active_files_max(descriptors_each: u64) -> usize {
    (descriptor_limit().unwrap_or(u64::MAX) / 2 / descriptors_each).clamp(2, 1 << 20) as usize
}

/// Mapped pairs of indexes.
pub(crate) static MAPS: LazyLock<Queue> = LazyLock::new(|| Queue::new(|| SEGMENTS_MAX));

/// Returns whether the backend's files count against the limits of the process.
pub(crate) fn is_limited(backend: &dyn Backend) -> bool {
    !cfg!(loom) && backend.name() != "memory"
}

/// Halves the queues if `error` is a resource limit, so that a retry can succeed even if the application frees nothing.
pub(crate) fn relieve(backend: &dyn Backend, error: &Error) {
    if error.is_resource_limit() && is_limited(backend) {
        for queue in [&FILES, &ACTIVE_FILES, &ACTIVE_DIRECT_FILES, &MAPS] {
            queue.shrink_to(queue.len() / 2);
        }
    }
}
