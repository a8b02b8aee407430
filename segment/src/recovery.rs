//! Segment recovery: validates the batches, finds where the valid data ends and rebuilds the indexes.

pub(crate) mod truncate_torn_tail;

use kseg_format::{BatchHeader, CheckedBatch, Offset};

use crate::error::{Error, Result};
use crate::indexes::rebuild::IndexWriter;
use crate::recovery::truncate_torn_tail::{Cut, CutReason};
use crate::scan::{BatchReader, Headers};
use crate::segment::Segment;

/// What a check makes of whole, ascending batches that lie too far from the base offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overflow {
    /// An error: the segment may have to be split ([`Segment::overflow`]).
    Refuse,
    /// Damage: the caller knows that the segment has no such batches.
    Cut,
}

/// Outcome of a check.
#[derive(Debug)]
#[must_use = "what is damaged has to be cut"]
pub struct Checked {
    /// Bytes of whole, checked batches.
    pub valid_bytes: u64,
    /// Offset behind the last of them; the base offset where there is none.
    pub next_offset: Offset,
    /// What is wrong with the bytes behind them, if there are any.
    pub damage: Option<CutReason>,
}

/// Outcome of a recovery.
#[derive(Debug)]
pub struct Recovered {
    /// Bytes of whole, checked batches: the segment's size now.
    pub valid_bytes: u64,
    /// Offset behind the last batch; the base offset where there is none.
    pub next_offset: Offset,
    /// What was cut, if anything.
    pub cut: Option<Cut>,
}

/// What a walk over the last batches found.
#[derive(Debug)]
pub(crate) struct TailScan {
    /// Offset behind the last whole batch; the base offset where there is none.
    pub(crate) next_offset: Offset,
    /// Position at which the whole batches end.
    pub(crate) valid_bytes: u64,
    /// The fault that ends them, if it is one.
    pub(crate) fault: Option<Error>,
    /// Each batch begins at or behind the end of the one before it, and one ends where the index says.
    pub(crate) in_order: bool,
}

impl Segment {
    /// Checks every batch from the first byte on and rebuilds both indexes, then cuts the file before the first bad batch:
    /// [`check`](Self::check) and [`cut`](Self::cut) in one.
    ///
    /// # Errors
    /// As there.
    ///
    /// Source: Kafka `LogSegment.recover`; where kseg differs: what is cut is kept, and an I/O error cuts nothing.
    pub fn recover(&self, each: &mut dyn FnMut(u64, CheckedBatch<'_>)) -> Result<Recovered> {
        let checked = self.check(Overflow::Refuse, each)?;
        self.cut(checked)
    }

    /// Checks every batch from the first byte on (framing, checksum, ascending offsets), hands each good one to `each` and
    /// rebuilds both indexes. What follows the first bad batch stays in the file, for [`cut`](Self::cut) to take off.
    ///
    /// # Errors
    /// [`Error::Io`] where a file cannot be read or written. [`Error::OffsetOverflow`] where whole, ascending batches lie too
    /// far from the base offset, with [`Overflow::Refuse`]: the segment may have to be split.
    pub fn check(&self, overflow: Overflow, each: &mut dyn FnMut(u64, CheckedBatch<'_>)) -> Result<Checked> {
        let _pin = self.indexes.pin();
        self.with_fresh_indexes()?;
        self.reset_aborted()?;
        let file = self.log.open()?;
        let size = self.size();
        let mut walk = BatchReader::new(&*file, 0, size);
        let mut writer = IndexWriter::new(self.base, self.config.index_interval_bytes);
        let mut next = self.base;
        let mut after: Option<Offset> = None;
        let indexes = self.indexes();
        let (reason, valid) = loop {
            let at = walk.position();
            let batch = match walk.next() {
                Ok(Some((_, batch))) => batch.verify().map_err(|e| Error::corrupt(&self.path(), at, e)),
                Ok(None) => break ((at < size).then_some(CutReason::TornTail), at),
                Err(e) => Err(e),
            };
            let batch = match batch {
                Ok(batch) => batch,
                Err(e @ Error::Corrupt { .. }) => break (Some(CutReason::Corrupt(e)), at),
                Err(e) => return Err(e),
            };
            let last = batch.header().last_offset();
            if let Some(found) = goes_back(batch.header(), next) {
                let after = after.unwrap_or(self.base);
                break (Some(CutReason::OffsetsGoBack { after, found }), at);
            }
            if !self.can_hold(last) {
                if self.stray_offset(at + batch.header().size() as u64, last)? {
                    let after = after.unwrap_or(self.base);
                    break (Some(CutReason::OffsetsGoBack { after, found: last }), at);
                }
                if overflow == Overflow::Cut {
                    break (Some(CutReason::TooFar { base: self.base, found: last }), at);
                }
                return Err(Error::OffsetOverflow {
                    path: self.path(),
                    base_offset: self.base,
                    offset: last,
                });
            }
            writer.add(at, batch.header(), &indexes)?;
            each(at, batch);
            after = Some(last);
            next = last.next();
        };
        let largest = writer.finish(&indexes)?;
        drop(indexes);
        let mut tail = self.tail.lock();
        tail.largest = Some(largest);
        tail.bytes_since_index_entry = 0;
        drop(tail);
        let mut indexes = self.indexes_mut();
        indexes.offset.trim(self.base)?;
        indexes.time.trim(self.base)?;
        Ok(Checked { valid_bytes: valid, next_offset: next, damage: reason })
    }

    /// Whether the last segment of a log can be taken as an orderly stop left it. Its end is then `expected`; where that is not
    /// known, the batches behind the last index entry go on from each other. Where it is another, all batches are looked at, and
    /// their checksums, since only what is damaged is a reason to doubt them. Changes nothing.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn is_as_left(&self, expected: Option<Offset>) -> Result<bool> {
        let tail = self.walk_tail()?;
        if expected.map_or(tail.in_order, |end| end == tail.next_offset) {
            return Ok(true);
        }
        let file = self.log.open()?;
        let mut walk = BatchReader::new(&*file, 0, self.size());
        let mut next = self.base;
        loop {
            let last = match walk.next() {
                Ok(Some((_, batch))) if batch.verify().is_err() => return Ok(false),
                Ok(Some((_, batch))) if goes_back(batch.header(), next).is_some() => return Ok(false),
                Ok(Some((_, batch))) => batch.header().last_offset(),
                Ok(None) => return Ok(walk.position() == self.size()),
                Err(Error::Corrupt { .. }) => return Ok(false),
                Err(e) => return Err(e),
            };
            if !self.can_hold(last) {
                return Ok(false);
            }
            next = last.next();
        }
    }

    /// Offset behind the last whole batch; the base offset where there is none.
    ///
    /// # Errors
    /// As [`translate`](Self::translate).
    ///
    /// Source: Kafka `LogSegment.readNextOffset`.
    pub fn next_offset(&self) -> Result<Offset> {
        Ok(self.walk_tail()?.next_offset)
    }

    /// Walks over the batches from the last index entry on.
    pub(crate) fn walk_tail(&self) -> Result<TailScan> {
        let last = self.with_offset_index(|index| Ok(index.last_offset()))?;
        let entry = self.with_offset_index(|index| Ok(index.lookup(last)))?;
        let file = self.log.open()?;
        let mut walk = Headers::new(&*file, u64::from(entry.position), self.size());
        let (mut next_offset, mut in_order) = (self.base, true);
        // Of an old append of several batches the entry names the last offset and the first position.
        let mut met = entry.position == 0;
        let fault = loop {
            match walk.next() {
                Ok(Some((_, header))) => {
                    in_order &= goes_back(&header, next_offset).is_none();
                    met |= header.last_offset() == entry.offset;
                    next_offset = header.next_offset();
                }
                Ok(None) => break None,
                Err(e @ Error::Corrupt { .. }) => break Some(e),
                Err(e) => return Err(e),
            }
        };
        Ok(TailScan { next_offset, valid_bytes: walk.position(), fault, in_order: in_order && met })
    }

    /// Whether an offset too far from the base is a damaged one: whatever follows is below it again.
    fn stray_offset(&self, behind: u64, last: Offset) -> Result<bool> {
        let file = self.log.open()?;
        match BatchReader::new(&*file, behind, self.size()).next() {
            Ok(Some((_, batch))) => Ok(batch.header().last_offset() <= last),
            Ok(None) | Err(Error::Corrupt { .. }) => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Opens both indexes at full size and without an entry, whatever their files hold.
    fn with_fresh_indexes(&self) -> Result<()> {
        let mut indexes = self.indexes_mut();
        self.admit_indexes();
        let size = self.config.index_size_max;
        if indexes.offset.get().is_none() {
            indexes.offset.open(self.base, size)?;
        }
        if indexes.time.get().is_none() {
            indexes.time.open(self.base, size)?;
        }
        indexes.offset.reset(self.base, size as usize)?;
        indexes.time.reset(self.base, size as usize)
    }
}

/// The offset of a batch that is too low, where one is: no batch begins below the end of the one before it, `next`, or ends
/// below its own beginning.
pub(crate) fn goes_back(header: &BatchHeader, next: Offset) -> Option<Offset> {
    let (base, last) = (header.base_offset(), header.last_offset());
    base.filter(|&base| base < next).or((last < base.unwrap_or(next)).then_some(last))
}
