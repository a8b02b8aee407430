//! Alignment requirements of a file.

use std::num::NonZeroU32;

/// Alignments of one file, in bytes. All 1 for files that go through the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Align {
    /// Of positions and sizes of writes.
    pub offset: NonZeroU32,
    /// Of the memory that is written from.
    pub memory: NonZeroU32,
    /// The unit in which writes are best issued: a multiple of `offset`.
    pub block: NonZeroU32,
}

impl Align {
    /// Anything goes.
    pub const NONE: Align = Align::new(NonZeroU32::MIN, NonZeroU32::MIN, NonZeroU32::MIN);

    /// Alignments of positions and sizes, of memory, and of the best unit.
    pub const fn new(offset: NonZeroU32, memory: NonZeroU32, block: NonZeroU32) -> Self {
        Self { offset, memory, block }
    }

    /// Whether anything goes: such a file is appended to by a plain appender.
    pub fn is_none(&self) -> bool {
        self.offset.get() == 1 && self.memory.get() == 1
    }
}
