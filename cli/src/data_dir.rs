//! Opens a data directory for inspection or for writing.
//!
//! Commands that write maintain the offset checkpoint files and the record of a clean shutdown. A command that fails to start
//! leaves that record unchanged. Outside a broker's directory they also keep a manifest, unless the directory holds a standalone log.
//!
//! A malformed offset checkpoint file is reported and treated as empty. It is saved as `<name>.damaged` before it is rewritten.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::{Backend, Overlay, StdBackend};
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::directory::{DirContents, DirKind, parse_dir_name};
use kseg_log::internal::inspect::LEFT_OVER;
use kseg_log::internal::store::{open_for_tool, open_preview};
use kseg_log::internal::{inspect, own_files};
use kseg_log::{Log, LogConfig, LogDir, LogDirOptions, OpenOptions, TopicPartition};
use kseg_repair::Severity;
use kseg_repair::internal::single_file;

use crate::changes::{self, Change, Kind};
use crate::config::KnownSources;
use crate::error::{Error, Result};
use crate::losses::{self, Inspection};
use crate::node::METADATA_FOLDER;
use crate::read;
use crate::stderr::errln;
use crate::target::{Target, parent};

/// The access that a command needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Takes no lock. Any writes stay in memory.
    ReadOnly,
    /// Locks the directory and may modify it.
    Write,
    /// Like `Write`, but creates the directory if it is missing.
    Create,
}

impl Access {
    /// Returns the backend for this access mode.
    pub(crate) fn backend(self) -> Arc<dyn Backend> {
        match self {
            Access::ReadOnly => Arc::new(Overlay::new(Arc::new(StdBackend::new()))),
            Access::Write | Access::Create => {
                kseg_io_backends::open(WRITE_BACKEND).expect("std is always available")
            }
        }
    }
}

/// The backend of commands that write. Its bound on unwritten data protects other programs on the same disk.
pub(crate) const WRITE_BACKEND: &str = "std,dirty=32m";

/// File sizes by name.
type Listing = BTreeMap<String, u64>;

/// An open data directory. Commands open logs only through this type, so that every change is reported.
pub(crate) struct DataDir {
    pub(crate) dir: LogDir,
    /// The topic configuration at the time of opening.
    pub(crate) config: ConfigResolver,
    pub(crate) known: KnownSources,
    overrides: BTreeMap<String, String>,
    access: Access,
    backend: Arc<dyn Backend>,
    /// The directory's entries before it was opened.
    before: Listing,
    /// The logs that the replay of the journal opened, until their changes are reported.
    replayed: Mutex<BTreeSet<TopicPartition>>,
}

impl DataDir {
    /// Opens the directory. The caller reports the findings with [`report_opening`](Self::report_opening).
    pub(crate) fn open(
        path: &Path,
        access: Access,
        options: LogDirOptions,
        sources: &ConfigSources,
    ) -> Result<DataDir> {
        let backend = options.backend.clone();
        let before = list(&*backend, path).unwrap_or_default();
        // A preview lacks the journal's records, so `open_log` checks for them.
        let open =
            if access == Access::ReadOnly && !before.is_empty() { open_preview } else { open_for_tool };
        let dir = open(path, LogDirOptions { sources: sources.clone(), ..options })?;

        let config = dir.resolver();
        let known = KnownSources {
            is_zookeeper: config.is_zookeeper_dir(),
            metadata_log: sources.metadata_dir.is_some() || before.contains_key(METADATA_FOLDER),
            server_properties: sources.server_properties.is_some(),
            overrides: !sources.overrides.is_empty(),
        };
        Ok(DataDir {
            replayed: Mutex::new(dir.metrics().logs.into_iter().map(|log| log.partition).collect()),
            config,
            known,
            dir,
            overrides: sources.overrides.clone(),
            access,
            backend,
            before,
        })
    }

    /// Reports damaged checkpoints, unusable configuration and renamed folders.
    pub(crate) fn report_opening(&self) {
        for damage in self.dir.damaged_checkpoints() {
            warn_damaged(damage, self.access);
        }
        for warning in self.config.warnings().iter().chain(self.dir.journal_losses()) {
            Change::new(Kind::Warning, self.dir.path(), warning).report(self.access);
        }
        for (name, renamed) in self.vanished_folders() {
            if let Some(to) = renamed {
                Change::new(Kind::Maintenance, &self.dir.path().join(name), format!("renamed to {to}"))
                    .report(self.access);
            }
        }
    }

    /// Returns the partition folders that are gone since opening, each with its new name if opening renamed it.
    fn vanished_folders(&self) -> Vec<(&str, Option<String>)> {
        let Some(now) = list(&*self.backend, self.dir.path()) else { return Vec::new() };
        let gone = self.before.keys().filter(|name| !now.contains_key(*name));
        gone.filter_map(|name| {
            let (partition, kind) = parse_dir_name(name).ok()?;
            Some((
                name.as_str(),
                Some(partition.to_string()).filter(|to| kind == DirKind::Current && to != name),
            ))
        })
        .collect()
    }

    /// Returns the name under which this command has set aside the folder `name`.
    fn new_stray(&self, name: &str) -> Option<String> {
        let (partition, _) = parse_dir_name(name).ok()?;
        let is_stray =
            |name: &str| parse_dir_name(name).is_ok_and(|named| named == (partition.clone(), DirKind::Stray));
        let mut names = list(&*self.backend, self.dir.path())?.into_keys();
        names.find(|name| is_stray(name) && !self.before.contains_key(name))
    }

    /// Refuses `--set` values that contradict the rest of the partition's configuration.
    pub(crate) fn check_overrides(&self, partition: &TopicPartition) -> Result<()> {
        let config = self.config.partition(partition);
        let known = LogConfig::KEYS
            .iter()
            .filter(|key| !self.overrides.contains_key(**key))
            .filter_map(|&key| Some((key, config.get(key)?.0)));
        // A broker accepts some values that kseg does not. Those are no fault of the command line.
        let base =
            known.fold(LogConfig::default(), |base, pair| base.clone().with_pairs([pair]).unwrap_or(base));
        let overrides = self.overrides.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        base.with_pairs(overrides).map(drop).map_err(|error| Error::Usage(format!("--set: {error}")))
    }

    /// Opens a log and passes each change to `report`, even if opening fails. [`Access::Create`] creates a missing log.
    ///
    /// Fails without a change if the log has lost durable records.
    pub(crate) fn open_log(
        &self,
        partition: &TopicPartition,
        mut report: impl FnMut(Change),
    ) -> Result<Arc<Log>> {
        let folder = self.dir.path().join(partition.to_string());
        let reader = match self.access {
            Access::ReadOnly => read::inspect_replayed(&folder)?,
            Access::Write | Access::Create => read::inspect(&folder),
        };
        check_not_rotated(&*self.backend, &folder)?;
        let Inspection { losses, gaps } = losses::inspect(&folder, reader);
        losses::refuse(losses, &folder, &mut report)?;

        self.replayed.lock().unwrap_or_else(PoisonError::into_inner).remove(partition);
        let before = list(&*self.backend, &folder);
        let opened = match self.access {
            Access::Create => self.dir.get_or_create(partition, None).map(Some),
            Access::ReadOnly | Access::Write => self.dir.get(partition),
        };
        let id_file = PartitionMetadata::FILE_NAME;
        if let Some(before) = before.filter(|before| opened.is_err() || !before.contains_key(id_file))
            && let Some(after) = list(&*self.backend, &folder)
        {
            if !before.contains_key(id_file) && after.contains_key(id_file) {
                report(Change::new(
                    Kind::Maintenance,
                    &folder.join(id_file),
                    "restored the missing topic id",
                ));
            }
            // A failed recovery returns no report of its own.
            for (name, old) in before.iter().filter(|(name, _)| opened.is_err() && name.ends_with(".log")) {
                let new = after.get(name).unwrap_or(&0);
                if new < old {
                    let message = format!("truncated from {old} to {new} bytes before recovery failed");
                    report(Change::new(Kind::Truncated, &folder.join(name), message));
                }
            }
        }
        let log = opened?.ok_or_else(|| Error::invalid(&folder, "no such partition"))?;
        check_recovery(&log, gaps, report)?;
        Ok(log)
    }

    /// Raises the high watermark to the log end outside a broker's directory. Returns whether it moved.
    ///
    /// A broker's high watermark depends on the other replicas, so it is never raised.
    pub(crate) fn commit(&self, log: &Log) -> bool {
        let before = log.high_watermark();
        !self.config.is_broker_dir() && log.advance_high_watermark(log.log_end_offset()) > before
    }

    /// Shuts the directory down cleanly and reports the other replayed logs and the removed partition folders.
    ///
    /// Fails if the replay has found a loss.
    pub(crate) fn close(self) -> Result<()> {
        let mut has_loss = false;
        for partition in self.replayed.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            if let Ok(Some(log)) = self.dir.get(partition) {
                for change in changes::from_recovery(&log, Vec::new()) {
                    has_loss |= change.is_loss();
                    change.report(self.access);
                }
            }
        }
        let closed = self.dir.shutdown();
        for (name, renamed) in self.vanished_folders() {
            if renamed.is_none() && self.access != Access::ReadOnly {
                let what = match self.new_stray(name) {
                    Some(stray) => format!("renamed to {stray}: {LEFT_OVER}"),
                    None => "removed the folder of a deleted partition".to_owned(),
                };
                Change::new(Kind::Maintenance, &self.dir.path().join(name), &what).report(self.access);
            }
        }
        if let Some((_, error)) = closed?.failed.into_iter().next() {
            return Err(error.into());
        }
        if has_loss {
            return Err(Error::invalid(self.dir.path(), "records are missing").or_remedy("run `kseg repair`"));
        }
        Ok(())
    }
}

/// Returns whether `folder` is a standalone log. A command opens it without its parent, whatever its name.
pub(crate) fn is_lone_log(folder: &Path) -> bool {
    let backend = StdBackend::new();
    let is_in_data_dir = || {
        let folder = folder.canonicalize().ok()?;
        let snapshot = inspect::DirSnapshot::load(&backend, folder.parent()?).ok()?;
        inspect::has_standalone_log(&backend, &snapshot, folder.file_name()?.to_str()?).ok()
    };
    folder.join(own_files::STATE).exists()
        && (inspect::is_lone_log(&backend, folder) || is_in_data_dir() == Some(true))
}

/// Works like [`DataDir::open_log`] for a standalone log.
pub(crate) fn open_lone_log(
    folder: &Path,
    options: OpenOptions,
    mut report: impl FnMut(Change),
) -> Result<Arc<Log>> {
    check_not_rotated(&*options.backend, folder)?;
    let Inspection { losses, gaps } = losses::inspect(folder, read::inspect(folder));
    losses::refuse(losses, folder, &mut report)?;

    let log = Log::open_unreplicated(folder, options)?;
    check_recovery(&log, gaps, report)?;
    Ok(Arc::new(log))
}

/// Passes the changes of the recovery and the `gaps` to `report`. Fails if one of them is a loss.
fn check_recovery(log: &Log, gaps: Vec<Change>, mut report: impl FnMut(Change)) -> Result<()> {
    let (lost, others): (Vec<_>, Vec<_>) =
        changes::from_recovery(log, gaps).into_iter().partition(Change::is_loss);
    others.into_iter().for_each(&mut report);
    losses::refuse(lost, log.dir(), report)
}

/// Fails if a rotated segment is missing from the log. New records would reuse its offsets, and compaction would merge across it.
fn check_not_rotated(backend: &dyn Backend, folder: &Path) -> Result<()> {
    let report = match single_file::rotated_segments(backend, folder) {
        // The open creates a missing folder.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        report => report.map_err(kseg_log::Error::from)?,
    };

    match report.findings.into_iter().find(|finding| finding.severity == Severity::Error) {
        Some(finding) => Err(Error::invalid(&finding.path, finding.message)),
        None => Ok(()),
    }
}

/// Lists a directory. Returns `None` if it is missing or unreadable, which opening it reports.
fn list(backend: &dyn Backend, dir: &Path) -> Option<Listing> {
    let entries = backend.names().list(dir).ok()?;
    Some(entries.into_iter().map(|entry| (entry.name.to_string_lossy().into_owned(), entry.len)).collect())
}

/// Opens the data directory, reports any findings, runs `work`, and shuts down cleanly even if `work` fails.
///
/// `options` must be on the backend of `access`.
pub(crate) fn with<T>(
    path: &Path,
    access: Access,
    options: LogDirOptions,
    sources: &ConfigSources,
    work: impl FnOnce(&DataDir) -> Result<T>,
) -> Result<T> {
    check(path, access, &*options.backend)?;
    let data = DataDir::open(path, access, options, sources)?;
    data.report_opening();
    let done = work(&data);
    ended(done, data.close())
}

/// Combines the results of a command and of the shutdown. If both failed, prints the shutdown error and
/// returns the other.
pub(crate) fn ended<T>(done: Result<T>, closed: Result<()>) -> Result<T> {
    match (done, closed) {
        (Ok(done), closed) => closed.map(|()| done),
        (Err(error), Ok(())) => Err(error),
        (Err(error), Err(also)) => {
            errln!("kseg: {also}");
            Err(error)
        }
    }
}

/// Warns about a malformed checkpoint file.
pub(crate) fn warn_damaged(damage: &kseg_format::checkpoint::CheckpointError, access: Access) {
    let kept = match access {
        Access::ReadOnly => "",
        Access::Write | Access::Create => "; a .damaged copy is saved before it is rewritten",
    };
    errln!("kseg: {damage}; treating the checkpoint as empty{kept}");
}

/// Checks that `path` is a data directory, before anything is created in it.
pub(crate) fn check(path: &Path, access: Access, backend: &dyn Backend) -> Result<()> {
    let reason = match LogDir::inspect(backend, path)? {
        DirContents::DataDir => return Ok(()),
        DirContents::Missing | DirContents::Empty if access == Access::Create => return Ok(()),
        DirContents::Missing => "it does not exist".to_owned(),
        DirContents::File => "it is a file".to_owned(),
        DirContents::Empty => "it is empty".to_owned(),
        DirContents::Partition => partition_folder(path),
        _ => "it has no partition folders or Kafka files such as meta.properties".to_owned(),
    };
    Err(Error::invalid(path, format!("not a data directory: {reason}")))
}

/// Describes a partition folder and names its data directory.
fn partition_folder(path: &Path) -> String {
    let whole = std::path::absolute(path).ok();
    let place = whole.as_deref().and_then(|whole| {
        let name = whole.file_name()?.to_str().filter(|name| parse_dir_name(name).is_ok())?;
        Some((whole.parent()?.display().to_string(), name.to_owned()))
    });
    match place {
        Some((parent, name)) => format!("it is the folder of partition {name}; use its parent {parent}"),
        None => "it is a partition folder".to_owned(),
    }
}

/// Resolves the argument of a command that changes whole partitions.
pub(crate) fn offline_target(path: &Path) -> Result<Target> {
    let is_outside_link = path.components().as_path().is_symlink() && !crate::target::is_marked(parent(path));
    match Target::resolve(path)? {
        Target::File(_) => Err(Error::invalid(
            path,
            format!("it is a file; pass its folder {}", crate::ui::path(parent(path))),
        )),
        // The lock and the checkpoints are in the parent, which `.` or a link from elsewhere does not name.
        Target::Partition(partition)
            if path.file_name().is_none() || partition.id.is_none() || is_outside_link =>
        {
            Target::resolve(&path.canonicalize().map_err(|error| Error::io(path, "resolve", error))?)
        }
        target => Ok(target),
    }
}
