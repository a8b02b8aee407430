//! Alignment requirements of a file.

use std::num::NonZeroU32;

/// The alignment that writes to a file require, in bytes. All fields are 1 for buffered I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Align {
    /// The required alignment of write positions and sizes.
    pub offset: NonZeroU32,
    /// The required alignment of buffer addresses.
    pub memory: NonZeroU32,
    /// The preferred write unit, a multiple of `offset`.
    pub block: NonZeroU32,
}

impl Align {
    /// No alignment requirement.
    pub const NONE: Align = Align::new(NonZeroU32::MIN, NonZeroU32::MIN, NonZeroU32::MIN);

    /// Creates an alignment from the position alignment, buffer alignment and preferred write unit.
    pub const fn new(offset: NonZeroU32, memory: NonZeroU32, block: NonZeroU32) -> Self {
        Self { offset, memory, block }
    }

    /// Returns whether writes can use any position, size and buffer address.
    #[doc(hidden)]
    pub fn is_none(&self) -> bool {
        self.offset.get() == 1 && self.memory.get() == 1
    }
}
