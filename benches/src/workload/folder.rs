//! The folder of one pass or continuous run.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use kseg_io_backends::Namespace;

use crate::error::BenchError;

/// Creates `folder`, calls `work` and removes the folder, also after a panic. The next scenario uses the same path.
pub(crate) fn with_folder<T>(
    names: &dyn Namespace,
    folder: &Path,
    work: impl FnOnce() -> Result<T, BenchError>,
) -> Result<T, BenchError> {
    names.create_dir_all(folder)?;

    let result = catch_unwind(AssertUnwindSafe(work));

    let removed = remove_folder(names, folder);
    let value = result.unwrap_or_else(|panic| resume_unwind(panic))?;
    removed?;
    Ok(value)
}

/// Removes `folder`. A sync keeps the cost of that out of the next candidate's slice.
pub(super) fn remove_folder(names: &dyn Namespace, folder: &Path) -> Result<(), BenchError> {
    let parent = folder.parent().expect("the folder is in the working directory");
    names.remove_dir_all(folder)?;
    Ok(names.sync_dir(parent)?)
}
