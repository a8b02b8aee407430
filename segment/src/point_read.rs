//! Reading one batch with a single read, whose range comes from the offset index.

use kseg_format::{Batch, BatchHeader, Offset};
use kseg_index::OffsetPosition;

use crate::lookup::SINGLE_READ_MAX;
use crate::segment::Segment;

/// The largest range to read. Above this size, a separate lookup costs little in comparison.
const RANGE_MAX: u64 = 256 * 1024;

impl Segment {
    /// Reads the batch that contains `offset`, without verifying it. Not part of the stable API.
    ///
    /// Returns `None` for anything unusual, including errors. The caller must then use [`read`](Self::read),
    /// which reports errors and repairs the index.
    #[doc(hidden)]
    pub fn try_read_batch<'b>(&self, offset: Offset, buffer: &'b mut Vec<u8>) -> Option<Batch<'b>> {
        let (before, at, after) = self.with_offset_index(|index| Ok(index.entries_around(offset))).ok()?;
        let (file, size) = (self.log.open().ok()?, self.size());
        let mut search = |from: OffsetPosition, to: Option<OffsetPosition>| {
            let end = to.map_or(size, |to| size.min(u64::from(to.position) + BatchHeader::MAX_LEN as u64));
            let len = end.checked_sub(from.position.into()).filter(|&len| len <= RANGE_MAX)? as usize;
            if let Some(more) = len.checked_sub(buffer.len()) {
                buffer.reserve_exact(more);
                buffer.resize(len, 0);
            }
            let len = file.read_at(&mut buffer[..len], from.position.into()).ok()?;
            self.find_batch(&buffer[..len], from, offset)
        };
        let start = match at {
            Some(at) if at.offset == offset => search(at, after),
            // A long interval usually holds only the batch of `before`, which ends below `offset`.
            Some(at) if u64::from(at.position.saturating_sub(before.position)) > SINGLE_READ_MAX => {
                search(at, after).or_else(|| search(before, Some(at)))
            }
            _ => search(before, after),
        }?;
        Batch::parse(&buffer[start..]).ok()
    }

    /// Returns the start of the complete batch that contains `offset` in `bytes`, which were read at `entry`.
    fn find_batch(&self, bytes: &[u8], entry: OffsetPosition, offset: Offset) -> Option<usize> {
        let (mut start, mut next) = (0, self.base);
        loop {
            let batch = Batch::parse(&bytes[start..]).ok()?;
            let (first, last) = (batch.base_offset()?, batch.last_offset());
            // The checksum does not cover the base offset.
            let matches_entry = start > 0 || entry.position == 0 || last == entry.offset;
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
