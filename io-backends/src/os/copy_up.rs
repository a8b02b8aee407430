//! Delays write access to a file on overlayfs until its first change.
//!
//! overlayfs copies a whole file from a lower layer when it is opened for writing, and no call shows a file's layer. Such a
//! file therefore starts with read-only descriptors, which also serve syncs and hints. They keep their numbers when they
//! become writable, so reads need no lock.
//!
//! Source: Linux `Documentation/filesystems/overlayfs.rst`.

use std::io;

use rustix::fs::OFlags;

use crate::os::create::Opened;
use crate::os::located::Located;
use crate::os::platform;
use crate::sync::{Ordering, real};

/// Opens a file for reading. Returns `None` if it has no data to copy, or if it could not be made writable later.
pub(crate) fn open_uncopied(at: &Located<'_>) -> Option<Opened> {
    let opened = at.open(OFlags::RDONLY).and_then(Opened::existing).ok()?;
    let has_data = opened.metadata.is_file() && opened.metadata.len() > 0;
    (has_data && platform::can_reopen_writable(&opened.file)).then_some(opened)
}

/// The state of a writable file that was opened with [`open_uncopied`].
#[derive(Debug, Default)]
pub(crate) struct CopyUp {
    /// Stored with Release once all descriptors are writable, and loaded with Acquire.
    is_done: real::AtomicBool,
    running: real::Mutex<()>,
}

impl CopyUp {
    #[inline]
    pub(crate) fn is_done(&self) -> bool {
        self.is_done.load(Ordering::Acquire)
    }

    /// Calls `make_writable`, unless an earlier call has succeeded.
    #[cold]
    pub(crate) fn run(&self, make_writable: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let _running = self.running.lock();
        if !self.is_done() {
            make_writable().map_err(|error| match error.kind() {
                kind @ io::ErrorKind::StorageFull => io::Error::new(
                    kind,
                    format!("{error}; overlayfs must first copy the whole file from the image"),
                ),
                _ => error,
            })?;
            self.is_done.store(true, Ordering::Release);
        }
        Ok(())
    }
}
