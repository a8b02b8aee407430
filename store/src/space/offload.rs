//! Local retention, and reads of the records that it has left only in the archive.
//!
//! The log knows only its local segments, so its start offset is the local one. [`Offloaded`] stores the real start.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{Batch, Offset, Timestamp, Uuid};
use kseg_log::LogConfig;
use kseg_log::cleanup::{RetentionLimit, SegmentFacts, plan_retention};
use kseg_log::internal::inspect::Offloaded;
use kseg_log::internal::store::{RecordBuffer, StoreLog};

use crate::space::remote::{Chunk, Chunks, Key, Remote, archive_error};
use crate::space::reserve::Permit;
use crate::sync::Mutex;
use crate::{Error, Result};

/// The free disk space below which appends wait for uploads.
const LOW_SPACE_BYTES: u64 = 64 << 20;

/// The state of a partition that has an archive, or had one that still holds its older records.
#[derive(Debug)]
pub(crate) struct Offload {
    pub(crate) key: Key,
    log: StoreLog,
    archive: Option<Arc<dyn Remote>>,
    /// Set before the first segment is offloaded. Never held across I/O.
    offloaded: Mutex<Option<Offloaded>>,
}

/// Returns the local limits of size and age that apply with an archive.
pub(crate) fn local_limits(config: &LogConfig) -> (Option<u64>, Option<i64>) {
    let applies = |&limit: &i64| limit >= 0 && !config.cleanup_policy.compact;
    let bytes = Some(config.local_retention_bytes).filter(applies).map(i64::unsigned_abs);
    (bytes, Some(config.local_retention_ms).filter(applies))
}

/// Returns the error for a read of offloaded records without the archive.
pub(crate) fn not_attached(folder: &Path, offloaded: &Offloaded, local_start: Offset) -> Error {
    archive_error(format!(
        "{}: offsets {} to {} are only in the archive {:?}; open the store with StoreBuilder::archive, or read \
         from offset {local_start}",
        folder.display(),
        offloaded.start,
        local_start.get() - 1,
        offloaded.archive
    ))
}

impl Offload {
    /// Returns `None` for a partition that has all of its records on disk and no archive.
    pub(crate) fn open(
        log: &StoreLog,
        id: Uuid,
        archive: Option<&Arc<dyn Remote>>,
    ) -> Result<Option<Arc<Offload>>> {
        let mut offloaded =
            if log.load_report().is_offloaded { Offloaded::read(log.backend(), log.dir())? } else { None };
        if offloaded.take_if(|offloaded| offloaded.start >= log.log_start_offset()).is_some() {
            // Ordinary retention may now raise the log start, which must not look like offloading.
            let (names, file) = (log.backend().names(), log.dir().join(Offloaded::FILE_NAME));
            names.remove(&file).and_then(|_| names.sync_dir(log.dir())).map_err(Error::storage)?;
        }
        // Without an id, the archive could not tell a recreated topic from the old one.
        let archive = archive.filter(|_| id != Uuid::ZERO).cloned();
        Ok((archive.is_some() || offloaded.is_some()).then(|| {
            let (key, offloaded) = ((id, log.partition().partition), Mutex::new(offloaded));
            Arc::new(Offload { key, log: log.clone(), archive, offloaded })
        }))
    }

    /// Returns the first offset that has not been deleted, and the first one on disk.
    pub(crate) fn starts(&self) -> (Offset, Offset) {
        let local = self.log.readable_start();
        let offloaded = self.offloaded.lock().as_ref().map_or(local, |offloaded| offloaded.start);
        (offloaded.max(self.log.deleted_before()).min(local), local)
    }

    /// Returns the state of the offloaded records. Read the log's start first. Does no I/O.
    pub(crate) fn offloaded(&self) -> Option<Offloaded> {
        let stored = self.offloaded.lock().clone()?;
        Some(Offloaded { start: stored.start.max(self.log.deleted_before()), ..stored })
    }

    pub(crate) fn archived_end(&self) -> Option<Offset> {
        self.archive.as_ref()?.end(self.key)
    }

    /// Returns the offset after the segments below `archived` that `limit` selects, if there are any.
    fn select(&self, archived: Offset, limit: RetentionLimit) -> Result<Option<Offset>> {
        let (sealed, _) = self.log.sealed_segments()?;
        let facts = sealed.iter().map(|one| {
            let time_ms = match limit {
                RetentionLimit::Time { .. } => one.segment().retention_time_ms().map_err(Error::storage)?,
                _ => 0,
            };
            let (base_offset, end_offset) = (one.base_offset(), one.end_offset());
            Ok::<_, Error>(SegmentFacts { base_offset, end_offset, size: one.size(), last: false, time_ms })
        });
        let count = plan_retention(facts, archived.min(self.log.last_stable_offset()), limit)?.count;
        let start = self.log.log_start_offset();
        let Some(end) = sealed[..count].last().map(|last| last.end_offset()).filter(|&end| end > start)
        else {
            return Ok(None);
        };
        // Reads from the archive do not filter the aborted transactions of Kafka clients.
        Ok(self.log.aborted_transactions(start, end)?.is_empty().then_some(end))
    }

    fn size_limit(&self) -> Option<RetentionLimit> {
        let (total, limit) = (self.log.size(), local_limits(&self.log.config()).0?);
        (total >= limit).then_some(RetentionLimit::Size { total, limit: limit.cast_signed() })
    }

    /// Returns whether an upload would let the size limit delete a segment. The deletion reports any error.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.size_limit()
            .is_some_and(|limit| matches!(self.select(Offset::new(i64::MAX), limit), Ok(Some(_))))
    }

    /// Returns whether appends should wait, because the disk is almost full and uploads are about to free space.
    pub(crate) fn should_pause(&self) -> bool {
        self.archive.as_ref().is_some_and(|archive| archive.is_responsive())
            && self.size_limit().is_some()
            && self
                .log
                .backend()
                .names()
                .available_space(self.log.dir())
                .is_some_and(|free| free < LOW_SPACE_BYTES)
            && self.is_over_limit()
    }

    /// Returns the offsets of the segments below `archived` that exceed a local limit.
    pub(crate) fn offloadable(&self, archived: Offset) -> Result<Option<Range<Offset>>> {
        let age = local_limits(&self.log.config()).1;
        let age = age.map(|limit_ms| RetentionLimit::Time { now_ms: self.log.now_ms(), limit_ms });
        let mut end = None;
        for limit in self.size_limit().into_iter().chain(age) {
            end = end.max(self.select(archived, limit)?);
        }
        Ok(end.map(|end| self.log.log_start_offset()..end))
    }

    /// Deletes the segments below `end`, which the archive holds.
    pub(crate) fn delete_local(&self, end: Offset) -> Result<()> {
        // The settings may have changed since the segments were selected.
        let Some(archive) = self.archive.as_ref().filter(|_| !self.log.config().cleanup_policy.compact)
        else {
            return Ok(());
        };
        let (names, _permit) = (self.log.backend().names(), Permit::new());
        let mut newest_ms = self.offloaded().map_or(-1, |offloaded| offloaded.newest_ms);
        for one in self.log.sealed_segments()?.0.iter().take_while(|one| one.end_offset() <= end) {
            newest_ms = newest_ms.max(one.segment().retention_time_ms().map_err(Error::storage)?);
        }
        let offloaded = Offloaded { start: self.starts().0, archive: archive.url().to_owned(), newest_ms };
        names
            .replace(&self.log.dir().join(Offloaded::FILE_NAME), &offloaded.to_bytes())
            .map_err(Error::storage)?;
        *self.offloaded.lock() = Some(offloaded);
        self.log.increment_log_start_offset(end)?;
        // An epoch that starts before the first segment would suggest that segments were lost.
        self.log.sync_epochs()?;
        self.log.delete_segments(false)?;
        names.sync_dir(self.log.dir()).map_err(Error::storage)
    }

    /// Returns the archive if `offset` is only there. Fails if it is deleted, or the archive is not attached.
    pub(crate) fn archive_for(&self, offset: Offset) -> Result<Option<&dyn Remote>> {
        let (start, local) = self.starts();
        if offset < start {
            let [offset, resume_from] = [offset, start].map(|offset| offset.get().cast_unsigned());
            return Err(Error::OffsetOutOfRange { path: self.log.dir().into(), offset, resume_from });
        }
        if offset >= local {
            return Ok(None);
        }
        match (&self.archive, self.offloaded()) {
            (None, Some(offloaded)) => Err(not_attached(self.log.dir(), &offloaded, local)),
            (archive, _) => Ok(archive.as_deref()),
        }
    }

    /// Returns the offset of the first offloaded record whose timestamp is at least `time`.
    pub(crate) fn find_time(&self, time: Timestamp) -> Result<Option<Offset>> {
        let (start, local) = self.starts();
        if self.offloaded().is_none_or(|offloaded| offloaded.newest_ms < time.get()) {
            return Ok(None);
        }
        let Some(archive) = self.archive_for(start)? else { return Ok(None) };
        Ok(archive.find_time(self.key, start, time)?.filter(|&offset| offset < local))
    }
}

/// The part of a cursor that reads offloaded records.
#[derive(Debug)]
pub(crate) struct ArchiveSource {
    offload: Arc<Offload>,
    /// The read in progress, and the unread part of its current chunk.
    read: Option<(Box<dyn Chunks>, Option<Chunk>)>,
}

impl ArchiveSource {
    pub(crate) fn new(offload: Arc<Offload>) -> Box<Self> {
        Box::new(ArchiveSource { offload, read: None })
    }

    /// Returns whether `offset` is below the local segments.
    pub(crate) fn covers(&self, offset: Offset) -> bool {
        offset < self.offload.log.log_start_offset()
    }

    /// Refills an exhausted buffer from the archive. Returns `false` if its position is on disk.
    pub(crate) fn fill(&mut self, buffer: &mut RecordBuffer) -> Result<bool> {
        let (offset, read) = (buffer.position(), self.read.take());
        let Some(archive) = self.offload.archive_for(offset)? else { return Ok(false) };
        let (mut chunks, mut rest) = match read {
            Some(read) => read,
            None => (archive.read(self.offload.key, offset)?, None),
        };
        buffer.clear();
        let (mut filled, mut has_room) = (false, true);
        while !filled {
            let Some(mut chunk) =
                rest.take().map_or_else(|| self.next_chunk(&mut *chunks, offset), |rest| Ok(Some(rest)))?
            else {
                return Err(archive_error(format!(
                    "{}: offset {offset} is neither on disk nor in the archive {}; check the archive's URL",
                    self.offload.log.dir().display(),
                    archive.url()
                )));
            };
            let mut taken = 0;
            while has_room && taken < chunk.bytes.len() {
                let position = chunk.position + taken as u64;
                let batch = Batch::parse(&chunk.bytes[taken..]).map_err(|error| {
                    archive_error(format!("{}: position {position}: {error}", chunk.path.display()))
                })?;
                if batch.next_offset() > offset {
                    (filled, has_room) = (true, buffer.push(&batch, &chunk.path, position));
                }
                taken += batch.size();
            }
            (chunk.bytes, chunk.position) = (chunk.bytes.slice(taken..), chunk.position + taken as u64);
            rest = Some(chunk).filter(|chunk| !chunk.bytes.is_empty());
        }
        self.read = Some((chunks, rest));
        Ok(true)
    }

    /// Reads a chunk. If that fails because `offset` has been deleted meanwhile, reports the deletion.
    fn next_chunk(&self, chunks: &mut dyn Chunks, offset: Offset) -> Result<Option<Chunk>> {
        let chunk = chunks.next_chunk();
        self.offload.archive_for(offset).and(chunk)
    }
}
