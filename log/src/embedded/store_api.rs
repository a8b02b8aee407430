//! The interface on which `kseg-store` is built.
//!
//! It is not part of the stable API, so a crate that uses it must pin the exact version of this one.
//!
//! | To | Use |
//! |---|---|
//! | Open a store's directory | [`StoreDir::open_store`] or `repair::unattended::open_store`, then [`StoreDir::limit_tails`] |
//! | Commit to many logs with one sync | [`Commit`] with [`StoreDir::commit_through_journal`] |
//! | Commit to a segment | [`Commit`] with [`commit_to_segments`] |
//! | Flush many logs at once | [`ensure_all_durable`] |
//! | Query or write a log's tail | [`StoreLog`] |
//! | Read without holding a thread | [`split_reader`], [`LogSource::start_fill`], [`FileSource`] and [`StoreLog::try_record_at`] |
//! | React to an error | [`ErrorClass`] and [`is_permission_denied`] |
//!
//! A store's log is its segments plus a *tail*: the records that are durable in the journal and not yet in a segment. The
//! offsets and sizes of [`Log`] describe only the segments. Those of [`StoreLog`] include the tail.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::{Offset, Record, TopicPartition, Uuid};
use kseg_io_backends::{Backend, IoError};

pub use crate::embedded::commit::to_segment::Until;
pub use crate::embedded::commit::{Abort, Buffered, Commit, Deletions, Outcome, SHARED_BYTES_MAX};
use crate::embedded::commit::{Delivery, through_journal, to_segment};
pub use crate::embedded::dir_shared::resume::ClosedLog;
pub use crate::embedded::partition::tail::{Frozen, Sizes};
use crate::error::Result;
pub use crate::error::class::{ErrorClass, is_permission_denied};
pub use crate::files::config::hidden_encodings::LOST_SETTINGS;
pub use crate::files::config::saved::read_config_file;
use crate::files::config::topics_file::Topic;
use crate::inspect::read_only::snapshot::DirSnapshot;
pub use crate::inspect::record_reader::files::FileSource;
pub use crate::kafka::dir::move_folder::move_entry;
use crate::kafka::dir::{LogDir, LogDirOptions, TopicSurvey};
use crate::kafka::partition::Log;
pub use crate::kafka::partition::batch_writer::options_for_topic;
pub use crate::kafka::partition::cleaner_checkpoint::with_cleaner_checkpoint;
use crate::kafka::partition::flush_together::{Include, flush_together, sync_folders_together};
pub use crate::kafka::partition::headroom::SEGMENTS_PER_FREE_SPACE;
use crate::kafka::partition::marks::LogPosition;
use crate::kafka::partition::read::Isolation;
use crate::kafka::partition::retention::RetentionReport;
pub use crate::kafka::record_reader::{LogSource, RecordBuffer, StartedFill, split_reader, try_record_async};
pub use crate::kafka::topic_name::standalone_partition;
use crate::kafka::topic_name::{dir_name, parse_dir_name};
use crate::runtime::removals::Owner;

/// Appends the batches of `commits` to their segments and makes them visible. They must not be part of a transaction.
#[inline(always)]
pub fn commit_to_segments<B: Buffered>(commits: &mut [Commit<'_, B>], until: Until) {
    to_segment::commit(commits, Delivery::Tail, until);
}

/// Works like [`StoreLog::ensure_durable`] for many logs, with concurrent syncs. Returns the result for each.
pub fn ensure_all_durable<'l>(logs: impl IntoIterator<Item = &'l Arc<Log>>) -> Vec<Result<()>> {
    let logs: Vec<_> = logs.into_iter().map(|log| &log.inner).collect();
    flush_together(&logs, Include::Unflushed)
}

/// Awaits [`Log::durability`]. Returns the error of the flush itself if that leaves the log usable.
pub async fn ensure_durable_async(log: &Log) -> Result<()> {
    let mut handle = log.durability()?;
    let flushed = (&mut handle).await;
    flushed.map_err(|error| handle.with_cause(error))
}

/// Makes the names in the folders of `logs` durable, with concurrent syncs.
pub fn sync_folders<'l>(logs: impl IntoIterator<Item = &'l Arc<Log>>) -> Result<()> {
    let logs: Vec<_> = logs.into_iter().map(|log| &log.inner).collect();
    sync_folders_together(&logs)
}

/// Returns whether the deleted `folder` can have belonged to `topic`. Its name has only the start of a long topic.
pub fn is_deleted_folder_of(folder: &str, topic: &str) -> bool {
    let Ok((named, kind)) = parse_dir_name(folder) else { return false };
    let own = dir_name(&TopicPartition::new(topic, named.partition), kind, 0);
    parse_dir_name(&own).is_ok_and(|(own, _)| own == named)
}

/// The calls that a store makes to its data directory.
pub trait StoreDir {
    /// Returns whether `path` is a cleanly closed store with saved defaults, whose topics are opened when they are used.
    fn is_large_closed_store(backend: &dyn Backend, snapshot: &DirSnapshot) -> bool;

    /// Removes the deleted files that a scheduler [holds](crate::runtime::Scheduler::holds_removals). Returns whether any were removed.
    fn remove_deleted_files(&self) -> bool;

    /// Works like [`remove_deleted_files`](Self::remove_deleted_files) for the folders whose names `select` accepts.
    fn remove_deleted_folders(&self, select: &dyn Fn(&str) -> bool) -> bool;

    /// Records that this directory is no longer a copy whose files may be from different moments.
    fn note_identity(&self) -> Result<()>;

    /// Opens a store's directory, whose logs are opened on demand and whose commits make records visible. With `accept_loss`,
    /// it truncates at damage, and replays a damaged journal and the records after a gap as a repair does.
    fn open_store(path: &Path, options: LogDirOptions, accept_loss: bool) -> Result<LogDir>;

    /// Opens any program's directory for maintenance. Its logs are opened on demand, and no recovery truncates durable records.
    ///
    /// The directory gets a manifest, unless it is a broker's or has standalone logs. As in a replica's directory, the caller
    /// moves the high watermarks.
    fn open_for_tool(path: &Path, options: LogDirOptions) -> Result<LogDir>;

    /// Works like [`LogDirOptions::recovery_bytes`] from now on. Call it after the logs are loaded.
    fn start_resume_points(&self, bytes: u64);

    /// Withdraws the manifest's claim to the journal in `root`, for a caller that hides the journal in an overlay.
    fn forget_journal(backend: &Arc<dyn Backend>, root: &Path) -> Result<()>;

    /// Sets the memory limit of all tails, and the size limit of their combined batches. Call it before the first commit.
    fn limit_tails(&self, memory_bytes: usize, batch_bytes: usize);

    /// Returns the memory that the tails use.
    fn tail_bytes(&self) -> u64;

    /// Makes the batches of `commits` durable and visible with one sync, and returns the result of their transaction.
    ///
    /// The journal must be enabled, and only one thread at a time may call this.
    fn commit_through_journal<B: Buffered>(&self, commits: &mut [Commit<'_, B>]) -> Result<(), Abort>;

    /// Calls `read` while no such commit is visible in only some of its logs. `read` must do no I/O.
    fn between_commits<T>(&self, read: impl FnOnce() -> T) -> T;

    /// Works like [`LogDir::partitions`] and [`LogDir::survey`] for a directory that has just been opened.
    fn contents_at_open(&self) -> Result<(Vec<TopicPartition>, TopicSurvey)>;

    /// Returns the offsets that repairs and replays have given up.
    fn accepted_losses(&self) -> BTreeMap<TopicPartition, Vec<Range<Offset>>>;

    /// Returns the logs that are open.
    fn loaded_logs(&self) -> Vec<Arc<Log>>;

    /// Returns a warning if the manifest was lost or damaged when the directory was opened.
    fn manifest_warning(&self) -> Option<String>;

    /// Returns the partitions that must exist, with their last durable state.
    fn claimed_logs(&self) -> Vec<(TopicPartition, ClosedLog)>;

    /// Returns the partitions that are not open and whose folders are as the last clean shutdown left them. They need
    /// no recovery, even after a crash. Directly after a clean shutdown, the folders are not inspected.
    fn find_untouched(&self) -> Result<BTreeMap<TopicPartition, ClosedLog>>;

    /// Creates a topic with a new id, and moves closed logs from the same file system into its place.
    ///
    /// `logs` has the folder, the start offset and the cleaner's checkpoint of each partition. The call is not atomic.
    /// `begin` gets the id before anything is changed, so that the caller can arrange for a rollback. No cleaner may be
    /// attached.
    fn import_topic<'a>(
        &self,
        name: &str,
        config: impl IntoIterator<Item = (&'a str, &'a str)>,
        logs: &[(PathBuf, Offset, Option<Offset>)],
        begin: impl FnOnce(Uuid) -> Result<(), IoError>,
    ) -> Result<Topic>;
}

/// The calls that a store makes to its logs. Only those that return a `Result`, and `try_record_at`, do I/O.
pub trait StoreLog {
    /// Calls `spawn`, whose blocking jobs then run on the threads of this log's disk.
    fn on_own_disk(&self, spawn: impl FnOnce());

    /// Returns the offset after the last record in the segments or the tail.
    fn appended_end(&self) -> Offset;

    /// Returns the first offset that a record reader returns. Unlike the log start offset, it counts journalled deletions.
    fn readable_start(&self) -> Offset;

    /// Returns the offset at which a record reader with `isolation` stops.
    fn readable_end(&self, isolation: Isolation) -> Offset;

    /// Returns the offset of the latest durable deletion since the log was opened, or 0.
    fn deleted_before(&self) -> Offset;

    /// Fails unless the records below `offset` may be deleted. Does no I/O.
    fn check_deletion(&self, offset: Offset) -> Result<()>;

    /// Commits a checked deletion of records in the tail to the journal, if that has room. [`deleted_before`](Self::deleted_before)
    /// shows whether it had. The default commits nothing.
    fn journal_deletion(&self, _offset: Offset) -> Result<()> {
        Ok(())
    }

    /// Makes a checked deletion durable without the journal, and raises the log start offset.
    fn store_deletion(&self, offset: Offset) -> Result<()>;

    /// Returns whether a sealed segment has only deleted records.
    fn has_deleted_segment(&self) -> bool;

    /// Returns a number that changes with the configuration.
    fn config_version(&self) -> u64;

    /// Returns the sizes of the segments and the tail together. A batch counts once, even while it is being written.
    fn sizes(&self) -> Sizes;

    /// Returns the size of the segments from the base offset `base` on.
    fn size_from(&self, base: Offset) -> u64;

    /// Returns whether a swap or another change of the sealed segments is running, which retention would wait for.
    fn is_changing_segments(&self) -> bool;

    /// Returns the size of the tail in bytes.
    fn tail_size(&self) -> u64;

    /// Writes the tail to the segments, without a sync.
    fn write_tail(&self) -> Result<()>;

    /// Fences the log if another program has removed, renamed or replaced its active file.
    ///
    /// If the file is closed and missing, stalls the log instead.
    fn check_active_file(&self) -> Result<()>;

    /// Returns the batches of the tail, and makes their end a batch boundary in the segments.
    fn cut_tail(&self) -> Frozen;

    /// Works like [`Log::flush`], but succeeds if a tail that cannot be written leaves the log usable.
    fn ensure_durable(&self) -> Result<()>;

    /// Returns whether the last attempt to move journalled records to the segments has failed.
    fn is_stalled(&self) -> bool;

    /// Returns whether a write or a flush must first open the active segment. The default is `false`.
    fn has_closed_segment(&self) -> bool {
        false
    }

    /// Fails if the log is closed, or takes no appends until it is reopened. Does no I/O.
    fn check_usable(&self) -> Result<()>;

    /// Returns the verified, committed record at `offset`, normally with one read.
    ///
    /// `None` means that the caller must use [`Log::records`], which handles gaps, transactions and errors. `buffer` grows
    /// to at most 256 KiB. `scratch` holds the decompressed batch.
    fn try_record_at<'b>(
        &self,
        offset: Offset,
        buffer: &'b mut Vec<u8>,
        scratch: &'b mut Vec<u8>,
    ) -> Option<Record<'b>>;

    /// Deletes the segments below the log start offset, and with `apply_limits` those that retention selects.
    fn delete_segments(&self, apply_limits: bool) -> Result<RetentionReport>;

    /// Works like [`StoreDir::remove_deleted_files`] for this log alone. It does I/O.
    fn remove_deleted_files(&self);

    /// Writes the leader epoch checkpoint now. A new log start offset otherwise reaches it in the background.
    fn sync_epochs(&self) -> Result<()>;
}

impl StoreDir for LogDir {
    fn remove_deleted_files(&self) -> bool {
        self.inner.shared.removals.run_all()
    }

    fn remove_deleted_folders(&self, select: &dyn Fn(&str) -> bool) -> bool {
        self.inner.shared.removals.run_of(Owner::Dir, select)
    }

    fn accepted_losses(&self) -> BTreeMap<TopicPartition, Vec<Range<Offset>>> {
        self.inner.shared.store.manifest.read(|manifest| manifest.accepted.clone())
    }

    fn note_identity(&self) -> Result<()> {
        self.inner.config.lock().change_log.note_identity(&*self.inner.options.backend, self.path())
    }

    fn is_large_closed_store(backend: &dyn Backend, snapshot: &DirSnapshot) -> bool {
        LogDir::has_trusted_folders(backend, snapshot).unwrap_or(false)
    }

    fn open_store(path: &Path, options: LogDirOptions, accept_loss: bool) -> Result<LogDir> {
        LogDir::open_for_store(path, options, accept_loss, None, None)
    }

    fn open_for_tool(path: &Path, options: LogDirOptions) -> Result<LogDir> {
        LogDir::open_protected(path, options)
    }

    fn start_resume_points(&self, bytes: u64) {
        self.inner.start_resume_points(bytes);
    }

    fn forget_journal(backend: &Arc<dyn Backend>, root: &Path) -> Result<()> {
        LogDir::withdraw_journal_claim(backend, root)
    }

    fn limit_tails(&self, memory_bytes: usize, batch_bytes: usize) {
        self.inner.store.journal.tails.set_limits(memory_bytes, batch_bytes);
    }

    fn tail_bytes(&self) -> u64 {
        self.inner.store.journal.tails.used() as u64
    }

    fn commit_through_journal<B: Buffered>(&self, commits: &mut [Commit<'_, B>]) -> Result<(), Abort> {
        through_journal::commit(&self.inner.store.journal, commits, Delivery::Tail)
    }

    fn between_commits<T>(&self, read: impl FnOnce() -> T) -> T {
        self.inner.store.journal.between_commits(read)
    }

    fn contents_at_open(&self) -> Result<(Vec<TopicPartition>, TopicSurvey)> {
        let partitions = self.inner.known_partitions()?;
        let survey = self.survey_of(&partitions)?;
        Ok((partitions, survey))
    }

    fn loaded_logs(&self) -> Vec<Arc<Log>> {
        self.inner.open_logs().into_iter().map(|(_, log)| log).collect()
    }

    fn manifest_warning(&self) -> Option<String> {
        self.inner.manifest_warning()
    }

    fn claimed_logs(&self) -> Vec<(TopicPartition, ClosedLog)> {
        self.inner.claimed_logs()
    }

    fn find_untouched(&self) -> Result<BTreeMap<TopicPartition, ClosedLog>> {
        self.inner.find_untouched()
    }

    fn import_topic<'a>(
        &self,
        name: &str,
        config: impl IntoIterator<Item = (&'a str, &'a str)>,
        logs: &[(PathBuf, Offset, Option<Offset>)],
        begin: impl FnOnce(Uuid) -> Result<(), IoError>,
    ) -> Result<Topic> {
        self.import(name, config, logs, begin)
    }
}

impl StoreLog for Log {
    fn on_own_disk(&self, spawn: impl FnOnce()) {
        match self.dir_anchor() {
            Some(anchor) => anchor.on_own_disk(spawn),
            None => spawn(),
        }
    }

    fn appended_end(&self) -> Offset {
        self.inner.appended_end()
    }

    fn readable_start(&self) -> Offset {
        self.inner.marks.read().readable_start()
    }

    fn readable_end(&self, isolation: Isolation) -> Offset {
        self.inner.marks.read().readable_end(isolation)
    }

    fn deleted_before(&self) -> Offset {
        self.inner.marks.read().deleted_before
    }

    fn check_deletion(&self, offset: Offset) -> Result<()> {
        self.inner.check_deletion(offset)
    }

    fn journal_deletion(&self, offset: Offset) -> Result<()> {
        self.inner.journal_deletion(offset)
    }

    fn store_deletion(&self, offset: Offset) -> Result<()> {
        self.inner.store_deletion(offset)
    }

    fn has_deleted_segment(&self) -> bool {
        let start = self.readable_start();
        self.inner.segments().as_slice().get(1).is_some_and(|second| second.base_offset() <= start)
    }

    #[inline]
    fn config_version(&self) -> u64 {
        self.inner.config.version()
    }

    fn sizes(&self) -> Sizes {
        self.inner.sizes()
    }

    fn size_from(&self, base: Offset) -> u64 {
        let segments = self.inner.segments();
        segments.size().saturating_sub(segments.size_before(LogPosition { segment: base, position: 0 }))
    }

    fn is_changing_segments(&self) -> bool {
        self.inner.sealed.try_lock().is_none()
    }

    fn tail_size(&self) -> u64 {
        self.inner.store.tail.size() as u64
    }

    fn write_tail(&self) -> Result<()> {
        self.inner.write_tail()
    }

    fn check_active_file(&self) -> Result<()> {
        self.inner.check_active_file()?;
        self.inner.stall_if_file_is_missing()
    }

    fn cut_tail(&self) -> Frozen {
        self.inner.store.tail.cut()
    }

    fn ensure_durable(&self) -> Result<()> {
        self.inner.ensure_durable()
    }

    fn is_stalled(&self) -> bool {
        self.inner.is_stalled()
    }

    fn has_closed_segment(&self) -> bool {
        self.inner.segments().active().is_some_and(|active| !active.is_open())
    }

    fn check_usable(&self) -> Result<()> {
        self.inner.check_usable()
    }

    fn try_record_at<'b>(
        &self,
        offset: Offset,
        buffer: &'b mut Vec<u8>,
        scratch: &'b mut Vec<u8>,
    ) -> Option<Record<'b>> {
        self.read_one(offset, buffer, scratch)
    }

    fn delete_segments(&self, apply_limits: bool) -> Result<RetentionReport> {
        self.apply_retention(apply_limits)
    }

    fn remove_deleted_files(&self) {
        self.inner.run_removals();
    }

    fn sync_epochs(&self) -> Result<()> {
        self.inner.locked(|_, _| {
            self.inner.check_writable()?;
            self.inner.write_epochs()
        })
    }
}
