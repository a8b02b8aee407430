//! Describes invalid bytes, and recognizes a v2 batch whose only damage is in the length or the magic.

use std::ops::Range;

use kseg_format::internal::header_positions::{ATTRIBUTES, CRC, LENGTH, MAGIC};
use kseg_format::{BATCH_OVERHEAD, BatchHeader, HEADER_UP_TO_MAGIC, LOG_OVERHEAD, NewerFormat, Offset};
use kseg_log::internal::inspect::{Claims, Result, field};

use super::{Damage, Item, Walk, span};
use crate::verify::problem::Problem;

/// The number of zeros that a batch may end with before preallocated space, if its length is unknown.
const TRAILING_ZEROS_MAX: u64 = 64;
/// The number of checksums that one search for a newer batch may compute. It keeps the work linear in the file size.
const NEWER_CANDIDATES_MAX: u32 = 64;

/// Writes the length and magic of a v2 batch of `size` bytes into its header.
pub(crate) fn set_frame(header: &mut [u8; BATCH_OVERHEAD], size: u64) {
    let length = i32::try_from(size.saturating_sub(LOG_OVERHEAD as u64)).unwrap_or(-1);
    header[LENGTH..LOG_OVERHEAD].copy_from_slice(&length.to_be_bytes());
    header[MAGIC] = 2;
}

impl Walk<'_> {
    /// Moves past the invalid bytes at the current position and describes them.
    #[cold]
    pub(super) fn skip_invalid(&mut self) -> Result<Item> {
        let (start, size) = (self.scanner.position, self.size());
        let parsed = BatchHeader::read(self.scanner.file.bytes(start, BatchHeader::MAX_LEN)?);
        let data_end = self.scanner.file.data_end()?;
        if start >= data_end {
            self.scanner.position = size;
            return Ok(Item::Zeros(start..size));
        }
        if let Some(newer) = self.scanner.newer_magic()?.and_then(NewerFormat::unambiguous) {
            return self.skip_newer(newer);
        }

        let (Claims { header, end: declared, offsets: claimed }, found) = self.scanner.resume()?;
        // A record can contain a batch, so the search leaves out the bytes that a known header claims.
        let unclaimed = header.map_or(start + 1, |_| declared)..found.unwrap_or(size);
        let found = self.find_newer(unclaimed)?.or(found);
        self.scanner.position = start;

        let reframed = self.reframe(start, found)?;
        let found = found.or(reframed.map(|header| start + header.size() as u64));
        let claimed =
            reframed.map(|header| span(&header)).filter(|offsets| self.scanner.fits(offsets)).or(claimed);
        let (header, intact) = (reframed.or(header), reframed.is_some());
        let end = found.unwrap_or(if (data_end..=size).contains(&declared) { declared } else { size });
        // A complete batch usually ends with zeros: its header count, an empty value, or the value of a marker.
        let usual_zeros =
            if declared == size || header.is_some_and(|header| header.is_control()) { 8 } else { 2 };
        let unwritten = self.scanner.next_base.is_none() && data_end + usual_zeros < declared;
        let torn = found.is_none() && (declared > size || unwritten);
        let (problem, message) = match parsed {
            _ if intact => (
                Problem::Framing,
                "the batch has a wrong length or magic, but its records are intact".to_owned(),
            ),
            Ok(header) if torn => (
                Problem::TornTail,
                format!(
                    "incomplete batch: expected {} bytes, found {}",
                    header.size(),
                    if declared > size { size } else { data_end } - start
                ),
            ),
            Ok(header) if declared > end => (
                Problem::Framing,
                format!(
                    "the batch claims {} bytes, but the next one starts after {}",
                    header.size(),
                    end - start
                ),
            ),
            Ok(header) => {
                (Problem::Checksum, format!("the batch does not match its checksum {:#010x}", header.crc()))
            }
            Err(_) if found.is_none() && data_end - start < BatchHeader::MAX_LEN as u64 => {
                (Problem::TornTail, "incomplete batch header".to_owned())
            }
            Err(error) => (Problem::Framing, error.to_string()),
        };
        let until = self.offset_at(end)?.or(claimed.map(|offsets| offsets.end)).unwrap_or(self.scanner.floor);
        (self.scanner.position, self.resumed_at) = (end, Some(end));
        let offsets = Offset::new(self.scanner.floor)..Offset::new(until);
        Ok(Item::Damage(Damage { problem, bytes: start..end, offsets, header, intact, message }))
    }

    /// Returns the position of the first batch with a newer magic within `bytes`. Moves the scanner.
    fn find_newer(&mut self, bytes: Range<u64>) -> Result<Option<u64>> {
        let offsets = self.scanner.floor..=self.scanner.floor.saturating_add(i32::MAX.into());
        let is_candidate = |at: u64, prefix: &[u8]| {
            prefix[MAGIC] > 2
                && offsets.contains(&i64::from_be_bytes(field(prefix, 0)))
                && at + LOG_OVERHEAD as u64 + u64::from(u32::from_be_bytes(field(prefix, LENGTH)))
                    <= bytes.end
        };

        let end = bytes.end.min(self.scanner.file.data_end()?);
        let mut at = bytes.start;
        let mut candidates = 0;
        while at < end && candidates < NEWER_CANDIDATES_MAX {
            let prefixes = self.scanner.file.at_least(at, HEADER_UP_TO_MAGIC)?.windows(HEADER_UP_TO_MAGIC);
            let count = prefixes.len() as u64;
            let Some((position, _)) = (at..end).zip(prefixes).find(|&(at, prefix)| is_candidate(at, prefix))
            else {
                at = if count == 0 { end } else { at + count };
                continue;
            };

            self.scanner.position = position;
            if self.scanner.newer_magic()?.and_then(NewerFormat::unambiguous).is_some() {
                return Ok(Some(position));
            }
            candidates += 1;
            at = position + 1;
        }
        Ok(None)
    }

    /// Moves past consecutive batches with a newer magic.
    fn skip_newer(&mut self, newer: NewerFormat) -> Result<Item> {
        let start = self.scanner.position;
        while self.scanner.newer_magic()?.is_some() {
            let prefix = self.scanner.file.bytes(self.scanner.position, LOG_OVERHEAD)?;
            self.scanner.position +=
                LOG_OVERHEAD as u64 + u64::from(u32::from_be_bytes(field(prefix, LENGTH)));
        }

        let end = self.scanner.position;
        let until = self.offset_at(end)?.unwrap_or(self.scanner.floor);
        self.resumed_at = Some(end);
        Ok(Item::Damage(Damage {
            problem: Problem::NewerFormat,
            bytes: start..end,
            offsets: Offset::new(self.scanner.floor)..Offset::new(until),
            header: None,
            intact: true,
            message: format!("{newer}; only the checksums were checked"),
        }))
    }

    /// Returns the corrected header at `start`, if the checksum matches up to the `next` batch or the end of the data.
    fn reframe(&mut self, start: u64, next: Option<u64>) -> Result<Option<BatchHeader>> {
        let stored: [u8; BATCH_OVERHEAD] = field(self.scanner.file.bytes(start, BATCH_OVERHEAD)?, 0);
        let first = next.unwrap_or(self.scanner.file.data_end()?).max(start + BATCH_OVERHEAD as u64);
        let last = next.unwrap_or(self.size().min(first + TRAILING_ZEROS_MAX));
        let (mut summed, mut crc) = (start + ATTRIBUTES as u64, 0);
        for end in first..=last {
            self.scanner.file.stream(summed..end, |piece| crc = crc32c::crc32c_append(crc, piece))?;
            summed = end;
            if crc == u32::from_be_bytes(field(&stored, CRC)) {
                let mut corrected = stored;
                set_frame(&mut corrected, end - start);
                // An unchanged header means that a writer has just completed the batch.
                return Ok(BatchHeader::read(&corrected)
                    .ok()
                    .filter(|header| corrected != stored && header.codec().is_ok()));
            }
        }
        Ok(None)
    }
}
