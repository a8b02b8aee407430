//! Disk space and inodes that a store sets aside, so that it can open, close and delete data on a full disk.
//!
//! The reserve is a set of spare files: empty files with preallocated blocks. When a call with a [`Permit`] runs out
//! of space, [`ReserveBackend`] renames a spare to the file that is needed, so no other process can take its blocks.
//! If an existing file must grow, it removes spares and retries. Appends fail until the reserve is complete again.
//!
//! A complete reserve has 640 KiB in 40 files, plus 8 KiB in two files per partition, plus 32 KiB for each 16 KiB of
//! positions. Beyond eight, a topic with one partition gets its two from maintenance, once it has reached 64 KiB or rolled.
//! A backup can omit these files.

mod backend;
#[cfg(test)]
#[cfg(not(loom))]
mod tests;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::internal::DirAnchor;
use kseg_io_backends::{Backend, Entry, IoError, Op, OpenHow, Verdict};
use kseg_log::directory::{DirKind, parse_dir_name};
use kseg_log::internal::own_files;

pub(crate) use self::backend::ReserveBackend;
use crate::space::holds::Holds;
use crate::sync::{AtomicUsize, Mutex, Ordering, with_local};

const PREFIX: &str = own_files::RESERVE_PREFIX;
const POSITIONS: &str = own_files::POSITIONS_TOPIC;
/// The number of large spares. They have the lowest indexes.
const LARGE: usize = 8;
const LARGE_BYTES: u64 = 64 << 10;
const SMALL_BYTES: u64 = 4 << 10;
/// The number of small spares in a store without partitions.
const SMALL: usize = 32;
/// The small spares for each partition: retention writes a producer snapshot and the leader epochs.
const PER_PARTITION: usize = 2;
/// The size of the consumer positions for which the reserve grows at once.
const POSITIONS_STEP: u64 = 16 << 10;
/// The number of spares that the [optional files](is_optional) of a restart and new partitions leave for deletions and positions.
const ESSENTIAL: usize = LARGE + 8;
/// The number of small spares that are never released as free space. The deletion of a topic needs them as files.
const KEPT: usize = 4;
/// The number of attempts after which a call fails, because another process takes the released space.
const ATTEMPTS: usize = 8;
/// The number of spares whose blocks are allocated while a copy of a store opens. Maintenance checks the rest.
const RESTORE_STEP: usize = 1024;

thread_local! {
    /// What this thread may use the reserve for.
    static PERMITTED: Cell<Use> = const { Cell::new(Use::Nothing) };
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Use {
    #[default]
    Nothing,
    Metadata,
    /// Also the write of journalled records to their segment.
    Records,
}

/// A guard that lets the current thread use the reserve.
pub(crate) struct Permit(Use);

impl Permit {
    pub(crate) fn new() -> Permit {
        Permit(with_local(&PERMITTED, |permitted| permitted.replace(permitted.get().max(Use::Metadata))))
    }

    /// Works like [`new`](Self::new), and also lets segments grow.
    pub(crate) fn for_records() -> Permit {
        Permit(with_local(&PERMITTED, |permitted| permitted.replace(Use::Records)))
    }

    fn is_held() -> bool {
        with_local(&PERMITTED, Cell::get) > Use::Nothing
    }

    #[inline]
    fn covers_records() -> bool {
        with_local(&PERMITTED, Cell::get) == Use::Records
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        with_local(&PERMITTED, |permitted| permitted.set(self.0));
    }
}

#[derive(Debug)]
pub(crate) struct Reserve {
    backend: Arc<dyn Backend>,
    /// The backend for files outside the store, which must not use the reserve or the store's writeback limit.
    pub(crate) outside: Arc<dyn Backend>,
    /// The files that [`ReserveBackend`] keeps for a backup when the store deletes them.
    pub(crate) holds: Arc<Holds>,
    /// `backend`, anchored once the directory is locked. A write to an open file can also change the spares.
    anchored: Mutex<Arc<dyn Backend>>,
    dir: PathBuf,
    /// Held from the release of space until its use, so that a refill cannot take it back.
    spares: Mutex<Spares>,
    /// 1 if spares may be missing. Relaxed: it only selects the path that takes the lock.
    short: AtomicUsize,
}

#[derive(Debug, Default)]
struct Spares {
    present: BTreeSet<usize>,
    /// The number of spares in a complete reserve, without `for_positions`. It is 0 while the store opens.
    target: usize,
    /// The number of further small spares for the consumer positions.
    for_positions: usize,
    /// The index below which the spares that were found on open are known to have their blocks.
    restored: usize,
    /// Whether the store accepts appends. While it opens or closes, every thread may use the reserve.
    serving: bool,
    /// Whether the store has begun to load its topics. The replay before that may take every spare for a segment.
    is_loading: bool,
    /// Whether another process took the space that was last released. A call then gets one attempt, to save spares.
    is_contended: bool,
}

impl Spares {
    /// Returns the number of spares in a complete reserve, or 0 while the store opens.
    fn complete(&self) -> usize {
        if self.target == 0 { 0 } else { self.target + self.for_positions }
    }
}

fn size_of_spare(index: usize) -> u64 {
    if index < LARGE { LARGE_BYTES } else { SMALL_BYTES }
}

/// Returns whether `path` is a file that each restart writes, and that a store can do without.
///
/// Without a journal, the next run syncs the manifest. Without a new manifest, the old one stays. Their spares do not return
/// while another process takes each freed block, so repeated restarts would use up the reserve.
fn is_optional(path: &Path) -> bool {
    is_journal(path) || path.file_stem().is_some_and(|stem| stem == own_files::MANIFEST)
}

fn is_journal(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(own_files::JOURNAL_PREFIX))
}

/// Returns whether `path` is the folder or one of the first files of a new partition, other than that of the positions.
///
/// An interrupted creation leaves any number of these to the next open.
fn starts_partition(path: &Path) -> bool {
    let name_of = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let name = name_of(path);
    let is_first_file = name == "00000000000000000000.log" || name.starts_with(PartitionMetadata::FILE_NAME);

    let folder = if is_first_file { path.parent().map(name_of).unwrap_or_default() } else { name };
    parse_dir_name(&folder)
        .is_ok_and(|(partition, kind)| kind == DirKind::Current && partition.topic != POSITIONS)
}

/// Returns whether a write at `position` of `path` belongs to a rewritten segment or a large `.cut` file.
///
/// These can have any size, so they must leave half of the large spares and all small ones.
fn is_unbounded(path: &Path, position: u64) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.ends_with(".cleaned") || (name.contains(".log.cut") && position >= 2 * LARGE_BYTES)
}

/// Returns whether `error` means that the disk or a quota has no blocks or inodes left. A failed sync does not count.
fn is_full(error: &IoError) -> bool {
    error.verdict() == Verdict::NoSpace && error.kind() != ErrorKind::FileTooLarge
}

impl Reserve {
    /// Returns a reserve that knows no spares yet.
    pub(crate) fn new(backend: Arc<dyn Backend>, outside: Arc<dyn Backend>, dir: &Path) -> Arc<Reserve> {
        let spares = Mutex::new(Spares::default());
        let anchored = Mutex::new(backend.clone());
        Arc::new(Reserve {
            outside,
            holds: Holds::new(dir),
            anchored,
            backend,
            dir: dir.to_owned(),
            spares,
            short: AtomicUsize::new(0),
        })
    }

    /// Finds the spares. Changes nothing, because the directory is not locked yet.
    pub(crate) fn find(&self) {
        // Opening the directory reports the error, unless it does not exist yet.
        self.adopt(&self.backend.names().list(&self.dir).unwrap_or_default());
    }

    /// Takes the spares among `entries`. One with contents is left from an interrupted rename, so a closed store needs no lengths.
    pub(crate) fn adopt(&self, entries: &[Entry]) {
        let empty = entries.iter().filter(|entry| entry.len == 0);
        let present = empty.filter_map(|entry| entry.name.to_str()?.strip_prefix(PREFIX)?.parse().ok());
        self.spares.lock().present = present.collect();
    }

    /// Restricts the reserve to threads with a [`Permit`], and completes it if there is space.
    pub(crate) fn start(&self, partitions: usize) {
        self.spares.lock().serving = true;
        // The blocks of a spare in a container's image are not in the writable layer.
        if !self.seems_allocated() || self.own_backend().names().copies_on_change(&self.dir) {
            self.restore_blocks();
        }
        if let Err(error) = self.resize(partitions) {
            tracing::warn!(%error, "appends fail until the disk has space for the reserve");
        }
    }

    /// Returns whether the first and the last spare have their blocks. A copy or a power loss can leave only the files.
    fn seems_allocated(&self) -> bool {
        let spares = self.spares.lock();
        let has_blocks = |&index: &usize| {
            let stat = self.own_backend().names().stat(&self.path(index));
            matches!(stat, Ok(Some(stat)) if stat.allocated >= Some(size_of_spare(index)))
        };
        [spares.present.first(), spares.present.last()].into_iter().flatten().all(has_blocks)
    }

    /// Allocates the blocks of up to [`RESTORE_STEP`] more spares, because a copy of a store has the files without them.
    /// Returns whether more may remain.
    pub(crate) fn restore_blocks(&self) -> bool {
        let mut spares = self.spares.lock();
        let indexes: Vec<_> = spares.present.range(spares.restored..).copied().take(RESTORE_STEP).collect();
        spares.restored = if indexes.len() < RESTORE_STEP {
            usize::MAX
        } else {
            indexes[RESTORE_STEP - 1].saturating_add(1)
        };
        for &index in &indexes {
            if self.allocate(index, OpenHow::Write).is_err()
                && self.own_backend().names().remove(&self.path(index)).is_ok()
            {
                spares.present.remove(&index);
                self.short.store(1, Ordering::Relaxed);
            }
        }
        spares.restored < usize::MAX
    }

    /// Lets every thread use the reserve, for the shutdown.
    pub(crate) fn stop(&self) {
        self.spares.lock().serving = false;
    }

    /// Adapts the reserve to the number of partitions.
    ///
    /// # Errors
    /// Fails if the reserve cannot be completed.
    pub(crate) fn resize(&self, partitions: usize) -> Result<(), IoError> {
        let mut spares = self.spares.lock();
        if !spares.serving {
            return Ok(());
        }
        // The spares would only add steps to a loom model.
        spares.target = if cfg!(loom) { 0 } else { LARGE + SMALL + PER_PARTITION * partitions };
        self.fit(&mut spares)
    }

    /// Adapts the reserve to consumer positions of `bytes`, which a full disk must take twice.
    ///
    /// # Errors
    /// Fails if the reserve cannot be completed.
    pub(crate) fn cover_positions(&self, bytes: u64) -> Result<(), IoError> {
        let count = (2 * (bytes - bytes % POSITIONS_STEP) / SMALL_BYTES) as usize;
        let mut spares = self.spares.lock();
        let earlier = std::mem::replace(&mut spares.for_positions, count);
        if earlier == count || spares.target == 0 { Ok(()) } else { self.fit(&mut spares) }
    }

    /// Removes the surplus spares and creates the missing ones.
    fn fit(&self, spares: &mut Spares) -> Result<(), IoError> {
        for index in spares.present.split_off(&spares.complete()) {
            self.own_backend().names().remove(&self.path(index))?;
        }
        self.fill(spares)
    }

    /// Creates the missing spares.
    ///
    /// # Errors
    /// Fails if the reserve cannot be completed.
    #[inline]
    pub(crate) fn refill(&self) -> Result<(), IoError> {
        if self.short.load(Ordering::Relaxed) == 0 { Ok(()) } else { self.fill(&mut self.spares.lock()) }
    }

    /// Fails unless half of the reserve remains after `bytes` of records are written in `folder`.
    ///
    /// Records can keep their space, and the store needs the rest to roll, to open and to delete other records.
    pub(crate) fn check_loan(&self, folder: &Path, bytes: u64) -> Result<(), IoError> {
        if !self.keeps_part(bytes, 2) {
            return Err(IoError::new("write", folder, ErrorKind::StorageFull.into()));
        }
        Ok(())
    }

    /// Returns whether a quarter of the reserve remains after the journal has grown by the frame of a deletion.
    pub(crate) fn can_extend_journal(&self) -> bool {
        self.keeps_part(SMALL_BYTES, 4)
    }

    /// Returns whether half of the reserve remains after both files of positions have grown by a block.
    pub(crate) fn can_extend_positions(&self) -> bool {
        self.keeps_part(2 * SMALL_BYTES, 2)
    }

    /// Returns whether one in `parts` of the reserve remains after a write of `bytes`.
    fn keeps_part(&self, bytes: u64, parts: u64) -> bool {
        let spares = self.spares.lock();
        let complete: u64 = (0..spares.target).map(size_of_spare).sum();
        let present: u64 = spares.present.iter().copied().map(size_of_spare).sum();
        let free = self.own_backend().names().available_space(&self.dir).unwrap_or(u64::MAX);

        free.saturating_add(present) >= bytes + complete / parts
    }

    #[cold]
    fn fill(&self, spares: &mut Spares) -> Result<(), IoError> {
        let backend = self.own_backend();
        let names = backend.names();
        // Small spares come first, because most calls need one.
        // Stopping at the last missing spare keeps the cost of a new partition constant.
        let count = spares.complete().saturating_sub(spares.present.len());
        let missing: Vec<_> = (0..spares.complete())
            .rev()
            .filter(|index| !spares.present.contains(index))
            .take(count)
            .collect();
        let prepared = self.prepare_large(&missing);

        let mut filled = Ok(());
        for index in missing {
            let path = self.path(index);
            let created = if prepared.contains(&index) {
                self.allocate(index, OpenHow::Create)
            } else if filled.is_ok() {
                self.create(index)
            } else {
                continue;
            };
            match created {
                Ok(()) => drop(spares.present.insert(index)),
                Err(_) => drop(names.remove(&path)),
            }
            filled = filled.and(created);
        }

        spares.is_contended &= filled.is_err();
        self.short.store(usize::from(filled.is_err()), Ordering::Relaxed);
        filled
    }

    /// Creates empty files for as many of the `missing` large spares as fit on a disk that was full. Returns their indexes.
    ///
    /// XFS creates no file in its last 190 KiB, but it allocates them to an existing one.
    fn prepare_large(&self, missing: &[usize]) -> Vec<usize> {
        if self.short.load(Ordering::Relaxed) == 0 {
            return Vec::new();
        }

        let backend = self.own_backend();
        let fitting = backend.names().available_space(&self.dir).unwrap_or(0) / LARGE_BYTES;
        let large =
            missing.iter().copied().filter(|&index| index < LARGE).take(fitting.min(LARGE as u64) as usize);
        large.take_while(|&index| backend.open(&self.path(index), OpenHow::CreateNew).is_ok()).collect()
    }

    /// Creates a spare, in place of any file with its name.
    fn create(&self, index: usize) -> Result<(), IoError> {
        match self.allocate(index, OpenHow::CreateNew) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                self.own_backend().names().remove(&self.path(index))?;
                self.allocate(index, OpenHow::CreateNew)
            }
            created => created,
        }
    }

    fn allocate(&self, index: usize, how: OpenHow) -> Result<(), IoError> {
        let op = Op::Reserve { range: 0..size_of_spare(index), how: kseg_io_backends::Reserve::Blocks };
        match self.own_backend().open(&self.path(index), how)?.submit(op).wait().result {
            // Without preallocation, or below a file size limit, a spare holds only an inode.
            Err(error) if error.verdict() == Verdict::Unsupported => Ok(()),
            Err(error) if error.kind() == ErrorKind::FileTooLarge => Ok(()),
            // XFS needs free space even to find that the blocks are allocated.
            Err(error) if how == OpenHow::Write && is_full(&error) => Ok(()),
            allocated => allocated.map(drop),
        }
    }

    /// Keeps the spares in the directory that was locked, even if its path changes.
    pub(crate) fn anchor(&self, anchor: &DirAnchor) {
        *self.anchored.lock() = anchor.wrap_relieved(self.backend.clone());
        self.spares.lock().is_loading = true;
    }

    fn own_backend(&self) -> Arc<dyn Backend> {
        self.anchored.lock().clone()
    }

    fn path(&self, index: usize) -> PathBuf {
        self.dir.join(format!("{PREFIX}{index}"))
    }

    fn is_permitted(&self) -> bool {
        Permit::is_held() || !self.spares.lock().serving
    }

    /// Works like [`is_permitted`](Self::is_permitted), but keeps the essential spares from a new partition.
    fn is_permitted_for(&self, path: &Path) -> bool {
        if Permit::is_held() {
            return true;
        }

        let spares = self.spares.lock();
        let is_of_segment = path.file_stem().is_some_and(|stem| stem == "00000000000000000000");
        let is_for_replay = !spares.is_loading && is_of_segment;
        // While the store opens, the indexes of a first segment count as that segment.
        let is_index = spares.target == 0 && is_of_segment && starts_partition(&path.with_extension("log"));
        let is_withheld =
            !is_for_replay && spares.present.len() <= ESSENTIAL && (is_index || starts_partition(path));
        !spares.serving && !is_withheld
    }

    /// Removes from the set the spare that best fits `bytes`, and returns its index.
    fn take(&self, spares: &mut Spares, bytes: u64) -> Option<usize> {
        let index = *if bytes > SMALL_BYTES { spares.present.first() } else { spares.present.last() }?;
        spares.present.remove(&index);
        self.short.store(1, Ordering::Relaxed);
        Some(index)
    }

    /// Runs `call`, which may need space. While spares are missing, such calls run one at a time.
    ///
    /// On XFS, a concurrent call would hold the space that [`make_room`](Self::make_room) has just released.
    #[inline]
    fn in_turn<T>(&self, call: impl FnOnce() -> T) -> T {
        let _turn = (self.short.load(Ordering::Relaxed) != 0).then(|| self.spares.lock());
        call()
    }

    /// Runs `call`, which needs up to `bytes` for `path`. While the disk is full, removes spares and runs it again.
    fn retry<T>(
        &self,
        path: &Path,
        bytes: u64,
        call: impl FnMut() -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        self.retry_at(path, 0, bytes, call)
    }

    /// Works like [`retry`](Self::retry) for a call that writes at `position`.
    fn retry_at<T>(
        &self,
        path: &Path,
        position: u64,
        bytes: u64,
        mut call: impl FnMut() -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        match self.in_turn(&mut call) {
            Err(error) if is_full(&error) && self.is_permitted_for(path) => {
                let mut spares = self.spares.lock();
                // The first deletion of each run writes an empty frame, which is as optional as the journal.
                if spares.serving && spares.present.len() <= ESSENTIAL && is_journal(path) {
                    return Err(error);
                }
                self.make_room(&mut spares, is_unbounded(path, position), bytes, error, call)
            }
            result => result,
        }
    }

    /// Removes spares until `call`, which has failed with `error`, no longer finds the disk full.
    ///
    /// A call can need far more free space than the `bytes` that it keeps. XFS first reserves the worst case of each
    /// transaction: about 190 KiB to create an empty file. Source: Linux `xfs_create_space_res`.
    fn make_room<T>(
        &self,
        spares: &mut Spares,
        is_unbounded: bool,
        bytes: u64,
        mut error: IoError,
        mut call: impl FnMut() -> Result<T, IoError>,
    ) -> Result<T, IoError> {
        let backend = self.own_backend();
        let free_space = || backend.names().available_space(&self.dir);
        let needed = if is_unbounded { bytes.max(LARGE_BYTES) } else { bytes.max(1) };

        let mut attempts = if spares.is_contended { 1 } else { ATTEMPTS };
        let mut is_accumulating = false;
        while attempts > 0 {
            let available = match spares.present.range(..LARGE).count() {
                large if is_unbounded => large.saturating_sub(LARGE / 2) as u64 * LARGE_BYTES,
                _ => spares.present.iter().rev().skip(KEPT).map(|&index| size_of_spare(index)).sum(),
            };
            let mut missing = if is_accumulating { available.clamp(1, LARGE_BYTES) } else { needed };
            if missing > available {
                break;
            }

            let free_before = free_space();
            while missing > 0
                && let Some(index) = self.take(spares, missing)
            {
                backend.names().remove(&self.path(index))?;
                missing = missing.saturating_sub(size_of_spare(index));
            }
            spares.is_contended = false;
            error = match call() {
                Err(error) if is_full(&error) => error,
                result => return result,
            };

            // If the released space is still free, no other process takes it, and the call only needs more.
            is_accumulating = free_space() > free_before;
            if !is_accumulating {
                spares.is_contended = true;
                attempts -= 1;
            }
        }
        Err(error)
    }

    /// Moves a spare for `bytes` to `path` if `error` shows a full disk, replacing any file there.
    ///
    /// # Errors
    /// Returns `error` if it has another cause, or if the caller may not use the reserve or it has no spare for `path`.
    fn supply(&self, path: &Path, bytes: u64, error: IoError) -> Result<(), IoError> {
        if !is_full(&error) || !self.is_permitted_for(path) {
            return Err(error);
        }
        loop {
            let backend = self.own_backend();
            let (mut spares, names) = (self.spares.lock(), backend.names());
            if spares.present.len() <= ESSENTIAL && is_optional(path) && !Permit::is_held() {
                return Err(error);
            }

            let Some(index) = self.take(&mut spares, bytes) else { return Err(error) };
            // Rename under the lock, because a refill would replace the spare.
            let rename = || names.rename(&self.path(index), path);
            let renamed = match rename() {
                // The directory needs another block.
                Err(error) if is_full(&error) => {
                    self.make_room(&mut spares, is_unbounded(path, 0), 0, error, rename)
                }
                renamed => renamed,
            };
            if renamed.as_ref().is_err_and(is_full) {
                spares.present.insert(index);
                return renamed;
            }

            // Try the next spare if this one was deleted by hand.
            if renamed.is_ok() || names.stat(&self.path(index))?.is_some() {
                return renamed;
            }
        }
    }
}
