//! The inspections that opening a data directory needs. This is the only module of `inspect` that `kafka` uses.
//!
//! They change no file. Sharing them makes recovery agree with readers, the verifier and repair.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::Backend;

use super::read_only::remains::Inspector;
use super::read_only::snapshot::DirSnapshot;
use crate::error::Result;
use crate::kafka::dir_shared::policy::InspectDamage;

/// Reads the listing of the data directory at `root`, and the files that its partitions share.
pub(crate) fn snapshot(backend: &dyn Backend, root: &Path) -> Result<DirSnapshot> {
    DirSnapshot::read(backend, root)
}

/// Returns the search that recovery runs before it truncates a damaged segment under `root`.
pub(crate) fn damage_inspector(backend: Arc<dyn Backend>, root: &Path) -> Box<dyn InspectDamage> {
    Box::new(Inspector::new(backend, root))
}
