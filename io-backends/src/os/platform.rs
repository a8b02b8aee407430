//! The system calls that differ between platforms. `build.rs` selects one of two modules with the same functions.
//!
//! Syncs need no variant: `File::sync_all` and `File::sync_data` use `F_FULLFSYNC` on macOS.

#[cfg(not(portable))]
mod linux;
#[cfg(portable)]
mod portable;

#[cfg(not(portable))]
pub(crate) use self::linux::*;
#[cfg(portable)]
pub(crate) use self::portable::*;
