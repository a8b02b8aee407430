//! Bringing an archive up to date with a data directory.
//!
//! An upload takes a consistent cut of the directory, stores the objects that the archive lacks, commits a manifest with a
//! conditional put, and removes the objects that no state needs any longer. If the directory changes under it, it takes a new cut
//! and keeps what it has stored.
//!
//! An archive removes an object only on evidence, and then keeps it as history. Absence cannot distinguish a lost file from
//! a deleted one, and evidence cannot distinguish a mistake from an intention.
//!
//! Records are synced and their checksums are checked before they are stored. A long upload records its progress about
//! every 15 seconds.
//!
//! Each upload includes the new part of the active segments. These pieces are merged as they grow, and replaced by the
//! whole segment once it is sealed. Sealed segments below 128 KiB are merged once a partition has 32 of them.

mod access;
mod ahead;
mod broker;
mod claim;
mod commit;
mod compaction;
mod files;
mod isolation;
mod ledger;
mod leftovers;
mod lineage;
mod local;
mod merge;
mod multipart;
mod outcome;
mod partition;
mod positions;
mod progress;
mod recovered;
mod repair;
mod segment;
mod settings;
mod topics;
mod transfers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kseg_format::Offset;
use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_io_backends::internal::Readers;
use kseg_log::runtime::{Clock, SystemClock};
use kseg_store::internal::{
    Cut, DELETED_TOPIC_PREFIX, Failure, POSITIONS_TOPIC, Source, check_no_other_logs,
};

pub(crate) use self::broker::Broker;
pub(crate) use self::commit::Head;
use self::files::QuorumFiles;
use self::isolation::folder_in;
pub(crate) use self::ledger::Ledger;
use self::local::Local;
pub(crate) use self::outcome::Outcome;
use self::outcome::Severity;
use self::progress::Finished;
use self::settings::Settings;
use self::transfers::Transfers;
use crate::archive::HistoryLimits;
use crate::bucket::Bucket;
use crate::manifest::{ArchiveManifest, Gap, Partition, Segment, Topic};
use crate::sync::{Instant, sleep};
use crate::{Archive, Error, Progress, Result};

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
    /// A backlog gives the other partitions a turn, or a partition starts again. Both take a new cut.
    Break,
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
    limits: HistoryLimits,
    /// The time between uploads.
    interval: Duration,
    is_claimed: bool,
    /// The users who can read the source, once a local archive has needed them.
    readers: Option<Readers>,
    /// Whether the directory replaces archived records that differ from its own.
    pub(crate) force: bool,
    /// The partitions that continue the archive, by folder, with their end offset and folder id at that time.
    compared: BTreeMap<String, (i64, Option<u32>)>,
    /// The listings in which a partition had all archived records, by folder.
    checked: BTreeMap<String, u64>,
    /// The sparse objects that were compared with the directory, by folder.
    complete: BTreeMap<String, recovered::Complete>,
    /// The offsets up to which an open store has applied retention, by folder.
    pub(crate) expired: BTreeMap<String, i64>,
    /// The sealed segments that are stored but in no partition yet, by folder.
    staged: BTreeMap<String, Vec<Segment>>,
    /// The folders of the partitions that the last upload has failed to store.
    suspects: BTreeSet<String>,
    /// The objects that may exist without a manifest, because their upload or their partition has failed.
    started: BTreeSet<String>,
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
    /// The gaps that were found in the current partition, each with the message of the reader if there is one.
    found: Vec<(Gap, Option<String>)>,
    /// The partitions that the next record of progress can list, by folder.
    finished: BTreeMap<String, Finished>,
    /// The folders of the partitions for which a read has failed.
    unreadable: BTreeSet<String>,
    /// The folders whose small segments could not be read back.
    unmerged: BTreeSet<String>,
    /// The bytes that partitions had left at their last break, by folder.
    backlogs: BTreeMap<String, u64>,
    /// The number of cuts that were taken other than after a break.
    attempts: u32,
    /// The time of the cut, if it has several partitions that may take turns.
    last_cut: Option<Instant>,
    now_ms: i64,
    last_commit: Instant,
    outcome: Outcome,
    /// The names and sizes of the `.log` objects that were completely read.
    logs: Vec<(String, u64)>,
    /// The bytes that were read for the upload, and the expected total.
    read_bytes: u64,
    total_bytes: u64,
    progress: &'u mut dyn FnMut(Progress),
}

impl Writer {
    pub(crate) fn new(archive: &Archive, bucket: Bucket, mode: Mode) -> Writer {
        let (compared, checked, complete, expired, staged, positions, damaged) = Default::default();
        Writer {
            head: Head::for_uploads(bucket),
            mode,
            limits: archive.limits,
            interval: archive.interval,
            is_claimed: false,
            readers: None,
            force: false,
            compared,
            checked,
            complete,
            expired,
            staged,
            suspects: BTreeSet::new(),
            started: BTreeSet::new(),
            positions,
            damaged,
            is_audited: false,
        }
    }

    pub(crate) fn bucket_mut(&mut self) -> &mut Bucket {
        &mut self.head.bucket
    }

    /// Returns the newest manifest that this writer has read or written, once it is known to match the directory.
    pub(crate) fn manifest(&self) -> Option<Arc<ArchiveManifest>> {
        self.head.manifest().filter(|_| self.is_claimed).cloned()
    }

    /// Uploads what the archive lacks. If there are `urgent` folders, may upload only their sealed segments.
    pub(crate) fn upload(
        &mut self,
        source: &mut dyn Source,
        urgent: &BTreeSet<String>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Outcome> {
        self.head.bucket.expect_reply();
        if !self.is_claimed {
            self.claim(source)?;
        } else if self.head.refresh()? {
            self.staged = self.manifest().map(|current| current.staged.clone()).unwrap_or_default();
            self.is_audited = false;
        }
        self.restrict_access(source).map_err(Error::local)?;
        self.head.remove_old_manifests()?;
        let mut upload = Upload {
            transfers: Transfers::new(self.head.bucket.clone(), &self.suspects),
            writer: self,
            unconfirmed: Vec::new(),
            found: Vec::new(),
            finished: BTreeMap::new(),
            unreadable: BTreeSet::new(),
            unmerged: BTreeSet::new(),
            backlogs: BTreeMap::new(),
            attempts: 0,
            last_cut: None,
            now_ms: SystemClock.now_ms(),
            last_commit: Instant::now(),
            outcome: Outcome::default(),
            logs: Vec::new(),
            read_bytes: 0,
            total_bytes: 0,
            progress,
        };
        let result = upload.run(source, urgent);
        upload.transfers.abort_unfinished();

        let Upload { transfers, mut outcome, mut logs, .. } = upload;
        logs.retain(|(name, _)| !transfers.unstored.contains(name));
        outcome.report.uploaded_segments = logs.len();
        outcome.report.uploaded_bytes = logs.iter().map(|(_, size)| size).sum();

        if result.is_ok() && !outcome.is_ahead {
            self.suspects.clear();
        }
        self.suspects.extend(transfers.failed.into_keys().chain(transfers.doubted));
        self.head.may_have_leftovers |= result.is_err();
        result.map(|()| outcome)
    }
}

fn keeps_changing(path: &std::path::Path) -> Error {
    Error::local(format!(
        "{}: records changed or were missing in each of {ATTEMPTS} attempts to upload them; try again, and run `kseg verify` if it keeps failing",
        path.display()
    ))
}

/// Repeats `attempt` while the directory changes under it.
fn retry<T>(mut attempt: impl FnMut() -> Result<T, Stop>) -> Result<T> {
    let mut attempts = 1;
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(Stop::Changed(_)) if attempts < ATTEMPTS => attempts += 1,
            Err(Stop::Changed(path)) => return Err(keeps_changing(&path)),
            Err(Stop::Break) => continue,
            Err(Stop::Corrupt(error) | Stop::Fatal(error)) => return Err(error),
        }
        sleep(ATTEMPT_PAUSE);
    }
}

impl Upload<'_> {
    fn run(&mut self, source: &mut dyn Source, urgent: &BTreeSet<String>) -> Result<()> {
        self.audit()?;
        if !urgent.is_empty() {
            let ahead = self.add_ahead(source, urgent);
            self.confirm()?;
            match ahead {
                // A full upload leaves out the partition that has failed.
                _ if !self.transfers.failed.is_empty() => {}
                Ok(Some(mut draft)) => {
                    self.follow_history(&mut draft);
                    self.outcome.is_ahead = true;
                    return self.publish(draft);
                }
                Err(Stop::Fatal(error)) if !matches!(error, Error::Local(_)) => return Err(error),
                _ => {}
            }
        }

        let (mut draft, mut requests) = (None, Vec::new());
        let cut = retry(|| {
            self.attempts += 1;
            // Read before the cut, which then shows whether each deletion has happened.
            requests = deletion_requests(source)?;
            let (cut, quorum) = QuorumFiles::with_cut(source, self.attempts)?;
            let draft = match &mut draft {
                Some(draft) => draft,
                unset => unset.insert(self.writer.take_over(source, &cut)?),
            };
            let applied = self.apply(source, &cut, quorum, draft);
            self.attempts -= u32::from(matches!(applied, Err(Stop::Break)));
            applied?;
            self.restart_lost(&cut, draft)?;
            requests.retain(|key| draft.topics.get(key).is_none_or(|topic| topic.missing_since.is_some()));
            Ok(cut)
        })?;

        let mut draft = draft.unwrap_or_default();
        self.follow_history(&mut draft);
        self.leave_out_failed(&cut, &mut draft);
        self.finish_topics(&cut, &mut draft, &requests);
        self.writer.limits.apply(&mut draft.history);
        self.publish(ArchiveManifest { unfinished: false, ..draft })?;
        for key in requests.iter().filter(|_| self.writer.mode == Mode::Attached) {
            let request = source.path().join(format!("{DELETED_TOPIC_PREFIX}{key}"));
            source.backend().names().remove(&request).map_err(Error::local)?;
        }
        Ok(())
    }

    fn publish(&mut self, draft: ArchiveManifest) -> Result<()> {
        self.confirm()?;
        let stored = self.take_started();
        let still_staged = draft.staged.clone();
        let Writer { head, staged, damaged, .. } = &mut *self.writer;
        let objects =
            staged.iter().flat_map(|(folder, segments)| segments.iter().flat_map(|one| one.objects(folder)));
        let sequence = head.next_sequence();
        let published = head.publish(draft, stored.into_iter().chain(objects.map(|one| one.0)));
        // Staged objects are removed only after a commit, so they remain usable if that has failed.
        if published.is_ok() || head.next_sequence() != sequence {
            *staged = still_staged;
        }
        self.outcome.report.removed_objects = published?;
        if let Some(current) = head.manifest().filter(|_| !damaged.is_empty()) {
            let objects = current.objects();
            damaged.retain(|name| objects.contains_key(name));
        }
        head.warnings.drain(..).for_each(|warning| self.outcome.add(Severity::Warning, warning));
        if let Some(error) = &head.removal_error {
            let count = head.garbage_count();
            self.outcome.add(
                Severity::Error,
                format!("{count} old objects were not removed; check the permission to delete: {error}"),
            );
            self.outcome.removal_error = Some(error.clone());
        }
        Ok(())
    }

    /// Adds the records of `cut` to `draft`.
    fn apply(
        &mut self,
        source: &dyn Source,
        cut: &Cut,
        quorum: QuorumFiles,
        draft: &mut ArchiveManifest,
    ) -> Result<(), Stop> {
        let (settings, mut changed) = (Settings::new(source, self.writer.mode), None);
        let mut note = |outcome: &mut Outcome, result| {
            match result {
                Err(Stop::Corrupt(error)) => outcome.add(Severity::Failure, error.to_string()),
                Err(Stop::Changed(path)) => changed = Some(path),
                other => return other,
            }
            Ok(())
        };
        self.outcome.restart();
        self.last_cut = None;
        if let Some(damage) = &cut.damage {
            self.outcome.add(Severity::Failure, damage.clone());
        }
        // An open store promises to upload only its own topics.
        if self.writer.mode != Mode::Attached
            && let Err(error) = check_no_other_logs(source.backend(), source.path(), cut)
        {
            self.outcome.add(Severity::Failure, error.to_string());
        }
        let positions = self.writer.positions.read(source, cut);
        note(&mut self.outcome, positions.map(|positions| draft.positions.extend(positions)))?;
        topics::update(draft, cut, self.writer.head.next_sequence());
        let (mut listed, mut total_bytes) = (Vec::new(), self.read_bytes);
        for partition in cut.partitions.keys().filter(|partition| partition.topic != POSITIONS_TOPIC) {
            // The checkpoint is read first, so the listed segments are at least as compacted.
            let cleaned = settings.checkpoint(CLEANER_OFFSETS, partition)?.map_or(0, Offset::get);
            let local = Local::list(source, cut, partition).map(|mut local| {
                local.cleaned = cleaned;
                let archived = draft.partition(&local.key, partition.partition).map_or(0, Partition::end);
                let backlog = local.bytes_from(archived);
                total_bytes += backlog;
                listed.push((local.bytes_after(archived, backlog), local));
            });
            let local = local.or_else(|stop| self.isolate(&folder_in(cut, partition), stop));
            note(&mut self.outcome, local)?;
        }
        self.total_bytes = total_bytes;

        // A large backlog goes last, so that it holds up no other partition.
        let part_bytes = self.writer.head.bucket.part_bytes as u64;
        listed.sort_by_key(|(backlog, _)| backlog / part_bytes);
        self.last_cut = (listed.len() > 1).then(Instant::now);
        for (_, local) in &listed {
            let Some(topic) = draft.topics.get_mut(&local.key) else { continue };
            if self.transfers.failed.contains_key(&local.folder) {
                continue;
            }
            let updated = match self.update_in(topic, local, &settings) {
                Err(Stop::Corrupt(error)) => {
                    self.outcome.skipped.insert(local.folder.clone());
                    Err(Stop::Corrupt(Error::local(format!("{}: {error}", local.partition))))
                }
                other => other.or_else(|stop| self.isolate(&local.folder, stop)),
            };
            note(&mut self.outcome, updated)?;
        }
        for warning in &cut.warnings {
            self.outcome.add(Severity::Warning, warning.clone());
        }
        // The updates describe most losses, and also say whether the archive has a copy.
        if !self.outcome.report.has_errors {
            for loss in &cut.losses {
                self.outcome.add(Severity::Error, loss.clone());
            }
        }
        let files = self.update_files(source, quorum, draft);
        note(&mut self.outcome, files)?;
        changed.map_or(Ok(()), |path| Err(Stop::Changed(path)))
    }

    /// Updates one partition of `topic`, and notes it for the next record of progress if it has only grown.
    fn update_in(
        &mut self,
        topic: &mut Topic,
        local: &Local<'_>,
        settings: &Settings<'_>,
    ) -> Result<(), Stop> {
        let index = local.partition.partition;
        let log = topic.logs.entry(index).or_default();
        self.finished.remove(&local.folder);
        self.update(local, settings, log)?;

        let committed =
            self.writer.head.manifest().and_then(|manifest| manifest.partition(&local.key, index));
        let end = committed.map_or(0, |log| log.ahead.last().map_or(log.end(), |last| last.end));
        if log.end() > end && log.deleted_ms != self.now_ms && !self.writer.force {
            let log = log.clone();
            let (name, entry) = (topic.name.clone(), topic.entry.clone());
            let topic = Topic { name, entry, missing_since: None, logs: BTreeMap::new() };
            self.finished
                .insert(local.folder.clone(), Finished { key: local.key.clone(), topic, index, log });
        }
        Ok(())
    }

    /// Waits for all transfers. The sealed segments among them then survive a failure of this upload.
    fn confirm(&mut self) -> Result<()> {
        while self.transfers.pending_names().next().is_some() {
            self.record_progress_if_due()?;
            self.transfers.wait()?;
        }
        self.stage_stored();
        Ok(())
    }

    /// Stages the sealed segments whose transfers have succeeded.
    fn stage_stored(&mut self) {
        let pending = BTreeSet::from_iter(self.transfers.pending_names());
        for (folder, segment) in std::mem::take(&mut self.unconfirmed) {
            let names = Vec::from_iter(segment.objects(&folder).map(|(name, _)| name));
            if names.iter().any(|name| pending.contains(name.as_str())) {
                self.unconfirmed.push((folder, segment));
            } else if !names.iter().any(|name| self.transfers.unstored.contains(name)) {
                self.writer.staged.entry(folder).or_default().push(segment);
            }
        }
    }

    fn count(&mut self, bytes: usize) {
        self.read_bytes += bytes as u64;
        (self.progress)(Progress {
            bytes: self.read_bytes,
            total_bytes: self.total_bytes.max(self.read_bytes),
        });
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
