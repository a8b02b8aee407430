//! The store's state that a data directory shares with its logs.

pub(crate) mod resume;

use std::sync::{Arc, Weak};

use kseg_journal::Journal;

use self::resume::ResumePoints;
use crate::error::Result;
use crate::error::copy::device_error;
use crate::files::manifest::ManifestWriter;
use crate::kafka::dir_shared::DirShared;
use crate::sync::{AtomicBool, Mutex, Ordering};

/// The files that the logs of a directory update. The journal refers to them, so they cannot share a struct with it.
pub(crate) struct SharedStore {
    pub(crate) resume: ResumePoints,
    pub(crate) manifest: Arc<ManifestWriter>,
    /// The journal, once it exists. Never held across I/O.
    pub(crate) journal: Mutex<Weak<Journal>>,
    /// Whether a power loss cannot make the store look closed. Relaxed: it follows a sync, and publishes no data.
    has_begun: AtomicBool,
}

impl SharedStore {
    pub(crate) fn new(manifest: Arc<ManifestWriter>) -> SharedStore {
        let has_begun = AtomicBool::new(!manifest.is_store());
        SharedStore { resume: ResumePoints::new(), manifest, journal: Mutex::default(), has_begun }
    }
}

impl DirShared {
    /// Durably shows that a store is open. Call it before a file changes, unless a frame or a sync of the manifest comes first.
    #[inline]
    pub(crate) fn begin_changes(&self) -> Result<()> {
        if self.store.has_begun.load(Ordering::Relaxed) { Ok(()) } else { self.commit_opening() }
    }

    /// Commits an empty frame, unless there is a sign already. Unlike a sync of the manifest, that lets the run stay short.
    #[cold]
    fn commit_opening(&self) -> Result<()> {
        let SharedStore { manifest, journal, has_begun, .. } = &self.store;
        let journal = journal.lock().upgrade();

        let committed = match journal {
            Some(journal) if !manifest.is_durably_open() && journal.syncs().0 == 0 => journal.commit(&[]),
            Some(_) => Ok(()),
            None => Err(kseg_journal::Error::Closed),
        };
        let shown = match committed {
            Ok(()) => Ok(()),
            Err(kseg_journal::Error::Io(cause)) => Err(device_error(&cause)),
            Err(_) => manifest.sync_reopening(),
        };

        shown.inspect_err(|error| self.health.note(error))?;
        has_begun.store(true, Ordering::Relaxed);
        Ok(())
    }
}
