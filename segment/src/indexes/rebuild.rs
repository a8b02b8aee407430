//! Rebuilds the offset index and time index from batch headers.

use kseg_format::{BatchHeader, Offset};
use kseg_index::TimestampOffset;
use kseg_io_backends::Verdict;

use crate::error::{Error, Result};
use crate::indexes::Indexes;
use crate::scan::Headers;
use crate::segment::Segment;
use crate::timestamps::has_damaged_timestamp;

impl Segment {
    /// Rebuilds the offset index and time index from the batch headers.
    ///
    /// # Errors
    /// [`Error::Io`] if the `.log` file cannot be read or an index cannot be written.
    pub fn rebuild_indexes(&self) -> Result<()> {
        let mut indexes = self.indexes_mut();
        self.open_offset_index(&mut indexes)?;
        self.open_time_index(&mut indexes)?;
        self.rebuild_into(&mut indexes)
    }

    /// Rebuilds the open indexes, skipping batches that are unreadable or have out-of-range offsets.
    pub(crate) fn rebuild_into(&self, indexes: &mut Indexes) -> Result<()> {
        indexes.time.set_deferred(false);
        self.fill_indexes(indexes).inspect_err(|_| indexes.release())
    }

    /// Applies `change` to the open indexes, after a rebuild if a file has lost entries.
    pub(crate) fn change_indexes(
        &self,
        indexes: &mut Indexes,
        change: impl Fn(&mut Indexes) -> Result<()>,
    ) -> Result<()> {
        match change(indexes) {
            Err(Error::Index { .. }) => self.rebuild_into(indexes).and_then(|()| change(indexes)),
            changed => changed,
        }
    }

    /// Makes room in the open indexes for the entries of `size` bytes of batches.
    pub(crate) fn begin_scan(&self, indexes: &mut Indexes, size: u64) {
        // One more for the final time index entry.
        let entries = self.entries_for(size as usize) + 1;
        indexes.offset.begin_scan(self.config.index_size_max, entries);
        indexes.time.begin_scan(self.config.index_size_max, entries);
    }

    fn fill_indexes(&self, indexes: &mut Indexes) -> Result<()> {
        let size = self.size();
        indexes.offset.clear();
        indexes.time.clear();
        self.begin_scan(indexes, size);

        let file = self.log.open()?;
        let mut walk = Headers::new(&*file, 0, size);
        let mut writer = IndexWriter::new(self.base, self.config.index_interval_bytes);
        let mut ascending = AscendingFilter::default();
        let mut has_skipped = false;
        loop {
            let next = match walk.next() {
                Ok(Some((_, header))) if !self.can_hold(header.last_offset()) => {
                    has_skipped = true;
                    continue;
                }
                Ok(Some((position, header))) if has_damaged_timestamp(&*file, position, &header)? => continue,
                Ok(Some(next)) => ascending.push(next),
                Ok(None) => break,
                Err(Error::Corrupt { .. }) if walk.skip()? => continue,
                Err(Error::Corrupt { .. }) => break,
                Err(e) => return Err(e),
            };
            if let Some((position, header)) = next {
                writer.add(position, &header, indexes)?;
            }
        }
        if has_skipped || walk.position() < size {
            self.has_stopped_early.store(true, crate::sync::Ordering::Relaxed);
        }

        match (ascending.held, ascending.conflicting) {
            // The last two batches conflict, and no third shows which is wrong. Appends continue from the
            // later one, so its timestamp counts. An entry for its offset could make readers skip the earlier
            // one.
            (Some(_), Some((_, later))) => writer.note_time(&later),
            (Some((position, header)), None) => writer.add(position, &header, indexes)?,
            (None, _) => {}
        }
        writer.finish(indexes)?;

        match indexes.trim() {
            // Reads must work on a full disk. The entries stay in memory, and the file is checked when it is opened again.
            Err(error) if error.has_verdict(Verdict::NoSpace) => return Ok(()),
            trimmed => trimmed?,
        }
        self.limit_cache();
        if indexes.active {
            return indexes.set_capacity(self.config.index_size_max);
        }
        // The recovery point may already be past this segment.
        indexes.sync()
    }
}

/// A filter that drops batches with corrupt offsets from a header scan.
///
/// The checksum does not cover the base offset, and a header scan does not verify it anyway. If two
/// consecutive batches are out of order, the next batch determines which one is dropped.
#[derive(Default)]
struct AscendingFilter {
    /// The last offset of the most recently returned batch.
    after: Option<Offset>,
    held: Option<(u64, BatchHeader)>,
    /// A batch whose offsets conflict with `held`.
    conflicting: Option<(u64, BatchHeader)>,
}

impl AscendingFilter {
    /// Adds the next batch. Returns an earlier batch once it is known to be in order.
    fn push(&mut self, next: (u64, BatchHeader)) -> Option<(u64, BatchHeader)> {
        let last = next.1.last_offset();
        if self.after.is_some_and(|after| last <= after) {
            return None;
        }
        let sure = match (self.held, self.conflicting) {
            (Some(held), _) if held.1.last_offset() < last => Some(held),
            // Two consecutive batches show that the offsets of `held` are too high.
            (Some(_), Some(conflicting)) if conflicting.1.last_offset() < last => Some(conflicting),
            (Some(_), Some(conflicting)) => {
                (self.held, self.conflicting) = (Some(conflicting), Some(next));
                return None;
            }
            (Some(_), None) => {
                self.conflicting = Some(next);
                return None;
            }
            (None, _) => None,
        };
        self.after = sure.map(|(_, header)| header.last_offset()).or(self.after);
        (self.held, self.conflicting) = (Some(next), None);
        sure
    }
}

/// A writer that gives scanned batches the same index entries as appending them one by one would.
#[derive(Debug)]
pub(crate) struct IndexWriter {
    base: Offset,
    interval: u64,
    last_indexed: u64,
    largest: TimestampOffset,
}

impl IndexWriter {
    pub(crate) fn new(base: Offset, interval: u32) -> Self {
        let largest = TimestampOffset { timestamp: None, offset: base };
        IndexWriter { base, interval: u64::from(interval), last_indexed: 0, largest }
    }

    /// Creates a writer that continues the open `indexes`, after batches with the `largest` timestamp.
    pub(crate) fn after(self, indexes: &Indexes, largest: TimestampOffset) -> Result<Self> {
        Ok(IndexWriter { last_indexed: indexes.last_offset_entry()?.position.into(), largest, ..self })
    }

    /// Updates the largest timestamp without adding an entry.
    pub(crate) fn note_time(&mut self, header: &BatchHeader) {
        if header.max_timestamp() > self.largest.timestamp {
            self.largest =
                TimestampOffset { timestamp: header.max_timestamp(), offset: header.last_offset() };
        }
    }

    pub(crate) fn add(&mut self, position: u64, header: &BatchHeader, indexes: &Indexes) -> Result<()> {
        self.note_time(header);
        if position.saturating_sub(self.last_indexed) <= self.interval {
            return Ok(());
        }

        self.last_indexed = position;
        if indexes.offset.is_open() {
            indexes.offset.at_end(|index| {
                let last = index.entries().checked_sub(1).map(|slot| index.entry(slot)).transpose()?;
                let is_new = last.is_none_or(|last| {
                    header.last_offset() > last.offset && position > u64::from(last.position)
                });
                if is_new && !index.is_full() {
                    index.append(header.last_offset(), position as u32)?;
                }
                Ok(())
            })?;
        }
        self.add_time(indexes, false)
    }

    /// Adds the final time index entry and returns the largest timestamp.
    pub(crate) fn finish(&self, indexes: &Indexes) -> Result<TimestampOffset> {
        debug_assert!(self.largest.offset >= self.base);
        self.add_time(indexes, true)?;
        Ok(self.largest)
    }

    fn add_time(&self, indexes: &Indexes, is_last: bool) -> Result<()> {
        if !indexes.time.is_open() {
            return Ok(());
        }

        indexes.time.at_end(|index| {
            if (is_last || !index.is_full()) && self.largest.offset >= index.last_entry().offset {
                index.maybe_append(self.largest.timestamp, self.largest.offset, is_last)?;
            }
            Ok(())
        })
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use kseg_format::testing;

    use super::*;
    use crate::SegmentConfig;

    #[test]
    fn writer_skips_an_offset_that_is_already_indexed() {
        let backend = kseg_io_backends::open("memory").unwrap();
        let segment =
            Segment::create(backend, "/".as_ref(), Offset::ZERO, SegmentConfig::default(), 0).unwrap();
        segment.with_room([2, 2], |_| Ok(())).unwrap();
        let header = BatchHeader::read(&testing::padded(testing::stored(5, 0), &[1], 100)).unwrap();
        for _ in 0..2 {
            IndexWriter::new(Offset::ZERO, 0).add(100, &header, &segment.indexes()).unwrap();
        }
        assert_eq!(segment.offset_entries().unwrap().len(), 1);
    }
}
