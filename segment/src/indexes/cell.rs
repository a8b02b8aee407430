//! The indexes of a segment, shared with the eviction queues.

use std::sync::{Arc, Weak};

use crate::eviction::{Evict, Usage};
use crate::indexes::Indexes;
use crate::sync::RwLock;

#[derive(Debug)]
pub(crate) struct IndexCell {
    pub(crate) lock: RwLock<Indexes>,
    usage: Usage,
    pub(crate) cache: Arc<CachedBlocks>,
    /// Has one more owner for each pin.
    pins: Arc<()>,
}

impl IndexCell {
    pub(crate) fn new(indexes: Indexes) -> Arc<Self> {
        Arc::new_cyclic(|cell| IndexCell {
            lock: RwLock::new(indexes),
            usage: Usage::default(),
            cache: Arc::new(CachedBlocks { cell: cell.clone(), usage: Usage::default() }),
            pins: Arc::default(),
        })
    }

    /// Marks the indexes as recently used.
    #[inline]
    pub(crate) fn touch(&self) {
        self.usage.touch();
        self.cache.usage.touch();
    }

    /// Prevents eviction until the result is dropped, for an operation that releases the lock between opening and using the
    /// indexes. The pin is taken before the lock, which orders it with the check in `try_evict`.
    #[must_use]
    pub(crate) fn pin(&self) -> Arc<()> {
        self.pins.clone()
    }
}

impl Evict for IndexCell {
    fn usage(&self) -> &Usage {
        &self.usage
    }

    fn try_evict(&self) -> bool {
        let Some(mut indexes) = self.lock.try_write() else { return false };
        if Arc::strong_count(&self.pins) > 1 {
            return false;
        }
        indexes.evict();
        true
    }
}

/// The cached blocks of both indexes. Evicting them leaves the indexes open, so they need no new validation.
#[derive(Debug)]
pub(crate) struct CachedBlocks {
    cell: Weak<IndexCell>,
    usage: Usage,
}

impl Evict for CachedBlocks {
    fn usage(&self) -> &Usage {
        &self.usage
    }

    fn try_evict(&self) -> bool {
        let Some(cell) = self.cell.upgrade() else { return true };
        let Some(mut indexes) = cell.lock.try_write() else { return false };

        indexes.offset.evict_blocks();
        indexes.time.evict_blocks();
        true
    }
}
