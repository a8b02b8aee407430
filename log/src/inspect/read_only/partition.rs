//! A partition directory and the small files that describe it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::checkpoint::checkpoint_files::{
    CLEANER_OFFSETS, LEADER_EPOCHS, LOG_STARTS, RECOVERY_POINTS,
};
use kseg_format::metadata_files::CleanShutdown;
use kseg_format::metadata_files::MetaProperties;
use kseg_format::{Offset, TopicPartition, Uuid};
use kseg_io_backends::Backend;
use kseg_journal::Mark;
use kseg_segment::RollingLog;

use super::cache::{ReadCache, settled_stamps};
use super::event::{ReadError, ReadWarning, Result};
use super::file::BufferedFile;
use super::journal::{self, PendingFile, check_parked, locate};
use super::layout::{Layout, SegmentSet};
use super::lone::own_cleaned_end;
use super::losses::{Loss, LossKind, REMEDY, first_epoch_start};
use super::offloaded::stored_log_start;
use super::scanner::Scanner;
use super::snapshot::{DirSnapshot, Stamp, is_closed_dir, log_start};
use super::tail::{JournalView, Loaded, Polled};
use crate::error::Error;
use crate::files::dir_lock;
use crate::files::manifest::{Condition, PartitionClaim};
use crate::files::offset_checkpoint::CHECKPOINTS;
use crate::files::partition_metadata::read_topic_id;
use crate::files::state::LogState;
use crate::inspect::gap;
use crate::inspect::rolling::is_rolling_log;
use crate::kafka::config::{ConfigResolver, ConfigSources};
use crate::kafka::topic_name::parse_dir_name;
use crate::own_files::STORE_ID;
use crate::own_files::{LOG_START, MANIFEST, PENDING};

/// The log start offset that the checkpoint and the manifest give.
#[derive(Clone, Debug, Default)]
pub(super) struct ClaimedStart {
    offset: Option<Offset>,
    /// The claim that lists all segments of a closed store.
    final_claim: Option<Arc<PartitionClaim>>,
}

/// The location of a partition.
#[derive(Debug)]
pub(crate) struct Partition {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) dir: PathBuf,
    /// Whether `dir` is one `.log` file that is read as a whole log.
    pub(super) is_file: bool,
    /// Whether the name of that file says nothing about its offsets.
    pub(super) is_copy: bool,
    /// Set if the reader includes the records that are only in the journal.
    pub(super) journal: Option<JournalView>,
    /// The pending file whose records the reader includes, and its stamp from before it was read.
    pending: Option<(PendingFile, Stamp)>,
    /// The losses, the durable end and the mark that [`find_losses`](Self::find_losses) has found.
    pub(super) losses: Vec<Loss>,
    pub(super) durable_end: Option<Offset>,
    pub(super) journal_mark: Option<Mark>,
    /// The segments in which an earlier reader has found no loss, while this one relies on that check.
    pub(super) trusted: Option<Arc<SegmentSet>>,
    pub(super) cache: Arc<ReadCache>,
    /// The parent directory and the partition's key in its checkpoints. `None` for a copy under another name.
    parent: Option<(PathBuf, TopicPartition)>,
}

impl Partition {
    pub(super) fn new(dir: &Path, backend: Arc<dyn Backend>) -> Self {
        let split = |dir: &Path| {
            let (partition, _) = parse_dir_name(dir.file_name()?.to_str()?).ok()?;
            Some((dir.parent()?.to_owned(), partition))
        };
        // A path such as `.` or a symbolic link can hide the name of the partition.
        let parent = split(dir).or_else(|| split(&dir.canonicalize().ok()?));
        Self { is_file: false, parent, ..Self::single_file(dir, backend) }
    }

    /// Works like [`new`](Self::new), and includes the records that are only in the journal.
    pub(super) fn with_journal(dir: &Path, backend: Arc<dyn Backend>, cache: Arc<ReadCache>) -> Self {
        let journal = locate(dir).map(|(root, _)| {
            let mut kept = cache.journal.lock();
            kept.take_if(|view| view.root != root);
            kept.get_or_insert_with(|| JournalView::new(&root)).clone()
        });
        Self { journal, cache, ..Self::new(dir, backend) }
    }

    /// Works like [`with_journal`](Self::with_journal), and includes a pending file that only continues the log.
    ///
    /// Fails if a reader would still miss acknowledged records.
    pub(crate) fn with_pending(dir: &Path, backend: Arc<dyn Backend>) -> Result<Self> {
        let mut partition = Self::with_journal(dir, backend, Arc::default());
        match journal::check(&*partition.backend, dir) {
            Err(ReadError::ReplayNeeded { .. }) if partition.include_pending()? => {
                journal::check_frames(&*partition.backend, dir)?;
            }
            checked => checked?,
        }
        Ok(partition)
    }

    /// Includes the records of the pending file if they only continue the log. Returns whether they do.
    fn include_pending(&mut self) -> Result<bool> {
        let stamp = Stamp::of(&*self.backend, &self.dir.join(PENDING))?;
        let pending = PendingFile::read_continuation(&*self.backend, &self.dir)?;
        self.pending = pending.map(|pending| (pending, stamp));
        Ok(self.pending.is_some())
    }

    /// Returns the included pending file, unless a writer has applied or replaced it.
    pub(super) fn pending(&self) -> Option<&PendingFile> {
        let (pending, stamp) = self.pending.as_ref()?;
        (Stamp::of(&*self.backend, &pending.path).ok()? == *stamp).then_some(pending)
    }

    /// Returns the records and the deletion that the journal has. Call it before reading the partition's files.
    pub(super) fn poll_journal(&self) -> Result<Polled> {
        if let Some(pending) = self.pending() {
            return Ok(Polled::of_pending(pending));
        }

        match self.journal.as_ref().map(|journal| journal.poll(&*self.backend, &self.dir, self.journal_mark))
        {
            // Listing the folder reports a path that is not one.
            Some(Err(error)) if error.kind() == ErrorKind::NotADirectory => Ok(Polled::default()),
            polled => Ok(polled.transpose()?.unwrap_or_default()),
        }
    }

    /// Fails if a replay has moved the partition's records from the journal to the data directory.
    pub(super) fn check_parked(&self) -> Result<()> {
        let Some(journal) = &self.journal else { return Ok(()) };
        let stamp = Stamp::settled(&*self.backend, &journal.root);
        self.cache.not_parked.get_or_load(stamp, || check_parked(&*self.backend, &self.dir))
    }

    /// Reads journalled batches from `offset` on, if the journal had them when `layout` was taken.
    pub(super) fn load_journalled(&self, layout: &Layout, offset: Offset) -> Result<Loaded> {
        let seen = layout.journalled.as_ref().filter(|seen| seen.offsets.contains(&offset));
        if seen.is_some_and(|seen| seen.key.is_none()) {
            let pending = self.pending().ok_or_else(|| self.outdated(&self.dir))?;
            return Ok(Loaded::of_pending(pending, offset));
        }

        let loaded =
            self.journal.as_ref().zip(seen).map(|(journal, seen)| journal.load(&*self.backend, seen, offset));
        loaded.unwrap_or_else(|| Ok(Loaded::default()))
    }

    pub(super) fn single_file(path: &Path, backend: Arc<dyn Backend>) -> Self {
        Self {
            backend,
            dir: path.to_owned(),
            is_file: true,
            is_copy: false,
            journal: None,
            pending: None,
            losses: Vec::new(),
            durable_end: None,
            journal_mark: None,
            trusted: None,
            cache: Arc::default(),
            parent: None,
        }
    }

    /// Returns the end offset at the last flush, if the folder is that of a [`RollingLog`].
    pub(super) fn rolling_end(&self) -> Option<Offset> {
        if self.is_file {
            return None;
        }

        // An unreadable checkpoint is no evidence.
        let end = RollingLog::checkpointed_end(&*self.backend, &self.dir).ok()??;
        is_rolling_log(&*self.backend, &self.dir).then_some(end)
    }

    /// Returns the offset from which the segments must have no gap, if the folder is that of a [`RollingLog`].
    pub(super) fn rolling_start(&self) -> Option<Offset> {
        self.rolling_end()?;
        let [first, _] = RollingLog::checkpointed_segments(&*self.backend, &self.dir).ok()??;
        Some(first)
    }

    /// Returns the checkpoint of a log without a data directory. An unreadable one is no evidence.
    pub(super) fn own_checkpoint(&self) -> Option<LogState> {
        if self.is_file {
            return None;
        }
        LogState::read(&*self.backend, &self.dir).ok()?
    }

    /// Returns the offset up to which a checkpoint now shows that the log was synced. A store has its manifest instead.
    pub(super) fn checkpointed_end(&self, layout: &Layout) -> Result<Option<Offset>, Error> {
        if self.snapshot()?.is_some_and(|(snapshot, _)| snapshot.stored.condition == Condition::Current) {
            return Ok(None);
        }

        let recovery_point = self.checkpoint(RECOVERY_POINTS).ok().flatten();
        Ok(recovery_point.or_else(|| self.rolling_end()).or_else(|| end_in(self.own_checkpoint()?, layout)))
    }

    /// Converts the error of a call on the folder itself, which a writer may have deleted.
    pub(super) fn folder_error(&self, error: kseg_io_backends::IoError) -> ReadError {
        let found = match error.kind() {
            ErrorKind::NotFound => "nothing: it does not exist",
            ErrorKind::NotADirectory => "a file",
            _ => return error.into(),
        };
        ReadError::Log(Error::NotADirectory { path: self.dir.clone(), found })
    }

    /// Discards the cached listing, which the file at `path` contradicts, and returns the error that leads to a new one.
    pub(super) fn outdated(&self, path: &Path) -> ReadError {
        self.cache.segments.clear();
        ReadError::Changed { path: path.into() }
    }

    /// Opens a `.log` file for a header scan. Fails with [`ReadError::Changed`] if it no longer exists.
    pub(super) fn scan(&self, path: &Path) -> Result<Scanner> {
        let mut file = BufferedFile::open(&*self.backend, path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => self.outdated(path),
            _ => error.into(),
        })?;
        file.set_scattered(true);
        Ok(Scanner::new(file))
    }

    /// Returns the current state of the data directory, and the partition's key in it.
    pub(super) fn snapshot(&self) -> Result<Option<(DirSnapshot, &TopicPartition)>, Error> {
        let load = |parent| DirSnapshot::load(&*self.backend, parent);
        self.parent.as_ref().map(|(parent, partition)| Ok((load(parent)?, partition))).transpose()
    }

    /// Returns the offset up to which the log has been compacted. An unreadable file is no evidence.
    pub(super) fn cleaned_end(&self) -> Option<Offset> {
        let own = own_cleaned_end(&*self.backend, &self.dir).ok().flatten();
        own.max(self.checkpoint(CLEANER_OFFSETS).ok().flatten())
    }

    /// Returns the partition's entry in a checkpoint file of the data directory.
    pub(super) fn checkpoint(&self, name: &str) -> Result<Option<Offset>, Error> {
        let Some((parent, partition)) = &self.parent else { return Ok(None) };
        let index = CHECKPOINTS.iter().position(|known| *known == name).expect("the name of a checkpoint");

        let stamp = Stamp::settled(&*self.backend, &parent.join(name));
        self.cache.checkpoints[index]
            .get_or_load(stamp, || DirSnapshot::load_entry(&*self.backend, parent, name, partition))
    }

    fn is_closed(&self) -> Result<bool, Error> {
        let Some((parent, _)) = &self.parent else { return Ok(false) };
        is_closed_dir(&*self.backend, parent)
    }

    /// Returns the highest stored log start offset, a warning if a file that stores one is unreadable, and the claim that
    /// lists all segments of a closed store.
    pub(super) fn stored_start(&self) -> (Offset, Option<ReadWarning>, Option<Arc<PartitionClaim>>) {
        let own = stored_log_start(&*self.backend, &self.dir);
        let is_damaged = own.as_ref().is_ok_and(|own| own.is_damaged);
        let own = own.map(|own| own.offset);
        let may_be_outdated = own.as_ref().is_ok_and(|&own| own < self.note_start(own));

        let mut final_claim = None;
        let checkpointed = self.checkpoint(LOG_STARTS).and_then(|checkpointed| {
            // An open store has no segments from another moment, so its manifest only has to confirm a checkpoint, or to
            // replace the start file.
            let is_current = own.as_ref().is_ok_and(|&own| checkpointed <= own);
            if is_current && !is_damaged && !may_be_outdated && !self.is_closed()? {
                return Ok(checkpointed);
            }

            let stamps = if is_damaged { None } else { self.start_stamps() };
            let claimed = self.cache.start.get_or_load(stamps, || self.claimed_start(&mut final_claim))?;
            final_claim = claimed.final_claim;
            Ok(claimed.offset)
        });

        let (mut start, mut warning) = (Offset::ZERO, None);
        for stored in [checkpointed, own] {
            match stored {
                Ok(offset) => start = start.max(offset.unwrap_or(start)),
                Err(error) => warning = Some(ReadWarning::UnknownLogStart { cause: error.to_string() }),
            }
        }
        (start, warning, final_claim)
    }

    /// Notes a stored log `start`, and returns the highest one so far. A lower one is from a lost file or an older copy.
    fn note_start(&self, start: Option<Offset>) -> Option<Offset> {
        let mut highest = self.cache.highest_start.lock();
        *highest = start.max(*highest);
        *highest
    }

    /// Reads the log start offset from the data directory. Sets `final_claim` even if the checkpoint is invalid.
    fn claimed_start(&self, final_claim: &mut Option<Arc<PartitionClaim>>) -> Result<ClaimedStart, Error> {
        let Some((snapshot, id)) = self.snapshot()? else { return Ok(ClaimedStart::default()) };
        let claim = locate(&self.dir).and(snapshot.claim(id));
        *final_claim = claim.and_then(|_| snapshot.final_claim(id)).map(Arc::new);

        let checkpointed = snapshot.checkpoint(LOG_STARTS)?.get(id).copied().unwrap_or_default();
        let losses = snapshot.accepted_losses(id);
        let offset = log_start(claim, losses, checkpointed, || first_epoch_start(&*self.backend, &self.dir))?;
        Ok(ClaimedStart { offset: Some(offset), final_claim: final_claim.clone() })
    }

    /// Returns the stamps of the files that [`claimed_start`](Self::claimed_start) depends on, if all are settled.
    fn start_stamps(&self) -> Option<Vec<Stamp>> {
        let backend = &*self.backend;
        let (parent, _) = self.parent.as_ref()?;
        let mut stamps = settled_stamps(backend, parent, &[CleanShutdown::FILE_NAME, LOG_STARTS])?;
        stamps.push(Stamp::settled(backend, &self.dir)?);
        stamps.extend(settled_stamps(backend, &self.dir, &[LEADER_EPOCHS, LOG_START])?);

        // A writer changes the manifest with each commit. It also records a new start in the folder or the journal.
        if stamps[0].exists() || !dir_lock::is_locked(backend.names(), parent) {
            stamps.extend(settled_stamps(backend, parent, &[MANIFEST])?);
        }
        Some(stamps)
    }

    /// Returns whether an earlier reader has checked the segments of `layout` for this one.
    pub(super) fn trusts(&self, layout: &Layout) -> bool {
        self.trusted.as_ref().is_some_and(|trusted| Arc::ptr_eq(trusted, &layout.set))
    }

    /// Takes the snapshot after `previous`. Checks for losses if it no longer has the trusted segments.
    pub(super) fn next_layout(&mut self, previous: &Layout) -> Result<Layout> {
        let layout = previous.reload(self)?;
        if self.trusted.is_some() && !self.trusts(&layout) {
            self.find_losses()?;
            self.trusted = None;
        }
        Ok(layout)
    }

    /// Compares the partition with the manifest of its store, and returns that evidence.
    pub(super) fn find_losses(&mut self) -> Result<DirSnapshot> {
        let Some((root, id)) = locate(&self.dir) else { return Ok(DirSnapshot::default()) };
        let snapshot = DirSnapshot::load(&*self.backend, &root).map_err(ReadError::Log)?;

        self.losses = snapshot.partition_losses(&*self.backend, &id).map_err(ReadError::Log)?;
        self.durable_end = snapshot.durable_end(&id);
        self.journal_mark = snapshot.stored.manifest.journal;
        let claimed_start = snapshot.claimed_start(&id).map_err(ReadError::Log)?;
        if claimed_start > Offset::ZERO {
            self.note_start(Some(claimed_start));
        }
        Ok(snapshot)
    }

    /// Calls [`find_losses`](Self::find_losses), and fails for a loss that a reader could not report at its offset.
    pub(crate) fn checked(mut self) -> Result<Self> {
        let snapshot = self.find_losses()?;
        if let Some(loss) = snapshot.journal_loss(&*self.backend).map_err(ReadError::Log)? {
            return Err(ReadError::Log(loss.into()));
        }

        match self.losses.pop_if(|loss| !matches!(loss.kind, LossKind::Segment | LossKind::SegmentEnd)) {
            Some(loss) => Err(ReadError::Log(self.losses.into_iter().next().unwrap_or(loss).into())),
            None => Ok(self),
        }
    }

    /// Fails unless a partition without segments has never had one. `topic_id` and `reached` are from before `layout`.
    pub(super) fn check_unwritten(
        &self,
        layout: &Layout,
        topic_id: Option<Uuid>,
        reached: Option<Offset>,
    ) -> Result<()> {
        if let Some(loss) = self.losses.first() {
            return Err(ReadError::Log(loss.clone().into()));
        }

        // The checkpoints of a store can still describe a deleted topic.
        let snapshot = self.snapshot().map_err(ReadError::Log)?;
        let is_store =
            snapshot.as_ref().is_some_and(|(snapshot, _)| snapshot.stored.condition == Condition::Current);
        if let Some(end) =
            reached.filter(|&end| !is_store && end > layout.start() && self.topic_id() == topic_id)
        {
            let cause = format!("all segments are missing, but the log had reached offset {end}; {REMEDY}");
            return Err(ReadError::Log(Error::Lost { path: self.dir.clone(), cause }));
        }

        let no_segments = || ReadError::NoSegments { dir: self.dir.clone() };
        let Some((snapshot, partition)) = snapshot else { return Err(no_segments()) };

        // A topic is listed before its folders get their id, and a partition is claimed before it gets a record.
        let entry = snapshot.topics().ok().and_then(|topics| topics.get(&partition.topic));
        let is_listed = entry.is_some_and(|topic| partition.partition < topic.partitions);
        let is_being_created = is_store && is_listed && snapshot.claim(partition).is_none();

        // Only a store writes the leader epochs before the first segment.
        let has_no_history =
            is_store || (self.first_epoch_start().is_none() && snapshot.checkpoint(RECOVERY_POINTS).is_ok());
        let is_new =
            (topic_id.is_some() || is_being_created) && !layout.has_files() && layout.start() == Offset::ZERO;
        if is_new && has_no_history { Ok(()) } else { Err(no_segments()) }
    }

    /// Returns the topic id, if the partition has a readable one.
    pub(super) fn topic_id(&self) -> Option<Uuid> {
        read_topic_id(&*self.backend, &self.dir).ok()?
    }

    /// Returns the start of the oldest leader epoch. Writers advance it with the log start offset.
    pub(super) fn first_epoch_start(&self) -> Option<Offset> {
        first_epoch_start(&*self.backend, &self.dir).ok()?
    }

    /// Returns 0 if a log without replicas has left its epochs empty, so that it has never deleted a record.
    pub(super) fn implied_epoch_start(&self) -> Option<Offset> {
        let file = self.backend.names().stat(&self.dir.join(LEADER_EPOCHS)).ok()??;
        let is_unreplicated = || self.own_checkpoint().is_some_and(|own| own.complete_from.is_some());
        let is_in_store = || {
            let (snapshot, _) = self.snapshot().ok()??;
            Some(snapshot.has_file(STORE_ID) && !snapshot.has_file(MetaProperties::FILE_NAME))
        };
        (file.len == 0 && (is_unreplicated() || is_in_store() == Some(true))).then_some(Offset::ZERO)
    }

    /// Returns whether the data directory's configuration shows that the partition is not compacted.
    pub(super) fn is_uncompacted(&self) -> bool {
        let Some((_, id)) = &self.parent else { return false };
        let config = self.config();
        let is_checkpointed = matches!(self.checkpoint(RECOVERY_POINTS), Ok(Some(_)));
        gap::is_uncompacted(config.as_ref(), id, is_checkpointed)
    }

    fn config(&self) -> Option<ConfigResolver> {
        let (parent, _) = self.parent.as_ref()?;
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        ConfigResolver::read(&*self.backend, parent, &ConfigSources::default()).ok()
    }

    /// Judges the offsets between the checkpointed log start and the `first` segment.
    pub(super) fn judge_start(&self, first: Offset) -> Option<gap::GapStatus> {
        let ((parent, id), start) = (self.parent.as_ref()?, self.checkpoint(LOG_STARTS).ok()?);
        gap::judge_start(&*self.backend, parent, id, start, first, || self.config())
    }
}

/// Returns the offset that the records must reach according to a log's own `checkpoint`.
///
/// A replica that is as its close has left it needs none. A truncation inside a batch leaves its end above the last record.
pub(super) fn end_in(checkpoint: LogState, layout: &Layout) -> Option<Offset> {
    let is_as_closed =
        layout.segments.last().is_some_and(|last| checkpoint.closed_at == Some((last.base, last.size)));
    (checkpoint.complete_from.is_some() || !is_as_closed).then_some(checkpoint.recovery_point)
}
