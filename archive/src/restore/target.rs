//! Writing the files of a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::checkpoint_files::{CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS};
use kseg_format::{MetaProperties, Offset, PartitionMetadata, TopicPartition, Uuid, print_offsets};
use kseg_io_backends::{Advice, IoError, Kind, Op, OpenHow, StdBackend, write_all};
use kseg_log::file_scan::image::Offloaded;
use kseg_log::repair::Repair;
use kseg_log::{CLUSTER_METADATA_TOPIC, LoadOptions, LogDir, LogDirOptions};
use kseg_store::archive_parts::{ID_FILE, positions_file, topics_file};
use kseg_store::{Backend, Store};

use super::RestoreReport;
use super::plan::{Cut, Plan, empty_segment};
use crate::manifest::{Manifest, Object, folder};
use crate::read::{read_object, read_objects};
use crate::{Archive, Contents, Error, Progress, Result};

/// The folder in which the partitions are built, so that no reader takes part of one for the whole.
const STAGING: &str = "kseg-restore.tmp";

pub(super) struct Target {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) dir: PathBuf,
    staging: PathBuf,
    /// The object that each complete file holds.
    downloaded: BTreeMap<PathBuf, String>,
    progress: Progress,
}

impl Target {
    pub(super) fn new(dir: PathBuf) -> Target {
        let (backend, staging) = (Arc::new(StdBackend::new()), dir.join(STAGING));
        Target { backend, dir, staging, downloaded: BTreeMap::new(), progress: Progress::default() }
    }

    pub(super) fn check_empty(&self) -> Result<()> {
        let names = self.backend.names();
        let is_empty = match names.stat(&self.dir).map_err(Error::local)? {
            Some(stat) if stat.kind == Kind::Dir => {
                names.list(&self.dir).map_err(Error::local)?.iter().all(|entry| entry.name == "lost+found")
            }
            other => other.is_none(),
        };
        let problem = || {
            Error::invalid(format!(
                "{}: the target is not an empty directory; restore to a new one",
                self.dir.display()
            ))
        };
        is_empty.then_some(()).ok_or_else(problem)
    }

    /// Durably writes a small file.
    pub(super) fn write(&self, path: impl AsRef<Path>, contents: &[u8]) -> Result<()> {
        self.backend.names().replace(&self.dir.join(path), contents).map_err(Error::local)
    }

    /// Removes everything in `root` except the notice and the files in `keep`.
    pub(super) fn clear(&self, root: &Path, keep: &BTreeSet<&PathBuf>) -> Result<(), IoError> {
        let (names, folders) =
            (self.backend.names(), BTreeSet::from_iter(keep.iter().filter_map(|path| path.parent())));
        for dir in folders.iter().copied().chain([root]) {
            for entry in names
                .list(dir)?
                .into_iter()
                .filter(|entry| entry.name != "lost+found" && entry.name != LogDir::TOPICS_FILE)
            {
                match (dir.join(&entry.name), entry.kind) {
                    (path, _) if keep.contains(&path) || folders.contains(&*path) => {}
                    (path, Kind::Dir) => names.remove_dir_all(&path)?,
                    (path, _) => drop(names.remove(&path)?),
                }
            }
        }
        Ok(())
    }

    pub(super) fn restore(
        &mut self,
        archive: &Archive,
        plan: &Plan,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<RestoreReport> {
        let (manifest, mut files) = (&plan.manifest, BTreeMap::new());
        let mut partitions = Vec::new();
        for (key, topic) in &manifest.topics {
            for (&index, log) in &topic.logs {
                let (partition, folder) = (TopicPartition::new(&*topic.name, index), folder(key, index));
                let local = &log.segments[plan.offloaded.get(&partition).copied().unwrap_or(0)..];
                for segment in local.iter().filter(|segment| segment.log.size > 0) {
                    let path = self.staging.join(partition.to_string()).join(segment.file_name());
                    files.insert(path, (segment.name(&folder, "log"), segment.log));
                }
                partitions.push((partition, topic.entry.id, log, local));
            }
        }
        let others = manifest.files.iter().filter(|(path, _)| *path != MetaProperties::FILE_NAME);
        files.extend(others.map(|(path, file)| (self.staging.join(path), (file.name(path), file.object))));
        let identity = manifest.files.get_key_value(MetaProperties::FILE_NAME);
        let identity = identity
            .map(|(path, file)| read_object(&archive.bucket, file.name(path), file.object))
            .transpose()?;
        self.download(archive, files, progress)?;

        let names = self.backend.names();
        let (mut starts, mut ends, mut compacted) = (Vec::new(), Vec::new(), Vec::new());
        for (partition, id, log, local) in &partitions {
            let folder = self.staging.join(partition.to_string());
            let write = |name: &str, contents: &[u8]| {
                names.write(&folder.join(name), contents, true).map_err(Error::local)
            };
            names.create_dir_all(&folder).map_err(Error::local)?;
            let (start, end) = (Offset::new(log.start), Offset::new(log.end()));
            let local_start = local.first().map_or(end, |first| Offset::new(first.base).max(start));
            let is_offloaded = local.len() < log.segments.len();
            if is_offloaded {
                let times = log.segments.iter().rev().skip(local.len()).map(|segment| segment.time_ms);
                let (archive, newest_ms) = (archive.url().to_owned(), times.max().unwrap_or(-1));
                write(Offloaded::FILE_NAME, &Offloaded { start, archive, newest_ms }.to_bytes())?;
            }
            if let Some((cut, last)) = plan.cuts.get(partition).zip(local.last()) {
                self.cut(&folder.join(last.file_name()), cut).map_err(Error::local)?;
            }
            empty_segment(log, local).map_or(Ok(()), |name| write(&name, &[]))?;
            if *id != Uuid::ZERO {
                write(PartitionMetadata::FILE_NAME, &PartitionMetadata::new(*id).to_bytes())?;
            }
            names.sync_dir(&folder).map_err(Error::local)?;
            if partition.topic != CLUSTER_METADATA_TOPIC {
                starts.push((partition, if is_offloaded { local_start } else { start }));
                starts.pop_if(|(_, start)| local.first().is_none_or(|first| first.base >= start.get()));
                ends.push((partition, end));
                compacted.extend(
                    (log.compacted > 0).then(|| (partition, Offset::new(log.compacted.min(log.end())))),
                );
            }
        }
        self.write(LOG_STARTS, &print_offsets(starts))?;
        self.write(HIGH_WATERMARKS, &print_offsets(ends))?;
        self.write(CLEANER_OFFSETS, &print_offsets(compacted))?;
        positions_file(&manifest.positions).map_or(Ok(()), |(name, contents)| self.write(name, &contents))?;
        self.publish().map_err(Error::local)?;
        self.open(manifest, identity)?;
        Ok(RestoreReport { topics: Contents::of(manifest).topics, bytes: self.progress.bytes })
    }

    /// Moves the finished partitions and files into the directory.
    fn publish(&self) -> Result<(), IoError> {
        let names = self.backend.names();
        for entry in names.list(&self.staging)? {
            names.rename(&self.staging.join(&entry.name), &self.dir.join(&entry.name))?;
        }
        names.remove_dir_all(&self.staging)?;
        names.sync_dir(&self.dir)
    }

    fn cut(&self, segment: &Path, cut: &Cut) -> Result<(), IoError> {
        let file = self.backend.open(segment, OpenHow::Write)?;
        file.submit(Op::SetLen { len: cut.position }).wait().result?;
        write_all(&*file, cut.position, cut.rest.clone().freeze().into())?;
        file.submit(Op::Flush { metadata: true }).wait().result.map(drop)
    }

    /// Downloads the objects that are not in their files yet, and syncs the files.
    fn download(
        &mut self,
        archive: &Archive,
        mut files: BTreeMap<PathBuf, (String, Object)>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<()> {
        self.downloaded.retain(|path, object| files.get(path).is_some_and(|wanted| wanted.0 == *object));
        self.backend.names().create_dir_all(&self.staging).map_err(Error::local)?;
        self.clear(&self.staging, &self.downloaded.keys().collect()).map_err(Error::local)?;
        files.retain(|path, _| !self.downloaded.contains_key(path));
        let mut files = Vec::from_iter(files);
        // A writer replaces the newest objects soonest.
        files.sort_by_key(|(_, (_, object))| object.size);
        let (paths, objects): (Vec<_>, Vec<_>) = files.into_iter().unzip();
        self.progress.total_bytes =
            self.progress.bytes + objects.iter().map(|(_, object)| object.size).sum::<u64>();
        let mut open = None;
        read_objects(&archive.bucket, &objects, |index, part| {
            let ((bytes, is_last), path) = (part?, &paths[index]);
            let size = bytes.len() as u64;
            let write = || {
                let (file, position) = match open.take() {
                    Some(open) => open,
                    None => {
                        path.parent().map_or(Ok(()), |folder| self.backend.names().create_dir_all(folder))?;
                        (self.backend.open(path, OpenHow::CreateNew)?, 0)
                    }
                };
                write_all(&*file, position, bytes.into())?;
                let range = position..position + size;
                let op = if is_last {
                    Op::Flush { metadata: true }
                } else {
                    Op::Advise { range, how: Advice::WriteBack }
                };
                file.submit(op).wait().result?;
                Ok::<_, IoError>((!is_last).then_some((file, position + size)))
            };
            open = { write }().map_err(Error::local)?;
            self.downloaded.extend(is_last.then(|| (path.clone(), objects[index].0.clone())));
            self.progress.bytes += size;
            progress(self.progress);
            Ok(())
        })
    }

    /// Makes the directory usable, and runs recovery once.
    fn open(&self, manifest: &Manifest, identity: Option<Vec<u8>>) -> Result<()> {
        let topics = BTreeMap::from_iter(
            manifest.topics.values().map(|topic| (topic.name.clone(), topic.entry.clone())),
        );
        if !manifest.origin.broker {
            manifest
                .origin
                .id
                .as_ref()
                .map_or(Ok(()), |id| self.write(ID_FILE, format!("{id}\n").as_bytes()))?;
            self.write(LogDir::TOPICS_FILE, &topics_file(&topics))?;
            // No maintenance must run, because retention could delete restored records before anyone has seen them.
            return Ok(Store::builder()
                .maintenance_interval(std::time::Duration::MAX)
                .open(&self.dir)?
                .close()?);
        }
        identity.map_or(Ok(()), |identity| self.write(MetaProperties::FILE_NAME, &identity))?;
        if topics.values().any(|topic| topic.registered) {
            self.write(LogDir::TOPICS_FILE, &topics_file(&topics))?;
        } else {
            let names = self.backend.names();
            names
                .remove(&self.dir.join(LogDir::TOPICS_FILE))
                .and_then(|_| names.sync_dir(&self.dir))
                .map_err(Error::local)?;
        }
        let recover = || {
            let dir = LogDir::open(&self.dir, LogDirOptions::new(self.backend.clone()))?;
            let mut failed =
                dir.load_all(LoadOptions::default())?.failed.into_iter().chain(dir.shutdown()?.failed);
            failed.next().map_or(Ok(()), |(_, error)| Err(error))
        };
        recover().map_err(|error: kseg_log::Error| Error::local(error))?;
        if topics.contains_key(CLUSTER_METADATA_TOPIC) {
            // A data directory never opens the metadata log, so a repair builds its indexes and leader epochs.
            let folder = self.dir.join(format!("{CLUSTER_METADATA_TOPIC}-0"));
            let plan = Repair::new(self.backend.clone()).plan(&folder);
            plan.and_then(|mut plan| plan.apply()).map_err(Error::local)?;
        }
        Ok(())
    }
}
