//! The entry points and the scheduling of parallel work.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::checkpoint::parse_offsets;
use kseg_format::metadata_files::{CleanShutdown, MetaProperties, PartitionMetadata};
use kseg_io_backends::{Backend, Entry, IoError, Kind};
use kseg_log::LogDir;
use kseg_log::config::{ConfigResolver, ConfigSources};
use kseg_log::directory::{DirContents, DirKind, REMOTE_LOG_INDEX_CACHE, parse_dir_name};
use kseg_log::internal::files::CHECKPOINTS;
use kseg_log::internal::inspect::{BufferedFile, DirSnapshot, FolderState, LOADS, Stamp, has_own_checkpoint};
use kseg_log::internal::own_files::PENDING;
use kseg_segment::{FileKind, Suffix, parse_file_name};

use super::directory::Directory;
use super::partition::Partition;
use super::problem::Problem;
use super::report::{FINDINGS_MAX, Finding, Report, Severity};
use super::segment::batches_only;
use super::side_files::{self};
use super::{journal, manifest};
use crate::sync::{AtomicU64, AtomicUsize, Ordering, for_each};

/// The thread limit, which bounds memory and open files.
const THREADS_MAX: usize = 32;
/// Partitions are listed and verified in groups of about this many files.
const GROUP_JOBS: usize = 4096;

/// A read-only check of a file, a partition or a data directory.
#[derive(Clone, Copy)]
pub struct Verifier<'a> {
    backend: &'a dyn Backend,
    config: Option<&'a ConfigResolver>,
    deep: bool,
    threads: usize,
    expects_writer: bool,
    progress: Option<&'a (dyn Fn(u64, u64) + Sync)>,
}

impl<'a> Verifier<'a> {
    /// Creates a verifier that uses one thread and does not decode records.
    pub fn new(backend: &'a dyn Backend) -> Self {
        Self { backend, config: None, deep: false, threads: 1, expects_writer: true, progress: None }
    }

    /// Reports unfinished writes as damage. A repair holds the directory's lock, and would take itself for their writer.
    fn without_writer(self) -> Self {
        Self { expects_writer: false, ..self }
    }

    /// Sets whether records are decompressed and decoded. Each thread then holds a whole batch in memory.
    #[must_use]
    pub fn deep(self, deep: bool) -> Self {
        Self { deep, ..self }
    }

    /// Sets the topic configuration that decides whether a gap is a loss, and whether a newer Kafka runs the node.
    /// With `None`, the default, it is read from
    /// the data directory alone.
    #[must_use]
    pub fn config(self, config: Option<&'a ConfigResolver>) -> Self {
        Self { config, ..self }
    }

    /// Sets the number of segments that are checked concurrently, from 1 to 32.
    #[must_use]
    pub fn threads(self, threads: usize) -> Self {
        Self { threads: threads.clamp(1, THREADS_MAX), ..self }
    }

    /// Sets a callback that receives the bytes checked so far and the total.
    #[must_use]
    pub fn progress(self, progress: &'a (dyn Fn(u64, u64) + Sync)) -> Self {
        Self { progress: Some(progress), ..self }
    }

    /// Verifies a partition for a repair. It reports the segments as they are, even if a replay would change them.
    pub(crate) fn for_repair(&self, snapshot: &DirSnapshot, dir: &Path) -> Result<Report, IoError> {
        let directory = Directory::new(self.backend, snapshot.clone(), self.config);
        let mut report = Report::default();
        self.check_topic_ids(&[dir.to_owned()], &mut report);
        directory.mark_newer(&mut report);

        report.merge(self.without_writer().run_one(&Partition::list(self.backend, dir, &directory)?));
        manifest::partition(self.backend, snapshot, dir, &mut report);
        Ok(report.sorted())
    }

    /// Verifies one file. A `.log` file or index is verified with the other files of its segment.
    ///
    /// Fails if the file cannot be read or its name is not one that a data directory contains.
    pub fn file(&self, path: &Path) -> Result<Report, IoError> {
        let backend = self.backend;
        let refuse =
            |reason| IoError::new("verify", path, io::Error::new(io::ErrorKind::InvalidInput, reason));
        let stat = backend
            .names()
            .stat(path)?
            .ok_or_else(|| IoError::new("open", path, io::ErrorKind::NotFound.into()))?;
        if stat.kind != Kind::File {
            return Err(refuse("not a regular file"));
        }
        let name = &*path.file_name().unwrap_or_default().to_string_lossy();
        let mut report = Report::default();
        match (parse_file_name(name), name) {
            (Some(file), _) if file.kind == FileKind::Snapshot => {
                side_files::snapshot(backend, path, file.offset, &mut report)?
            }
            (Some(file), _) if file.suffix == Suffix::None => {
                let dir = parent(path);
                let size = backend.names().stat(&path.with_extension("log"))?.map_or(0, |stat| stat.len);
                let directory = Directory::load(backend, &parent(&dir), self.config, &mut Report::default());
                let partition = Partition::list(backend, &dir, &directory)?;
                let first = partition.run_one(file.offset.get(), self.deep, &self.counter(size))?;
                report = self.confirm(&directory, &partition, first, |again| {
                    again.run_one(file.offset.get(), self.deep, &|_| {})
                });
                journal::backlog(backend, &dir, &mut report);
            }
            (_, PENDING) => journal::backlog(backend, &parent(path), &mut report),
            _ if kseg_journal::internal::FILE_NAMES.contains(&name) => {
                let root = parent(path);
                journal::damage(backend, &root, &mut report);
                for entry in backend.names().list(&root)?.iter().filter(|entry| entry.kind == Kind::Dir) {
                    journal::backlog(backend, &root.join(&entry.name), &mut report);
                }
            }
            (_, LEADER_EPOCHS) => _ = side_files::epochs(backend, path, &mut report),
            (_, PartitionMetadata::FILE_NAME) => {
                _ = side_files::metadata(backend, path, side_files::partition_metadata, &mut report)
            }
            (_, MetaProperties::FILE_NAME) => {
                _ = side_files::metadata(backend, path, MetaProperties::parse, &mut report)
            }
            // A broker accepts any content in this file.
            (_, CleanShutdown::FILE_NAME) => {}
            _ if CHECKPOINTS.contains(&name) => {
                _ = side_files::checkpoint(backend, path, parse_offsets, &mut report)
            }
            _ if name.split('.').skip(1).any(|part| matches!(part, "log" | "checkpoint")) => {
                batches_only(backend, path, self.deep, &mut report)?;
                if report.batches == 0
                    && !report.is_healthy()
                    && let Some(reason) = foreign_format(backend, path, name)?
                {
                    return Err(refuse(reason));
                }
            }
            _ => return Err(refuse("not a segment, index, snapshot, checkpoint or metadata file")),
        }

        let is_in_root = name == MetaProperties::FILE_NAME || CHECKPOINTS.contains(&name);
        let root = if is_in_root { parent(path) } else { parent(&parent(path)) };
        if !report.is_healthy() {
            Directory::load(backend, &root, self.config, &mut Report::default()).mark_newer(&mut report);
        }
        Ok(report.sorted())
    }

    /// Verifies a partition folder and its entries in the checkpoints of the parent directory.
    ///
    /// Fails only if the folder cannot be listed. Other I/O errors are findings.
    pub fn partition(&self, dir: &Path) -> Result<Report, IoError> {
        self.backend.names().list(dir)?;
        let directory = Directory::load(self.backend, &parent(dir), self.config, &mut Report::default());
        Ok(self.partitions(&[dir.to_owned()], &directory, Report::default()))
    }

    /// Verifies a data directory, except for the `-delete` and `-stray` folders, which a broker does not serve.
    /// For the folder of a single log, this is the same as [`partition`](Self::partition).
    ///
    /// Fails only if the directory cannot be listed. Other I/O errors are findings.
    pub fn directory(&self, dir: &Path) -> Result<Report, IoError> {
        self.backend.names().list_names(dir)?;
        if has_own_checkpoint(self.backend, dir)
            || matches!(LogDir::inspect(self.backend, dir), Ok(DirContents::Partition))
        {
            return self.partition(dir);
        }

        let mut report = Report::default();
        let directory = Directory::load(self.backend, dir, self.config, &mut report);
        let snapshot = &directory.snapshot;
        for name in CHECKPOINTS {
            side_files::checkpoint(self.backend, &dir.join(name), parse_offsets, &mut report);
        }
        let broker = side_files::metadata(
            self.backend,
            &dir.join(MetaProperties::FILE_NAME),
            MetaProperties::parse,
            &mut report,
        );
        for entry in snapshot.entries()? {
            let (name, path) = (entry.name.to_string_lossy(), dir.join(&entry.name));
            if entry.kind == Kind::File && name.ends_with(".checkpoint") {
                let result = batches_only(self.backend, &path, self.deep, &mut report);
                report.readable(result);
            } else if entry.kind == Kind::Dir
                && name != REMOTE_LOG_INDEX_CACHE
                && parse_dir_name(&name).is_err()
            {
                if has_own_checkpoint(self.backend, &path) {
                    let checked = report.readable(self.partition(&path));
                    report.merge(checked.unwrap_or_default());
                    if broker.is_none() {
                        continue;
                    }
                }
                let message =
                    "the folder is not named TOPIC-PARTITION, so a broker does not start; move it elsewhere";
                report.add(Finding::new(Problem::FileName, &path, message).error_if(broker.is_some()));
            }
        }

        let mut folders = snapshot.folders()?;
        for (partition, _) in snapshot.checkpointed_without_folder(&folders) {
            let message = "the partition has a recovery point but no folder; its records are lost unless it was moved or deleted";
            // A newer Kafka may have given the folder a name that this release does not know.
            let is_certain = !directory.config().is_some_and(ConfigResolver::is_newer_node);
            report.add(
                Finding::new(Problem::MissingLog, &dir.join(partition.to_string()), message)
                    .error_if(is_certain),
            );
        }
        if broker.is_none()
            && let Ok(config) = ConfigResolver::read(self.backend, dir, &ConfigSources::default())
            && let Err(shared) = config.check_unique_ids(dir)
        {
            report.add(Finding::new(Problem::TopicId, dir, shared.to_string()));
        }
        journal::lost_folders(self.backend, dir, &mut report);
        manifest::directory(self.backend, snapshot, &mut report);
        let awaited = journal::awaited_folders(self.backend, snapshot, &mut report);

        folders.retain(|folder| {
            folder.state == FolderState::Present
                && matches!(folder.kind, DirKind::Current | DirKind::Future)
                && !awaited.contains(&folder.path)
        });
        let folders: Vec<_> = folders.into_iter().map(|folder| folder.path).collect();
        Ok(self.partitions(&folders, &directory, report))
    }

    /// Returns a function that adds to the number of checked bytes.
    fn counter(&self, total: u64) -> impl Fn(u64) + Sync {
        let done = AtomicU64::new(0);
        move |bytes| {
            if let Some(progress) = self.progress {
                progress((done.fetch_add(bytes, Ordering::Relaxed) + bytes).min(total), total);
            }
        }
    }

    fn partitions(&self, folders: &[PathBuf], directory: &Directory<'_>, mut report: Report) -> Report {
        journal::damage(self.backend, directory.snapshot.root(), &mut report);
        manifest::journal(self.backend, &directory.snapshot, &mut report);
        report.merge(self.confirmed_topic_ids(folders));
        directory.mark_newer(&mut report);
        let files = self
            .progress
            .iter()
            .flat_map(|_| folders)
            .flat_map(|dir| self.backend.names().list(dir).unwrap_or_default());
        let progress = self.counter(files.filter(is_log).map(|file| file.len).sum());
        let mut folders = folders.iter();
        while folders.len() > 0 {
            let (mut group, mut jobs) = (Vec::new(), 0);
            while jobs < GROUP_JOBS
                && let Some(dir) = folders.next()
            {
                let partition = report.readable(Partition::list(self.backend, dir, directory));
                jobs += 1 + partition.iter().flat_map(Partition::jobs).count();
                group.extend(partition);
            }
            self.run(&group, &progress);
            for partition in group {
                let mut found = self
                    .confirm(directory, &partition, partition.take_report(), |again| Ok(self.run_one(again)));
                journal::backlog(self.backend, partition.dir, &mut found);
                manifest::partition(self.backend, &directory.snapshot, partition.dir, &mut found);
                report.merge(found);
            }
        }
        report.sorted()
    }

    fn run(&self, group: &[Partition<'_>], progress: &(dyn Fn(u64) + Sync)) {
        let jobs: Vec<_> =
            group.iter().flat_map(|partition| partition.jobs().map(move |job| (partition, job))).collect();
        let findings = AtomicUsize::new(0);
        for_each(self.threads, &jobs, |(partition, job)| {
            let mut report = partition.run(*job, self.deep, self.expects_writer, progress);
            report.truncate(
                FINDINGS_MAX.saturating_sub(findings.fetch_add(report.findings.len(), Ordering::Relaxed)),
            );
            partition.add(report);
        });
    }

    fn run_one(&self, partition: &Partition<'_>) -> Report {
        self.run(std::slice::from_ref(partition), &|_| {});
        partition.take_report()
    }

    /// Applies the rule for change to the `report` about a partition. `check` repeats the check after a reload.
    fn confirm(
        &self,
        directory: &Directory<'_>,
        partition: &Partition<'_>,
        mut report: Report,
        check: impl Fn(&Partition<'_>) -> Result<Report, IoError>,
    ) -> Report {
        let mut doubtful = partition.remove_doubtful(&mut report);

        // The ends of a busy partition's files always have warnings, so only an error is worth a third check.
        for load in 1..LOADS {
            if doubtful.is_none() || (load > 1 && doubtful < Some(Severity::Error)) {
                break;
            }
            let directory = directory.refreshed();
            let checked = Partition::list(self.backend, partition.dir, &directory).and_then(|again| {
                report = check(&again)?;
                Ok(again.remove_doubtful(&mut report))
            });
            doubtful = report.readable(checked).flatten();
        }

        if doubtful == Some(Severity::Error) {
            let message =
                "a writer kept changing some files, so they were not checked; verify the partition again";
            report.add(Finding::new(Problem::Unchecked, partition.dir, message).error_if(false));
        }
        report
    }

    /// Returns the findings about the ids of the topics whose files kept their identity. A writer replaces them one by one.
    fn confirmed_topic_ids(&self, folders: &[PathBuf]) -> Report {
        let stamp = |dir: &PathBuf| Stamp::of(self.backend, &dir.join(PartitionMetadata::FILE_NAME)).ok();
        let topic = |dir: &Path| Some(parse_dir_name(dir.file_name()?.to_str()?).ok()?.0.topic);
        let before: Vec<_> = folders.iter().map(stamp).collect();

        let mut report = Report::default();
        self.check_topic_ids(folders, &mut report);

        let changed =
            folders.iter().zip(before).filter(|(dir, old)| !report.findings.is_empty() && stamp(dir) != *old);
        let changed: BTreeSet<_> = changed.map(|(dir, _)| topic(dir)).collect();
        report.retain(|finding| !changed.contains(&finding.path.parent().and_then(topic)));
        report
    }

    /// Checks each `partition.metadata`, and reports the topic ids that are not the majority in their topic.
    fn check_topic_ids(&self, folders: &[PathBuf], report: &mut Report) {
        let mut unidentified = Vec::new();
        let mut topics = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for dir in folders {
            let metadata = side_files::metadata(
                self.backend,
                &dir.join(PartitionMetadata::FILE_NAME),
                side_files::partition_metadata,
                report,
            );
            let name = dir.file_name().and_then(|name| parse_dir_name(name.to_str()?).ok());
            let Some((key, _)) = name else { continue };
            if let Some(metadata) = metadata {
                topics
                    .entry(key.topic)
                    .or_default()
                    .entry(metadata.topic_id.to_string())
                    .or_default()
                    .push(dir);
            } else {
                unidentified.push((key.topic, dir));
            }
        }
        for (_, dir) in unidentified.into_iter().filter(|(topic, _)| topics.contains_key(topic)) {
            let (names, path) = (self.backend.names(), dir.join(PartitionMetadata::FILE_NAME));
            // A broker can delay writing the file until the first append.
            let has_data =
                names.list(dir).unwrap_or_default().iter().any(|file| is_log(file) && file.len > 0);
            if has_data && matches!((names.stat(&path), names.stat(dir)), (Ok(None), Ok(Some(_)))) {
                let broker =
                    matches!(names.stat(&dir.with_file_name(MetaProperties::FILE_NAME)), Ok(Some(_)));
                let message = "the file is missing, so a KRaft broker discards the partition";
                report.add(Finding::new(Problem::TopicId, &path, message).error_if(broker));
            }
        }
        for ids in topics.values() {
            let total: usize = ids.values().map(Vec::len).sum();
            for (id, dirs) in ids.iter().filter(|(_, dirs)| dirs.len() * 2 <= total) {
                for dir in dirs {
                    let message = format!("topic id {id} differs from that of other partitions of the topic");
                    report.add(
                        Finding::new(Problem::TopicId, &dir.join(PartitionMetadata::FILE_NAME), message)
                            .on_line(2),
                    );
                }
            }
        }
    }
}

/// Describes a file without valid batches, unless its name or its first header suggests that it is Kafka's.
fn foreign_format(backend: &dyn Backend, path: &Path, name: &str) -> Result<Option<&'static str>, IoError> {
    let stem = name.split('.').next().unwrap_or_default();
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    if is_number(stem) || name.contains(".checkpoint") {
        return Ok(None);
    }
    if is_redpanda_name(name) {
        return Ok(Some("not a Kafka segment: it is named like one of Redpanda, which has another format"));
    }

    let has_header = BufferedFile::open(backend, path)?.header(0)?.is_some();
    Ok((!has_header).then_some("not a Kafka segment: it has no record batches, and is not named after an offset; segments are in the partition folders of log.dirs"))
}

/// Returns whether a file is named like one of a segment of Redpanda, such as `0-1-v1.log`.
pub fn is_redpanda_name(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default();
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    matches!(Vec::from_iter(stem.split('-'))[..], [offset, term, "v1"] if is_number(offset) && is_number(term))
}

fn is_log(file: &Entry) -> bool {
    file.name.as_encoded_bytes().ends_with(b".log")
}

fn parent(path: &Path) -> PathBuf {
    match path.file_name().and(path.parent()) {
        Some(parent) if parent.as_os_str().is_empty() => ".".into(),
        Some(parent) => parent.into(),
        None => path.join(".."),
    }
}

impl fmt::Debug for Verifier<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier")
            .field("deep", &self.deep)
            .field("threads", &self.threads)
            .finish_non_exhaustive()
    }
}
