//! Writing the files of a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, HIGH_WATERMARKS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::checkpoint::print_offsets;
use kseg_format::metadata_files::{CleanShutdown, MetaProperties};
use kseg_format::{Offset, TopicPartition};
use kseg_io_backends::internal::Readers;
use kseg_io_backends::{Held, IoError, Kind, wait_all};
use kseg_log::directory::{CLUSTER_METADATA_TOPIC, LoadOptions};
use kseg_log::internal::files::dir_lock::{self, LOCK};
use kseg_log::internal::files::{STORE_DEFAULTS, SavedConfig};
use kseg_log::internal::inspect::{CopyManifest, is_closed_dir};
use kseg_log::internal::own_files::UNFINISHED_COPY;
use kseg_log::{LogDir, LogDirOptions};
use kseg_repair::Repair;
use kseg_store::internal::{
    CONFIG_FILE, ID_FILE, RESTORE_STAGING, TopicEntry, create_marked, move_entry, positions_file,
    registered_topics, write_notice,
};
use kseg_store::{Backend, Store};

use super::RestoreReport;
use super::folders::Folder;
use super::plan::Plan;
use crate::manifest::{RESTORED_FILE, TOPICS};
use crate::read::read_object;
use crate::report::to_time;
use crate::sync::try_map;
use crate::{Archive, ArchivedTopic, Error, Progress, Result};

/// The contents of `kseg-topics.json` during a restore. A parser reports the unknown field by its name.
const NOTICE: &[u8] = b"{\"this restore is unfinished; run it again\": true}\n";
/// The start of the notice in every release.
const NOTICE_START: &[u8] = b"{\"this restore is unfinished;";
/// The size of a download from which it is kept after any error.
const KEPT_BYTES: u64 = 16 << 20;
/// The number of threads that build indexes and create files. They do not wait for syncs.
const FOLDER_THREADS: usize = 4;

type Topics = BTreeMap<String, TopicEntry>;

pub(super) struct Target {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) dir: PathBuf,
    /// The folder in which the partitions are built, so that no reader takes part of one for the whole.
    pub(super) staging: PathBuf,
    /// The object that each complete file holds.
    pub(super) downloaded: BTreeMap<PathBuf, String>,
    pub(super) progress: Progress,
    is_resumed: bool,
    lock: Option<Box<dyn Held>>,
}

impl Target {
    pub(super) fn new(backend: Arc<dyn Backend>, dir: PathBuf) -> Target {
        let staging = dir.join(RESTORE_STAGING);
        let (downloaded, progress) = Default::default();
        Target { backend, dir, staging, downloaded, progress, is_resumed: false, lock: None }
    }

    /// Fails unless the directory is missing, empty or an unfinished restore.
    pub(super) fn check_unused(&mut self) -> Result<()> {
        let names = self.backend.names();
        let is_unused = match names.stat(&self.dir).map_err(Error::local)? {
            Some(stat) if stat.kind == Kind::Dir => {
                let notice = names.read(&self.dir.join(LogDir::TOPICS_FILE), 1024).ok().flatten();
                self.is_resumed = notice.is_some_and(|notice| notice.starts_with(NOTICE_START));
                // A crash can leave the lock, the marker and the notice's temporary file.
                let is_spare = |name: &str| {
                    ["lost+found", LOCK, UNFINISHED_COPY].contains(&name)
                        || name == format!("{}.tmp", LogDir::TOPICS_FILE)
                };
                let entries = names.list(&self.dir).map_err(Error::local)?;
                self.is_resumed || entries.iter().all(|entry| entry.name.to_str().is_some_and(is_spare))
            }
            other => other.is_none(),
        };
        let problem = || {
            Error::invalid(format!(
                "{}: the target is not an empty directory; restore to a new one, or add single topics to a store \
                 with --topic",
                self.dir.display()
            ))
        };
        is_unused.then_some(()).ok_or_else(problem)
    }

    /// Keeps out other restores, stores and users, and marks the directory as unfinished.
    pub(super) fn lock(&mut self, archive: &Archive) -> Result<()> {
        let backend = self.backend.clone();
        let names = backend.names();

        // An archive does not record who could read its source. A local one shows who can read the records anyway.
        let created = match (self.create(&Readers::NOBODY), &archive.bucket.location.directory) {
            (Err(_), Some(root)) => self.create(&Readers::of(&*backend, &root.join(TOPICS), &|_| true)),
            (created, _) => created,
        };
        created.map_err(Error::local)?;
        names.sync_ancestors(&self.dir).map_err(Error::local)?;

        self.lock = Some(dir_lock::lock(names, &self.dir).map_err(Error::local)?);
        self.check_unused()?;
        write_notice(&*backend, &self.dir, NOTICE).map_err(Error::local)
    }

    /// Creates the directory unless it exists, and lets only `readers` enter it.
    fn create(&self, readers: &Readers) -> Result<(), IoError> {
        if self.backend.names().stat(&self.dir)?.is_none() {
            create_marked(&*self.backend, &self.dir, readers)?;
        }
        readers.restrict(&*self.backend, &self.dir)
    }

    /// Leaves only the notice after `error`, unless the next restore should continue the download.
    pub(super) fn abandon(&self, error: &Error) {
        let is_kept =
            matches!(error, Error::Request { .. }) || self.is_resumed || self.progress.bytes > KEPT_BYTES;

        // Recovery may have failed after the notice was replaced. The first error matters more than these.
        let has_notice = write_notice(&*self.backend, &self.dir, NOTICE).is_ok();
        if has_notice && !is_kept {
            let _ = self.clear(&self.dir, &BTreeSet::new());
        }
    }

    /// Durably writes a small file.
    pub(super) fn write(&self, path: impl AsRef<Path>, contents: &[u8]) -> Result<()> {
        self.backend.names().replace(&self.dir.join(path), contents).map_err(Error::local)
    }

    /// Removes everything in `root` except the notice, the lock and the files in `keep`.
    pub(super) fn clear(&self, root: &Path, keep: &BTreeSet<&PathBuf>) -> Result<(), IoError> {
        let (names, folders) =
            (self.backend.names(), BTreeSet::from_iter(keep.iter().flat_map(|path| path.ancestors())));
        let mut pending = vec![root.to_owned()];
        while let Some(dir) = pending.pop() {
            let is_spare = |name: &std::ffi::OsStr| {
                dir == self.dir && ["lost+found", LogDir::TOPICS_FILE, LOCK].iter().any(|one| name == *one)
            };
            for entry in names.list(&dir)?.into_iter().filter(|entry| !is_spare(&entry.name)) {
                match (dir.join(&entry.name), entry.kind) {
                    (path, Kind::File) if keep.contains(&path) => {}
                    (path, Kind::Dir) if folders.contains(&*path) && !keep.contains(&path) => {
                        pending.push(path)
                    }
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
        mut plan: Plan,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<RestoreReport> {
        let identity = plan.manifest.files.get_key_value(MetaProperties::FILE_NAME);
        let identity = identity
            .map(|(path, file)| read_object(&archive.bucket, file.name(path), file.object))
            .transpose()?;
        self.download(&archive.bucket, &mut plan, progress)?;

        let manifest = &plan.manifest;
        let folders = Folder::all(&plan, &self.staging);
        let claims = self.complete(archive.url(), &plan, &folders)?;
        self.publish().map_err(Error::local)?;

        let topics =
            manifest.topics.values().map(|topic| (topic.name.clone(), topic.entry.clone())).collect();
        if manifest.origin.broker {
            self.finish_broker(&topics, identity)?;
        } else {
            self.finish_store(&topics, manifest.origin.id.as_deref(), claims)?;
        }
        for folder in folders.iter().filter(|folder| plan.partial && !folder.log.gaps.is_empty()) {
            self.repair(&folder.partition)?;
        }

        let (topics, uploaded) = (ArchivedTopic::all(manifest), to_time(manifest.written_ms));
        let (mut gaps, warnings) = (plan.findings.gaps, plan.findings.warnings);
        gaps.sort_by(|a, b| {
            (&a.topic, a.partition, a.offsets.start).cmp(&(&b.topic, b.partition, b.offsets.start))
        });
        let is_complete = gaps.is_empty() && !plan.has_other_loss;
        Ok(RestoreReport { topics, bytes: self.progress.bytes, uploaded, gaps, warnings, is_complete })
    }

    /// Writes the files that were not downloaded, and syncs all files together. Returns the manifest of a store that needs no
    /// recovery.
    fn complete(
        &self,
        archive_url: &str,
        plan: &Plan,
        folders: &[Folder<'_>],
    ) -> Result<Option<CopyManifest>> {
        let backend = &*self.backend;
        let completed = try_map(FOLDER_THREADS, folders, |folder| folder.complete(backend, archive_url))?;

        let mut claims = (!plan.manifest.origin.broker).then(CopyManifest::default);
        let mut unsynced = Vec::new();
        for (folder, files) in folders.iter().zip(completed) {
            unsynced.extend(files.unsynced);
            match (&mut claims, files.segments) {
                (Some(claims), Some(segments)) => {
                    claims.add(&folder.partition, folder.local_offsets(), &segments, &[])
                }
                _ => claims = None,
            }
        }

        let checkpoint = |offset: fn(&Folder<'_>) -> Option<Offset>| {
            let listed = folders.iter().filter(|folder| folder.partition.topic != CLUSTER_METADATA_TOPIC);
            print_offsets(
                listed.filter_map(|folder| Some((&folder.partition, offset(folder)?))).collect::<Vec<_>>(),
            )
        };
        let mut root_files = vec![
            (LOG_STARTS, checkpoint(|folder| folder.start_to_store())),
            (CLEANER_OFFSETS, checkpoint(|folder| folder.compacted())),
            (RESTORED_FILE, serde_json::to_vec(&plan.last_batches).map_err(Error::local)?),
        ];
        root_files.extend(positions_file(&plan.manifest.positions));
        if claims.is_some() {
            root_files.push((RECOVERY_POINTS, checkpoint(|folder| Some(folder.end()))));
        } else {
            root_files.push((HIGH_WATERMARKS, checkpoint(|folder| Some(folder.high_watermark()))));
        }
        for (name, contents) in root_files {
            let path = self.dir.join(name);
            backend.names().write(&path, &contents, false).map_err(Error::local)?;
            unsynced.push(path);
        }

        let files = self.downloaded.keys().chain(&unsynced).map(|path| (path, Kind::File));
        let paths = files.chain(folders.iter().map(|folder| (&folder.path, Kind::Dir)));
        for done in wait_all(paths.map(|(path, kind)| backend.names().start_sync(path, kind))) {
            done.result.map_err(Error::local)?;
        }
        Ok(claims)
    }

    /// Moves the finished partitions and files into the directory.
    fn publish(&self) -> Result<(), IoError> {
        let names = self.backend.names();
        for entry in names.list(&self.staging)? {
            move_entry(&*self.backend, &self.staging.join(&entry.name), &self.dir.join(&entry.name))?;
        }
        names.remove_dir_all(&self.staging)?;
        names.sync_dir(&self.dir)
    }

    /// Makes a store's directory usable. Opens it once if there are no `claims`, or if its settings lack a store's defaults.
    fn finish_store(
        &mut self,
        topics: &Topics,
        id: Option<&str>,
        claims: Option<CopyManifest>,
    ) -> Result<()> {
        let mut files = Vec::from_iter(id.map(|id| (ID_FILE, format!("{id}\n").into_bytes())));
        let topics = registered_topics(topics);
        match claims {
            Some(claims) => {
                // The archive may have had the settings.
                if self.backend.names().stat(&self.dir.join(CONFIG_FILE)).map_err(Error::local)?.is_none() {
                    files.push((CONFIG_FILE, STORE_DEFAULTS.into()));
                }
                files.extend(claims.finish(topics).map_err(Error::local)?);
            }
            None => {
                files.push((LogDir::TOPICS_FILE, topics.to_bytes(&self.dir, None).map_err(Error::local)?))
            }
        }

        for (name, contents) in files {
            self.write(name, &contents)?;
        }
        self.lock = None;

        let saved = SavedConfig::read(&*self.backend, &self.dir);
        let has_defaults = saved.is_ok_and(|saved| saved.defaults.contains_key("retention.ms"));
        if !has_defaults || !is_closed_dir(&*self.backend, &self.dir).map_err(Error::local)? {
            // No maintenance must run, because retention could delete restored records before anyone has seen them.
            let builder = Store::builder().custom_backend(Arc::clone(&self.backend));
            let builder = builder.maintenance_interval(std::time::Duration::MAX);
            builder.open(&self.dir)?.close()?;
        }
        Ok(())
    }

    /// Makes a broker's directory usable, and runs recovery once.
    fn finish_broker(&mut self, topics: &Topics, identity: Option<Vec<u8>>) -> Result<()> {
        identity.map_or(Ok(()), |identity| self.write(MetaProperties::FILE_NAME, &identity))?;
        if topics.values().any(|topic| topic.registered) {
            let file = registered_topics(topics).to_bytes(&self.dir, None).map_err(Error::local)?;
            self.write(LogDir::TOPICS_FILE, &file)?;
        } else {
            let names = self.backend.names();
            names
                .remove(&self.dir.join(LogDir::TOPICS_FILE))
                .and_then(|_| names.sync_dir(&self.dir))
                .map_err(Error::local)?;
        }
        self.lock = None;
        let recover = || {
            let dir = LogDir::open_replica(&self.dir, LogDirOptions::new(self.backend.clone()))?;
            let mut failed =
                dir.load_all(LoadOptions::default())?.failed.into_iter().chain(dir.shutdown()?.failed);
            failed.next().map_or(Ok(()), |(_, error)| Err(error))
        };
        recover().map_err(|error: kseg_log::Error| Error::local(error))?;
        if topics.contains_key(CLUSTER_METADATA_TOPIC) {
            // A data directory never opens the metadata log, so a repair builds its indexes and leader epochs.
            self.repair(&TopicPartition::new(CLUSTER_METADATA_TOPIC, 0))?;
            if topics.len() == 1 {
                // Kafka would never remove the marker from a directory that has only the metadata log.
                let names = self.backend.names();
                let removed = names.remove(&self.dir.join(CleanShutdown::FILE_NAME));
                removed.and_then(|_| names.sync_dir(&self.dir)).map_err(Error::local)?;
            }
        }
        Ok(())
    }

    /// Builds the missing side files of a partition, and fills its gaps with empty batches.
    fn repair(&self, partition: &TopicPartition) -> Result<()> {
        let plan = Repair::new(self.backend.clone()).plan(&self.dir.join(partition.to_string()));
        // A refused step concerns what the source lacked too, or a gap that the report lists.
        plan.and_then(|mut plan| plan.apply_pass()).map_err(Error::local)
    }
}
