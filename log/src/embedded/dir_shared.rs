//! The store's state that a data directory shares with its logs.

pub(crate) mod resume;

use std::sync::Arc;

use self::resume::ResumePoints;
use crate::files::manifest::ManifestWriter;

/// The files that the logs of a directory update. The journal refers to them, so they cannot share a struct with it.
pub(crate) struct SharedStore {
    pub(crate) resume: ResumePoints,
    pub(crate) manifest: Arc<ManifestWriter>,
}
