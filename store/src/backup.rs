//! Consistent copies of a store.
//!
//! A backup takes a [`Cut`] of its [`Source`], stages what the target lacks, and commits.
//!
//! An open store holds the files of the cut until they are copied, so one attempt is enough. Another process can only keep
//! files open. If the writer removes a record of its cut before it is copied, it keeps what it has staged, and takes a new
//! cut that pins the segments of such partitions.

mod access;
pub(crate) mod archive;
mod commit;
mod copier;
mod cut;
mod evidence;
mod manifest;
mod open_store;
mod other_logs;
mod output;
mod positions;
mod restored;
mod scan;
mod segment;
mod snapshot;
mod standby;
mod target;
mod unfinished;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_io_backends::IoError;
use kseg_io_backends::internal::{FileLimit, as_background};
use kseg_log::read::ReadError;

pub use self::access::readers_of;
pub(crate) use self::commit::finish_interrupted;
use self::copier::Copier;
pub use self::cut::{Cut, Listing, Source, Span};
pub use self::manifest::{TopicEntry, registered_topics};
pub use self::open_store::OpenStore;
pub use self::other_logs::check_no_other_logs;
pub use self::restored::{SideFiles, write_side_files};
pub use self::scan::Directory;
use self::scan::repeat;
use self::snapshot::Snapshot;
pub(crate) use self::standby::Standby;
use self::target::Target;
pub use self::unfinished::{create_marked, write_notice};
use crate::tasks::worker::Worker;
use crate::{Backend, Error, ReadOnlyStore, Result, Store};

/// The number of cuts after which a backup from another process gives up.
const ATTEMPTS: u32 = 200;
/// The size limit for reading a metadata file.
const FILE_LIMIT: FileLimit = FileLimit::new(1 << 30, 8);

/// The result of a backup.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackupReport {
    /// The number of topics in the backup.
    pub topics: usize,
    /// The number of their partitions.
    pub partitions: usize,
    /// The size of all segments in the backup, in bytes.
    pub total_bytes: u64,
    /// The bytes of segments that this call copied.
    pub copied_bytes: u64,
    /// The topics that this call removed from the backup, because the store no longer has them or has created them again.
    pub removed_topics: Vec<String>,
    /// Descriptions of damage in the store that has cost no known record, such as a lost manifest.
    pub warnings: Vec<String>,
}

fn warnings(snapshot: &kseg_log::internal::inspect::DirSnapshot, root: &Path) -> Vec<String> {
    let path = root.join(kseg_log::internal::own_files::MANIFEST);
    Vec::from_iter(snapshot.manifest_damage().map(|damage| format!("{}: {damage}", path.display())))
}

impl Store {
    /// Creates or updates a consistent copy of the store in the directory `path`, which [`Store::open`] can open.
    ///
    /// The copy shows the store at one moment during the call: its topics, settings, consumer positions and records.
    /// It includes every append that was acknowledged before the call, and each transaction whole or not at all.
    /// The copy is durable when the call returns.
    ///
    /// The call waits for a running maintenance check, and then finishes under any load. Appends, deletions, retention,
    /// compaction and changes of topics continue. A segment that the store deletes meanwhile keeps its disk space until
    /// it is copied. This applies only to the segments that existed at that moment, however slow the target is.
    ///
    /// A slow target therefore holds back at most the size of the store at that moment, plus the growth of its active
    /// segments. The copy uses about a sixteenth of `ulimit -n`, up to about 1,024 descriptors.
    ///
    /// An update copies only new and changed segments, and the new end of a segment that grew. It needs space for those
    /// next to the previous backup. After an error or a crash, `path` opens as the previous backup or as the new one.
    /// An unfinished first backup does not open.
    ///
    /// Each call takes the access to `path` from the users who cannot read the store, by their modes and POSIX ACLs. It fails
    /// if it cannot, as on a disk without modes, and a first backup then leaves nothing behind.
    ///
    /// Offloaded records are not copied. The copy names their archive, and reads them when it is opened with it.
    ///
    /// # Errors
    /// - [`Error::InvalidInput`] if `path` is inside a store, is neither empty nor a backup of this store, was written
    ///   to since the last backup, or has records that this store lacks. Nothing is changed.
    /// - [`Error::InvalidInput`] if the store's directory has a log that is not one of its partitions, such as a standalone log.
    /// - [`Error::Locked`] if `path` is open or another backup is writing to it.
    /// - [`Error::Storage`] after an I/O error, or if a record to copy is corrupt or lost.
    pub fn backup(&self, path: impl AsRef<Path>) -> Result<BackupReport> {
        let catalog = &self.shared.catalog;
        let problem =
            "records to back up are missing; if the disk was full, try again, or else run `kseg verify`";
        let copy = || {
            other_logs::check(&*catalog.backend, catalog.dir.path(), &|partition| {
                catalog.has_partition(partition)
            })?;

            let mut source = Snapshot::new(&self.shared);
            run(&mut source, catalog.reserve.outside.clone(), path.as_ref(), &mut |_, _| {}, 1, problem)
        };

        let result = match copy() {
            Err(error)
                if error.kind() == crate::ErrorKind::Corrupt
                    && matches!(self.shared.maintenance.repair_all(), Ok(true)) =>
            {
                copy()
            }
            result => result,
        };
        result.map_err(|error| match error.kind() {
            // The device of the copy has failed, and the store is unaffected.
            crate::ErrorKind::ReopenRequired if catalog.dir.offline().is_none() => {
                Error::with_kind(crate::ErrorKind::Other, error)
            }
            _ => error,
        })
    }

    /// Works like [`backup`](Self::backup) on a thread of its own.
    ///
    /// If the future is dropped, the backup continues.
    ///
    /// # Errors
    /// The same as [`backup`](Self::backup).
    pub async fn backup_async(&self, path: impl AsRef<Path>) -> Result<BackupReport> {
        let (store, path) = (self.clone(), path.as_ref().to_owned());
        Worker::default().call(move || store.backup(path)).await
    }
}

impl ReadOnlyStore {
    /// Works like [`Store::backup`] for a store that is closed, has crashed, or is open in another process.
    ///
    /// The store is not changed. The copy includes acknowledged records that a crash left only in the journal. It can
    /// include records that the writer has not acknowledged yet. With a writer that uses direct I/O or io_uring, it can
    /// lack the latest records of topics without [`Durability::Sync`](crate::Durability::Sync).
    ///
    /// Next to a writer, the partitions are cut at slightly different times, and the writer does not wait for the copy.
    /// If it removes records of the cut too early, the call keeps what it has copied and takes a newer cut. It then keeps
    /// the segments at risk open, with up to half of the descriptor limit. It fails after 200 cuts.
    ///
    /// `progress` receives the bytes copied so far and an estimate of the total, which can grow.
    ///
    /// # Errors
    /// The same as [`Store::backup`]. Also fails if the writer outruns all 200 cuts.
    pub fn backup(&self, path: impl AsRef<Path>, mut progress: impl FnMut(u64, u64)) -> Result<BackupReport> {
        let source = Directory::open(self.backend.clone(), &self.path)?;
        check_no_other_logs(&*self.backend, &self.path, &source.topics()?)?;

        copy_directory(source, path.as_ref(), &mut progress)
    }
}

/// Backs up a store from its files.
pub(crate) fn copy_directory(
    mut source: Directory,
    path: &Path,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BackupReport> {
    let backend = source.shared_backend().clone();
    let problem = format!(
        "records changed or were missing in each of {ATTEMPTS} attempts to back them up; call Store::backup in \
         the writing process, try again under less load, or run `kseg verify`"
    );
    run(&mut source, backend, path, progress, ATTEMPTS, &problem)
}

/// Backs up `source`. Fails with `problem` if it changes during each of the `attempts`.
fn run(
    source: &mut dyn Source,
    backend: Arc<dyn Backend>,
    path: &Path,
    progress: &mut dyn FnMut(u64, u64),
    attempts: u32,
    problem: &str,
) -> Result<BackupReport> {
    let target = Target::lock(backend, path, source)?;
    let mut copier = Copier::new(&target, progress);
    let result = as_background(|| {
        match repeat(attempts, || source.cut().and_then(|cut| copier.copy(source, &cut).map(|()| cut))) {
            Ok(cut) => copier.finish(source, &cut),
            Err(Failure::Changed(path)) => Err(Error::storage(format!("{}: {problem}", path.display()))),
            Err(Failure::Fatal(error)) => Err(error),
        }
    });

    // Finish or discard the staged backup. The next backup or open removes what remains.
    result.inspect_err(|_| drop(commit::recover(&*target.backend, &target.path)))
}

/// The reason why an attempt failed.
#[derive(Debug)]
pub enum Failure {
    /// The source changed at this path, so a new cut is needed.
    Changed(PathBuf),
    /// Another attempt would fail too.
    Fatal(Error),
}

impl Failure {
    /// Classifies an error from the source, whose writer may remove any file.
    pub fn of_source(error: IoError) -> Failure {
        match error.kind() {
            ErrorKind::NotFound => Failure::Changed(error.path().to_owned()),
            _ => Error::storage(error).into(),
        }
    }

    /// Works like [`of_source`](Self::of_source) for an error from listing a partition.
    pub fn of_reader(error: ReadError) -> Failure {
        match error {
            ReadError::Changed { path } | ReadError::Log(kseg_log::Error::NotADirectory { path, .. }) => {
                Failure::Changed(path)
            }
            other => Error::storage(other).into(),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Fatal(error)
    }
}

/// Returns the number of segments that a step of a backup may keep open.
fn open_files_max() -> usize {
    kseg_io_backends::internal::descriptor_limit().map_or(u64::MAX, |limit| limit / 16).min(1024) as usize
}

/// Reads a metadata file, if it exists.
fn read_file(backend: &dyn Backend, path: &Path) -> Result<Option<Vec<u8>>> {
    FILE_LIMIT.read(backend.names(), path).map_err(Error::storage)
}
