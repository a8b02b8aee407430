//! Reading batch headers across segments.

use std::ops::ControlFlow;

use kseg_format::{BatchHeader, Offset};
use kseg_segment::{BatchPlace, Headers, Result, Segment};

use crate::kafka::partition::segment_list::Segments;

/// The base offset of a segment, and a position in its file. The order is that of the log.
pub(super) type Place = (Offset, u64);

impl Segments {
    /// Returns the first batch that ends at or after `offset`, and the base offset of its segment.
    pub(crate) fn batch_at(&self, offset: Offset) -> Result<Option<(Offset, BatchPlace)>> {
        for segment in self.starting_at(offset) {
            if let Some(batch) = segment.translate(offset)? {
                return Ok(Some((segment.base_offset(), batch)));
            }
        }
        Ok(None)
    }

    /// Calls `each` with the position and the header of the batches from `start` on, until it breaks.
    ///
    /// The walk also ends at an incomplete batch. Returns the place after the last batch that `each` got.
    pub(super) fn walk_headers(
        &self,
        start: Place,
        mut each: impl FnMut(&Segment, u64, &BatchHeader) -> Result<ControlFlow<()>>,
    ) -> Result<Place> {
        let mut end = start;
        for segment in self.starting_at(start.0) {
            let base = segment.base_offset();
            let all = segment.region_from(None)?;
            let size = all.len() as u64;

            let mut headers = Headers::new(&**all.file(), if base == start.0 { start.1 } else { 0 }, size);
            while let Some((position, header)) = headers.next()? {
                if each(segment, position, &header)?.is_break() {
                    return Ok((base, headers.position()));
                }
            }

            end = (base, headers.position());
            if headers.position() < size {
                break;
            }
        }
        Ok(end)
    }
}
