//! Reading a store that another process may have open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kseg_io_backends::Backend;
use kseg_log::directory::{DirContents, DirKind, Uuid};
use kseg_log::internal::files::read_topic_id;
use kseg_log::internal::inspect;
use kseg_log::internal::inspect::{DirSnapshot, Folder, FolderState, Offloaded, ReadCache, open_cached};
use kseg_log::{LogDir, LogReader, Offset};

use crate::convert::{at_offset, to_timestamp};
use crate::error::{Error, Result};
use crate::read::reader::cursor::{Cursor, read_error};
use crate::read::reader::{Reader, StoredRecord, copy_at, record_at};
use crate::read::tail::Tail;
use crate::space::offload::not_attached;
use crate::topics::positions;

/// A store opened with [`Store::open_read_only`](crate::Store::open_read_only).
///
/// It takes no lock and changes no file, so it is safe next to a running writer. Readers sync the data they
/// have read before returning it, so a power loss cannot remove a record that they returned. They may return
/// a record shortly before the writer acknowledges it.
///
/// Records that Kafka clients wrote in transactions cause an error. So do records that are only in an archive.
#[derive(Clone, Debug)]
pub struct ReadOnlyStore {
    pub(crate) path: PathBuf,
    pub(crate) backend: Arc<dyn Backend>,
}

impl ReadOnlyStore {
    pub(crate) fn open(path: &Path, backend: Arc<dyn Backend>) -> Result<Self> {
        inspect::check_version(&*backend, path)?;
        if inspect::is_unfinished_backup(&*backend, path).map_err(Error::storage)? {
            return Err(Error::invalid_at(path, "the backup is unfinished; run it again"));
        }
        let problem = match LogDir::inspect(&*backend, path)? {
            DirContents::DataDir | DirContents::Empty => return Ok(Self { path: path.to_owned(), backend }),
            DirContents::Missing => "the directory does not exist",
            DirContents::Partition => "this is a partition directory; open its parent",
            _ => "this is not a store directory",
        };
        Err(Error::invalid_at(path, problem))
    }

    /// Returns the names of the topics, sorted.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn topics(&self) -> Result<Vec<String>> {
        Ok(self.list("")?.into_keys().filter(|name| name != positions::TOPIC).collect())
    }

    /// Returns an existing topic.
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if there is no such topic.
    pub fn topic(&self, name: &str) -> Result<ReadOnlyTopic> {
        let found = self.list(name)?.remove(name).filter(|_| name != positions::TOPIC);
        let missing = || Error::invalid_at(&self.path, format!("topic {name:?} does not exist"));
        let mut partitions = found.ok_or_else(missing)?;
        partitions.sort_by_key(ReadOnlyPartition::index);
        for partition in &mut partitions {
            // A read reports a failure here.
            partition.topic_id = read_topic_id(&*self.backend, &partition.path).ok().flatten();
        }
        Ok(ReadOnlyTopic { name: name.to_owned(), partitions })
    }

    /// Returns the partitions whose folders start with `prefix`, by topic. They include the internal topic.
    pub(crate) fn list(&self, prefix: &str) -> Result<BTreeMap<String, Vec<ReadOnlyPartition>>> {
        let mut topics = BTreeMap::<_, Vec<_>>::new();
        let folders = DirSnapshot::load(&*self.backend, &self.path)?
            .folders_with_prefix(prefix)
            .map_err(Error::storage)?;

        // Reading a partition reports its lost folder.
        for Folder { path, partition, kind, state } in folders {
            if kind == DirKind::Current && state != FolderState::Deleted {
                let (index, backend) = (partition.partition.unsigned_abs(), self.backend.clone());
                topics.entry(partition.topic).or_default().push(ReadOnlyPartition {
                    path,
                    index,
                    topic_id: None,
                    backend,
                    cache: Arc::default(),
                });
            }
        }
        Ok(topics)
    }
}

/// A topic of a [`ReadOnlyStore`].
#[derive(Clone, Debug)]
pub struct ReadOnlyTopic {
    name: String,
    partitions: Vec<ReadOnlyPartition>,
}

impl ReadOnlyTopic {
    /// Returns the topic's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the partitions in index order.
    pub fn partitions(&self) -> Vec<ReadOnlyPartition> {
        self.partitions.clone()
    }

    /// Returns the partition with the given index.
    ///
    /// # Errors
    /// [`Error::InvalidInput`] if there is no such partition.
    pub fn partition(&self, index: u32) -> Result<ReadOnlyPartition> {
        self.partitions.iter().find(|partition| partition.index == index).cloned().ok_or_else(|| {
            let (name, count) = (&self.name, self.partitions.len());
            Error::invalid(format!("topic {name:?} has no partition {index}; its partition count is {count}"))
        })
    }
}

/// A partition of a [`ReadOnlyStore`].
///
/// The methods work like those of [`Partition`](crate::Partition), and also fail if the files cannot be read. After
/// the topic is deleted, they return [`Error::Closed`], also if a new topic has taken its name.
///
/// Keep the handle for repeated calls. It shares the list of segments with its clones and readers, and lists them again
/// only after a file was added, renamed or removed. A custom backend must report
/// [`Stat::version`](kseg_io_backends::Stat::version) for that.
#[derive(Clone, Debug)]
pub struct ReadOnlyPartition {
    pub(crate) path: PathBuf,
    index: u32,
    topic_id: Option<Uuid>,
    backend: Arc<dyn Backend>,
    cache: Arc<ReadCache>,
}

impl ReadOnlyPartition {
    /// Returns the partition's index in its topic.
    pub fn index(&self) -> u32 {
        self.index
    }

    /// Returns the first offset that retention has not deleted.
    ///
    /// # Errors
    /// [`Error::Storage`] if the files cannot be read, or records are lost or corrupt.
    pub fn start_offset(&self) -> Result<u64> {
        let local = self.open()?.position();
        Ok(self.offloaded(local)?.map_or(local, |offloaded| offloaded.start).get().cast_unsigned())
    }

    /// Returns the offset after the last record in the files, which may not be durable yet.
    ///
    /// # Errors
    /// [`Error::Storage`] if the files cannot be read, or records are lost or corrupt.
    pub fn end_offset(&self) -> Result<u64> {
        Ok(self.open()?.log_end_offset().map_err(read_error)?.get().cast_unsigned())
    }

    /// Returns all records that the partition currently holds.
    ///
    /// # Errors
    /// [`Error::Storage`] if the files cannot be read, or records are lost or corrupt.
    pub fn read_all(&self) -> Result<Reader> {
        let log = self.open()?;
        self.check_local(log.position(), |_| true)?;
        Ok(self.read_to_end(log))
    }

    /// Returns the records from `offset` to the current end of the partition.
    ///
    /// # Errors
    /// [`Error::Storage`] if the files cannot be read, or records are lost or corrupt. [`Error::OffsetOutOfRange`] if `offset` was
    /// deleted or is beyond the end.
    pub fn read_from(&self, offset: u64) -> Result<Reader> {
        self.open_at(offset).map(|log| self.read_to_end(log))
    }

    /// Returns the first record whose timestamp is at least `time`, and all records after it.
    ///
    /// # Errors
    /// [`Error::Storage`] if the files cannot be read, or records are lost or corrupt.
    pub fn read_since(&self, time: SystemTime) -> Result<Reader> {
        let mut log = self.open()?;
        let time = to_timestamp(time);
        log.seek_to_timestamp(time).map_err(read_error)?;
        self.check_local(log.known_start(), |part| part.newest_ms >= time.get())?;
        Ok(self.read_to_end(log))
    }

    /// Returns the record at `offset`, if there is one.
    ///
    /// # Errors
    /// [`Error::Storage`] if the files cannot be read, or records are lost or corrupt.
    pub fn get(&self, offset: u64) -> Result<Option<StoredRecord>> {
        let cursor = || self.open_at(offset).map(|log| Cursor::read_only(log, self.backend.clone()));
        copy_at(offset, record_at(offset, cursor(), |record| record.try_copy())?, cursor)
    }

    /// Returns a blocking iterator over the records from `offset` on, including future ones.
    ///
    /// # Errors
    /// The same as [`read_from`](Self::read_from).
    pub fn tail_from(&self, offset: u64) -> Result<Tail> {
        Ok(Tail::new(Cursor::read_only(self.open_at(offset)?, self.backend.clone()), None))
    }

    fn open(&self) -> Result<LogReader> {
        let log = open_cached(&self.path, self.backend.clone(), &self.cache).map_err(read_error)?;
        if self.topic_id.zip(log.topic_id()).is_some_and(|(own, found)| own != found) {
            return Err(Error::Closed { path: self.path.clone() });
        }
        Ok(log)
    }

    fn open_at(&self, offset: u64) -> Result<LogReader> {
        let mut log = self.open()?;
        at_offset(offset, |offset| log.seek(offset).map_err(read_error))?;
        Ok(log)
    }

    /// Returns the part of the partition that is below `local_start` and only in an archive.
    fn offloaded(&self, local_start: Offset) -> Result<Option<Offloaded>> {
        Ok(Offloaded::below(&*self.backend, &self.path, local_start)?)
    }

    /// Fails if there are offloaded records and `needs_them` returns `true`.
    fn check_local(&self, local_start: Offset, needs_them: impl FnOnce(&Offloaded) -> bool) -> Result<()> {
        let needed = self.offloaded(local_start)?.filter(needs_them);
        needed.map_or(Ok(()), |offloaded| Err(not_attached(&self.path, &offloaded, local_start)))
    }

    fn read_to_end(&self, log: LogReader) -> Reader {
        // If the end is unreadable, return the records before the damage and then the error.
        let end = log.known_end();
        Reader::new(Cursor::read_only(log, self.backend.clone()).until(end), None)
    }
}
