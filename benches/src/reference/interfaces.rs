//! The backends whose files a bare loop can use.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, BackendSpec};

use crate::error::BenchError;

/// Opens those of `specs` that the kernel and the file system of `dir` support.
pub(crate) fn available(specs: &[&str], dir: &Path) -> Result<Vec<Arc<dyn Backend>>, BenchError> {
    let mut backends = Vec::new();
    for spec in specs {
        match spec.parse().and_then(|spec: BackendSpec| spec.open_in(dir)) {
            Ok(opened) => backends.push(opened.backend),
            Err(error) if error.unavailable().is_some() => {}
            Err(error) => return Err(BenchError::Asked(error.to_string())),
        }
    }
    Ok(backends)
}
