//! What a backend gives up, compared with blocking calls on the page cache.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::{Backend, BackendSpec, Cache, Engine, OpenHow};
use serde::{Deserialize, Serialize};

use crate::error::BenchError;
use crate::filled::ScratchDir;
use crate::mapped::maps_files;
use crate::program::model::Candidate;

/// The properties of a backend's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
pub(crate) struct Properties {
    /// Whether an append can return before the kernel has its bytes.
    queues_appends: bool,
    bypasses_page_cache: bool,
}

impl Properties {
    /// Queries a temporary file in `dir`, which also works for a custom backend.
    pub(crate) fn probe(backend: &Arc<dyn Backend>, dir: &Path) -> Result<Properties, BenchError> {
        let scratch = ScratchDir::new(backend, dir)?;
        let file = backend.open(&scratch.join("probe.log"), OpenHow::Create)?;

        let is_aligned = !file.align().is_none();
        Ok(Properties {
            queues_appends: is_aligned || file.caps().parallel_append,
            bypasses_page_cache: is_aligned || Properties::of_name(backend.name()).bypasses_page_cache,
        })
    }

    /// Returns the properties of a built-in backend, for a report that does not have them.
    pub(crate) fn of_name(name: &str) -> Properties {
        let Ok(spec) = name.parse::<BackendSpec>() else { return Properties::default() };
        Properties {
            queues_appends: spec.cache == Cache::Direct || spec.engine == Engine::Uring,
            bypasses_page_cache: spec.cache != Cache::Buffered,
        }
    }
}

/// Returns the clauses that accompany all advice to use `backend`.
pub(crate) fn of(backend: &Candidate) -> Vec<String> {
    let Properties { queues_appends, bypasses_page_cache } = backend.properties;
    let clauses = [
        (queues_appends, "a kill can lose unsynced records"),
        (bypasses_page_cache, "it has no page cache"),
        (maps_files(&backend.name), "a disk error raises SIGBUS"),
    ];
    clauses.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::program::preflight;

    #[test]
    fn the_name_of_a_backend_gives_the_properties_of_its_files() {
        let dir = tempfile::tempdir().unwrap();
        for backend in preflight::backends(None, dir.path()).unwrap().plain {
            let probed = Properties::probe(&backend, dir.path()).unwrap();
            assert_eq!(probed, Properties::of_name(backend.name()), "{}", backend.name());
        }
    }
}
