//! Resolves a path argument to a file, a partition folder or a data directory.

use std::path::{Path, PathBuf};
use std::{fs, io};

use kseg_format::TopicPartition;
use kseg_io_backends::StdBackend;
use kseg_log::directory::{DirKind, parse_dir_name};
use kseg_log::internal::inspect::{DirSnapshot, FolderState, has_own_checkpoint, is_unfinished_backup};
use kseg_log::internal::own_files::ROLLING_CHECKPOINT;
use kseg_segment::parse_file_name;

use crate::error::{Error, Result};
use crate::stderr::errln;
use crate::ui;

/// Files that identify a data directory that has no partitions.
const DATA_DIR_FILES: [&str; 4] =
    ["meta.properties", ".lock", "recovery-point-offset-checkpoint", "log-start-offset-checkpoint"];

/// The object that a path argument names.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    File(PathBuf),
    Partition(Partition),
    /// A data directory. The partitions are sorted by topic and number, and include folders of every [`DirKind`].
    DataDir {
        path: PathBuf,
        partitions: Vec<Partition>,
    },
}

/// A partition folder.
#[derive(Clone, Debug)]
pub(crate) struct Partition {
    pub(crate) path: PathBuf,
    /// The folder's name, not escaped.
    pub(crate) name: String,
    /// `None` if the folder was given directly and is not named `TOPIC-NUMBER`.
    pub(crate) id: Option<TopicPartition>,
    pub(crate) kind: DirKind,
}

impl Partition {
    /// Describes the folder at `path` from its name.
    pub(crate) fn at(path: &Path) -> Partition {
        let name_of = |path: &Path| Some(path.file_name()?.to_string_lossy().into_owned());
        let name = name_of(path).or_else(|| name_of(&path.canonicalize().ok()?)).unwrap_or_default();
        let (id, kind) =
            parse_dir_name(&name).map_or((None, DirKind::Current), |(id, kind)| (Some(id), kind));
        Partition { path: path.to_owned(), name, id, kind }
    }

    /// Returns the topic, or the folder's name if it contains no topic.
    pub(crate) fn topic(&self) -> &str {
        self.id.as_ref().map_or(&self.name, |id| &id.topic)
    }

    /// Returns the partition number.
    pub(crate) fn number(&self) -> Option<i32> {
        self.id.as_ref().map(|id| id.partition)
    }

    /// Returns whether the folder has the checkpoint of a `RollingLog`, but none of its segments.
    pub(crate) fn has_lost_all_segments(&self) -> Result<bool> {
        if !self.path.join(ROLLING_CHECKPOINT).exists() {
            return Ok(false);
        }

        let entries = list(&self.path).map_err(|error| Error::io(&self.path, "list", error))?;
        Ok(!entries.iter().any(|entry| entry.extension().is_some_and(|extension| extension == "log")))
    }
}

impl Target {
    /// Classifies `path` by its contents. The error suggests a nearby path if there is one.
    pub(crate) fn resolve(path: &Path) -> Result<Target> {
        let metadata = fs::metadata(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Error::invalid(path, format!("does not exist{}", suggestion(path))),
            _ => Error::io(path, "open", error),
        })?;
        if metadata.is_file() {
            return Ok(Target::File(path.to_owned()));
        }
        if !metadata.is_dir() {
            return Err(Error::invalid(path, "not a regular file or directory"));
        }
        for dir in [path, parent(path)] {
            // Other steps report an unreadable directory.
            if is_unfinished_backup(&StdBackend::new(), dir).unwrap_or(false) {
                return Err(
                    Error::invalid(dir, "the backup is unfinished").or_remedy("run `kseg backup` again")
                );
            }
        }
        let entries = list(path).map_err(|error| Error::io(path, "list", error))?;
        let has_segments = entries
            .iter()
            .any(|entry| entry.file_name().and_then(|name| parse_file_name(name.to_str()?)).is_some());
        let (this, partitions) = (Partition::at(path), partitions_among(&entries));
        // The parent of standalone logs has no file of its own.
        let has_logs =
            || !has_segments && entries.iter().any(|entry| has_own_checkpoint(&StdBackend::new(), entry));
        if is_marked(path)
            || (partitions.is_empty() && has_logs())
            || !(partitions.is_empty() || has_segments && this.id.is_some())
        {
            // A parent such as /var/lib/kafka contains `data-1`, which only looks like a partition.
            if is_marked(path) || !entries.iter().any(|entry| is_marked(entry)) {
                let partitions = partitions_of(path)?.unwrap_or(partitions);
                return Ok(Target::DataDir { path: path.to_owned(), partitions });
            }
        } else if has_segments || this.id.is_some() || has_own_checkpoint(&StdBackend::new(), path) {
            return Ok(Target::Partition(this));
        }
        Err(Error::invalid(
            path,
            format!("not a partition folder or data directory{}", data_dirs_among(&entries)),
        ))
    }

    pub(crate) fn path(&self) -> &Path {
        match self {
            Target::File(path) | Target::Partition(Partition { path, .. }) | Target::DataDir { path, .. } => {
                path
            }
        }
    }

    /// Returns the data directory itself, or the one that contains a partition folder.
    pub(crate) fn data_dir(&self) -> &Path {
        if let Target::DataDir { path, .. } = self { path } else { parent(self.path()) }
    }

    /// Returns the logs in a data directory that keep their own checkpoint, and are not named like a partition.
    pub(crate) fn lone_logs(&self) -> Vec<Partition> {
        let Target::DataDir { path, .. } = self else { return Vec::new() };
        // Other steps report an unreadable directory.
        let mut entries = list(path).unwrap_or_default();
        entries.sort();

        let folders = entries.iter().map(|entry| Partition::at(entry));
        folders
            .filter(|folder| folder.id.is_none() && has_own_checkpoint(&StdBackend::new(), &folder.path))
            .collect()
    }

    /// Warns of the folders of a data directory whose names are unknown, but start like those of a partition.
    pub(crate) fn report_unknown_folders(&self, topics: &[String]) -> Result<()> {
        let Target::DataDir { path, .. } = self else { return Ok(()) };
        let is_selected = |stem: Partition| {
            stem.id.is_some() && (topics.is_empty() || topics.iter().any(|topic| topic == stem.topic()))
        };

        let mut folders = list(path).map_err(|error| Error::io(path, "list", error))?;
        folders.retain(|folder| {
            Partition::at(folder).id.is_none()
                && is_selected(Partition::at(&folder.with_extension("")))
                && folder.is_dir()
        });
        folders.sort();

        for folder in folders {
            errln!("kseg: {}: skipped this folder, because its name is unknown", ui::path(&folder));
        }
        Ok(())
    }

    pub(crate) fn has_topic(&self, topic: &str) -> bool {
        self.partitions().iter().any(|partition| partition.topic() == topic)
    }

    /// Removes the partitions of other topics, unless `topics` is empty. Returns `false` if that excludes the target itself.
    pub(crate) fn keep_topics(&mut self, topics: &[String]) -> bool {
        if let Target::DataDir { partitions, .. } = self {
            partitions.retain(|p| topics.is_empty() || topics.iter().any(|topic| topic == p.topic()));
            return true;
        }
        topics.is_empty() || topics.iter().any(|topic| self.has_topic(topic))
    }

    /// Returns the partition folders. A file has none.
    pub(crate) fn partitions(&self) -> &[Partition] {
        match self {
            Target::File(_) => &[],
            Target::Partition(partition) => std::slice::from_ref(partition),
            Target::DataDir { partitions, .. } => partitions,
        }
    }
}

/// Returns the partitions of a data directory, including the lost ones. Reading one of those reports the loss.
pub(crate) fn partitions_of(dir: &Path) -> Result<Option<Vec<Partition>>> {
    let snapshot = match DirSnapshot::load(&StdBackend::new(), dir) {
        // Other steps report an unreadable file.
        Err(kseg_log::Error::Io(_)) => return Ok(None),
        snapshot => snapshot?,
    };

    let folders = snapshot.folders()?.into_iter().filter(|folder| folder.state != FolderState::Deleted);
    Ok(Some(folders.map(|folder| Partition::at(&folder.path)).collect()))
}

/// Returns `; did you mean data/orders-0?` for `data/orders`, or an empty string if the topic has no folder.
pub(crate) fn suggestion(path: &Path) -> String {
    let siblings = partitions_among(&list(parent(path)).unwrap_or_default());
    let first = siblings.iter().find(|partition| {
        partition.kind == DirKind::Current && path.file_name().is_some_and(|name| name == partition.topic())
    });
    did_you_mean(first.map(|partition| path.with_file_name(&partition.name)).as_ref())
}

/// Returns the directory that contains `path`, which is `.` for a bare name.
pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns a hint that names the data directories among `entries` or directly below them, or an empty string.
fn data_dirs_among(entries: &[PathBuf]) -> String {
    const SHOWN_MAX: usize = 8;

    let mut found = Vec::from_iter(entries.iter().filter(|entry| is_marked(entry)).cloned());
    if found.is_empty() {
        let nested = entries.iter().flat_map(|entry| list(entry).unwrap_or_default());
        found.extend(nested.filter(|entry| is_marked(entry)));
    }
    found.sort();
    if found.len() < 2 {
        return did_you_mean(found.first());
    }

    let shown = Vec::from_iter(found.iter().take(SHOWN_MAX).map(|dir| ui::path(dir).to_string()));
    let more = if found.len() > SHOWN_MAX { ", ..." } else { "" };
    format!("; name one of the {} data directories in it: {}{more}", found.len(), shown.join(", "))
}

fn did_you_mean(path: Option<&PathBuf>) -> String {
    path.map(|path| format!("; did you mean {}?", ui::path(path))).unwrap_or_default()
}

/// Returns whether `dir` has a file that only a data directory has.
pub(crate) fn is_marked(dir: &Path) -> bool {
    DATA_DIR_FILES.iter().any(|name| dir.join(name).exists())
}

fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

fn partitions_among(entries: &[PathBuf]) -> Vec<Partition> {
    let mut partitions: Vec<_> = entries
        .iter()
        .map(|path| Partition::at(path))
        .filter(|partition| partition.id.is_some() && partition.path.is_dir())
        .collect();
    partitions.sort_by(|a, b| (a.topic(), a.number(), &a.name).cmp(&(b.topic(), b.number(), &b.name)));
    partitions
}
