//! The standalone logs in a data directory whose names look like those of partitions.
//!
//! Such a folder has its own checkpoint, and neither a topic id nor an entry in the directory's files. Its program expects it at
//! that path with its own settings, so the directory never opens, renames or deletes it. Only the tool opens it, on request,
//! and only in a parent that has no topics of its own.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use kseg_format::TopicPartition;
use kseg_io_backends::{Backend, Kind};

use crate::error::{Error, Result};
use crate::inspect::read_only::lone::{DATA_DIR_FILES, has_standalone_log};
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::kafka::topic_name::parse_dir_name;

/// The names of the folders.
#[derive(Debug, Default)]
pub(crate) struct StandaloneLogs {
    pub(super) names: BTreeSet<String>,
    /// Whether the directory may open them.
    are_visited: bool,
}

impl StandaloneLogs {
    /// Finds them in a directory that has just been locked. Unless they `are_visited`, it must be a data directory already.
    pub(super) fn find(backend: &dyn Backend, snapshot: &DirSnapshot, are_visited: bool) -> Result<Self> {
        let mut found = StandaloneLogs { names: BTreeSet::new(), are_visited };
        let entries = snapshot.entries()?;
        let has = |name: &str| entries.binary_search_by(|entry| (*entry.name).cmp(name.as_ref())).is_ok();

        let folders = entries.iter().filter(|entry| entry.kind == Kind::Dir);
        for name in folders.filter_map(|entry| entry.name.to_str()) {
            if has_standalone_log(backend, snapshot, name)? {
                found.names.insert(name.to_owned());
            }
        }

        // The log would need the directory's lock from now on.
        let is_new = !DATA_DIR_FILES.into_iter().any(has);
        match found.names.first() {
            Some(name) if is_new && !are_visited => Err(refusal(&snapshot.root().join(name))),
            _ => Ok(found),
        }
    }

    /// Returns whether the folder `name` is such a log.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Returns whether the directory must act as if the folder `name` were not there.
    pub(super) fn hides(&self, name: &str) -> bool {
        !self.are_visited && self.contains(name)
    }

    /// Returns the partitions whose paths are taken by hidden logs.
    pub(super) fn hidden_partitions(&self) -> impl Iterator<Item = TopicPartition> {
        let parsed = self.names.iter().filter_map(|name| parse_dir_name(name).ok());
        parsed.map(|(partition, _)| partition).filter(|partition| self.hides(&partition.to_string()))
    }

    /// Fails if a hidden log in `root` has the path of one of these `partitions` of `topic`.
    pub(super) fn check_free(&self, root: &Path, topic: &str, partitions: Range<i64>) -> Result<()> {
        let is_wanted =
            |one: &TopicPartition| one.topic == topic && partitions.contains(&one.partition.into());
        match self.hidden_partitions().find(is_wanted) {
            Some(taken) => Err(refusal(&root.join(taken.to_string()))),
            None => Ok(()),
        }
    }
}

fn refusal(folder: &Path) -> Error {
    let cause = "this is a standalone log, and not a partition of its parent; open it as a `Log`, and give the data \
                 directory or the log another path";
    Error::InvalidArgument { what: format!("{}: {cause}", folder.display()) }
}
