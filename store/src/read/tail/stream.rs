//! Following a partition from async code.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::{mem, thread};

use futures_core::{FusedStream, Stream};
use kseg_log::Readable;

use crate::error::Result;
use crate::handles::partition::Partition;
use crate::read::reader::StoredRecord;
use crate::read::reader::cursor::{Cursor, Source};
use crate::sync::Mutex;

impl Partition {
    /// Returns a stream of the records from `offset` on, including future ones.
    ///
    /// This call reads one small metadata file. Polling the stream does no I/O on the calling thread.
    ///
    /// # Errors
    /// See [`read_from`](Self::read_from).
    pub fn stream_from(&self, offset: u64) -> Result<RecordStream> {
        Ok(RecordStream::new(self.clone(), Box::new(Cursor::open(self, offset)?)))
    }
}

/// The async form of [`Tail`](crate::Tail). It works on any executor and reads files on a shared thread pool.
///
/// The stream is cancel-safe: dropping a pending `next()`, for example in `select!`, loses no record.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct RecordStream {
    state: State,
    next_offset: u64,
    /// Never passed to the pool, so that dropping the last handle closes the store before the drop returns.
    partition: Partition,
}

#[derive(Debug)]
enum State {
    Buffered(Box<Cursor>),
    Waiting(Box<Cursor>, Readable),
    Loading(Arc<Mutex<Load>>),
    Ended,
}

/// A read on the pool. The outcome is an error if the backend panicked.
#[derive(Debug, Default)]
struct Load {
    outcome: Option<thread::Result<(Result<bool>, Box<Cursor>)>>,
    waker: Option<Waker>,
}

impl RecordStream {
    pub(super) fn new(partition: Partition, cursor: Box<Cursor>) -> Self {
        RecordStream { next_offset: cursor.position(), state: State::Buffered(cursor), partition }
    }

    pub(super) fn is_loading(&self) -> bool {
        matches!(self.state, State::Loading(_))
    }

    /// See [`Cursor::release_if_exhausted`].
    pub(super) fn release_if_exhausted(&mut self) -> bool {
        match &mut self.state {
            State::Buffered(cursor) | State::Waiting(cursor, _) => cursor.release_if_exhausted(),
            State::Loading(_) | State::Ended => false,
        }
    }

    /// Returns the offset from which reading continues.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    fn load(&self, mut cursor: Box<Cursor>) -> State {
        let load = Arc::new(Mutex::new(Load::default()));
        let shared = Arc::clone(&load);
        let task = move || {
            let outcome = Some(catch_unwind(AssertUnwindSafe(|| (cursor.advance(), cursor))));
            let waker = mem::replace(&mut *shared.lock(), Load { outcome, waker: None }).waker;
            if let Some(waker) = waker {
                waker.wake();
            }
        };
        self.partition.queue.timer().spawn_blocking("read-records", Box::new(task));
        State::Loading(load)
    }
}

impl Stream for RecordStream {
    type Item = Result<StoredRecord>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            // An error leaves the stream ended.
            self.state = match mem::replace(&mut self.state, State::Ended) {
                State::Buffered(mut cursor) => {
                    if cursor.advance_buffered()? {
                        let record = cursor.take()?.map(StoredRecord::from);
                        self.next_offset = cursor.position();
                        self.state = State::Buffered(cursor);
                        return Poll::Ready(record.map(Ok));
                    } else if let Source::Open(log, _) = &cursor.source
                        && !cursor.is_in_archive()
                    {
                        let readable = log.readable(&cursor.buffer);
                        State::Waiting(cursor, readable)
                    } else {
                        self.load(cursor)
                    }
                }
                State::Waiting(cursor, mut readable) => match Pin::new(&mut readable).poll(context) {
                    Poll::Ready(Ok(())) => self.load(cursor),
                    Poll::Ready(Err(kseg_log::Error::Closed { .. })) => State::Ended,
                    Poll::Ready(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                    Poll::Pending => {
                        self.state = State::Waiting(cursor, readable);
                        return Poll::Pending;
                    }
                },
                State::Loading(load) => {
                    let pending = Load { outcome: None, waker: Some(context.waker().clone()) };
                    let previous = mem::replace(&mut *load.lock(), pending);
                    let Some(outcome) = previous.outcome else {
                        self.state = State::Loading(load);
                        return Poll::Pending;
                    };
                    let (found, cursor) = outcome.unwrap_or_else(|panic| resume_unwind(panic));
                    if found? || matches!(cursor.source, Source::Open(..)) {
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
