//! Decides whether the flushes of an aligned file pad its last block.
//!
//! A file keeps its exact length if that block goes through the page cache. The device then gets two writes in series for a large
//! flush, and the sync must store a new length. A padded flush is one write into preallocated space.
//!
//! Padding starts after three consecutive flushes of 64 KiB or more. The file then ends with up to 16 MiB of preallocated zeros, until it
//! is sealed or closed.

use crate::sync::env::is_simulated;

/// The number of consecutive large flushes that start the padding.
const FLUSHES_MIN: u8 = 3;

/// The state of [`Appender::allow_padding`](crate::Appender::allow_padding) for one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Padding {
    Forbidden,
    Allowed {
        large_flushes: u8,
    },
    /// Small flushes are padded too, because each change back would cost a truncation.
    Active,
}

impl Padding {
    pub(super) fn allow(&mut self) {
        if *self == Padding::Forbidden {
            *self = Padding::Allowed { large_flushes: 0 };
        }
    }

    pub(super) fn note_flush(&mut self, is_large: bool) {
        let Padding::Allowed { large_flushes } = self else { return };
        *large_flushes = if is_large { *large_flushes + 1 } else { 0 };

        // A simulation would rarely get that far.
        let needed = if is_simulated() { 1 } else { FLUSHES_MIN };
        if *large_flushes == needed {
            *self = Padding::Active;
        }
    }

    /// Notes that the zeros were removed.
    pub(super) fn note_trim(&mut self) {
        if *self == Padding::Active {
            *self = Padding::Allowed { large_flushes: 0 };
        }
    }
}
