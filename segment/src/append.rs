//! Appending batches: validation, the write and the index entries.

use bytes::Bytes;
use kseg_format::{BatchHeader, Batches, HEADER_UP_TO_MAGIC, Offset, Timestamp};
use kseg_index::TimestampOffset;

use crate::error::{Error, Result};
use crate::indexes::blocks::BLOCK_LEN;
use crate::indexes::last_entry;
use crate::indexes::{Full, Indexes};
use crate::recovery::out_of_order_offset;
use crate::segment::{AppendState, Segment};
use crate::sync::Ordering;

/// Marks `Segment::next_append` as not read from the file yet.
pub(crate) const NEXT_UNKNOWN: u64 = i64::MIN as u64;

/// The header fields needed to index an appended batch.
#[derive(Clone, Copy, Debug)]
struct BatchSummary {
    size: usize,
    base: Option<Offset>,
    last: Offset,
    newest: Option<Timestamp>,
}

impl BatchSummary {
    #[inline]
    fn of(header: &BatchHeader) -> Self {
        BatchSummary {
            size: header.size(),
            base: header.base_offset(),
            last: header.last_offset(),
            newest: header.max_timestamp(),
        }
    }
}

/// The entries of both indexes for one batch.
#[derive(Clone, Copy)]
struct Entry {
    last: Offset,
    position: u32,
    largest: TimestampOffset,
}

impl Segment {
    /// Appends complete batches in one write, updates the indexes and returns the position of the first byte
    /// written.
    ///
    /// `largest` must be the last offset of the last batch. Checksums are not verified. The data is readable
    /// on return and durable after [`flush`](Self::flush). A full index gets no more entries, which only
    /// slows down lookups.
    ///
    /// # Errors
    /// Nothing is written in these cases:
    /// - [`Error::InvalidArgument`] if the last batch is incomplete or does not end at `largest`, or if a
    ///   batch does not start after the previous one. Also if the file has a torn tail and was not recovered.
    /// - [`Error::Corrupt`] if a header is invalid.
    /// - [`Error::OffsetOverflow`] or [`Error::TooLarge`] if the batches do not fit in the segment.
    /// - [`Error::Io`] if the disk has no space for the batches, or for the first entry of the time index.
    ///
    /// Any other failed write returns [`Error::Io`] and leaves the size unchanged. If it is unknown how much
    /// was written, the file rejects all later writes.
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
        let _change = self.begin_change()?;
        let first = self.validate(largest, &batches)?;
        self.rules.has_appended.store(true, Ordering::Relaxed);
        if !self.is_prepared.load(Ordering::Relaxed) {
            self.prepare_indexes()?;
        }
        let corrupt = |at: usize| move |e| Error::corrupt(&self.path(), at as u64, e);
        if first.size == batches.len() {
            // Fast path for a single batch: move the buffer instead of sharing it.
            let start = self.write(largest, batches)?;
            let mut tail = self.tail.lock();
            self.note_append(&mut tail, first.base, start);
            if let Some(entry) = self.note_batch(&mut tail, start, first)? {
                self.index(&mut tail, &[entry])?;
            }
            if start == 0 {
                self.anticipate_close(first);
            }
            return Ok(start);
        }
        let start = self.write(largest, batches.clone())?;
        let mut tail = self.tail.lock();
        self.note_append(&mut tail, first.base, start);
        let mut entries = Vec::new();
        let mut walk = Batches::new(&batches);
        loop {
            let at = walk.position();
            let Some(batch) = walk.next() else { break };
            let batch = BatchSummary::of(batch.map_err(corrupt(at))?.header());
            entries.extend(self.note_batch(&mut tail, start + at as u64, batch)?);
        }
        if !entries.is_empty() {
            self.index(&mut tail, &entries)?;
        }
        Ok(start)
    }

    /// Writes batches that end at `largest`. Inlined, because each return after a system call is mispredicted.
    #[inline(always)]
    fn write(&self, largest: Offset, batches: Bytes) -> Result<u64> {
        let start = self.log.append(batches)?;
        self.remember_next_offset(largest.next());
        Ok(start)
    }

    /// Fills the slot of a new time index with the entry that a close adds if `batch` stays the only one.
    #[cold]
    fn anticipate_close(&self, batch: BatchSummary) {
        let Some(newest) = batch.newest else { return };
        let offset = (batch.last.get() - self.base.get()) as u32;
        self.indexes().time.fill_slot([&newest.get().to_be_bytes()[..], &offset.to_be_bytes()].concat());
    }

    /// Applies recovery's rules for framing and order to the headers of an append. Returns the first batch.
    #[inline]
    fn validate(&self, largest: Offset, batches: &[u8]) -> Result<BatchSummary> {
        let mut next = match self.next_append.load(Ordering::Relaxed) {
            NEXT_UNKNOWN => self.read_append_offset()?,
            known => Offset::new(known as i64),
        };
        let (mut walk, mut first) = (Batches::partial(batches), None);
        loop {
            let at = walk.position();
            let Some(batch) = walk.next() else {
                return Err(self.rejected(at, format_args!("the remaining bytes are not a whole batch")));
            };
            let batch = batch.map_err(|e| Error::corrupt(&self.path(), at as u64, e))?;
            if let Some(found) = out_of_order_offset(batch.header(), next)
                && !(at == 0 && self.has_damaged_end(found)?)
            {
                return Err(self.rejected(
                    at,
                    format_args!("offset {found} is out of order (the next free offset is {next})"),
                ));
            }
            let first = *first.get_or_insert_with(|| BatchSummary::of(batch.header()));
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

    /// Returns whether a lean segment only seems to end after `offset`, because its end was read from a damaged header.
    #[cold]
    fn has_damaged_end(&self, offset: Offset) -> Result<bool> {
        let was_read = self.next_append.load(Ordering::Relaxed) == NEXT_UNKNOWN;
        Ok(was_read && self.log.is_lean() && offset > self.base && !self.is_as_left(Some(offset))?)
    }

    #[cold]
    fn rejected(&self, at: usize, cause: std::fmt::Arguments<'_>) -> Error {
        Error::InvalidArgument {
            what: format!("{}: invalid append at byte {at}: {cause}", self.path().display()),
        }
    }

    /// Keeps the end offset that an append or a recovery has checked, so that later damage to the file cannot refuse an append.
    pub(crate) fn remember_next_offset(&self, next: Offset) {
        self.next_append.store(next.get().cast_unsigned(), Ordering::Relaxed);
    }

    /// Makes the next append read the end offset from the file, and reads find their batches there. Called before batches are
    /// removed.
    pub(crate) fn forget_next_offset(&self) {
        self.recent_appends.clear();
        self.rules.has_known_end.store(true, Ordering::Relaxed);
        self.next_append.store(NEXT_UNKNOWN, Ordering::Relaxed);
    }

    /// Updates the cached timestamps for a written batch, and returns its entry if one is due.
    #[inline(always)]
    fn note_batch(
        &self,
        tail: &mut AppendState,
        position: u64,
        batch: BatchSummary,
    ) -> Result<Option<Entry>> {
        if position == 0 {
            self.first_timestamp.note(tail, batch.newest);
        }
        // `append` loaded this before the write, so it cannot fail here.
        let mut so_far = match tail.largest {
            Some(largest) => largest,
            None => self.largest_in(tail)?,
        };
        if batch.newest > so_far.timestamp {
            so_far = TimestampOffset { timestamp: batch.newest, offset: batch.last };
            tail.largest = Some(so_far);
        }

        let is_due = tail.bytes_since_index_entry > u64::from(self.config.index_interval_bytes);
        if is_due {
            self.note_batch_size(batch.size);
            tail.bytes_since_index_entry = 0;
        }
        tail.bytes_since_index_entry += batch.size as u64;
        Ok(is_due.then_some(Entry { last: batch.last, position: position as u32, largest: so_far }))
    }

    /// Adds the entries of one write.
    fn index(&self, tail: &mut AppendState, entries: &[Entry]) -> Result<()> {
        match self.rebuild_if_rejected(self.add_entries(entries)) {
            // The batches are written and the indexes are sparse: the next batch gets an entry.
            Err(error) if error.is_resource_limit() => {
                tail.bytes_since_index_entry += u64::from(self.config.index_interval_bytes);
                Ok(())
            }
            added => added,
        }
    }

    /// Does the index work that can fail before a batch is written.
    #[cold]
    fn prepare_indexes(&self) -> Result<()> {
        // Rebuilding a missing index after the write would index the new batches twice.
        let has_slot = self.with_indexes(|indexes| Ok(indexes.time.has_slot()))?;
        // `note_batch` then needs no I/O. A new entry would hide that the time index has lost its end.
        self.verified_largest()?;

        if !has_slot {
            self.indexes_mut().time.write_slot()?;
        }
        self.is_prepared.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the most entries that `len` bytes of batches can add to an index.
    #[inline]
    pub(crate) fn entries_for(&self, len: usize) -> usize {
        len / (self.config.index_interval_bytes as usize).max(HEADER_UP_TO_MAGIC) + 1
    }

    /// Rebuilds both indexes if one rejected a valid entry or has lost entries, so that it does not match the segment.
    pub(crate) fn rebuild_if_rejected(&self, added: Result<()>) -> Result<()> {
        match added {
            Err(Error::Index { .. }) => self.rebuild_indexes(),
            added => added,
        }
    }

    /// Adds the entries to each index that is not full, and writes the indexes when one starts another block.
    fn add_entries(&self, entries: &[Entry]) -> Result<()> {
        let last_blocks = |indexes: &Indexes| {
            [indexes.offset.used(), indexes.time.used()].map(|used| used.saturating_sub(1) / BLOCK_LEN)
        };
        let has_new_block = self.with_room([entries.len(); 2], |indexes| {
            let before = last_blocks(indexes);
            let offset = indexes.offset.at_end(|index| {
                for entry in entries.iter().take_while(|_| !index.is_full()) {
                    index.append(entry.last, entry.position)?;
                }
                Ok(index.is_full())
            })?;
            let time = indexes.time.at_end(|index| {
                for entry in entries.iter().take_while(|_| !index.is_full()) {
                    index.maybe_append(entry.largest.timestamp, entry.largest.offset, false)?;
                }
                Ok(index.is_full())
            })?;

            self.fullness.note(Full { offset, time });
            Ok(last_blocks(indexes) != before)
        })?;

        if has_new_block {
            // The batches are written, so the append must succeed. Sealing reports an error that lasts.
            let _ = self.write_indexes();
            self.limit_cache();
        }
        Ok(())
    }

    /// Counts the existing bytes after the last index entry toward `index.interval.bytes`. Without this call,
    /// the count starts at zero when the segment is opened.
    ///
    /// # Errors
    /// [`Error::Io`] if an index cannot be opened.
    #[doc(hidden)]
    pub fn count_from_last_entry(&self) -> Result<()> {
        let entry = self.with_offset_index(last_entry)?.position;
        self.tail.lock().bytes_since_index_entry = self.size().saturating_sub(u64::from(entry));
        Ok(())
    }
}
