//! Stores in real files, on the backend that `KSEG_TEST_BACKEND` selects.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, BackendSpec};
use kseg_store::{ReadOnlyStore, Result, Store, StoreBuilder};

use crate::real_files;
use crate::skip::skip;

pub(crate) fn builder() -> StoreBuilder {
    Store::builder().backend(&real_files::spec_or(StoreBuilder::DEFAULT_BACKEND))
}

pub(crate) fn open(path: impl AsRef<Path>) -> Result<Store> {
    builder().open(path)
}

pub(crate) fn open_read_only(path: impl AsRef<Path>) -> Result<ReadOnlyStore> {
    builder().open_read_only(path)
}

/// Opens the backend `spec` for `dir`, or reports a skip if the system lacks it. Any other error fails the test.
pub(crate) fn available_backend(spec: &str, dir: &Path) -> Option<Arc<dyn Backend>> {
    match spec.parse::<BackendSpec>().unwrap().open_in(dir) {
        Ok(opened) => Some(opened.backend),
        Err(error) => {
            let unavailable = error.unavailable().unwrap_or_else(|| panic!("cannot open {spec}: {error}"));
            skip(unavailable.what, &error);
            None
        }
    }
}
