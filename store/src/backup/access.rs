//! The users who can read a data directory, and may therefore read its copies.

use std::path::Path;

use kseg_io_backends::internal::Readers;
use kseg_log::directory::parse_dir_name;
use kseg_log::internal::own_files::JOURNAL_PREFIX;

use crate::Backend;

/// Returns the users who can read all records of the data directory `root`.
pub fn readers_of(backend: &dyn Backend, root: &Path) -> Readers {
    let has_records = |name: &str| {
        parse_dir_name(name).is_ok() || name.ends_with(".log") || name.starts_with(JOURNAL_PREFIX)
    };
    Readers::of(backend, root, &has_records)
}
