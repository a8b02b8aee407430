//! The read position shared by readers, tails and streams.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use kseg_format::OwnedRecord;
use kseg_io_backends::Backend;
use kseg_log::directory::Uuid;
use kseg_log::internal::store::{FileSource, LogSource, RecordBuffer, StartedFill, split_reader};
use kseg_log::read::ReadError;
use kseg_log::{Isolation, LogReader, Offset};

use super::{RecordRef, StoredRecord};
use crate::ErrorKind;
use crate::convert::at_offset;
use crate::error::{Error, Result};
use crate::handles::partition::Partition;
use crate::recent::Recent;
use crate::space::offload::ArchiveSource;
use crate::tasks::worker::Call;
use crate::write::queue::Queue;

/// The number of other partitions for which a reader of a topic starts reads while it waits for the device.
pub(crate) const READ_AHEAD_PARTITIONS: usize = 15;

/// A future for the result of [`Cursor::advance`], and the cursor. It does not keep the store open.
pub(crate) type Load = Call<(Result<bool>, Box<Cursor>)>;

/// A position in a partition. Only [`fill`](Self::fill) and [`advance`](Self::advance) wait for I/O.
#[derive(Debug)]
pub(crate) struct Cursor {
    pub(crate) buffer: RecordBuffer,
    pub(crate) source: RecordOrigin,
    /// The batch boundary at which reading ends, if any.
    pub(crate) end: Option<Offset>,
    /// The source of the records below the local segments.
    archive: Option<Box<ArchiveSource>>,
    /// A read for the batches after the buffer, which is then exhausted.
    started: Option<Box<StartedFill>>,
    /// The partition of an open store.
    queue: Weak<Queue>,
}

#[derive(Debug)]
pub(crate) enum RecordOrigin {
    /// A log that is open in this process. The topic id identifies its files after it closes.
    Open(LogSource, Option<Uuid>),
    /// The files of a log that was closed while it had unread records.
    Closed(FileSource, PathBuf),
    /// The files of a read-only store.
    ReadOnly(FileSource),
}

impl Cursor {
    pub(crate) fn new(source: RecordOrigin, mut buffer: RecordBuffer) -> Self {
        buffer.stop_at_gaps = true;
        Cursor { buffer, source, end: None, archive: None, started: None, queue: Weak::new() }
    }

    /// Creates a cursor that continues after the store is closed. Reads one small file.
    pub(crate) fn open(partition: &Partition, offset: u64) -> Result<Self> {
        let mut cursor = Cursor::of(partition, offset, None)?;
        if let RecordOrigin::Open(log, topic_id) = &mut cursor.source {
            *topic_id = log.topic_id()?;
        }
        Ok(cursor)
    }

    /// Creates a cursor without I/O. It continues after the store is closed only if `topic_id` is given.
    pub(crate) fn of(partition: &Partition, offset: u64, topic_id: Option<Uuid>) -> Result<Self> {
        Cursor::of_queue(partition.queue()?, offset, topic_id)
    }

    /// Works like [`of`](Self::of) without a handle of the store.
    pub(crate) fn of_queue(queue: &Arc<Queue>, offset: u64, topic_id: Option<Uuid>) -> Result<Self> {
        at_offset(offset, |offset| {
            let (offload, mut local) = (queue.offload.as_ref(), offset);
            let log = loop {
                match (queue.log().records(local, Isolation::Committed), offload) {
                    (Err(kseg_log::Error::OffsetOutOfRange { log_start, .. }), Some(offload))
                        if local < log_start =>
                    {
                        offload.archive_for(offset)?;
                        local = log_start;
                    }
                    (records, _) => break split_reader(records?).0,
                }
            };
            let archive = offload.cloned().map(ArchiveSource::new);
            Ok(Cursor {
                archive,
                queue: Arc::downgrade(queue),
                ..Cursor::new(RecordOrigin::Open(log, topic_id), RecordBuffer::new(offset))
            })
        })
    }

    pub(crate) fn until(self, end: Option<Offset>) -> Self {
        Cursor { end, ..self }
    }

    /// Returns whether the position is below the local segments, so that a read need not wait for an append.
    pub(crate) fn is_in_archive(&self) -> bool {
        self.archive.as_ref().is_some_and(|archive| archive.covers(self.buffer.position()))
    }

    /// Frees the buffer if it has no more records, and returns whether it did. A cursor that has opened files of its own
    /// keeps it, and should be read to its end.
    pub(crate) fn release_if_exhausted(&mut self) -> bool {
        // An error is returned again by the next read.
        let exhausted = matches!(self.source, RecordOrigin::Open(..))
            && !self.is_in_archive()
            && matches!(self.open_batch(), Ok(false));
        if exhausted {
            self.buffer.release();
        }
        exhausted
    }

    pub(crate) fn read_only(reader: LogReader, backend: Arc<dyn Backend>) -> Self {
        let buffer = RecordBuffer::new(reader.position());
        Cursor::new(RecordOrigin::ReadOnly(FileSource::new(reader, backend)), buffer)
    }

    #[inline]
    pub(crate) fn position(&self) -> u64 {
        self.buffer.position().get().cast_unsigned()
    }

    #[inline]
    fn at_end(&self) -> bool {
        self.end.is_some_and(|end| self.buffer.position() >= end)
    }

    /// Moves to the next buffered record, and returns whether there is one. Leaves damage to [`advance`](Self::advance).
    #[inline]
    pub(crate) fn advance_buffered(&mut self) -> bool {
        matches!(self.open_batch(), Ok(true))
    }

    #[inline(always)]
    fn open_batch(&mut self) -> Result<bool> {
        let has_record = self.buffer.advance(self.end).map_err(|error| log_error(*error))?;
        if let (true, RecordOrigin::Open(log, _)) = (has_record, &self.source) {
            log.note_read(&self.buffer);
        }
        Ok(has_record)
    }

    /// Moves to the next record, and returns whether there is one.
    #[inline(never)]
    pub(crate) fn advance(&mut self) -> Result<bool> {
        // An error is returned again below.
        if self.advance_buffered() {
            return Ok(true);
        }

        let mut checked = None;
        loop {
            match self.advance_to_damage() {
                Err(error) if error.kind() == ErrorKind::Corrupt => self.pass_damage(error, &mut checked)?,
                advanced => return advanced,
            }
        }
    }

    /// Calls [`advance`](Self::advance) on the blocking pool of `partition`.
    pub(crate) fn load(mut self: Box<Self>, partition: &Partition) -> Load {
        let (load, task) = Call::new(move || (self.advance(), self));

        let queue = partition.queue_of_cursor();
        queue.log().on_own_disk(|| queue.timer().spawn_blocking("read-records", task));
        load
    }

    /// Prepares to read on after `error`, or returns it with the offset after its damage.
    ///
    /// If the position is intact, the read has failed at earlier damage, which lookups skip from now on. `checked` is the
    /// position of the previous call. A second error there is final.
    #[cold]
    fn pass_damage(&mut self, error: Error, checked: &mut Option<Offset>) -> Result<()> {
        let position = self.buffer.position();
        if let RecordOrigin::ReadOnly(files) = &self.source
            && let Some(offset) = files.resume_offset(position)
        {
            return Err(error.resuming_from(offset.get().unsigned_abs()));
        }

        let is_local = matches!(self.source, RecordOrigin::Open(..)) && !self.is_in_archive();
        let Some(queue) = self.queue.upgrade().filter(|_| is_local) else { return Err(error) };

        self.buffer.skip_to(position);
        self.buffer.gap = None;

        let Some(damage) = queue.damage.at(queue.log(), position)? else {
            return if checked.replace(position) == Some(position) { Err(error) } else { Ok(()) };
        };
        if queue.repairs_itself()
            && checked.replace(position) != Some(position)
            && damage.bridge(queue.log(), &mut self.buffer)?
        {
            return Ok(());
        }
        Err(error.resuming_from(damage.offsets.end.get().unsigned_abs()))
    }

    fn advance_to_damage(&mut self) -> Result<bool> {
        while !self.open_batch()? {
            if let Some(gap) = self.buffer.gap.clone() {
                self.check_gap(gap)?;
                self.buffer.gap = None;
                self.buffer.stop_at_gaps = false;
            } else if self.at_end() {
                if self.buffer.skipped && self.extend_end()? {
                    continue;
                }
                if let RecordOrigin::ReadOnly(files) = &mut self.source {
                    files.check_end(&self.buffer).map_err(read_error)?;
                }
                return Ok(false);
            } else if !self.fill()? {
                let Some(end) = self.end.filter(|_| !self.at_end()) else { return Ok(false) };
                self.check_gap(self.buffer.position()..end)?;
                if !self.extend_end()? {
                    self.end = Some(self.buffer.position());
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn check_gap(&self, gap: Range<Offset>) -> Result<()> {
        Ok(match &self.source {
            RecordOrigin::Open(log, _) => log.check_gap(gap),
            RecordOrigin::Closed(files, _) | RecordOrigin::ReadOnly(files) => files.check_gap(gap),
        }?)
    }

    /// Moves the end past every record that may have replaced a skipped one. Returns whether it moved.
    fn extend_end(&mut self) -> Result<bool> {
        let bound = match &self.source {
            RecordOrigin::Open(log, _) => log.compaction_bound(),
            RecordOrigin::Closed(files, _) | RecordOrigin::ReadOnly(files) => files.compaction_bound()?,
        };
        self.buffer.skipped = false;
        let moved = bound > self.end;
        self.end = self.end.max(bound);
        Ok(moved)
    }

    /// Returns the record that the cursor has moved to.
    #[inline(always)]
    pub(crate) fn take(&mut self) -> Result<Option<RecordRef<'_>>> {
        match self.buffer.take() {
            Ok(record) => Ok(record.map(RecordRef)),
            Err(error) => Err(log_error(*error)),
        }
    }

    /// Works like [`take`](Self::take), but copies the record. One that cannot be copied stays the next one.
    #[inline(always)]
    pub(crate) fn take_owned(&mut self) -> Result<Option<StoredRecord>> {
        match self.buffer.take_owned() {
            Ok(record) => Ok(record.map(StoredRecord)),
            Err(error) => Err(log_error(*error)),
        }
    }

    /// Starts reading the next batches from their segment, if the buffer is exhausted and that cannot block. Returns whether
    /// such a read now waits for the device.
    pub(crate) fn start_fill(&mut self) -> bool {
        if self.started.is_none()
            && self.is_exhausted()
            && let RecordOrigin::Open(log, _) = &self.source
        {
            self.started = log.start_fill(&self.buffer).map(Box::new);
        }
        self.started.as_ref().is_some_and(|started| !started.read.is_ready())
    }

    /// Refills an exhausted buffer without blocking. Returns `false` if only [`advance`](Self::advance) can continue.
    pub(crate) fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        self.start_fill();
        let is_exhausted = self.started.is_some() || self.is_exhausted();
        let RecordOrigin::Open(log, _) = &self.source else { return Poll::Ready(false) };
        let Some(started) = &mut self.started else {
            return Poll::Ready(is_exhausted && log.fill_from_tail(&mut self.buffer));
        };

        let found = ready!(Pin::new(&mut started.read).poll(context));
        let (readable, offsets) = (started.readable.clone(), started.offsets.clone());
        let is_filled =
            found.is_some_and(|found| log.finish_fill(found, readable, offsets, &mut self.buffer));
        self.started = None;
        Poll::Ready(is_filled)
    }

    /// Moves past the records that `recent` has after an exhausted buffer, and puts them into the empty `out`. Does no I/O.
    pub(crate) fn take_shared(&mut self, recent: &Recent, out: &mut VecDeque<OwnedRecord>) {
        debug_assert!(
            out.is_empty() && self.end.is_none(),
            "only a stream without records takes shared ones"
        );
        if self.started.is_some() || !self.is_exhausted() {
            return;
        }
        let RecordOrigin::Open(log, _) = &self.source else { return };
        let Some(swaps) = log.swaps_if_readable(&self.buffer) else { return };

        recent.share(self.buffer.position(), swaps, out);
        if let Some(last) = out.back() {
            self.buffer.skip_to(last.offset.next());
        }
    }

    /// Returns whether the next step is to refill the buffer from the local log.
    fn is_exhausted(&mut self) -> bool {
        // An error is returned again by the next read.
        matches!(self.open_batch(), Ok(false))
            && self.buffer.gap.is_none()
            && !self.at_end()
            && !self.is_in_archive()
    }

    fn fill(&mut self) -> Result<bool> {
        if let (Some(started), RecordOrigin::Open(log, _)) = (self.started.take(), &self.source)
            && let Some(found) = started.read.wait()
            && log.finish_fill(found, started.readable, started.offsets, &mut self.buffer)
        {
            return Ok(true);
        }
        if let Some(archive) = &mut self.archive
            && archive.fill(&mut self.buffer)?
        {
            return Ok(true);
        }
        match &mut self.source {
            RecordOrigin::Open(log, topic_id) => match log.fill(&mut self.buffer) {
                // Local retention has just deleted the segment.
                Err(kseg_log::Error::Overtaken { offset, resume_from, .. })
                    if offset < resume_from && self.archive.is_some() =>
                {
                    self.fill()
                }
                Err(kseg_log::Error::Closed { dir }) => {
                    let Some((files, end)) = topic_id.and_then(|id| log.reopen(self.buffer.position(), id))
                    else {
                        return Err(Error::Closed { path: dir });
                    };
                    self.end.get_or_insert(end);
                    self.source = RecordOrigin::Closed(files, dir);
                    self.fill()
                }
                filled => filled.map_err(log_error),
            },
            RecordOrigin::Closed(files, path) => {
                let filled = files.fill(&mut self.buffer).map_err(read_error)?;
                if filled || Some(files.reader.position()) >= self.end {
                    Ok(filled)
                } else {
                    Err(Error::Closed { path: path.clone() })
                }
            }
            RecordOrigin::ReadOnly(files) => files.fill(&mut self.buffer).map_err(read_error),
        }
    }
}

#[cold]
pub(crate) fn log_error(error: kseg_log::Error) -> Error {
    match error {
        kseg_log::Error::Overtaken { dir, offset, resume_from } => Error::OffsetOutOfRange {
            path: dir,
            offset: offset.get().cast_unsigned(),
            resume_from: resume_from.get().cast_unsigned(),
        },
        other => other.into(),
    }
}

pub(crate) fn read_error(error: ReadError) -> Error {
    match error {
        ReadError::Log(kseg_log::Error::NotADirectory { path, .. }) => Error::Closed { path },
        ReadError::Log(error) => log_error(error),
        offloaded @ ReadError::Offloaded { .. } => crate::space::remote::archive_error(offloaded),
        other => Error::storage(other),
    }
}
