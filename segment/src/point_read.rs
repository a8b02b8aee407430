//! Reading the batch of an offset with a single read, whose range comes from the offset index.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use kseg_format::{Batch, BatchHeader, Offset};
use kseg_index::OffsetPosition;
use kseg_io_backends::{Appender, Done, Ticket};

use crate::lookup::SINGLE_READ_MAX;
use crate::segment::Segment;
use crate::sync::Ordering;

/// The largest range to read. Above this size, a separate lookup costs little in comparison.
const RANGE_MAX: u64 = 256 * 1024;

/// The index entries before an offset, at or after it, and after that one.
type Entries = (OffsetPosition, Option<OffsetPosition>, Option<OffsetPosition>);

/// A part of the file that may have the batch of an offset.
#[derive(Clone, Copy, Debug)]
struct Span {
    /// The index entry at its start.
    entry: OffsetPosition,
    end: u64,
}

impl Span {
    /// Returns the spans to search for `offset` in a file of `size` bytes, in order. `is_dense` is a guess that each batch but the first has an entry.
    #[inline]
    fn candidates(
        (before, at, after): Entries,
        offset: Offset,
        size: u64,
        is_dense: bool,
    ) -> [Option<Span>; 2] {
        let span = |entry: OffsetPosition, to: Option<OffsetPosition>| {
            let end = to.map_or(size, |to| size.min(u64::from(to.position) + BatchHeader::MAX_LEN as u64));
            let len = end.checked_sub(entry.position.into())?;
            (len <= RANGE_MAX).then_some(Span { entry, end })
        };

        match at {
            Some(at) if at.offset == offset => [span(at, after), None],
            // A long interval usually holds only the batch of `before`, which ends below `offset`.
            Some(at)
                if (is_dense && before.position > 0)
                    || u64::from(at.position.saturating_sub(before.position)) > SINGLE_READ_MAX =>
            {
                [span(at, after), span(before, Some(at))]
            }
            _ => [span(before, after), None],
        }
    }

    fn start(self) -> u64 {
        self.entry.position.into()
    }

    fn len(self) -> usize {
        (self.end - self.start()) as usize
    }

    /// Returns the start of the complete batch that contains `offset` in `bytes`, which were read from this span.
    fn find_batch(self, bytes: &[u8], base: Offset, offset: Offset) -> Option<usize> {
        let (mut start, mut next) = (0, base);
        loop {
            let batch = Batch::parse(&bytes[start..]).ok()?;
            let (first, last) = (batch.base_offset()?, batch.last_offset());
            // The checksum does not cover the base offset.
            let matches_entry = start > 0 || self.entry.position == 0 || last == self.entry.offset;
            if !matches_entry || !(next..=offset.min(last)).contains(&first) {
                return None;
            }
            if offset <= last {
                return (!batch.header().overlaps_next(&bytes[start + batch.size()..])).then_some(start);
            }
            (start, next) = (start + batch.size(), batch.next_offset());
        }
    }
}

impl Segment {
    /// Reads the batch that contains `offset`, without verifying it.
    ///
    /// Returns `None` for anything unusual, including errors. The caller must then use [`read`](Self::read),
    /// which reports errors and repairs the index.
    #[doc(hidden)]
    pub fn try_read_batch<'b>(&self, offset: Offset, buffer: &'b mut Vec<u8>) -> Option<Batch<'b>> {
        let entries = self.with_offset_index(|index| Ok(index.entries_around(offset))).ok()?;
        let file = self.log.open().ok()?;

        let search = |span: Span| {
            if let Some(more) = span.len().checked_sub(buffer.len()) {
                buffer.reserve_exact(more);
                buffer.resize(span.len(), 0);
            }
            let len = file.read_at(&mut buffer[..span.len()], span.start()).ok()?;
            span.find_batch(&buffer[..len], self.base, offset)
        };
        let start = Span::candidates(entries, offset, self.size(), self.is_dense())
            .into_iter()
            .flatten()
            .find_map(search)?;
        Batch::parse(&buffer[start..]).ok().inspect(|batch| self.note_batch_size(batch.size()))
    }

    fn is_dense(&self) -> bool {
        self.has_dense_index.load(Ordering::Relaxed)
    }

    /// Assumes that the next lookup is for a batch of about this size.
    #[inline]
    pub(crate) fn note_batch_size(&self, size: usize) {
        let is_dense = size > self.config.index_interval_bytes as usize;
        if is_dense != self.is_dense() {
            self.has_dense_index.store(is_dense, Ordering::Relaxed);
        }
    }

    /// Starts reading the batch that contains `offset`, and later ones up to about `size` bytes or 256 KiB. Does not wait
    /// for the device or for a lock.
    ///
    /// Returns `None` if it would have to, because a file is closed or the index is not in memory, and if the batch is too
    /// large or not yet in the file. The caller must then use [`read`](Self::read).
    #[doc(hidden)]
    pub fn start_read(&self, offset: Offset, size: usize) -> Option<BatchRead> {
        self.indexes.touch();
        let entries =
            self.indexes.lock.try_read()?.offset.read_cached(|index| index.entries_around(offset))?;
        let appender = self.log.try_open()?;
        let file_size = self.size();
        let stable = appender.marks().stable().min(file_size);

        let size = (size as u64).saturating_add(BatchHeader::MAX_LEN as u64).min(RANGE_MAX);
        let extend = |span: Span| {
            let end = span.end.max(stable.min(span.start() + size));
            (end <= stable).then_some(Span { end, ..span })
        };
        let mut spans = Span::candidates(entries, offset, file_size, self.is_dense())
            .into_iter()
            .flatten()
            .filter_map(extend);

        let span = spans.next()?;
        let ticket = appender.start_stable_read(span.start(), span.len());
        Some(BatchRead {
            file: Arc::downgrade(&appender),
            base: self.base,
            offset,
            span,
            ticket,
            next: spans.next(),
        })
    }
}

/// A read that [`Segment::start_read`] has started. It can be waited for, awaited or dropped.
///
/// The result is the position of the batch and the bytes from there on, which are not verified and may end within a later
/// batch. It is `None` for anything unusual, including errors. The caller must then use [`Segment::read`], which reports
/// errors and repairs the index. A truncation of the segment in the meantime makes the result invalid.
#[derive(Debug)]
#[must_use = "the bytes are lost unless the read is waited for or awaited"]
pub struct BatchRead {
    /// A read that is never finished must not keep a deleted file on the disk.
    file: Weak<dyn Appender>,
    base: Offset,
    offset: Offset,
    span: Span,
    ticket: Ticket,
    /// The span to read if this one lacks the batch.
    next: Option<Span>,
}

impl BatchRead {
    /// Returns whether the first read has completed, as it has at once for cached bytes.
    pub fn is_ready(&self) -> bool {
        self.ticket.is_ready()
    }

    /// Blocks until the read has completed.
    pub fn wait(mut self) -> Option<(u64, Bytes)> {
        loop {
            let ticket = std::mem::replace(&mut self.ticket, Ticket::ready(Done::new(Ok(0))));
            if let Poll::Ready(found) = self.search(ticket.wait()) {
                return found;
            }
        }
    }

    /// Looks for the batch in the bytes of a completed read. Returns `Pending` if it has started another read instead.
    fn search(&mut self, done: Done) -> Poll<Option<(u64, Bytes)>> {
        let Ok(bytes) = done.into_bytes() else { return Poll::Ready(None) };
        if let Some(start) = self.span.find_batch(&bytes, self.base, self.offset) {
            return Poll::Ready(Some((self.span.start() + start as u64, bytes.slice(start..))));
        }

        let Some((span, file)) = self.next.take().zip(self.file.upgrade()) else { return Poll::Ready(None) };
        self.span = span;
        self.ticket = file.start_stable_read(span.start(), span.len());
        Poll::Pending
    }
}

impl Future for BatchRead {
    type Output = Option<(u64, Bytes)>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            let done = ready!(Pin::new(&mut self.ticket).poll(context));
            if let found @ Poll::Ready(_) = self.search(done) {
                return found;
            }
        }
    }
}
