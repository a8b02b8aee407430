//! The system calls that differ between platforms. `build.rs` selects one of two modules with the same functions.
//!
//! Syncs need no variant: `File::sync_all` and `File::sync_data` use `F_FULLFSYNC` on macOS.
//!
//! `msync` does not flush the drive's cache there, so an index flush also syncs the file.

#[cfg(not(portable))]
mod linux;
#[cfg(portable)]
mod portable;

#[cfg(not(portable))]
pub(crate) use self::linux::*;
#[cfg(portable)]
pub(crate) use self::portable::*;
