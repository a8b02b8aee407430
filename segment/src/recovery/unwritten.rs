//! Distinguishes a tail that was never completely written from other damage.

use kseg_format::{BatchChecksum, BatchHeader};

use crate::error::Result;
use crate::recovery::Checked;
use crate::recovery::truncate_torn_tail::{each_chunk, is_zero};
use crate::segment::Segment;

/// The number of final zeros that mark a batch as incomplete. Complete batches often end in a few.
const ZEROS_MIN: u64 = 16;
/// The size of an atomic device write. Fewer zeros suffice if they start at a multiple of it.
const SECTOR: u64 = 512;

#[doc(hidden)]
impl Segment {
    /// Returns whether the valid batches found by [`check`](Self::check) are followed only by zeros, or by the start
    /// of one batch of at most `batch_size_max` bytes and then zeros or the end of the file.
    ///
    /// An interrupted write leaves such a tail, and so does copying a file while it is written.
    ///
    /// # Errors
    /// [`Error::Io`](crate::Error::Io) if the file cannot be read.
    pub fn has_unwritten_tail(&self, checked: &Checked, batch_size_max: u64) -> Result<bool> {
        self.is_unwritten_from(checked.valid_bytes, batch_size_max)
    }

    /// Returns whether a sector of the batch at `start` is zeros from its start, or from the start of the batch.
    pub(super) fn has_unwritten_sector(&self, start: u64) -> Result<bool> {
        let (file, size) = (self.log.open()?, self.size());
        let mut head = [0; BatchHeader::MAX_LEN];
        file.read_at(&mut head, start)?;
        let len = BatchHeader::read(&head).map_or(head.len(), |header| header.size());
        let end = size.min(start + len as u64);

        let mut sector = [0; SECTOR as usize];
        let mut at = start;
        while at < end {
            let next = size.min((at + 1).next_multiple_of(SECTOR));
            let part = &mut sector[..(next - at) as usize];
            file.read_at(part, at)?;

            // A valid batch starts with the high bytes of its offset, which are zeros too.
            let is_telling = part.len() >= size_of::<i64>() || at > start;
            if is_telling && is_zero(part) {
                return Ok(true);
            }
            at = next;
        }
        Ok(false)
    }

    pub(super) fn is_unwritten_from(&self, start: u64, batch_size_max: u64) -> Result<bool> {
        let (file, size) = (self.log.open()?, self.size());
        let mut written = start;
        each_chunk(&*file, start..size, |at, bytes| {
            written = bytes.iter().rposition(|&byte| byte != 0).map_or(written, |last| at + last as u64 + 1);
            Ok(written - start <= batch_size_max)
        })?;
        let mut head = [0; BatchHeader::MAX_LEN];
        if written - start < head.len() as u64 {
            return Ok(true);
        }
        file.read_at(&mut head, start)?;
        let (Ok(header), Ok(mut checksum)) = (BatchHeader::read(&head), BatchChecksum::begin(&head)) else {
            return Ok(false);
        };
        let end = start + header.size() as u64;
        let incomplete =
            end > size || written + ZEROS_MIN <= end || written.next_multiple_of(SECTOR) + 1 < end;
        if !incomplete || written - start > batch_size_max {
            return Ok(false);
        }
        // A damaged length also makes a batch look incomplete. The checksum then matches at the batch's real end.
        let mut complete = false;
        each_chunk(
            &*file,
            start + head.len() as u64..size.min(written + batch_size_max).min(end),
            |_, bytes| {
                complete = bytes.iter().any(|&byte| {
                    checksum.add(&[byte]);
                    checksum.clone().verify().is_ok()
                });
                Ok(!complete)
            },
        )?;
        Ok(!complete)
    }
}
