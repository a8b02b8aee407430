//! Following a partition from async code.
//!
//! An async reader takes the tail and cached bytes on the polling thread. It starts any other read through the backend and
//! awaits it. If a file is closed, an index is not in memory or anything is unusual, it runs the blocking read on the pool,
//! which also reports all errors.

use std::collections::VecDeque;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::{FusedStream, Stream};
use kseg_format::OwnedRecord;
use kseg_log::read::Readable;

use crate::error::Result;
use crate::handles::partition::Partition;
use crate::read::reader::StoredRecord;
use crate::read::reader::cursor::{Cursor, Load, RecordOrigin};
use crate::recent::Recent;

/// The largest buffer that a stream keeps while it waits for new records.
const IDLE_BYTES_MAX: usize = 4 << 10;

impl Partition {
    /// Returns a stream of the records from `offset` on, including future ones.
    ///
    /// This call reads one small metadata file. Polling the stream never waits for the disk.
    ///
    /// # Errors
    /// See [`read_from`](Self::read_from).
    pub fn stream_from(&self, offset: u64) -> Result<RecordStream> {
        Ok(RecordStream::new(self.clone(), Box::new(Cursor::open(self, offset)?)))
    }
}

/// The async form of [`Tail`](crate::Tail). It works on any executor.
///
/// Records in memory are read on the polling thread, and others as by [`Partition::get_async`]. The stream yields to the
/// executor after each buffer of at most 256 KiB. The streams of a partition share the bytes of its latest 64 KiB of records.
/// A slow stream holds only its own buffer, and continues from the disk.
///
/// The stream is cancel-safe: dropping a pending `next()`, for example in `select!`, loses no record.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct RecordStream {
    state: State,
    /// The records before the cursor that another stream has read.
    shared: VecDeque<OwnedRecord>,
    recent: Arc<Recent>,
    next_offset: u64,
    /// Whether the buffer has been refilled on the polling thread since the stream last returned `Pending`.
    has_filled: bool,
    /// Never passed to the pool, so that dropping the last handle closes the store before the drop returns.
    partition: Partition,
}

#[derive(Debug)]
enum State {
    Buffered(Box<Cursor>),
    Waiting(Box<Cursor>, Readable),
    /// The cursor has records to read, and may have started a read of them.
    Filling(Box<Cursor>),
    Loading(Load),
    Ended,
}

impl RecordStream {
    pub(super) fn new(partition: Partition, cursor: Box<Cursor>) -> Self {
        RecordStream {
            next_offset: cursor.position(),
            state: State::Buffered(cursor),
            shared: VecDeque::new(),
            recent: Recent::join(&partition.queue_of_cursor().recent),
            has_filled: false,
            partition,
        }
    }

    pub(super) fn is_loading(&self) -> bool {
        matches!(self.state, State::Filling(_) | State::Loading(_))
    }

    /// See [`Cursor::start_fill`].
    pub(super) fn start_fill(&mut self) -> bool {
        if self.take_shared() {
            return false;
        }
        match &mut self.state {
            State::Buffered(cursor) | State::Waiting(cursor, _) => cursor.start_fill(),
            State::Filling(_) | State::Loading(_) | State::Ended => false,
        }
    }

    /// Lets the next poll refill the buffer without yielding first. The caller limits how long it keeps the thread.
    pub(super) fn allow_fill(&mut self) {
        self.has_filled = false;
    }

    /// See [`Cursor::release_if_exhausted`].
    pub(super) fn release_if_exhausted(&mut self) -> bool {
        match &mut self.state {
            _ if !self.shared.is_empty() => false,
            State::Buffered(cursor) | State::Waiting(cursor, _) => cursor.release_if_exhausted(),
            State::Filling(_) | State::Loading(_) | State::Ended => false,
        }
    }

    /// Returns the offset from which reading continues.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// Returns the offset at which the stream waits, if a gap without records precedes it.
    pub(super) fn after_gap(&self) -> Option<u64> {
        let State::Waiting(cursor, _) = &self.state else { return None };
        Some(cursor.position()).filter(|&position| position > self.next_offset)
    }

    /// Returns whether the next record is in the stream's own buffer.
    #[inline(always)]
    pub(super) fn has_buffered(&mut self) -> bool {
        let State::Buffered(cursor) = &mut self.state else { return false };
        self.shared.is_empty() && (cursor.buffer.has_record() || cursor.advance_buffered())
    }

    /// Returns the record that [`has_buffered`](Self::has_buffered) has found. After an error, it stays the next one.
    #[inline(always)]
    pub(super) fn take_buffered(&mut self) -> Result<Option<StoredRecord>> {
        let State::Buffered(cursor) = &mut self.state else { return Ok(None) };
        let Some(record) = cursor.take_owned()? else { return Ok(None) };

        if self.recent.is_shared() {
            self.recent.offer(&record.0);
        }
        self.next_offset = cursor.position();
        Ok(Some(record))
    }

    /// Takes the next records from another stream if possible. Returns whether the stream has such records.
    fn take_shared(&mut self) -> bool {
        if !self.shared.is_empty() || !self.recent.is_shared() {
            return !self.shared.is_empty();
        }
        let (State::Buffered(cursor) | State::Waiting(cursor, _) | State::Filling(cursor)) = &mut self.state
        else {
            return false;
        };
        cursor.take_shared(&self.recent, &mut self.shared);
        if self.shared.is_empty() {
            return false;
        }

        self.has_filled = true;
        self.state = match mem::replace(&mut self.state, State::Ended) {
            State::Waiting(cursor, _) | State::Filling(cursor) => State::Buffered(cursor),
            other => other,
        };
        true
    }

    /// Frees large buffers before the stream waits, so that idle subscribers take little memory.
    fn shrink(&mut self, cursor: &mut Cursor) {
        if cursor.buffer.capacity() > IDLE_BYTES_MAX {
            cursor.release_if_exhausted();
        }
        self.shared.shrink_to(IDLE_BYTES_MAX / size_of::<OwnedRecord>());
    }
}

impl Stream for RecordStream {
    type Item = Result<StoredRecord>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if matches!(self.state, State::Filling(_)) && !self.has_filled {
                self.take_shared();
            }
            if let Some(record) = self.shared.pop_front().map(StoredRecord) {
                self.next_offset = record.offset() + 1;
                return Poll::Ready(Some(Ok(record)));
            }

            if self.has_buffered() {
                let taken = self.take_buffered().inspect_err(|_| self.state = State::Ended);
                return Poll::Ready(taken.transpose());
            }

            // An error leaves the stream ended.
            self.state = match mem::replace(&mut self.state, State::Ended) {
                State::Buffered(cursor) => {
                    if let RecordOrigin::Open(log, _) = &cursor.source
                        && !cursor.is_in_archive()
                    {
                        let readable = log.readable(&cursor.buffer);
                        State::Waiting(cursor, readable)
                    } else {
                        State::Loading(cursor.load(&self.partition))
                    }
                }
                State::Waiting(mut cursor, mut readable) => match Pin::new(&mut readable).poll(context) {
                    Poll::Ready(Ok(())) => State::Filling(cursor),
                    Poll::Ready(Err(kseg_log::Error::Closed { .. })) => State::Ended,
                    Poll::Ready(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                    Poll::Pending => {
                        self.shrink(&mut cursor);
                        self.state = State::Waiting(cursor, readable);
                        self.has_filled = false;
                        return Poll::Pending;
                    }
                },
                State::Filling(cursor) if mem::take(&mut self.has_filled) => {
                    // Cached records are always ready, so other tasks get the thread between two buffers.
                    self.state = State::Filling(cursor);
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                State::Filling(mut cursor) => match cursor.poll_fill(context) {
                    Poll::Ready(true) => {
                        self.has_filled = true;
                        State::Buffered(cursor)
                    }
                    Poll::Ready(false) => State::Loading(cursor.load(&self.partition)),
                    Poll::Pending => {
                        self.state = State::Filling(cursor);
                        return Poll::Pending;
                    }
                },
                State::Loading(mut load) => {
                    let Poll::Ready((found, cursor)) = Pin::new(&mut load).poll(context) else {
                        self.state = State::Loading(load);
                        return Poll::Pending;
                    };
                    if found? || matches!(cursor.source, RecordOrigin::Open(..)) {
                        State::Buffered(cursor)
                    } else {
                        State::Ended
                    }
                }
                State::Ended => return Poll::Ready(None),
            };
        }
    }
}

impl FusedStream for RecordStream {
    fn is_terminated(&self) -> bool {
        matches!(self.state, State::Ended)
    }
}
