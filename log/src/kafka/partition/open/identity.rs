//! Derives a log's partition from the name of its folder.

use std::path::Path;

use kseg_format::TopicPartition;
use kseg_format::checkpoint::checkpoint_files::RECOVERY_POINTS;
use kseg_format::metadata_files::MetaProperties;
use kseg_io_backends::{Backend, Kind};

use super::Owner;
use crate::error::{Error, Result};
use crate::kafka::dir_shared::mode::Mode;
use crate::kafka::topic_name::{DirKind, parse_dir_name, standalone_partition};
use crate::own_files;

/// The files of which a data directory has at least one.
const DATA_DIR_FILES: [&str; 4] =
    [own_files::MANIFEST, own_files::TOPICS, MetaProperties::FILE_NAME, RECOVERY_POINTS];

/// Returns the partition in `dir`, and the role of that folder. Only a standalone log may have any name.
pub(super) fn identify(
    backend: &dyn Backend,
    dir: &Path,
    owner: Owner,
    mode: Mode,
) -> Result<(TopicPartition, DirKind)> {
    let name = dir.file_name().unwrap_or_default();
    let parsed = parse_dir_name(&name.to_string_lossy());
    if owner == Owner::DataDir || name.is_empty() {
        return parsed.map_err(|source| Error::DirName { dir: dir.to_owned(), source });
    }

    refuse_data_dir(backend, dir)?;
    Ok(match parsed {
        // A broker's deleted folder opens without its records.
        Ok((_, DirKind::Deleted)) if mode.is_only_copy() => (standalone_partition(name), DirKind::Current),
        Ok(named) => named,
        Err(_) => (standalone_partition(name), DirKind::Current),
    })
}

/// Fails if `dir` holds partitions. A log there would be a new, empty one.
fn refuse_data_dir(backend: &dyn Backend, dir: &Path) -> Result<()> {
    let names = backend.names();
    if names.stat(dir)?.is_none_or(|stat| stat.kind != Kind::Dir) {
        return Ok(());
    }

    for name in DATA_DIR_FILES {
        if names.stat(&dir.join(name))?.is_some() {
            let cause =
                format!("this is a data directory, because it has {name}; open it as a `LogDir` or a store");
            return Err(Error::InvalidArgument { what: format!("{}: {cause}", dir.display()) });
        }
    }
    Ok(())
}
