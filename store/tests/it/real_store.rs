//! Stores in real files, on the backend that `KSEG_TEST_BACKEND` selects.

use std::path::Path;

use kseg_store::{ReadOnlyStore, Result, Store, StoreBuilder};

use crate::real_files;

pub(crate) fn builder() -> StoreBuilder {
    Store::builder().backend(&real_files::spec_or(StoreBuilder::DEFAULT_BACKEND))
}

pub(crate) fn open(path: impl AsRef<Path>) -> Result<Store> {
    builder().open(path)
}

pub(crate) fn open_read_only(path: impl AsRef<Path>) -> Result<ReadOnlyStore> {
    builder().open_read_only(path)
}
