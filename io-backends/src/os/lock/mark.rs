//! A number that an open file shows to other processes, as the start of a shared lock.
//!
//! A mark is only a hint, so errors are ignored. Platforms without open-file-description locks have no marks.

use std::ops::Range;
use std::os::fd::BorrowedFd;

use super::LockMode;
#[cfg(not(portable))]
use crate::os::syscalls::{first_locked, set_range_lock};

/// The position that stands for 0. It is beyond all data, because a shared lock blocks writes on SMB.
const ORIGIN: u64 = 1 << 62;
const END: u64 = i64::MAX as u64;
/// The byte that the only writer of a file locks. It does not touch a mark, with which the kernel would merge it.
const WRITER: Range<u64> = ORIGIN - 2..ORIGIN - 1;

/// Shows that this descriptor is the file's only writer. Returns `false` if another one does so.
pub(crate) fn claim_writer(file: BorrowedFd<'_>) -> bool {
    // The lock is shared, because a file from a lower layer of overlayfs is not open for writing yet.
    set(file, Some(LockMode::Shared), WRITER);

    #[cfg(not(portable))]
    if sees_writer(file) {
        release_writer(file);
        return false;
    }
    true
}

/// Returns whether another descriptor is the writer. A lock on the whole file does not count, because it can be the caller's.
#[cfg(not(portable))]
fn sees_writer(file: BorrowedFd<'_>) -> bool {
    first_locked(file, WRITER).is_ok_and(|start| start == Some(WRITER.start))
}

/// Undoes [`claim_writer`].
pub(crate) fn release_writer(file: BorrowedFd<'_>) {
    set(file, None, WRITER);
}

/// Sets the mark to `value`, unless it is lower.
pub(crate) fn lower(file: BorrowedFd<'_>, value: u64) {
    set(file, Some(LockMode::Shared), position(value)..END);
}

/// Raises an existing mark to `value`. `u64::MAX` removes it.
pub(crate) fn raise(file: BorrowedFd<'_>, value: u64) {
    set(file, None, ORIGIN..position(value));
}

/// Returns the mark that another descriptor has set.
#[cfg(not(portable))]
pub(crate) fn get(file: BorrowedFd<'_>) -> Option<u64> {
    // Another program's lock on the whole file starts before the origin.
    first_locked(file, ORIGIN..END).ok()??.checked_sub(ORIGIN)
}

#[cfg(portable)]
pub(crate) fn get(_file: BorrowedFd<'_>) -> Option<u64> {
    None
}

/// Gives `to` the mark of `from`, which has opened the same file.
#[cfg(not(portable))]
pub(crate) fn copy(from: BorrowedFd<'_>, to: BorrowedFd<'_>) {
    if sees_writer(to) && !sees_writer(from) {
        set(to, Some(LockMode::Shared), WRITER);
    }

    // A descriptor sees every mark but its own.
    if let Some(value) = get(to)
        && get(from) != Some(value)
    {
        lower(to, value);
    }
}

fn position(value: u64) -> u64 {
    ORIGIN.saturating_add(value).min(END)
}

#[cfg(not(portable))]
fn set(file: BorrowedFd<'_>, mode: Option<LockMode>, range: Range<u64>) {
    if !range.is_empty() {
        let _ = set_range_lock(file, mode, range);
    }
}

#[cfg(portable)]
fn set(_file: BorrowedFd<'_>, _mode: Option<LockMode>, _range: Range<u64>) {}
