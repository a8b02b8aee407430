//! Derives a log's partition from the name of its folder.

use std::path::Path;

use kseg_format::TopicPartition;
use kseg_io_backends::Entry;

use super::Owner;
use crate::error::{Error, Result};
use crate::inspect::read_only::lone::DATA_DIR_FILES;
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::topic_name::{DirKind, parse_dir_name, standalone_partition};

/// Returns the partition in `dir`, and the role of that folder. Only a standalone log may have any name.
pub(super) fn identify(dir: &Path, owner: Owner, mode: Mode) -> Result<(TopicPartition, DirKind)> {
    let name = dir.file_name().unwrap_or_default();
    let parsed = parse_dir_name(&name.to_string_lossy());
    if owner == Owner::DataDir {
        return parsed.map_err(|source| Error::DirName { dir: dir.to_owned(), source });
    }

    Ok(match parsed {
        // A broker's deleted folder opens without its records.
        Ok((_, DirKind::Deleted)) if mode.is_only_copy() => (standalone_partition(name), DirKind::Current),
        Ok(named) => named,
        Err(_) => (standalone_partition(name), DirKind::Current),
    })
}

/// Fails if `dir` has the `entries` of a data directory. A log there would be a new, empty one.
pub(super) fn refuse_data_dir(dir: &Path, entries: &[Entry]) -> Result<()> {
    let Some(name) = DATA_DIR_FILES.into_iter().find(|name| entries.iter().any(|entry| entry.name == *name))
    else {
        return Ok(());
    };
    let cause = format!("this is a data directory, because it has {name}; open it as a `LogDir` or a store");
    Err(Error::InvalidArgument { what: format!("{}: {cause}", dir.display()) })
}
