//! The adapter between a backend's memory map and the indexes of `kseg-index`.

use kseg_index::Region;
use kseg_io_backends::{IoError, MappedRegion};

/// An index storage [`Region`] backed by a memory-mapped file.
#[derive(Debug)]
pub struct MapRegion {
    map: MappedRegion,
}

impl MapRegion {
    /// Wraps a memory mapping for use as index storage.
    pub fn new(map: MappedRegion) -> Self {
        MapRegion { map }
    }
}

impl Region for MapRegion {
    type Error = IoError;

    #[inline]
    fn len(&self) -> usize {
        self.map.len()
    }

    #[inline(always)]
    fn load<const N: usize>(&self, at: usize) -> [u8; N] {
        self.map.load(at)
    }

    #[inline]
    fn store<const N: usize>(&self, at: usize, bytes: [u8; N]) {
        self.map.store(at, bytes);
    }

    fn flush(&self) -> Result<(), IoError> {
        self.map.flush()
    }
}
