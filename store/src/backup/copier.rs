//! Stages the segments and metadata files of a cut.
//!
//! A backup or an upload checks where its previous copy ended by comparing the last record, not the last batch. Records from
//! the journal are later combined into other batches, with other checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::checkpoint::print_offsets;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_format::{BatchHeader, Offset, TopicPartition, Uuid};
use kseg_io_backends::{IoError, RawFile};
use kseg_log::LogConfig;
use kseg_log::internal::inspect::{DirSnapshot, Offloaded, judge_gap, memory_file};
use kseg_log::internal::own_files::{CONFIG, POSITIONS_SNAPSHOT, STORE_ID};
use kseg_log::internal::store::read_config_file;
use kseg_log::kseg_segment::{FileKind, Suffix, file_name};
use kseg_log::read::ReadWarning;

use super::cut::{Cut, Source, Span, directory_identity};
use super::evidence::{accepted_losses, check_compacted, deletions};
use super::manifest::{self, BackupManifest, PartitionCopy};
use super::positions::snapshot_at;
use super::scan::check_id;
use super::segment::{Extension, corrupt, epochs_file};
use super::target::Target;
use super::{BackupReport, FILE_LIMIT, Failure, commit, read_file};
use crate::space::remote::DELETED_TOPIC_PREFIX;
use crate::sync::sleep;
use crate::topics::config::{base_config, pairs};
use crate::topics::positions::{self, Overflow};
use crate::{Error, Result};

/// How long and how often a backup waits for a running compaction to record its progress.
const WAIT: Duration = Duration::from_millis(20);
const WAITS_MAX: u32 = 50;

pub(super) struct Copier<'a> {
    target: &'a Target,
    progress: &'a mut dyn FnMut(u64, u64),
    /// What the target and the staged files hold together, by folder name.
    copies: BTreeMap<String, PartitionCopy>,
    /// The folders with staged files, by partition.
    folders: BTreeMap<String, PathBuf>,
    /// The numbers of the folders that were created for new partitions.
    new_folders: BTreeMap<String, usize>,
    /// The source's cleaner checkpoint in the current attempt.
    compacted: BTreeMap<TopicPartition, Offset>,
    /// The partitions that changed during an earlier attempt.
    volatile: BTreeSet<TopicPartition>,
    /// The number of times that the backup has waited for that checkpoint.
    waits: u32,
    /// The segments that wait to be copied. They are opened early, so that a deletion cannot take them away.
    jobs: Vec<Job>,
    copied_bytes: u64,
}

struct Job {
    partition: TopicPartition,
    base: i64,
    file: Arc<dyn RawFile>,
    /// The path in the source, unless the batches are from the journal or there are none.
    path: Option<PathBuf>,
    end: Offset,
    size: u64,
}

/// What the source did to a partition between the cut and the opening of its segments.
#[derive(Default)]
struct Drift {
    /// The start offset moved, so the first records may be gone.
    started_later: bool,
    /// Records after the cut were sealed, so compaction may have used them to remove earlier ones.
    sealed_more: bool,
}

impl<'a> Copier<'a> {
    pub(super) fn new(target: &'a Target, progress: &'a mut dyn FnMut(u64, u64)) -> Self {
        let mut copies = target.previous.partitions.clone();
        for copy in copies.values_mut() {
            copy.segments.retain(|_, segment| !segment.has_stale_indexes);
        }

        Copier {
            target,
            progress,
            copies,
            folders: BTreeMap::new(),
            new_folders: BTreeMap::new(),
            compacted: BTreeMap::new(),
            volatile: BTreeSet::new(),
            waits: 0,
            jobs: Vec::new(),
            copied_bytes: 0,
        }
    }

    /// Stages the records of `cut`. If a partition has changed, still stages the others for the next attempt.
    pub(super) fn copy(&mut self, source: &dyn Source, cut: &Cut) -> Result<(), Failure> {
        self.target.check_not_ahead(cut)?;
        self.compacted = source.compacted()?;
        let (mut opened, mut changed) = (Vec::new(), None);
        // Partitions that have changed before, and new topics, are the most likely to lose records while they wait.
        let mut partitions = Vec::from_iter(&cut.partitions);
        partitions.sort_by_cached_key(|(partition, _)| {
            let copy = self.copies.get(&partition.to_string());
            copy.is_some_and(|copy| copy.id == cut.topics[&partition.topic].id)
                && !self.volatile.contains(partition)
        });
        for (partition, span) in partitions {
            match self.open(source, cut, partition) {
                Ok(drift) => opened.extend(drift.map(|drift| (partition, span, drift))),
                Err(Failure::Changed(path)) => {
                    self.volatile.insert(partition.clone());
                    changed = Some(path);
                }
                Err(fatal) => return Err(fatal),
            }
        }
        self.run_jobs(source, cut)?;
        for (partition, span, drift) in &opened {
            let copy = self.copies.entry(partition.to_string()).or_default();
            let first = copy.segments.values().find_map(|segment| segment.first).unwrap_or(span.end.get());
            let end = copy.segments.last_key_value().map(|(&base, last)| last.next.max(base));
            if end != Some(span.end.get()) || (drift.started_later && first > span.start.get()) {
                changed = Some(source.path().join(partition.to_string()));
            } else {
                copy.complete = !drift.sealed_more;
            }
            if !copy.complete {
                self.volatile.insert((*partition).clone());
            }
        }
        let sealed: Vec<_> = opened.iter().filter(|one| one.2.sealed_more).map(|one| one.0).collect();
        if changed.is_none() && !sealed.is_empty() {
            changed =
                source.find_compacted(&sealed)?.map(|partition| source.path().join(partition.to_string()));
        }
        // Without the checkpoint, a verification cannot tell the gaps of a compaction from lost records.
        let mut gapped = Vec::new();
        for partition in cut.partitions.keys().filter(|_| changed.is_none()) {
            let gaps = self.copies[&partition.to_string()].gaps();
            gapped.extend((!gaps.is_empty()).then_some(partition));
            for gap in gaps {
                let folder = source.path().join(partition.to_string());
                let warning = judge_gap(source.shared_backend(), &folder, gap).map_err(Failure::of_reader)?;
                if let Some(loss @ ReadWarning::MissingSegment { .. }) = warning {
                    // The gap rule reads the current files, which may be gone or those of a later topic.
                    if source.backend().names().stat(&folder).map_err(Error::storage)?.is_none() {
                        return Err(Failure::Changed(folder));
                    }
                    check_id(source.backend(), &folder, cut.topics[&partition.topic].id)?;
                    return Err(corrupt(format!("{}: {loss}", folder.display())).into());
                }
            }
        }
        if changed.is_none()
            && !gapped.is_empty()
            && self.waits < WAITS_MAX
            && source.find_compacted(&gapped)?.is_some()
        {
            self.waits += 1;
            sleep(WAIT);
            changed = Some(source.path().join(CLEANER_OFFSETS));
        }
        changed.map_or(Ok(()), |path| Err(Failure::Changed(path)))
    }

    /// Queues the segments of a partition that are not completely copied. Returns `None` if an earlier attempt did all.
    fn open(
        &mut self,
        source: &dyn Source,
        cut: &Cut,
        partition: &TopicPartition,
    ) -> Result<Option<Drift>, Failure> {
        let (name, span, id) =
            (partition.to_string(), &cut.partitions[partition], cut.topics[&partition.topic].id);
        let copy = self.copies.entry(name.clone()).or_default();
        let compacted = self.compacted.get(partition).copied();
        if copy.complete
            && copy.compacted == compacted
            && (copy.id, copy.start, copy.end) == (id, span.start.get(), span.end.get())
        {
            return Ok(None);
        }
        let is_same_topic = copy.id == id;
        copy.compacted = compacted;
        (copy.id, copy.start, copy.end, copy.complete) = (id, span.start.get(), span.end.get(), false);
        self.discard(&name, |_| !is_same_topic)?;
        let (mut bases, mut drift) = (BTreeSet::new(), Drift::default());
        // A segment that the source does not have: the journalled batches, or an empty one that keeps the end offset.
        let mut extra =
            (span.start >= span.stored_end || !span.journalled.is_empty()).then(|| extra_base(span));
        if span.start < span.stored_end {
            let segments = source.list(partition, id)?.segments;
            for (n, (base, path)) in segments.iter().enumerate() {
                if *base == span.stored_end {
                    extra = Some(extra_base(span));
                }
                let next = segments.get(n + 1).map_or(span.stored_end, |next| next.0);
                if *base < span.stored_end && next > span.start {
                    let file = source.open(path).map_err(Failure::of_source)?;
                    let (base, end) = (base.get(), next.min(span.stored_end));
                    let job = Job {
                        partition: partition.clone(),
                        base,
                        file,
                        path: Some(path.clone()),
                        end,
                        size: 0,
                    };
                    self.queue(source, cut, job, n + 1 < segments.len())?;
                    bases.insert(base);
                }
            }
            if bases.is_empty() {
                // The next cut shows whether the segments were deleted or lost.
                return Err(Failure::Changed(source.path().join(name)));
            }

            let now = source.list(partition, id)?;
            drift.started_later = now.start > span.start;
            drift.sealed_more = now.segments.last().is_some_and(|active| active.0 > span.stored_end);
        }
        if let Some(base) = extra {
            let file = memory_file(&span.journalled).map_err(Error::storage)?;
            let job = Job { partition: partition.clone(), base, file, path: None, end: span.end, size: 0 };
            self.queue(source, cut, job, true)?;
            bases.insert(base);
        }
        self.discard(&name, |base| !bases.contains(&base))?;
        Ok(Some(drift))
    }

    /// Queues `job` unless its batches are copied already. The file of a sealed segment has its final size.
    fn queue(&mut self, source: &dyn Source, cut: &Cut, mut job: Job, sealed: bool) -> Result<()> {
        let (name, len) = (job.partition.to_string(), job.file.len().map_err(Error::storage)?);
        job.size = len;
        if job.path.is_some() && !self.compacted.contains_key(&job.partition) {
            self.target.check_continued(source, cut, (&job.partition, job.base), &*job.file)?;
        }
        if let Some(copy) = self.copies[&name].segments.get(&job.base) {
            if copy.next > job.end.get() || !copy.is_prefix_of(&*job.file).map_err(Error::storage)? {
                self.discard(&name, |base| base == job.base)?;
            } else if copy.next == job.end.get() || (sealed && copy.size == len) {
                return Ok(());
            } else {
                job.size = len.saturating_sub(copy.size);
            }
        }
        self.jobs.push(job);
        if self.jobs.len() >= super::open_files_max() {
            self.run_jobs(source, cut)?;
        }
        Ok(())
    }

    fn run_jobs(&mut self, source: &dyn Source, cut: &Cut) -> Result<()> {
        let jobs = std::mem::take(&mut self.jobs);
        let total = self.copied_bytes + jobs.iter().map(|job| job.size).sum::<u64>();
        let stored =
            Vec::from_iter(jobs.iter().filter_map(|job| Some((&job.partition, job.path.as_deref()?))));
        let mut synced = source.sync_all(&stored).into_iter();

        for Job { partition, base, file, path, end, .. } in jobs {
            let is_journalled = path.is_none();
            match path.map(|_| synced.next().expect("each stored segment has a result")) {
                Some(Err(Failure::Fatal(error))) => return Err(error),
                // The topic is deleted. Without its segments, the partition counts as changed.
                Some(Err(Failure::Changed(_))) => {
                    self.discard(&partition.to_string(), |_| true)?;
                    continue;
                }
                _ => {}
            }
            let name = partition.to_string();
            let folder = self.folder(&name)?;
            let config = base_config().with_pairs(pairs(&cut.topics[&partition.topic].config));
            let config: &LogConfig = &config.map_err(Error::invalid)?;
            let copy = self.copies.entry(name).or_default().segments.entry(base).or_default();
            copy.is_journalled = is_journalled;
            let mut progress = |bytes| {
                self.copied_bytes += bytes;
                (self.progress)(self.copied_bytes, total.max(self.copied_bytes));
            };
            let extension = Extension { base, source: file, end, config };
            copy.extend(&extension, (&*self.target.backend, &folder), &mut progress)?;
        }
        Ok(())
    }

    /// Returns the folder for the staged files of a partition, and creates it if necessary.
    fn folder(&mut self, name: &str) -> Result<PathBuf> {
        if let Some(folder) = self.folders.get(name) {
            return Ok(folder.clone());
        }
        let (names, mut folder) = (self.target.backend.names(), self.target.path.join(name));
        if names.stat(&folder).map_err(Error::storage)?.is_none() {
            folder.set_file_name(commit::staged_folder(self.new_folders.len()));
            names.create_dir_all(&folder).map_err(Error::storage)?;
            self.new_folders.insert(name.to_owned(), self.new_folders.len());
        }
        self.folders.insert(name.to_owned(), folder.clone());
        Ok(folder)
    }

    /// Forgets the selected segments of a partition, and removes their staged files.
    fn discard(&mut self, name: &str, selects: impl Fn(i64) -> bool) -> Result<()> {
        let Some(copy) = self.copies.get_mut(name) else { return Ok(()) };
        let (folder, mut paths) = (self.folders.get(name), Vec::new());
        copy.segments.retain(|&base, segment| {
            if let Some(folder) = folder.filter(|_| selects(base)) {
                paths.extend(segment.staged_paths(folder, base));
            }
            !selects(base)
        });
        paths
            .iter()
            .try_for_each(|path| self.target.backend.names().remove(path).map(drop))
            .map_err(Error::storage)
    }

    /// Stages the metadata files of a cut that [`copy`](Self::copy) has completed, and commits the backup.
    pub(super) fn finish(mut self, source: &dyn Source, cut: &Cut) -> Result<BackupReport> {
        let snapshot = DirSnapshot::load(source.backend(), source.path())?;
        let compacted = self.compacted.keys().filter(|partition| cut.partitions.contains_key(partition));
        check_compacted(source, &snapshot, compacted)?;
        self.target.check_removals(source, cut, &snapshot)?;

        let (target, mut partitions) = (self.target, BTreeMap::new());
        let mut unsynced = Vec::new();
        let mut claims = snapshot.for_copy();
        let (mut starts, mut ends, mut compacted) = (Vec::new(), Vec::new(), Vec::new());
        for (partition, span) in &cut.partitions {
            let name = partition.to_string();
            let mut copy = self.copies.remove(&name).unwrap_or_default();
            let offloaded = span.offloaded.as_ref().filter(|offloaded| offloaded.start < span.start);
            copy.offloaded = offloaded.is_some();
            copy.lost = accepted_losses(&snapshot, partition);
            let marker = offloaded.map(|offloaded| (Offloaded::FILE_NAME.to_owned(), offloaded.to_bytes()));
            for (file, contents) in side_files(source, &name, &copy)?.into_iter().chain(marker) {
                if read_file(&*target.backend, &target.path.join(&name).join(&file))?.as_ref()
                    != Some(&contents)
                {
                    unsynced.push((commit::staged_path(&self.folder(&name)?, &file, 0), Some(contents)));
                }
            }
            let active = Offset::new(copy.segments.keys().next_back().copied().unwrap_or_default());
            starts.extend(
                copy.segments
                    .keys()
                    .next()
                    .filter(|&&first| first < copy.start)
                    .map(|_| (partition, span.start)),
            );
            ends.push((partition, span.end));
            compacted.extend(copy.compacted.map(|offset| (partition, offset.min(active))));
            let sizes = Vec::from_iter(
                copy.segments.iter().map(|(&base, segment)| (Offset::new(base), segment.size)),
            );
            claims.add(partition, span.start..span.end, &sizes, snapshot.accepted_losses(partition));
            partitions.insert(name, copy);
        }
        let mut files = vec![
            (RECOVERY_POINTS, print_offsets(ends)),
            (LOG_STARTS, print_offsets(starts)),
            (CLEANER_OFFSETS, print_offsets(compacted)),
        ];
        files.extend(claims.finish(manifest::registered_topics(&cut.topics))?);
        let config = read_config_file(source.backend(), source.path())?;
        files.extend(config.map(|config| (CONFIG, config)));
        files.extend(Overflow::files(&cut.overflow));
        // An empty file replaces any later one if the backup is copied over its store.
        let copy = snapshot_at(source, cut)?.map(positions::Snapshot::into_file);
        files.push(copy.unwrap_or((POSITIONS_SNAPSHOT, Vec::new())));
        let requests = deletion_requests(source, cut)?;
        files.extend(requests.iter().map(|name| (name.as_str(), Vec::new())));
        // An archive recognizes its store by the id, even if they no longer share a topic.
        let store = source.ensure_id()?;
        let is_archived = !requests.is_empty() || partitions.values().any(|copy| copy.offloaded);
        if is_archived && let Some(id) = &store {
            files.push((STORE_ID, format!("{id}\n").into_bytes()));
        }
        unsynced
            .extend(files.into_iter().map(|(name, contents)| (target.staging.join(name), Some(contents))));
        let mut folders = Vec::new();
        self.new_folders.retain(|name, _| partitions.contains_key(name));
        for (name, folder) in self.folders {
            let Some(copy) = partitions.get(&name) else { continue };
            unsynced.extend(
                copy.segments
                    .iter()
                    .flat_map(|(&base, segment)| segment.unsynced_paths(&folder, base))
                    .map(|path| (path, None)),
            );
            folders.push(folder);
        }
        folders.push(target.staging.clone());
        let is_public = |topic: &&String| *topic != positions::TOPIC;
        let report = BackupReport {
            topics: cut.topics.keys().filter(is_public).count(),
            partitions: cut.partitions.keys().map(|partition| &partition.topic).filter(is_public).count(),
            total_bytes: partitions
                .values()
                .flat_map(|copy| copy.segments.values())
                .map(|segment| segment.size)
                .sum(),
            copied_bytes: self.copied_bytes,
            warnings: super::warnings(&snapshot, source.path()),
            removed_topics: (target.previous.topics.iter())
                .filter(|(name, old)| {
                    is_public(name) && cut.topics.get(*name).is_none_or(|new| new.id != old.id)
                })
                .map(|(name, _)| name.clone())
                .collect(),
        };
        let (topics, overflow) = (cut.topics.clone(), cut.overflow.clone());
        let manifest = BackupManifest {
            version: manifest::VERSION,
            store,
            directory: directory_identity(source)?,
            topics,
            partitions,
            new_folders: self.new_folders,
            deletions: deletions(&snapshot),
            overflow,
        };
        commit::commit(&*target.backend, &target.path, &manifest, &unsynced, &folders)?;
        Ok(report)
    }
}

/// Returns the names of the files that ask the store's archive to remove a topic that `cut` no longer has.
fn deletion_requests(source: &dyn Source, cut: &Cut) -> Result<Vec<String>> {
    let entries = source.backend().names().list(source.path()).map_err(Error::storage)?;
    let is_request = |name: &String| {
        let id = name.strip_prefix(DELETED_TOPIC_PREFIX).and_then(|id| id.parse::<Uuid>().ok());
        id.is_some_and(|id| cut.topics.values().all(|topic| topic.id != id))
    };
    Ok(entries.into_iter().filter_map(|entry| entry.name.into_string().ok()).filter(is_request).collect())
}

fn extra_base(span: &Span) -> i64 {
    let first = BatchHeader::read(&span.journalled).ok().and_then(|header| header.base_offset());
    first.unwrap_or(span.end).min(span.stored_end).get()
}

/// Returns the names and contents of a partition's files other than segments and their offset and time indexes.
fn side_files(source: &dyn Source, folder: &str, copy: &PartitionCopy) -> Result<Vec<(String, Vec<u8>)>> {
    let mut files = vec![(LEADER_EPOCHS.to_owned(), epochs_file(copy.segments.values(), copy.start))];
    if copy.id != Uuid::ZERO {
        files.push((PartitionMetadata::FILE_NAME.to_owned(), PartitionMetadata::new(copy.id).to_bytes()));
    }
    for (&base, _) in copy.segments.iter().filter(|(_, segment)| segment.has_markers) {
        let name = file_name(Offset::new(base), FileKind::TxnIndex, Suffix::None);
        let contents = read_index(source, &source.path().join(folder).join(&name)).map_err(Error::storage)?;
        files.push((name, contents));
    }
    Ok(files)
}

/// Reads a transaction index. A missing one is empty.
fn read_index(source: &dyn Source, path: &Path) -> Result<Vec<u8>, IoError> {
    match source.open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        file => FILE_LIMIT.read_opened(&*file?),
    }
}
