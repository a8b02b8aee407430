//! Temporary directories in memory. Other crates share this file through a symbolic link.

use tempfile::TempDir;

/// The free space that tmpfs must have. A container often has only 64 MiB.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// Creates a directory for a test whose subject is not the disk. It is on tmpfs, where syncs are free, if that is possible.
/// With `KSEG_TEST_BACKEND`, it is in `TMPDIR`, because tmpfs has no direct I/O.
///
/// Do not use it for a writer that runs until it is stopped. Without syncs, it can fill the memory.
pub(crate) fn scratch() -> TempDir {
    use kseg_io_backends::{Backend, StdBackend};
    let memory = std::path::Path::new("/dev/shm");
    let has_room =
        StdBackend::new().names().available_space(memory).is_some_and(|free| free >= FREE_BYTES_MIN);
    let is_default_backend = std::env::var_os("KSEG_TEST_BACKEND").is_none();
    let in_memory = (has_room && is_default_backend).then(|| tempfile::tempdir_in(memory).ok()).flatten();
    in_memory.unwrap_or_else(|| tempfile::tempdir().expect("a temporary directory"))
}
