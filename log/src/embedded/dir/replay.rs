//! Replays the journal when a data directory is opened, and then removes it.
//!
//! - A replay first makes the journal itself durable, so that a power loss cannot leave half of a transaction applied.
//! - Entries are keyed by topic id and partition, so two topics never share an id. A replay can be repeated, and saves a
//!   conflicting batch instead of overwriting records.
//! - After a gap, entries wait in a pending file until the loss is accepted. Empty batches then cover the gap.
//! - The journal stays while its records do not fit on the disk.
//! - A closed store needs no replay, and continues its journal.
//!
//! A replay skips the chunks that a truncation has released. A partition's latest deletion waits with its batches if they go to a
//! pending file.
//!
//! | A journalled batch is | Action |
//! |---|---|
//! | In the log, in whichever batch and even if damaged there, below the log start offset or the resume point, or compacted | Skipped |
//! | For a deleted partition | Dropped with a warning |
//! | For a missing folder of an existing topic | In a store, it waits in the data directory until the loss is resolved. Elsewhere, it is dropped with a warning. |
//! | For an unwritable partition of a store | It waits in the data directory, and the topic is unavailable until it is writable |
//! | For another partition that cannot be opened | Moved to its `kseg-journal-pending` file, which its next open applies |
//!
//! An invalid last frame is damage if no torn write explains it, or if the manifest claims it. Otherwise,
//! it is dropped with a warning. If one changed bit explains a dropped frame, or a store's manifest has its offsets, the
//! warning of each partition names them, and empty batches keep them from being reused. A frame that a killed process did not
//! finish causes no warning.
//!
//! If recovery has truncated a log, a replay removes the warning and the `.cut` file only if it has restored the
//! offsets of all truncated batches.
//!
//! `Store::open`, each open of a `LogDir` or `LogManager`, a repair and the commands that write replay the journal. An open of a `Log` on
//! one partition fails instead, and a trim refuses the partitions that need a replay.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kseg_format::checkpoint::checkpoint_files::CLEANER_OFFSETS;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::internal::persist::persist_marked;
use kseg_io_backends::{Backend, OpenHow, Verdict};
use kseg_journal::Event;
use kseg_segment::internal::unused_cut_name;

use super::new_topics::list_journalled_topics;
use super::repairer::{RepairDir, Repairer};
use crate::embedded::partition::restore::{Applied, Restore, SideFile};
use crate::error::class::{ErrorClass, is_permission_denied};
use crate::error::{Error, Result};
use crate::files::chunk::{Chunk, ChunkKind};
use crate::files::manifest::Change;
use crate::files::offset_checkpoint::OffsetCheckpoint;
use crate::files::parked;
use crate::files::partition_metadata::read_topic_id;
use crate::inspect::read_only::journal::{Damage, lost_chunks, take_valid_chunk};
use crate::inspect::read_only::snapshot::DirSnapshot;
use crate::kafka::dir::checkpoints::Offsets;
use crate::kafka::dir::{DirInner, LogDir};
use crate::kafka::dir_shared::policy::{OnGap, RecoveryMode, space_for_repair};
use crate::kafka::partition::flush_together::{Include, flush_together};
use crate::kafka::partition::{Inner, Log};
use crate::own_files::PENDING;
use crate::sync::{Mutex, for_each};

/// The number of bytes that are sorted by partition before they are applied. It bounds the memory of a replay.
const BUFFER_BYTES: usize = 16 << 20;
/// The threads mostly wait for the device.
const THREADS: usize = 8;

/// The means to repair the files of a partition before their replay.
#[derive(Clone, Copy)]
pub(crate) struct ReplayRepair<'a> {
    pub(crate) repairer: &'static dyn Repairer,
    /// A backend with buffered I/O.
    pub(crate) backend: &'a Arc<dyn Backend>,
}

/// The action to take on a journal with unreadable frames.
#[derive(Clone, Copy)]
pub(super) enum OnDamage<'a> {
    Refuse,
    /// Applies the readable frames. A lost folder is created again.
    Skip {
        /// The partitions that get a pending file without an attempt to open them.
        deferred: &'a BTreeSet<TopicPartition>,
    },
    /// Works like `Skip` on a full disk. Each damaged log is repaired at once, so its records need no pending file and can
    /// stay in the journal.
    Repair(ReplayRepair<'a>),
}

/// The parts of a journal that a replay did not apply.
#[derive(Debug, Default)]
pub struct Losses {
    warnings: Vec<String>,
    /// Whether damage was skipped, so that the journal's files must be saved.
    skipped: bool,
    /// Whether a log rejected valid batches.
    pub rejected: bool,
}

/// A partition that the journal may have chunks for.
struct Target {
    partition: TopicPartition,
    /// Runs of consecutive batches that are not applied yet.
    runs: Vec<Run>,
    /// The offset of the latest deletion. It is applied after all batches.
    deletion: Option<Offset>,
    /// The end of the batches in the pending file.
    pending_end: Offset,
    sink: Option<Sink>,
    /// The log, even after an error has dropped the sink.
    opened: Weak<Inner>,
}

impl Target {
    fn new(partition: TopicPartition) -> Target {
        Target {
            partition,
            runs: Vec::new(),
            deletion: None,
            pending_end: Offset::ZERO,
            sink: None,
            opened: Weak::new(),
        }
    }
}

struct Run {
    offsets: Range<Offset>,
    batches: Vec<u8>,
    kind: ChunkKind,
}

enum Sink {
    Log(Box<Log>, Restore),
    /// The log cannot be opened now. Its next open applies the file, which is in its folder or [parked](Replay::park).
    Pending(SideFile),
    /// The log has rejected a batch, so the later ones are skipped.
    Rejected(Box<Log>, Restore),
}

struct Replay<'d> {
    dir: &'d DirInner,
    on_damage: OnDamage<'d>,
    mode: RecoveryMode,
    losses: Mutex<Losses>,
    /// The chunks of damaged frames. They are applied last, so that they never take the offsets of a valid one.
    lost: Vec<((Uuid, i32), Range<Offset>)>,
    compacted: Offsets,
    targets: BTreeMap<(Uuid, i32), Mutex<Target>>,
    /// The partitions that have chunks and no folder.
    absent: BTreeSet<(Uuid, i32)>,
    buffered: usize,
    /// The number of entries so far.
    entries: u64,
    /// The number of the entry with each partition's last release. They are searched for before batches are applied early.
    releases: Option<BTreeMap<(Uuid, i32), u64>>,
}

impl LogDir {
    /// Returns the [`warnings`](Self::warnings) about parts of the journal that were dropped when the directory was opened.
    #[doc(hidden)]
    pub fn journal_losses(&self) -> &[String] {
        &self.inner.store.journal_losses
    }
}

impl DirInner {
    /// Returns whether the folder of a registered partition is missing, although its topic is not being deleted.
    fn has_lost_folder(&self, partition: &TopicPartition) -> bool {
        let backend = &*self.options.backend;
        matches!(backend.names().stat(&self.folder(partition)), Ok(None))
            && !DirSnapshot::load(backend, &self.path)
                .is_ok_and(|snapshot| snapshot.is_being_deleted(&partition.topic))
    }

    /// Returns whether the disk may be too full to pass the journal's records through pending files to their segments.
    pub(super) fn lacks_room_for_replay(&self) -> Result<bool> {
        if self.store.has_spent_journal {
            return Ok(false);
        }

        let names = self.options.backend.names();
        let Some(free) = names.available_space(&self.path) else { return Ok(false) };

        let mut size = 0;
        for name in kseg_journal::internal::FILE_NAMES {
            size += names.stat(&self.path.join(name))?.map_or(0, |stat| stat.len);
        }
        Ok(free < space_for_repair(2 * size))
    }

    /// Fails if the journal has lost committed entries, unless the recovery mode accepts that. Changes nothing.
    pub(crate) fn check_journal(&self) -> Result<()> {
        if let Some(loss) = self.journal_loss()? {
            return Err(loss.into());
        }

        let backend = &*self.options.backend;
        let accepts_damage = self.shared.settings.recovery_mode().on_gap == OnGap::Fill;
        if accepts_damage || !self.store.had_journal || self.store.has_spent_journal {
            return Ok(());
        }
        kseg_journal::replay(backend, &self.path, |event| self.check_frame(&event))
    }

    /// Fails if `event` reports a committed frame as unreadable.
    fn check_frame(&self, event: &Event<'_>) -> Result<()> {
        match Damage::lost_frame(&*self.options.backend, &self.path, event)? {
            Some(Damage { path, position: Some(at), .. }) => {
                Err(refusal(&path, &format!("at position {at}")))
            }
            _ => Ok(()),
        }
    }

    /// Applies the journal and removes it, unless its records do not fit on the disk. A damaged one is renamed instead.
    pub(super) fn apply_journal(&self, on_damage: OnDamage<'_>, mode: RecoveryMode) -> Result<Losses> {
        let backend = &*self.options.backend;
        self.config.lock().require_unique_ids(&self.path)?;
        let compacted = OffsetCheckpoint::new(self.path.join(CLEANER_OFFSETS)).read(backend.names())?;
        let mut replay = Replay {
            dir: self,
            on_damage,
            mode,
            losses: Mutex::default(),
            lost: Vec::new(),
            compacted: compacted.into(),
            targets: BTreeMap::new(),
            absent: BTreeSet::new(),
            buffered: 0,
            entries: 0,
            // A store commits no releases, and only a store claims its journal.
            releases: self.shared.store.manifest.read(|manifest| manifest.journal.map(|_| BTreeMap::new())),
        };
        if matches!(on_damage, OnDamage::Repair(_))
            && let Some(loss) = self.journal_loss()?
        {
            replay.losses.lock().warnings.push(format!("accepted this loss: {loss}"));
        }
        for partition in self.partitions()? {
            let stored = read_topic_id(backend, &self.folder(&partition))?;
            let required = self.config.lock().required_id(&partition.topic);
            // With a changed id in the folder, the records must wait instead of counting as those of a deleted topic.
            let id =
                if self.shared.store.manifest.is_store() { required.or(stored) } else { stored.or(required) };
            if let Some(id) = id {
                let key = (id, partition.partition);
                replay.targets.insert(key, Mutex::new(Target::new(partition)));
            }
        }
        // An atomic commit that is only in the page cache could be half applied when the power fails.
        for path in kseg_journal::internal::FILE_NAMES.map(|name| self.path.join(name)) {
            for range in kseg_journal::internal::unsynced_ranges(backend, &path)? {
                persist_marked(backend, &path, &*backend.open(&path, OpenHow::Write)?, range)?;
            }
        }
        let mut lacks_commit = false;
        kseg_journal::replay(backend, &self.path, |event| match event {
            Event::Entry(entry) => replay.add(entry),
            Event::Damage { path, position, is_last_frame: false, .. } => {
                replay.damage(path, &format!("at position {position}"))
            }
            Event::InvalidLastFrame { path, position, bytes, .. } => {
                // The frame may have been intact when the open checked it.
                if !matches!(on_damage, OnDamage::Refuse) {
                    lacks_commit |= Damage::lost_frame(backend, &self.path, &event)?.is_some();
                } else if mode.on_gap != OnGap::Fill {
                    self.check_frame(&event)?;
                }
                replay.drop_last_frame(path, position, bytes)
            }
            Event::LostEntry(entry) => {
                replay.lost.extend(lost_chunks(entry));
                Ok(())
            }
            _ => Ok(()),
        })
        .inspect_err(|_| replay.abandon())?;
        replay.add_claimed();
        replay.finish().inspect_err(|_| replay.abandon())?;
        for target in replay.targets.values() {
            let target = target.lock();
            if target.pending_end > Offset::ZERO {
                self.mark_unresolved(&target.partition, target.pending_end);
            }
        }

        let losses = std::mem::take(&mut *replay.losses.lock());
        match list_journalled_topics(self) {
            // A lost or damaged journal that stays would fail the next open.
            Err(error)
                if error.is_disk_full()
                    && !losses.skipped
                    && !lacks_commit
                    && matches!(self.journal_loss(), Ok(None)) =>
            {
                self.store.journal.keep_replayed()
            }
            listed => listed.inspect_err(|_| replay.abandon())?,
        }
        if self.store.journal.has_replayed() {
            return Ok(losses);
        }
        if losses.skipped {
            self.set_journal_aside().inspect_err(|_| replay.abandon())?;
        } else {
            self.store.journal.remove_files().inspect_err(|_| replay.abandon())?;
        }
        Ok(losses)
    }

    fn set_journal_aside(&self) -> Result<()> {
        debug_assert!(!self.store.journal.has_replayed(), "a log still needs the journal");
        self.shared.store.manifest.withdraw(Change::Journal(None))?;
        let names = self.options.backend.names();
        for path in kseg_journal::internal::FILE_NAMES.map(|name| self.path.join(name)) {
            if names.stat(&path)?.is_some() {
                names.rename(&path, &unused_cut_name(names, &path)?)?;
            }
        }
        Ok(names.sync_dir(&self.path)?)
    }
}

/// Restores the records that exist only in the journal, and notes its losses. The logs that it opens stay open.
pub(crate) fn replay_journal(dir: &mut DirInner, repair: Option<ReplayRepair<'_>>) -> Result<()> {
    let backend = &*dir.options.backend;
    if dir.store.has_spent_journal {
        // The frames could undo the changes of a visitor.
        let mark = dir.shared.store.manifest.read(|manifest| manifest.journal);
        let mark = if dir.store.was_current { mark } else { None };
        dir.store.journal.resume_or_remove(mark, dir.options.journal_bytes)?;
        return Ok(());
    }
    if !kseg_journal::exists(backend, &dir.path)? && dir.journal_loss()?.is_none() {
        return Ok(());
    }

    let selected = dir.shared.settings.recovery_mode();
    let (on_damage, mode) = match repair {
        Some(repair) => (OnDamage::Repair(repair), RecoveryMode { on_gap: OnGap::Fill, ..selected }),
        None => (OnDamage::Refuse, selected),
    };

    let Losses { warnings, .. } = match dir.apply_journal(on_damage, mode) {
        // Another program may have removed the journal during the replay.
        Err(Error::Io(error)) if error.verdict() == Verdict::Absent => {
            return Err(dir.journal_loss()?.map_or(Error::Io(error), Error::from));
        }
        applied => applied?,
    };
    for warning in &warnings {
        dir.warn(warning.clone());
    }
    dir.store.journal_losses = warnings;
    Ok(())
}

/// Returns whether `error` comes from the device or the system instead of the data.
pub fn is_io(error: &Error) -> bool {
    matches!(
        error,
        Error::Io(_)
            | Error::Segment { source: kseg_segment::Error::Io(_), .. }
            | Error::Offline { .. }
            | Error::Fenced { .. }
            | Error::NotDurable { .. }
    )
}

fn describe_damage(detail: &str) -> String {
    format!("the journal is damaged {detail}, so acknowledged records may be missing")
}

fn refusal(path: &Path, detail: &str) -> Error {
    Error::Metadata {
        path: path.to_owned(),
        cause: format!("{}; run `kseg repair`", describe_damage(detail)),
    }
}

impl Replay<'_> {
    /// Stops the logs after a failure. Their background tasks would keep the directory locked for the next open.
    fn abandon(&self) {
        self.targets
            .values()
            .filter_map(|target| target.lock().opened.upgrade())
            .for_each(|log| log.abandon());
    }

    /// Refuses or skips damage.
    fn damage(&self, path: &Path, detail: &str) -> Result<()> {
        let outcome = match self.on_damage {
            OnDamage::Refuse => return Err(refusal(path, detail)),
            OnDamage::Skip { .. } => "it is saved in .cut files",
            OnDamage::Repair(_) => "the disk may be too full to save it",
        };

        let mut losses = self.losses.lock();
        losses.skipped = true;
        losses.warnings.push(format!("{}: {}; {outcome}", path.display(), describe_damage(detail)));
        Ok(())
    }

    /// Saves and reports an invalid last frame.
    fn drop_last_frame(&self, path: &Path, position: u64, frame: &[u8]) -> Result<()> {
        // A repeated replay chooses the same name.
        let saved = self.dir.path.join(format!("kseg-journal-{:08x}.cut", crc32c::crc32c(frame)));
        let outcome = match self.dir.options.backend.names().replace(&saved, frame) {
            Ok(()) => format!("saved to {}", saved.display()),
            Err(error) if error.verdict() == Verdict::NoSpace => {
                "the disk has no space to save it".to_owned()
            }
            Err(error) => return Err(error.into()),
        };

        self.losses.lock().warnings.push(format!(
            "{}: dropped the invalid last frame at position {position}; its records were acknowledged unless a crash \
             interrupted the write; {outcome}",
            path.display()
        ));
        Ok(())
    }

    /// Handles the records of a partition without a folder. Unless it was deleted, that is damage to a store.
    fn resolve_absent(&mut self, id: Uuid, index: i32) -> Result<()> {
        let config = self.dir.config.lock();
        let name = config.topics.0.iter().find(|(_, topic)| topic.id == id).map(|(name, _)| name.clone());
        drop(config);
        let partition = name.map(|name| TopicPartition::new(name, index));
        match partition
            .filter(|partition| self.dir.has_lost_folder(partition))
        {
            Some(partition) if !matches!(self.on_damage, OnDamage::Refuse) => {
                self.dir.make_folder_at(&self.dir.folder(&partition), Some(id))?;
                let warning =
                    format!("{partition}: the folder was missing; restored only its journalled records");
                self.losses.lock().warnings.push(warning);
                self.targets.insert((id, index), Mutex::new(Target::new(partition)));
            }
            // Other callers may delete a single partition.
            Some(partition) if self.dir.is_only_copy() || self.dir.is_claimed(&partition) => {
                let sink = Some(self.park((id, index))?);
                let target = Target { sink, ..Target::new(partition) };
                self.targets.insert((id, index), Mutex::new(target));
            }
            _ => self.dir.warn(format!(
                "dropped journalled records of partition {index} of the topic {id}, which was deleted or has no folder"
            )),
        }
        Ok(())
    }

    fn add(&mut self, mut entry: &[u8]) -> Result<()> {
        self.buffered += entry.len();
        self.entries += 1;
        while !entry.is_empty() {
            let Some(chunk) = take_valid_chunk(&mut entry) else {
                let detail = "(an entry is invalid or from a later version)";
                return match self.on_damage {
                    OnDamage::Skip { .. } => self.damage(&self.dir.path, detail),
                    OnDamage::Refuse | OnDamage::Repair(_) => Err(refusal(&self.dir.path, detail)),
                };
            };
            if chunk.kind == ChunkKind::Topics {
                continue;
            }

            let key = (chunk.topic_id, chunk.partition);
            if !self.targets.contains_key(&key) && self.absent.insert(key) {
                self.resolve_absent(chunk.topic_id, chunk.partition)?;
            }
            let Some(target) = self.targets.get(&key) else { continue };
            let mut target = target.lock();
            if chunk.kind == ChunkKind::Release || self.is_released_later(key) {
                target.runs.clear();
                continue;
            }
            if chunk.kind == ChunkKind::Deletion {
                target.deletion = target.deletion.max(chunk.deleted_before());
                continue;
            }

            let runs = &mut target.runs;
            match runs.last_mut() {
                Some(run) if (run.offsets.end, run.kind) == (chunk.offsets.start, chunk.kind) => {
                    run.offsets.end = chunk.offsets.end;
                    run.batches.extend_from_slice(&chunk.batches);
                }
                _ => runs.push(Run {
                    offsets: chunk.offsets,
                    batches: chunk.batches.into_owned(),
                    kind: chunk.kind,
                }),
            }
        }
        if self.buffered >= BUFFER_BYTES {
            self.buffered = 0;
            self.find_releases()?;
            self.each_target(|key, target| self.apply(key, target))?;
        }
        Ok(())
    }

    /// Returns whether a later entry is known to void the chunks of a partition.
    fn is_released_later(&self, key: (Uuid, i32)) -> bool {
        self.releases.as_ref().and_then(|releases| releases.get(&key)).is_some_and(|&at| at > self.entries)
    }

    /// Reads the whole journal once to find its releases, and drops the buffered batches that they void.
    fn find_releases(&mut self) -> Result<()> {
        if self.releases.is_some() {
            return Ok(());
        }

        let mut releases = BTreeMap::new();
        let mut entries = 0;
        kseg_journal::replay(&*self.dir.options.backend, &self.dir.path, |event| {
            if let Event::Entry(entry) = event {
                entries += 1;
                let found = Chunk::all(entry).filter(|chunk| chunk.kind == ChunkKind::Release);
                releases.extend(found.map(|chunk| ((chunk.topic_id, chunk.partition), entries)));
            }
            Ok::<_, Error>(())
        })?;
        self.releases = Some(releases);

        for (_, target) in self.targets.iter().filter(|(key, _)| self.is_released_later(**key)) {
            target.lock().runs.clear();
        }
        Ok(())
    }

    /// Runs `work` for all partitions on several threads, and returns the first error.
    fn each_target(&self, work: impl Fn((Uuid, i32), &mut Target) -> Result<()> + Sync) -> Result<()> {
        let first_error = Mutex::new(None);
        for_each(THREADS, &self.targets.iter().collect::<Vec<_>>(), |(key, target)| {
            if let Err(error) = work(**key, &mut target.lock()) {
                first_error.lock().get_or_insert(error);
            }
        });
        first_error.lock().take().map_or(Ok(()), Err)
    }

    fn apply(&self, key: (Uuid, i32), target: &mut Target) -> Result<()> {
        for Run { offsets, batches, kind } in std::mem::take(&mut target.runs) {
            let batches = Bytes::from(batches);
            let sink = match target.sink.take() {
                Some(sink) => sink,
                None => self.open(key, &target.partition)?,
            };

            let mut sink = match sink {
                Sink::Log(mut log, mut restore) => {
                    target.opened = Arc::downgrade(&log.inner);
                    match restore.apply(&mut log, offsets.clone(), batches.clone(), kind) {
                        Ok(Applied::Done) => Sink::Log(log, restore),
                        Ok(Applied::Gap(offset)) => self.wait_at_gap(*log, restore, offset)?,
                        Err(error) if self.parks_after(&error) && log.inner.store.tail.size() == 0 => {
                            restore.finish(&mut log)?;
                            log.abandon();
                            self.park(key)?
                        }
                        Err(error) if is_io(&error) => return Err(error),
                        // The damage is in the partition, whose next open reports it.
                        Err(error @ Error::Segment { .. }) if error.is_damage() => {
                            self.wait_at_gap(*log, restore, offsets.start)?
                        }
                        Err(error) => {
                            self.damage(log.dir(), &format!("({error})"))?;
                            self.losses.lock().rejected = true;
                            Sink::Rejected(log, restore)
                        }
                    }
                }
                other => other,
            };

            if let Sink::Pending(file) = &mut sink {
                if !batches.is_empty() {
                    target.pending_end = target.pending_end.max(offsets.end);
                }
                file.write(Bytes::copy_from_slice(&Chunk::header(key, &offsets, batches.len(), kind)))?;
                file.write(batches)?;
            }
            target.sink = Some(sink);
        }
        Ok(())
    }

    /// Closes a log that lacks `offset`, and returns the pending file for its remaining batches.
    fn wait_at_gap(&self, mut log: Log, restore: Restore, offset: Offset) -> Result<Sink> {
        if log.inner.store.tail.size() > 0 {
            let cause =
                format!("records are missing at offset {offset}; free disk space and run `kseg repair`");
            return Err(Error::Metadata { path: log.dir().to_owned(), cause });
        }

        restore.finish(&mut log)?;
        log.abandon();
        self.defer(log.partition())
    }

    fn defer(&self, partition: &TopicPartition) -> Result<Sink> {
        let path = self.dir.folder(partition).join(PENDING);
        SideFile::create(&*self.dir.options.backend, &path).map(Sink::Pending)
    }

    /// Returns whether `error` leaves the other topics of a store usable.
    fn parks_after(&self, error: &Error) -> bool {
        self.dir.is_only_copy() && is_permission_denied(error)
    }

    /// Returns the pending file for a folder that is unwritable, or that the user may replace because it or a segment is lost.
    fn park(&self, (id, index): (Uuid, i32)) -> Result<Sink> {
        let path = parked::path(&self.dir.path, id, index);
        SideFile::create(&*self.dir.options.backend, &path).map(Sink::Pending)
    }

    fn open(&self, key: (Uuid, i32), partition: &TopicPartition) -> Result<Sink> {
        let compacted = self.compacted.get(partition).copied().unwrap_or(Offset::ZERO);
        let opened = match self.on_damage {
            OnDamage::Skip { deferred } if deferred.contains(partition) => Ok(None),
            _ => self.open_log(partition).map(Arc::into_inner),
        };
        match opened {
            Ok(Some(log)) => {
                let may_keep_journal = !matches!(self.on_damage, OnDamage::Skip { .. });
                let journal = may_keep_journal.then(|| Arc::clone(&self.dir.store.journal) as _);
                let restore = Restore::new(self.mode.on_gap, compacted, journal, self.dir.is_only_copy());
                Ok(Sink::Log(Box::new(log), restore))
            }
            Err(error) if self.parks_after(&error) => self.park(key),
            Err(error) if is_io(&error) => Err(error),
            Err(Error::Lost { .. })
                if self.dir.config.lock().required_id(&partition.topic) == Some(key.0) =>
            {
                self.park(key)
            }
            // The caller gets the error when it opens the log. The other partitions stay usable.
            _ => self.defer(partition),
        }
    }

    /// Opens a log, after a repair if it needs one and the replay makes repairs.
    fn open_log(&self, partition: &TopicPartition) -> Result<Arc<Log>> {
        let (error, repair) = match (self.dir.open_log(partition, None, self.mode), self.on_damage) {
            (Err(error), OnDamage::Repair(repair)) if ErrorClass::of(&error) == ErrorClass::Corrupt => {
                (error, repair)
            }
            (opened, _) => return opened,
        };

        match repair.repairer.before_replay(RepairDir::new(self.dir), Arc::clone(repair.backend), partition) {
            // A pending file may still fit. The store then repeats the repair, and reports its failure.
            Err(failure) if !is_io(&failure) || failure.is_disk_full() => {
                return Err(error);
            }
            repaired => repaired?,
        }
        self.losses.lock().warnings.push(format!("accepted this loss: {error}"));
        self.dir.open_log(partition, None, self.mode)
    }

    /// Adds the journalled offsets in the manifest to the lost chunks, if frames may be missing.
    fn add_claimed(&mut self) {
        // A copy can have a segment from before a checkpoint, and the journal from after it.
        let may_lack_frames = self.dir.store.was_live_copy
            || matches!(self.on_damage, OnDamage::Skip { .. })
            || !self.losses.lock().warnings.is_empty();

        for (key, target) in &self.targets {
            let partition = &target.lock().partition;
            let offsets = self.dir.shared.store.manifest.read(|manifest| {
                let offsets = manifest.journalled_offsets(partition)?;
                // In a journal that an earlier replay has kept, deletions can take the place of the lost frames.
                let is_accepted =
                    manifest.current_losses(partition).iter().any(|lost| lost.end == offsets.end);
                (may_lack_frames || is_accepted).then_some(offsets)
            });
            self.lost.extend(offsets.map(|offsets| (*key, offsets)));
        }
    }

    /// Makes the restored records durable, with concurrent syncs.
    fn flush_logs(&self) -> Result<()> {
        let log_of = |target: &Mutex<Target>| match &target.lock().sink {
            Some(Sink::Log(log, _) | Sink::Rejected(log, _)) => Some(Arc::clone(&log.inner)),
            _ => None,
        };
        // A tail has the records that do not fit on the disk, and must stay as it is.
        let logs: Vec<_> =
            self.targets.values().filter_map(log_of).filter(|log| log.store.tail.size() == 0).collect();

        flush_together(&Vec::from_iter(&logs), Include::Unflushed).into_iter().collect()
    }

    fn finish(&self) -> Result<()> {
        let empty_run = |offsets, kind| Run { offsets, batches: Vec::new(), kind };
        for (key, offsets) in &self.lost {
            if let Some(target) = self.targets.get(key) {
                target.lock().runs.push(empty_run(offsets.clone(), ChunkKind::Exact));
            }
        }
        for target in self.targets.values() {
            let mut target = target.lock();
            if let Some(offset) = target.deletion {
                target.runs.push(empty_run(offset..offset, ChunkKind::Deletion));
            }
        }

        self.each_target(|key, target| self.apply(key, target))?;
        self.flush_logs()?;

        self.each_target(|_, target| match target.sink.take() {
            None => Ok(()),
            Some(Sink::Pending(file)) => file.finish(&*self.dir.options.backend),
            Some(Sink::Log(mut log, restore) | Sink::Rejected(mut log, restore)) => {
                restore.finish(&mut log)?;
                self.dir.logs.lock().insert(target.partition.clone(), Arc::from(log));
                Ok(())
            }
        })
    }
}
