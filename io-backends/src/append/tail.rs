//! The buffered end of one file, and the rule for how much of it stays in memory once it is written.
//!
//! | The file | Keeps |
//! |---|---|
//! | Has readers | Any amount, until the [cache](super::cache) evicts it |
//! | Has none yet, but another file of the backend has, as after a roll | Up to half of the cache |
//! | Belongs to a backend without readers, or without a cache | [`AppendPlan::tail`] bytes until it is sealed |
//!
//! Cached bytes are the same pieces that the writes used, and belong to one appender. A truncation removes them together with the
//! unwritten ones. A file that is reopened after a failure, or replaced by compaction, has a new appender and starts without any.
//!
//! Lock order: the buffer, then the cache. Neither is held during I/O, so a stalled disk does not delay an eviction.

use std::ops::{Deref, DerefMut, Range};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::append::budget::Buffers;
use crate::append::cache::{Cache, Member};
use crate::append::marks::Marks;
use crate::append::tail_buffer::TailBuffer;
#[cfg(doc)]
use crate::append_plan::AppendPlan;
use crate::sync::RwLock;

/// The most bytes that one reader shares at a time. A stalled socket keeps them in memory after their eviction.
const SHARED_MAX: u64 = 1 << 20;

#[derive(Debug)]
pub(super) struct Tail {
    buffer: RwLock<TailBuffer>,
    cache: Option<Member>,
}

impl Tail {
    /// Creates an empty tail for a file of `len` bytes.
    pub(super) fn new(len: u64, cache: Option<Arc<Cache>>) -> Arc<Tail> {
        Arc::new_cyclic(|this: &Weak<Tail>| Tail {
            buffer: RwLock::new(TailBuffer::new(len)),
            cache: cache.map(|cache| Member::new(cache, this.clone(), len)),
        })
    }

    pub(super) fn read(&self) -> impl Deref<Target = TailBuffer> {
        self.buffer.read()
    }

    /// Locks the buffer for an append.
    pub(super) fn write(&self) -> impl DerefMut<Target = TailBuffer> {
        self.buffer.write()
    }

    /// Notes a read of `range`, whether it is served from memory or not.
    pub(super) fn note_read(&self, range: Range<u64>) {
        if let Some(cache) = &self.cache {
            cache.note_read(range);
        }
    }

    /// Implements [`Appender::buffered`](crate::Appender::buffered).
    pub(super) fn share(&self, range: Range<u64>) -> Option<(u64, Vec<Bytes>)> {
        if let Some(cache) = &self.cache {
            cache.note_send();
        }

        let buffer = self.buffer.read();
        let start = range.start.max(buffer.start());
        let end = range.end.min(buffer.end()).min(start.saturating_add(SHARED_MAX));
        (start < end).then(|| (start, buffer.slices(start, end)))
    }

    /// Passes the stable bytes to the cache, or drops them except for the last `kept`.
    pub(super) fn release(&self, marks: &Marks, kept: u64) {
        self.change(|buffer| {
            // The mark is loaded under the lock, so that it is not from before a truncation and new appends.
            let written = buffer.note_written(marks.stable());
            let admitted = self.cache.as_ref().map_or(0, |cache| cache.admit(written));
            buffer.forget_below(buffer.written().saturating_sub(kept.max(admitted)));
        });
    }

    /// Drops the bytes that no reader wants, because the file is sealed.
    pub(super) fn seal(&self, marks: &Marks) {
        if let Some(cache) = &self.cache {
            cache.note_seal();
        }
        self.release(marks, 0);
    }

    /// Drops the bytes at and after `len`.
    pub(super) fn cut(&self, len: u64) {
        if let Some(cache) = &self.cache {
            cache.note_truncation(len);
        }
        self.change(|buffer| buffer.cut(len));
    }

    /// Makes a change that can add to the cache, and restores its limit.
    fn change(&self, change: impl FnOnce(&mut TailBuffer)) {
        let mut buffer = self.buffer.write();
        change(&mut buffer);

        if let Some(cache) = &self.cache {
            cache.update(&buffer);
            drop(buffer);
            cache.evict_excess();
        }
    }
}

impl Buffers for Tail {
    fn free(&self) {
        let mut buffer = self.buffer.write();
        buffer.forget_oldest();

        if let Some(cache) = &self.cache {
            cache.update(&buffer);
        }
    }
}
