//! Following a partition as it grows.

mod stream;
mod topic;

use std::time::Duration;

pub use self::stream::RecordStream;
pub(crate) use self::topic::TopicStream;
use crate::error::{Error, Result};
use crate::handles::partition::Partition;
use crate::read::reader::StoredRecord;
use crate::read::reader::cursor::{Cursor, RecordOrigin};
use crate::sync::{Instant, expires_early};

/// The range of pauses between checks of a read-only store. The pause doubles while there are no records.
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_millis(100);

impl Partition {
    /// Returns a blocking iterator over the records from `offset` on, including future ones.
    ///
    /// # Errors
    /// See [`read_from`](Self::read_from).
    pub fn tail_from(&self, offset: u64) -> Result<Tail> {
        Ok(Tail::new(Cursor::open(self, offset)?, Some(self.clone())))
    }
}

/// An iterator that blocks until the next record is acknowledged.
///
/// A tail keeps the store open if all other handles are dropped. After [`Store::close`](crate::Store::close),
/// it returns the remaining acknowledged records and then ends. If it cannot read them, for example because
/// the topic was deleted, it returns an error first. The iterator ends after any error.
///
/// The tail of a [`ReadOnlyStore`](crate::ReadOnlyStore) checks the files at least every 100 ms, and
/// continues across restarts of the writer.
#[derive(Debug)]
pub struct Tail {
    cursor: Cursor,
    ended: bool,
    _partition: Option<Partition>,
}

impl Tail {
    pub(crate) fn new(cursor: Cursor, partition: Option<Partition>) -> Self {
        Tail { cursor, ended: false, _partition: partition }
    }

    /// Waits at most `timeout` for the next record. Returns `None` if the timeout expires.
    ///
    /// # Errors
    /// [`Error::Closed`] after the last record of a closed store, and the errors of
    /// [`Reader::next_ref`](crate::Reader::next_ref).
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<StoredRecord>> {
        let (started, mut pause) = (Instant::now(), POLL_MIN);
        while !self.cursor.advance()? {
            if !self.wait(Some(timeout.saturating_sub(started.elapsed())), &mut pause)? {
                return Ok(None);
            }
        }
        self.cursor.take_owned()
    }

    /// Returns the offset from which reading continues.
    pub fn next_offset(&self) -> u64 {
        self.cursor.position()
    }

    fn next_blocking(&mut self) -> Result<Option<StoredRecord>> {
        let mut pause = POLL_MIN;
        while !self.cursor.advance()? {
            match self.wait(None, &mut pause) {
                Err(Error::Closed { .. }) => return Ok(None),
                waited => waited?,
            };
        }
        self.cursor.take_owned()
    }

    /// Waits at the end of the partition. Returns `false` on timeout, and [`Error::Closed`] if no record will follow.
    fn wait(&self, timeout: Option<Duration>, pause: &mut Duration) -> Result<bool> {
        let buffer = &self.cursor.buffer;
        match (&self.cursor.source, timeout) {
            (RecordOrigin::Open(log, _), Some(timeout)) => Ok(log.readable(buffer).wait_timeout(timeout)?),
            (RecordOrigin::Open(log, _), None) => Ok(log.readable(buffer).wait().map(|()| true)?),
            (RecordOrigin::Closed(_, path), _) => Err(Error::Closed { path: path.clone() }),
            (RecordOrigin::ReadOnly(_), Some(Duration::ZERO)) => Ok(false),
            (RecordOrigin::ReadOnly(_), Some(timeout)) if *pause == POLL_MIN && expires_early(timeout) => {
                Ok(false)
            }
            (RecordOrigin::ReadOnly(_), _) => {
                crate::sync::sleep(timeout.unwrap_or(POLL_MAX).min(*pause));
                *pause = POLL_MAX.min(*pause * 2);
                Ok(true)
            }
        }
    }
}

impl Iterator for Tail {
    type Item = Result<StoredRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let next = self.next_blocking().transpose();
        self.ended = !matches!(next, Some(Ok(_)));
        next
    }
}
