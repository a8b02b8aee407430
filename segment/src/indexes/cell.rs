//! The indexes of a segment, shared with the eviction queue.

use std::sync::Arc;

use crate::eviction::{Evict, Usage};
use crate::indexes::Indexes;
use crate::sync::RwLock;

#[derive(Debug)]
pub(crate) struct IndexCell {
    pub(crate) lock: RwLock<Indexes>,
    pub(crate) usage: Usage,
    /// Has one more owner for each pin.
    pins: Arc<()>,
}

impl IndexCell {
    pub(crate) fn new(indexes: Indexes) -> Arc<Self> {
        Arc::new(IndexCell { lock: RwLock::new(indexes), usage: Usage::default(), pins: Arc::default() })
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
