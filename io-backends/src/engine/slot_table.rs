//! Storage for the in-flight operations of an asynchronous engine.

use std::fmt;

use crate::sync::Mutex;

/// The number of key bits for the slot index. The rest hold the generation.
const PLACE_BITS: u32 = 24;
const PLACE_MASK: u64 = (1 << PLACE_BITS) - 1;

/// A bounded table that owns the buffers of in-flight operations while the kernel or another thread uses
/// them.
///
/// Insert an operation on submission and remove it on completion. Each key includes a generation, so a late
/// or duplicate completion cannot match a reused slot. Use the completion queue's size as the capacity to
/// prevent overflow. Dropping the table drops its operations: see [`SlotTable::drain`].
///
/// ```
/// use kseg_io_backends::custom::SlotTable;
///
/// let flying = SlotTable::new(1);
/// let key = flying.insert(b"owned until then".to_vec()).unwrap();
/// assert_eq!(flying.insert(Vec::new()), Err(Vec::new()), "there is room for one");
/// assert_eq!(flying.complete(key).unwrap(), b"owned until then");
/// assert_eq!(flying.complete(key), None, "it completes once");
/// ```
pub struct SlotTable<T> {
    capacity: usize,
    inner: Mutex<Inner<T>>,
}

struct Inner<T> {
    slots: Vec<Slot<T>>,
    free: Vec<usize>,
    flying: usize,
}

struct Slot<T> {
    generation: u64,
    operation: Option<T>,
}

impl<T> SlotTable<T> {
    /// Creates a table for up to `capacity` operations. The capacity is capped at 2^24.
    pub fn new(capacity: usize) -> Self {
        let inner = Inner { slots: Vec::new(), free: Vec::new(), flying: 0 };
        Self { capacity: capacity.min(1 << PLACE_BITS), inner: Mutex::new(inner) }
    }

    /// Inserts an operation and returns its key. Returns the operation as the error if the table is full.
    pub fn insert(&self, operation: T) -> Result<u64, T> {
        let mut inner = self.inner.lock();
        if inner.flying == self.capacity {
            return Err(operation);
        }
        inner.flying += 1;
        let place = inner.free.pop().unwrap_or_else(|| {
            inner.slots.push(Slot { generation: 0, operation: None });
            inner.slots.len() - 1
        });
        let slot = &mut inner.slots[place];
        slot.operation = Some(operation);
        Ok(slot.key(place))
    }

    /// Removes and returns the operation for `key`, or `None` if it was already removed.
    pub fn complete(&self, key: u64) -> Option<T> {
        self.inner.lock().complete(key)
    }

    /// Returns the number of operations in flight.
    pub(crate) fn len(&self) -> usize {
        self.inner.lock().flying
    }

    /// Returns whether no operation is in flight.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes and returns all operations without waiting for them, for use after an engine failure.
    ///
    /// Their keys become invalid. The caller must leak any buffer that the kernel may still use.
    pub fn drain(&self) -> Vec<T> {
        let mut inner = self.inner.lock();
        let keys: Vec<u64> = inner.slots.iter().enumerate().map(|(place, slot)| slot.key(place)).collect();
        keys.into_iter().filter_map(|key| inner.complete(key)).collect()
    }
}

impl<T> Inner<T> {
    fn complete(&mut self, key: u64) -> Option<T> {
        let place = (key & PLACE_MASK) as usize;
        let slot = self.slots.get_mut(place)?;
        if slot.key(place) != key {
            return None;
        }
        let operation = slot.operation.take()?;
        slot.generation = (slot.generation + 1) & (u64::MAX >> PLACE_BITS);

        self.free.push(place);
        self.flying -= 1;
        Some(operation)
    }
}

impl<T> Slot<T> {
    fn key(&self, place: usize) -> u64 {
        self.generation << PLACE_BITS | place as u64
    }
}

impl<T> fmt::Debug for SlotTable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SlotTable").field("flying", &self.len()).field("capacity", &self.capacity).finish()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_stale_completion_does_not_affect_a_reused_slot() {
        let table = SlotTable::new(2);
        let first = table.insert(1).unwrap();
        assert_eq!(table.complete(first), Some(1));
        let second = table.insert(2).unwrap();
        assert_eq!(first & PLACE_MASK, second & PLACE_MASK, "the slot is reused");
        assert_eq!(table.complete(first), None);
        assert_eq!(table.complete(u64::MAX), None);
        assert_eq!((table.len(), table.complete(second)), (1, Some(2)));
        assert!(table.is_empty());
    }

    #[test]
    fn a_full_table_rejects_inserts_and_drain_returns_all() {
        let table = SlotTable::new(3);
        let keys: Vec<u64> = (0..3).map(|number| table.insert(number).unwrap()).collect();
        assert_eq!(table.insert(3), Err(3));
        assert_eq!(table.complete(keys[1]), Some(1));
        table.insert(4).unwrap();
        let mut rest = table.drain();
        rest.sort_unstable();
        assert_eq!(rest, [0, 2, 4]);
        assert!(table.is_empty() && table.complete(keys[0]).is_none());
    }
}
