//! Bringing an archive up to date with a data directory.
//!
//! An upload takes a consistent cut of the directory, stores the objects that the archive lacks, commits a manifest with a
//! conditional put, and removes the objects that it no longer lists. If the directory changes under it, it takes a new cut
//! and keeps what it has stored.

mod batches;
mod broker;
mod claim;
mod commit;
mod files;
mod leftovers;
mod partition;
mod positions;
mod repair;
mod segment;
mod transfers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kseg_format::checkpoint_files::{CLEANER_OFFSETS, LOG_STARTS};
use kseg_format::{Offset, TopicPartition};
use kseg_log::{CLUSTER_METADATA_TOPIC, Clock, ConfigResolver, ConfigSources, OffsetCheckpoint, SystemClock};
use kseg_store::archive_parts::{Cut, DELETED_TOPIC_PREFIX, Failure, POSITIONS_TOPIC, Source};

pub(crate) use self::broker::Broker;
use self::commit::Head;
use self::partition::Local;
use self::transfers::Transfers;
use crate::bucket::Bucket;
use crate::manifest::{Manifest, Partition, Segment, Topic, folder, topic_key};
use crate::sync::sleep;
use crate::{Error, Progress, PushReport, Result};

/// The number of cuts after which an upload gives up.
const ATTEMPTS: u32 = 200;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(10);

/// The kind of directory that is uploaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// A store that this process has open.
    Attached,
    Store,
    Broker,
}

/// The reason why a step of an upload stopped.
enum Stop {
    /// The directory changed at this path, so a new cut is needed.
    Changed(std::path::PathBuf),
    /// One partition is corrupt. The others are still uploaded.
    Corrupt(Error),
    Fatal(Error),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        match failure {
            Failure::Changed(path) => Stop::Changed(path),
            Failure::Fatal(error) => Stop::Fatal(error.into()),
        }
    }
}

impl From<kseg_io_backends::IoError> for Stop {
    fn from(error: kseg_io_backends::IoError) -> Stop {
        Failure::of_source(error).into()
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Fatal(error)
    }
}

/// The only writer of an archive.
pub(crate) struct Writer {
    head: Head,
    mode: Mode,
    is_claimed: bool,
    /// Whether the directory replaces archived records that differ from its own.
    pub(crate) force: bool,
    /// The partitions that have been compared with the archive, by folder, with their end offset at that time.
    compared: BTreeMap<String, i64>,
    /// The sealed segments that are stored but in no partition yet, by folder.
    staged: BTreeMap<String, Vec<Segment>>,
    positions: positions::Cache,
    /// The names of the objects that are known to be missing or damaged.
    pub(crate) damaged: BTreeSet<String>,
    is_audited: bool,
}

/// The state of one upload.
struct Upload<'u> {
    writer: &'u mut Writer,
    transfers: Transfers,
    /// The sealed segments whose transfers may still be running.
    unconfirmed: Vec<(String, Segment)>,
    last_commit: Instant,
    report: PushReport,
    total_bytes: u64,
    progress: &'u mut dyn FnMut(Progress),
}

impl Writer {
    pub(crate) fn new(bucket: Bucket, mode: Mode) -> Writer {
        let (compared, staged, positions, damaged) = Default::default();
        Writer {
            head: Head::new(bucket),
            mode,
            is_claimed: false,
            force: false,
            compared,
            staged,
            positions,
            damaged,
            is_audited: false,
        }
    }

    /// Returns the newest manifest that this writer has read or written, once it is known to match the directory.
    pub(crate) fn manifest(&self) -> Option<Arc<Manifest>> {
        self.head.current.clone().filter(|_| self.is_claimed)
    }

    /// Uploads what the archive lacks. A corrupt partition causes an error after the others are committed.
    pub(crate) fn upload(
        &mut self,
        source: &mut dyn Source,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<PushReport> {
        if !self.is_claimed {
            self.claim(source)?;
        } else if self.head.refresh()? {
            self.staged = self.manifest().map(|current| current.staged.clone()).unwrap_or_default();
        }
        self.audit()?;
        let transfers = Transfers::new(self.head.bucket.clone());
        let (unconfirmed, report, last_commit) = (Vec::new(), PushReport::default(), Instant::now());
        let result =
            Upload { writer: self, transfers, unconfirmed, last_commit, report, total_bytes: 0, progress }
                .run(source);
        self.head.may_have_leftovers |= result.is_err();
        result
    }
}

/// Repeats `attempt` while the directory changes under it.
fn retry<T>(mut attempt: impl FnMut() -> Result<T, Stop>) -> Result<T> {
    let mut attempts = 1;
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(Stop::Changed(_)) if attempts < ATTEMPTS => attempts += 1,
            Err(Stop::Changed(path)) => {
                return Err(Error::local(format!(
                    "{}: records changed or were missing in each of {ATTEMPTS} attempts to upload them; run `kseg verify`",
                    path.display()
                )));
            }
            Err(Stop::Corrupt(error) | Stop::Fatal(error)) => return Err(error),
        }
        sleep(ATTEMPT_PAUSE);
    }
}

impl Upload<'_> {
    fn run(mut self, source: &mut dyn Source) -> Result<PushReport> {
        let (mut draft, mut corrupt, mut requests) = (None, None, Vec::new());
        retry(|| {
            // Read before the cut, which then shows whether each deletion has happened.
            requests = deletion_requests(source)?;
            let cut = source.cut()?;
            let draft = match &mut draft {
                Some(draft) => draft,
                unset => unset.insert(self.writer.take_over(source, &cut)?),
            };
            corrupt = self.apply(source, &cut, draft)?;
            let is_deleted =
                |key: &String| draft.topics.get(key).is_none_or(|topic| topic.missing_since.is_some());
            requests.retain(is_deleted);
            Ok(())
        })?;
        let mut draft = draft.unwrap_or_default();
        draft.topics.retain(|key, _| !requests.contains(key));
        let ids: BTreeSet<_> = draft.topics.values().map(|topic| topic.entry.id.to_string()).collect();
        draft.positions.retain(|key, _| key.split(':').nth(1).is_some_and(|id| ids.contains(id)));
        self.confirm()?;
        let stored = std::mem::take(&mut self.transfers.names);
        let Writer { head, staged, .. } = &mut *self.writer;
        let (sequence, objects) = (
            head.next_sequence(),
            staged.iter().flat_map(|(folder, segments)| segments.iter().flat_map(|one| one.objects(folder))),
        );
        let published = head.publish(draft, stored.into_iter().chain(objects.map(|one| one.0)));
        // Staged objects are removed only after a commit, so they remain usable if that has failed.
        if published.is_ok() || head.next_sequence() != sequence {
            staged.clear();
        }
        self.report.removed_objects = published?;
        for key in requests.iter().filter(|_| self.writer.mode == Mode::Attached) {
            let request = source.path().join(format!("{DELETED_TOPIC_PREFIX}{key}"));
            source.backend().names().remove(&request).map_err(Error::local)?;
        }
        corrupt.map_or(Ok(self.report), Err)
    }

    /// Adds the records of `cut` to `draft`. Returns the error of the first corrupt partition, if any.
    fn apply(&mut self, source: &dyn Source, cut: &Cut, draft: &mut Manifest) -> Result<Option<Error>, Stop> {
        let (backend, root, mode) = (source.backend(), source.path(), self.writer.mode);
        let checkpoint =
            |name| OffsetCheckpoint::new(root.join(name)).read(backend.names()).map_err(Error::local);
        let (mut corrupt, mut changed) = (None, None);
        let mut note = |result| {
            match result {
                Err(Stop::Corrupt(error)) => _ = corrupt.get_or_insert(error),
                Err(Stop::Changed(path)) => changed = Some(path),
                other => return other,
            }
            Ok(())
        };
        self.report.warnings.clear();
        note(self.writer.positions.read(source, cut).map(|positions| draft.positions.extend(positions)))?;
        let cleaned = checkpoint(CLEANER_OFFSETS)?;
        let starts = if mode == Mode::Broker { checkpoint(LOG_STARTS)? } else { BTreeMap::new() };
        // An open store applies retention itself, because it must first stop serving the records.
        let resolver =
            (mode != Mode::Attached).then(|| ConfigResolver::read(backend, root, &ConfigSources::default()));
        let resolver = resolver.transpose().map_err(Error::local)?;
        update_topics(draft, cut, self.writer.head.next_sequence());
        let partitions = || cut.partitions.iter().filter(|(partition, _)| partition.topic != POSITIONS_TOPIC);
        let key = |partition: &TopicPartition| topic_key(&partition.topic, cut.topics[&partition.topic].id);
        let mut listed = Vec::new();
        for (partition, span) in partitions() {
            note(
                Local::list(source, cut, partition, span, folder(&key(partition), partition.partition)).map(
                    |local| {
                        let end =
                            draft.partition(&key(partition), partition.partition).map_or(0, Partition::end);
                        listed.push((local.bytes_from(end), local));
                    },
                ),
            )?;
        }
        self.total_bytes = self.report.uploaded_bytes + listed.iter().map(|(bytes, _)| bytes).sum::<u64>();
        for (_, local) in &listed {
            let (partition, span) = (local.partition, local.span);
            let Some(topic) = draft.topics.get_mut(&key(partition)) else { continue };
            let start =
                span.offloaded.as_ref().map_or(span.start, |offloaded| offloaded.start.min(span.start));
            let archived = topic.logs.entry(partition.partition).or_default();
            let mut next = archived.clone();
            let updated = self.writer.compare(local, &mut next).and_then(|warning| {
                if let Some(warning) = warning {
                    self.report.warnings.push(warning);
                    return Ok(());
                }
                // A lost segment also raises the start offset. Only a deletion on request is taken from the directory.
                let deleted = match mode {
                    _ if next.segments.is_empty() || partition.topic == CLUSTER_METADATA_TOPIC => start,
                    Mode::Broker => starts.get(partition).copied().unwrap_or_default(),
                    // A deletion after the cut may rely on a consumer position that the cut lacks.
                    _ => local.deleted_before()?.min(start),
                };
                next.delete_before(deleted.min(span.end).get());
                let is_consistent =
                    self.update(local, &mut next, cleaned.get(partition).map_or(0, |at| at.get()))?;
                if let Some(resolver) = &resolver {
                    let retained =
                        next.retained_from(resolver.partition(partition).effective(), SystemClock.now_ms());
                    next.delete_before(Offset::new(retained).min(start).get());
                }
                *archived = next;
                if is_consistent { Ok(()) } else { Err(local.changed()) }
            });
            note(updated)?;
        }
        note(self.update_files(source, draft))?;
        changed.map_or(Ok(corrupt), |path| Err(Stop::Changed(path)))
    }

    /// Waits for all transfers. The sealed segments among them then survive a failure of this upload.
    fn confirm(&mut self) -> Result<()> {
        self.transfers.finish()?;
        for (folder, segment) in self.unconfirmed.drain(..) {
            self.writer.staged.entry(folder).or_default().push(segment);
        }
        Ok(())
    }

    fn count(&mut self, bytes: usize) {
        self.report.uploaded_bytes += bytes as u64;
        let bytes = self.report.uploaded_bytes;
        (self.progress)(Progress { bytes, total_bytes: self.total_bytes.max(bytes) });
    }
}

/// Takes the topics and their settings from `cut`, and marks the others as missing. Those may be lost, so they stay.
fn update_topics(draft: &mut Manifest, cut: &Cut, sequence: u64) {
    for topic in draft.topics.values_mut() {
        topic.missing_since.get_or_insert(sequence);
    }
    for (name, entry) in cut.topics.iter().filter(|(name, _)| *name != POSITIONS_TOPIC) {
        let key = topic_key(name, entry.id);
        let old = draft.topics.remove(&key);
        // Without its registration, which may be lost, a topic has only the partitions of its folders and no settings.
        let entry = old
            .as_ref()
            .map(|old| &old.entry)
            .filter(|old| old.registered && !entry.registered)
            .unwrap_or(entry)
            .clone();
        let logs = old.map(|old| old.logs).unwrap_or_default();
        draft.topics.insert(key, Topic { name: name.clone(), entry, missing_since: None, logs });
    }
}

/// Returns the ids of the topics that the store has been asked to delete.
fn deletion_requests(source: &dyn Source) -> Result<Vec<String>> {
    let entries = source.backend().names().list(source.path()).map_err(Error::local)?;
    Ok(entries
        .iter()
        .filter_map(|entry| Some(entry.name.to_str()?.strip_prefix(DELETED_TOPIC_PREFIX)?.to_owned()))
        .collect())
}
