//! Appending batches: validation, the write and the index entries.

use bytes::Bytes;
use kseg_format::{BatchHeader, Batches, HEADER_UP_TO_MAGIC, Offset, Timestamp};
use kseg_index::TimestampOffset;
use kseg_io_backends::Verdict;

use crate::error::{Error, Result};
use crate::recovery::goes_back;
use crate::segment::{Segment, Tail};
use crate::sync::Ordering;

/// Marks `Segment::next_append` as not read from the file yet.
pub(crate) const NEXT_UNKNOWN: u64 = i64::MIN as u64;

/// What an append takes note of, batch by batch.
#[derive(Clone, Copy, Debug)]
struct Noted {
    size: usize,
    last: Offset,
    newest: Option<Timestamp>,
}

impl Noted {
    #[inline]
    fn of(header: &BatchHeader) -> Self {
        Noted { size: header.size(), last: header.last_offset(), newest: header.max_timestamp() }
    }
}

impl Segment {
    /// Appends `batches`, whole batches of which the last offset is `largest`, with one write call; makes the index
    /// entries that fall due, per batch. Returns the position of the first byte.
    ///
    /// On return the bytes can be read; they are durable after [`flush`](Self::flush). An index that is full gets no
    /// entry: lookups walk farther, nothing is lost.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the last batch is incomplete or does not end at `largest`, or if a batch does not start after
    /// the previous one; [`Error::Corrupt`] for an invalid header. Checksums are not verified. With these and with
    /// [`Error::OffsetOverflow`], [`Error::TooLarge`]: nothing is written. [`Error::Io`]: the size has not moved; if
    /// the extent of the write is unknown the file takes no further write. Where the disk is full, be it for the index entries,
    /// nothing is written.
    ///
    /// Source: Kafka `LogSegment.append`.
    pub fn append(&self, largest: Offset, batches: Bytes) -> Result<u64> {
        if batches.is_empty() {
            return Ok(self.size());
        }
        if !self.can_hold(largest) {
            let (path, base_offset) = (self.path(), self.base);
            return Err(Error::OffsetOverflow { path, base_offset, offset: largest });
        }
        // Before the bytes are there: an index that is missing is rebuilt from them.
        if !self.indexes_open.load(Ordering::Relaxed) {
            self.open_indexes()?;
        }
        if self.entries_ahead.load(Ordering::Relaxed) == 0 {
            // Loads the largest timestamp, so that `note` needs no I/O for it after the write.
            self.largest()?;
        }
        let first = self.validate(largest, &batches)?;
        self.entries_for(batches.len())?;
        let write = |batches| {
            self.log
                .append(batches)
                .inspect(|_| self.next_append.store(largest.next().get() as u64, Ordering::Relaxed))
        };
        let corrupt = |at: usize| move |e| Error::corrupt(&self.path(), at as u64, e);
        if first.size == batches.len() {
            // One batch, as nearly always: its bytes are given away, and their owner is the only one.
            let start = write(batches)?;
            let mut tail = self.tail.lock();
            self.note(&mut tail, start, first)?;
            return Ok(start);
        }
        let start = write(batches.clone())?;
        let mut tail = self.tail.lock();
        let mut walk = Batches::new(&batches);
        loop {
            let at = walk.position();
            let Some(batch) = walk.next() else { break };
            let batch = Noted::of(batch.map_err(corrupt(at))?.header());
            self.note(&mut tail, start + at as u64, batch)?;
        }
        Ok(start)
    }

    /// Applies recovery's rules for framing and order to the headers of an append. Returns the first batch.
    #[inline]
    fn validate(&self, largest: Offset, batches: &[u8]) -> Result<Noted> {
        let mut next = match self.next_append.load(Ordering::Relaxed) {
            NEXT_UNKNOWN => self.next_offset()?,
            known => Offset::new(known as i64),
        };
        let (mut walk, mut first) = (Batches::new(batches), None);
        loop {
            let at = walk.position();
            let Some(batch) = walk.next() else {
                return Err(self.rejected(at, format_args!("the remaining bytes are not a whole batch")));
            };
            let batch = batch.map_err(|e| Error::corrupt(&self.path(), at as u64, e))?;
            if let Some(found) = goes_back(batch.header(), next) {
                return Err(self.rejected(
                    at,
                    format_args!("offset {found} is out of order (the next free offset is {next})"),
                ));
            }
            let first = *first.get_or_insert_with(|| Noted::of(batch.header()));
            let (last, is_final) = (batch.header().last_offset(), walk.position() == batches.len());
            if last > largest || (is_final && last != largest) {
                return Err(
                    self.rejected(at, format_args!("expected largest offset {largest}, found {last}"))
                );
            }
            if is_final {
                return Ok(first);
            }
            next = last.next();
        }
    }

    #[cold]
    fn rejected(&self, at: usize, cause: std::fmt::Arguments<'_>) -> Error {
        Error::InvalidArgument {
            what: format!("{}: invalid append at byte {at}: {cause}", self.path().display()),
        }
    }

    /// Makes the next append read the end offset from the file. Called before batches are removed.
    pub(crate) fn forget_next_offset(&self) {
        self.next_append.store(NEXT_UNKNOWN, Ordering::Relaxed);
    }

    /// What the appending side keeps of a batch that has been written, and its index entry if one is due.
    fn note(&self, tail: &mut Tail, position: u64, batch: Noted) -> Result<()> {
        if position == 0 {
            self.first_timestamp.note(tail, batch.newest);
        }
        // Known since the indexes were opened, so that nothing can fail here that did not before the write.
        let mut so_far = self.largest_in(tail)?;
        if batch.newest > so_far.timestamp {
            so_far = TimestampOffset { timestamp: batch.newest, offset: batch.last };
            tail.largest = Some(so_far);
        }
        if tail.bytes_since_index_entry > u64::from(self.config.index_interval_bytes) {
            match self.or_anew(self.add_entry(batch.last, position as u32, so_far)) {
                Ok(()) => tail.bytes_since_index_entry = 0,
                // The batch is written and the indexes are sparse: the next batch gets the entry.
                Err(error) if error.is_resource_limit() => {}
                Err(error) => return Err(error),
            }
        }
        tail.bytes_since_index_entry += batch.size as u64;
        Ok(())
    }

    /// Takes space for the index entries that `len` bytes of batches can have, and for the one that ends the time index.
    #[inline]
    fn entries_for(&self, len: usize) -> Result<()> {
        let apart = (self.config.index_interval_bytes as usize).max(HEADER_UP_TO_MAGIC);
        let most = len / apart + 1;
        if self.entries_ahead.load(Ordering::Relaxed) >= most as u64 {
            return Ok(());
        }
        let indexes = self.indexes();
        let reach = || indexes.offset.reach(most).and_then(|()| indexes.time.reach(most + 1));
        match reach() {
            // What the log file's engine took ahead may be all that there was: it is given back, and taken again in smaller steps.
            Err(Error::Io(full)) if full.verdict() == Verdict::NoSpace => {
                self.log.give_back()?;
                reach()?;
            }
            reached => reached?,
        }
        let ahead = indexes.offset.ahead().min(indexes.time.ahead().saturating_sub(1));
        self.entries_ahead.store(ahead, Ordering::Relaxed);
        Ok(())
    }

    /// An index that refuses the entry of a batch that is in the segment holds what is not the segment's: both are made anew from
    /// the batches, that one included.
    pub(crate) fn or_anew(&self, added: Result<()>) -> Result<()> {
        match added {
            Err(Error::Index { .. }) => self.rebuild_indexes(),
            added => added,
        }
    }

    /// Both indexes get the entry of a batch, as far as they have room.
    fn add_entry(&self, last: Offset, position: u32, largest: TimestampOffset) -> Result<()> {
        let ahead = self.entries_ahead.load(Ordering::Relaxed);
        self.entries_ahead.store(ahead.saturating_sub(1), Ordering::Relaxed);
        self.with_both(|indexes, offsets, times| {
            if !offsets.is_full() {
                indexes.offset.reach(1)?;
                offsets.append(last, position).map_err(|e| Error::index(indexes.offset.path(), e))?;
            }
            if !times.is_full() {
                indexes.time.reach(1)?;
                times
                    .maybe_append(largest.timestamp, largest.offset, false)
                    .map_err(|e| Error::index(indexes.time.path(), e))?;
            }
            self.fullness.note(offsets, times);
            Ok(())
        })
    }

    /// Counts the batches behind the last index entry towards the next one, as if they had just been appended. An opening
    /// begins to count anew.
    ///
    /// # Errors
    /// [`Error::Io`] where an index cannot be opened.
    pub fn count_from_last_entry(&self) -> Result<()> {
        let entry = self.with_indexes(|offsets, _| Ok(offsets.lookup(offsets.last_offset()).position))?;
        self.tail.lock().bytes_since_index_entry = self.size().saturating_sub(u64::from(entry));
        Ok(())
    }
}
