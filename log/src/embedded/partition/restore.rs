//! Applies journalled batches to a log that has just been opened.
//!
//! | A batch is | Action |
//! |---|---|
//! | Below the log start or the resume point, compacted, or in the log | Skipped |
//! | Next after the log end | Appended. Without replicas, batches wait in the log's tail if the disk is full. |
//! | Different from the log's records | Saved to a `.cut` file, with all later batches |
//! | After a gap, or in one | See [`OnGap`] |
//!
//! A segment can hold the records in other batches, so they are compared one by one. Applying them again changes nothing.
//!
//! A deletion is applied after the batches, unless the log has other records than the journal.

mod side_file;

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kseg_format::internal::RecordCursor;
use kseg_format::{
    Batch, BatchHeader, BatchOptions, Batches, LeaderEpoch, Offset, Record, RecordBatchBuilder,
};
use kseg_io_backends::{IoError, OpenHow, RawFile};

pub(crate) use self::side_file::SideFile;
use crate::embedded::hooks;
use crate::embedded::partition::membership::DirJournal;
use crate::embedded::partition::tail::{Block, Budget, Combine};
use crate::error::{Error, Result};
use crate::file_limits::PENDING_SIZE_MAX;
use crate::files::chunk::{Chunk, ChunkKind};
use crate::files::manifest::{Change, ManifestWriter};
use crate::kafka::dir_shared::policy::{OnGap, space_for_repair};
use crate::kafka::partition::Log;
use crate::kafka::partition::read::Isolation;
use crate::own_files;
use crate::sync::Ordering;

/// The most bytes that are compared or appended at once.
const STEP: usize = 1 << 20;
/// The most offsets that one empty batch covers.
const FILL_STEP: i64 = 1 << 30;
/// The largest gap that is filled. It bounds the work that a corrupt offset can cause.
const FILL_MAX: u64 = 1 << 42;

/// The result of applying a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub(crate) enum Applied {
    Done,
    /// The log lacks this offset, so the chunk and all later ones must wait.
    Gap(Offset),
}

/// The progress of a replay into one log.
#[derive(Debug, Default)]
pub(crate) struct Restore {
    on_gap: OnGap,
    /// The offset below which compaction may have changed batches.
    compacted: Offset,
    /// Set if the journal can be kept for the records that do not fit on the disk.
    journal: Option<Arc<dyn DirJournal>>,
    /// Whether all of the log's readers see its tail.
    is_store: bool,
    restored_bytes: u64,
    conflict: Option<SideFile>,
    /// Whether all further batches go to the `conflict` file.
    has_diverged: bool,
}

impl Restore {
    pub(crate) fn new(
        on_gap: OnGap,
        compacted: Offset,
        journal: Option<Arc<dyn DirJournal>>,
        is_store: bool,
    ) -> Self {
        Restore { on_gap, compacted, journal, is_store, ..Restore::default() }
    }

    /// Applies the batches of a chunk. A chunk without batches stands for one that was lost with its frame.
    pub(crate) fn apply(
        &mut self,
        log: &mut Log,
        offsets: Range<Offset>,
        mut batches: Bytes,
        kind: ChunkKind,
    ) -> Result<Applied> {
        if kind == ChunkKind::Deletion {
            return self.delete_before(log, offsets.end);
        }
        let is_tail = kind == ChunkKind::Tail;

        if batches.is_empty() && !self.has_diverged && offsets.contains(&log.inner.appended_end()) {
            self.fill(log, offsets.end)?;
        }

        let on_gap = self.on_gap;
        let mut start = offsets.start;
        while !batches.is_empty() {
            let (first, end) = (first_header(log, &batches)?, log.inner.appended_end());
            let base = first.base_offset().unwrap_or(start);
            let len = if self.has_diverged {
                self.save(log, &first, batches.clone())?
            } else if first.last_offset() < log.log_start_offset().max(log.owner.resumed_at)
                || (log.inner.log_end()..end).contains(&base)
                || log.owner.report.kept_damage.values().any(|damaged| damaged.contains(&base))
            {
                first.size()
            } else if base < end {
                match self.len_in_log(log, base, &batches, is_tail)? {
                    None | Some(0) if base < self.compacted => first.size(),
                    Some(len) => len,
                    None => {
                        match Absence::at(log, base)? {
                            Absence::Lost if on_gap == OnGap::Wait => return Ok(Applied::Gap(base)),
                            Absence::Compacted => {}
                            // A repeated replay would find this loss again.
                            Absence::Lost | Absence::Unknown => {
                                accept_loss(log, base..first.next_offset(), ManifestWriter::sync_if_space)?
                            }
                        }

                        if self.journal.is_some() && is_short_of_space(log, batches.len()) {
                            first.size()
                        } else {
                            self.save(log, &first, batches.slice(..first.size()))?
                        }
                    }
                }
            } else if start.min(base) > end && on_gap == OnGap::Wait {
                return Ok(Applied::Gap(end));
            } else if start.min(base) > end && on_gap == OnGap::Truncate {
                0
            } else {
                self.fill(log, start.min(base))?;
                self.restore(log, &batches, is_tail)?
            };

            self.has_diverged |= len == 0;
            let done = batches.split_to(len);
            start = Batches::new(&done).flatten().last().map_or(start, |batch| batch.header().next_offset());
        }
        Ok(Applied::Done)
    }

    /// Applies a deletion. If it does not fit on the disk, the journal keeps it.
    fn delete_before(&mut self, log: &mut Log, offset: Offset) -> Result<Applied> {
        let end = log.inner.appended_end();
        if self.has_diverged {
            return Ok(Applied::Done);
        }
        if offset > end && self.on_gap == OnGap::Wait {
            return Ok(Applied::Gap(end));
        }
        self.fill(log, offset)?;

        if log.inner.store.tail.size() == 0 {
            match log.inner.store_deletion(offset) {
                Err(error) if error.is_disk_full() && self.journal.is_some() => log.inner.check_usable()?,
                stored => return stored.map(|()| Applied::Done),
            }
        }

        log.inner.hide_before(offset);
        log.inner.locate_start_or_report();
        Ok(Applied::Done)
    }

    /// Saves batches that have no place in the log, and returns their length.
    fn save(&mut self, log: &mut Log, first: &BatchHeader, batches: Bytes) -> Result<usize> {
        let file = match &mut self.conflict {
            Some(file) => file,
            none => {
                // The checksum distinguishes this conflict from another one at the same offset.
                let base = first.base_offset().unwrap_or(first.last_offset());
                let path = log.dir().join(format!("{:020}.journal-{:08x}.cut", base.get(), first.crc()));
                let file = SideFile::create(&*log.inner.backend, &path)?;
                log.report_mut().journal_conflicts.push(path);
                none.insert(file)
            }
        };

        let len = batches.len();
        file.write(batches)?;
        Ok(len)
    }

    /// Appends empty batches until the log ends at `end`, and reports their offsets as lost.
    fn fill(&mut self, log: &mut Log, end: Offset) -> Result<()> {
        let start = log.inner.appended_end();
        if end <= start {
            return Ok(());
        }
        if end.get().abs_diff(start.get()) > FILL_MAX {
            return Err(invalid_batch(log, format!("its offset {end} is too far from the log end {start}")));
        }

        // A backup may have these records. A repeated replay would find no gap, so the evidence must come first.
        match accept_loss(log, start..end, ManifestWriter::sync) {
            Err(error) if error.is_disk_full() && self.journal.is_some() && self.is_store => {
                log.inner.store.tail.has_unstored_loss.store(true, Ordering::Relaxed);
            }
            accepted => accepted?,
        }

        let leader_epoch = log.inner.epochs.read().latest().map(|entry| entry.epoch);
        for base in (start.get()..end.get()).step_by(FILL_STEP as usize) {
            let last = Offset::new(end.get().min(base.saturating_add(FILL_STEP)) - 1);
            let options = BatchOptions {
                base_offset: Offset::new(base),
                leader_epoch: leader_epoch.or(Some(LeaderEpoch::new(0))),
                ..BatchOptions::default()
            };
            let mut batch = BytesMut::new();
            let encoded = RecordBatchBuilder::new(options).finish_empty(&mut batch, last, None);
            encoded.map_err(|error| invalid_batch(log, error))?;
            self.append(log, &batch.freeze(), false)?;
        }

        debug_assert_eq!(log.inner.appended_end(), end, "the empty batches must cover the gap");
        log.report_mut().lost_offsets.push(start..end);
        Ok(())
    }

    /// Appends the leading batches, counts them as restored and returns their length.
    fn restore(&mut self, log: &mut Log, batches: &Bytes, is_tail: bool) -> Result<usize> {
        let before = log.inner.appended_end();
        let len = self.append(log, batches, is_tail)?;

        let restored = log.inner.appended_end().get().abs_diff(before.get());
        log.report_mut().restored_records += restored;
        self.restored_bytes += len as u64;
        Ok(len)
    }

    /// Returns the length of the leading batches that the log has at `base`, or `None` if it has no record there.
    fn len_in_log(&self, log: &Log, base: Offset, batches: &[u8], is_tail: bool) -> Result<Option<usize>> {
        let read =
            log.read(base.max(log.log_start_offset()), batches.len().min(STEP), Isolation::LogEnd, true);
        let fetch = match read {
            // Damage is no conflict, and must not hold back the later records. The reader that reaches it reports it.
            Err(Error::Segment { source: kseg_segment::Error::Corrupt { .. }, .. }) => {
                return Ok(Some(prefix_len(batches, |from, _| from == 0)));
            }
            read => read?,
        };
        let stored = fetch.region.map(|region| region.to_bytes()).transpose()?.unwrap_or_default();
        let len = match is_tail {
            true => len_with_records_in(&stored, batches),
            false => prefix_len(batches, |from, to| stored.get(from..to) == Some(&batches[from..to])),
        };

        // No checksum covers the leader epoch, which a store never changes.
        let is_damaged = |own: Batch<'_>| {
            own.verify().is_err()
                || Batch::parse(batches).is_ok_and(|first| {
                    (first.header().crc(), first.base_offset()) == (own.header().crc(), own.base_offset())
                })
        };
        if len == 0 && self.is_store && Batch::parse(&stored).is_ok_and(is_damaged) {
            return Ok(Some(prefix_len(batches, |from, _| from == 0)));
        }

        let has_records = |own: Batch<'_>| own.base_offset() <= Some(base) && own.records_count() != Some(0);
        Ok((len > 0 || Batch::parse(&stored).is_ok_and(has_records)).then_some(len))
    }

    /// Appends the leading batches and returns their length.
    fn append(&mut self, log: &mut Log, batches: &Bytes, is_tail: bool) -> Result<usize> {
        let limit = usize::try_from(log.config().segment_size_max()).unwrap_or(0).min(STEP);
        let (len, before) =
            (prefix_len(batches, |from, to| from == 0 || to <= limit), log.inner.appended_end());
        let batches = batches.slice(..len);
        let end = Batches::new(&batches).flatten().last().map_or(before, |last| last.next_offset());
        let how = if is_tail { Combine::Freely } else { Combine::Never };
        let tail = &log.inner.store.tail;
        let waits = tail.size() > 0 || tail.has_unstored_loss.load(Ordering::Relaxed);
        let journal = self.journal.as_ref().filter(|_| is_tail || self.is_store);
        let fits = journal.map_or(Ok(()), |_| log.inner.check_space(len));
        let appended = fits.and_then(|()| match how {
            _ if waits => Ok(()),
            Combine::Never => log.append_copy(batches.clone(), LeaderEpoch::new(i32::MAX)).map(drop),
            _ => log.inner.append_combined(&[Block::new(before..end, batches.clone(), how)], &Budget::new()),
        });
        let lacks_space = appended.as_ref().is_err_and(Error::is_disk_full);
        let goes_to_tail = waits || (lacks_space && journal.is_some());
        match &self.journal {
            Some(_) if goes_to_tail && has_transaction(&batches) => {
                return Err(IoError::new("write", log.dir(), ErrorKind::StorageFull.into()).into());
            }
            Some(journal) if goes_to_tail => {
                log.inner.check_writable()?;
                let start = log.inner.appended_end();
                let written =
                    Batches::new(&batches).flatten().take_while(|batch| batch.last_offset() < start);
                let rest = &batches[written.map(|batch| batch.size()).sum::<usize>()..];
                if !rest.is_empty() {
                    // A reader takes everything below the tail from the segments.
                    log.inner.advance_high_watermark(start);
                    // That has no effect if the replay of another log has just taken the directory offline.
                    log.inner.check_health()?;
                    journal.restore_to_tail(&log.inner, start..end, rest, how);
                }
            }
            _ => appended?,
        }
        Ok(len)
    }

    /// Makes the result durable, and drops the report of a torn tail that was restored completely.
    pub(crate) fn finish(self, log: &mut Log) -> Result<()> {
        log.inner.flush_for(log.inner.log_end())?;
        if let Some(journal) = self.journal {
            journal.finish_replay(&log.inner);
        }

        let backend = log.inner.backend.clone();
        self.conflict.map_or(Ok(()), |saved| saved.finish(&*backend))?;
        if log.owner.report.missing_up_to.is_some_and(|point| point <= log.inner.log_end()) {
            log.report_mut().missing_up_to = None;
        }
        if let [cut] = &log.owner.report.cuts[..]
            && self.restored_bytes > 0
            && log.owner.report.set_aside.is_empty()
            && log.owner.report.lost_offsets.is_empty()
            && log.owner.report.truncated_end.is_some_and(|end| end <= log.inner.appended_end())
            && let Some(kept) = &cut.kept
            // Unreadable bytes have no offsets, so only their size can show that they held more.
            && is_zero_from(&*backend.open(kept, OpenHow::Read)?, self.restored_bytes)?
        {
            backend.names().remove(kept)?;
            backend.names().sync_dir(log.dir())?;
            log.report_mut().cuts.clear();
        }
        Ok(())
    }
}

impl Log {
    /// Applies and removes the [`own_files::PENDING`], if there is one.
    pub(crate) fn restore_pending(&mut self, on_gap: OnGap) -> Result<()> {
        let (backend, path) = (self.inner.backend.clone(), self.dir().join(own_files::PENDING));
        let Some(bytes) = backend.names().read(&path, PENDING_SIZE_MAX)?.map(Bytes::from) else {
            return Ok(());
        };
        // Nothing has compacted the log since the crash, but the offset is unknown here. A mismatch is only saved.
        let (mut restore, mut rest) = (Restore::new(on_gap, Offset::ZERO, None, false), &bytes[..]);
        while let Some(chunk) = Chunk::take(&mut rest) {
            let batches = bytes.slice_ref(&chunk.batches);
            if let Applied::Gap(offset) = restore.apply(self, chunk.offsets, batches, chunk.kind)? {
                let cause = format!(
                    "records are missing at offset {offset}, and acknowledged ones wait in this file; put the lost \
                     segment back, or run `kseg repair` to accept the loss"
                );
                return Err(Error::Lost { path, cause });
            }
        }
        if !rest.is_empty() {
            let cause = format!(
                "the file is damaged at position {}; run `kseg repair` to keep its other records",
                bytes.len() - rest.len()
            );
            return Err(Error::Lost { path, cause });
        }
        restore.finish(self)?;
        backend.names().remove(&path)?;
        Ok(backend.names().sync_dir(self.dir())?)
    }
}

/// The reason why a log has no record at an offset between its ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Absence {
    /// A batch still covers the offset. Compaction has removed the record, or its loss is already listed.
    Compacted,
    /// The log is compacted, and may have gaps.
    Unknown,
    Lost,
}

impl Absence {
    fn at(log: &Log, offset: Offset) -> Result<Absence> {
        if !log.config().cleanup_policy.compact {
            return Ok(Absence::Lost);
        }
        if !hooks::is_claimed_gapless(&log.inner) {
            return Ok(Absence::Unknown);
        }

        let offset = offset.max(log.log_start_offset());
        let found = log.inner.segments().batch_at(offset).map_err(|error| log.inner.wrap(error))?;
        let is_covered = found.is_some_and(|(_, batch)| batch.header.base_offset() <= Some(offset));
        Ok(if is_covered { Absence::Compacted } else { Absence::Lost })
    }
}

/// Returns whether a store needs the space that a `.cut` file of `size` bytes would take.
fn is_short_of_space(log: &Log, size: usize) -> bool {
    let free = log.inner.backend.names().available_space(log.dir());
    log.inner.mode.is_only_copy() && free.is_some_and(|free| free < space_for_repair(size as u64))
}

/// Returns whether a batch belongs to a producer's transaction. Readers take all records of a tail for committed ones.
fn has_transaction(batches: &[u8]) -> bool {
    Batches::new(batches).flatten().any(|batch| batch.header().is_transactional())
}

/// Lists `offsets` among the losses of a store, and calls `sync` with its manifest.
fn accept_loss(log: &Log, offsets: Range<Offset>, sync: fn(&ManifestWriter) -> Result<()>) -> Result<()> {
    if let Some(manifest) = log.inner.shared.as_ref().map(|dir| &dir.store.manifest)
        && manifest.is_store()
    {
        manifest.record([Change::Accept(log.partition().clone(), offsets)]);
        sync(manifest)?;
    }
    Ok(())
}

fn invalid_batch(log: &Log, cause: impl std::fmt::Display) -> Error {
    Error::Metadata {
        path: log.dir().to_owned(),
        cause: format!("the journal holds an invalid batch for this partition: {cause}"),
    }
}

fn first_header(log: &Log, batches: &[u8]) -> Result<BatchHeader> {
    match Batches::new(batches).next() {
        Some(batch) => batch.map(|batch| *batch.header()).map_err(|error| invalid_batch(log, error)),
        None => Err(invalid_batch(log, "it is incomplete")),
    }
}

/// Returns the length of the leading batches whose byte ranges satisfy `accept`.
fn prefix_len(batches: &[u8], accept: impl Fn(usize, usize) -> bool) -> usize {
    let (mut walk, mut len) = (Batches::new(batches), 0);
    while walk.next().is_some_and(|batch| batch.is_ok()) && accept(len, walk.position()) {
        len = walk.position();
    }
    len
}

/// Returns the length of the leading `batches` whose records are in the `stored` ones.
fn len_with_records_in(stored: &[u8], batches: &[u8]) -> usize {
    let (mut walk, mut cursor, mut scratch) = (Batches::new(stored), RecordCursor::default(), Vec::new());
    let mut has_records = |batch: &Batch<'_>| {
        if !cursor.has_next() {
            let (start, own) = (walk.position(), walk.next()?.ok()?);
            // A damaged batch counts as a match, like an unreadable one.
            if own.as_bytes() == batch.as_bytes() || (start == 0 && own.verify().is_err()) {
                return Some(());
            }
            cursor
                .open(&own.skip_checksum().into(), stored, start, batch.base_offset()?, i32::MAX as usize)
                .ok()?;
        }
        batch.skip_checksum().records(&mut scratch, i32::MAX as usize).ok()?.try_for_each(|record| {
            let (record, own) = (record.ok()?, cursor.next(stored).ok()??);
            let fields = |one: &Record<'_>| (one.offset(), one.timestamp());
            (fields(&record) == fields(&own)
                && (record.key(), record.value()) == (own.key(), own.value())
                && record.headers().eq(own.headers()))
            .then_some(())
        })
    };
    let same = Batches::new(batches).map_while(Result::ok).take_while(|batch| has_records(batch).is_some());
    same.map(|batch| batch.size()).sum()
}

fn is_zero_from(file: &dyn RawFile, mut position: u64) -> Result<bool> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = file.read_at(&mut buffer, position)?;
        if count == 0 || buffer[..count].iter().any(|&byte| byte != 0) {
            return Ok(count == 0);
        }
        position += count as u64;
    }
}
