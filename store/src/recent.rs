//! The latest records that a stream of a partition has read. Its other streams take them without a read or a copy.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use kseg_format::{Offset, OwnedHeader, OwnedRecord};

use crate::sync::Mutex;

/// The memory above which older records are dropped. The newest one stays, whatever its size.
const BYTES_MAX: usize = 64 << 10;

/// A window of consecutive records. It exists while the partition has streams, and no stream holds it back.
#[derive(Debug, Default)]
pub(crate) struct Recent(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    records: VecDeque<OwnedRecord>,
    bytes: usize,
    /// The number of compactions that the records are known to reflect.
    swaps: u64,
}

impl Recent {
    /// Returns the window in `slot`, which the first stream creates.
    pub(crate) fn join(slot: &Mutex<Weak<Recent>>) -> Arc<Recent> {
        let mut slot = slot.lock();
        let recent = slot.upgrade().unwrap_or_default();
        *slot = Arc::downgrade(&recent);
        recent
    }

    /// Returns whether the partition has another stream.
    #[inline]
    pub(crate) fn is_shared(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }

    /// Adds a record that a stream has read, unless another stream has got that far.
    pub(crate) fn offer(&self, record: &OwnedRecord) {
        let mut window = self.0.lock();
        match window.records.back().map(|last| last.offset.next()) {
            Some(end) if record.offset < end => return,
            Some(end) if record.offset > end => *window = Window { swaps: window.swaps, ..Window::default() },
            _ => {}
        }

        window.bytes += memory_size(record);
        window.records.push_back(record.clone());
        while window.bytes > BYTES_MAX && window.records.len() > 1 {
            let oldest = window.records.pop_front().expect("the window has two records");
            window.bytes -= memory_size(&oldest);
        }
    }

    /// Adds the records from `offset` on to `out`, if the window has that offset. `swaps` counts the log's compactions.
    pub(crate) fn share(&self, offset: Offset, swaps: u64, out: &mut VecDeque<OwnedRecord>) {
        let mut window = self.0.lock();
        if window.swaps < swaps {
            *window = Window { swaps, ..Window::default() };
        }
        let Some(first) = window.records.front() else { return };

        if let Ok(index) = usize::try_from(offset.get() - first.offset.get())
            && index < window.records.len()
        {
            out.extend(window.records.range(index..).cloned());
        }
    }
}

/// Returns the approximate memory use of `record` in bytes.
pub(crate) fn memory_size(record: &OwnedRecord) -> usize {
    let len = |bytes: &Option<bytes::Bytes>| bytes.as_ref().map_or(0, |bytes| bytes.len());
    let headers = record.headers.iter().map(|one| size_of::<OwnedHeader>() + one.key.len() + len(&one.value));
    size_of::<OwnedRecord>() + len(&record.key) + len(&record.value) + headers.sum::<usize>()
}
