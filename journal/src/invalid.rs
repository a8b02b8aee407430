//! Examining a frame that fails its checksum.
//!
//! A journal frame with one changed bit is reported, not corrected. Other damage can have the same checksum.

use kseg_io_backends::IoError;

use crate::file::FILE_NAMES;
use crate::frame::{BLOCK, ENTRY_PREFIX, FrameHeader, PAYLOAD_MAX};
use crate::replay::Reader;

/// The reflected polynomial of CRC-32C.
const POLYNOMIAL: u32 = 0x82F6_3B78;
/// The unit in which a power loss drops writes.
const SECTOR: usize = 512;

/// A frame of the current generation that is not valid.
pub(crate) struct InvalidFrame {
    /// The bytes in the file.
    pub(crate) stored: Vec<u8>,
    /// The frame with a valid checksum, if that differs only in one bit or in the header. It was then written completely.
    pub(crate) corrected: Option<(FrameHeader, Vec<u8>)>,
}

impl InvalidFrame {
    /// Reads the frame at `position`. Returns `None` if none starts there, or if its write stopped before the last block.
    pub(crate) fn read(reader: &Reader, position: u64) -> Result<Option<InvalidFrame>, IoError> {
        let mut block = [0; BLOCK];
        reader.file.read_at(&mut block, position)?;
        let found = FrameHeader::decode(&block);
        if !found.has_about(reader.header.salt) {
            return Ok(None);
        }

        let rest = reader.file.len()?.saturating_sub(position);
        let fits = |len: &usize| *len <= PAYLOAD_MAX && FrameHeader::frame_len(*len) as u64 <= rest;
        let read = |len: usize| {
            let mut frame = vec![0; FrameHeader::frame_len(len)];
            reader.file.read_at(&mut frame, position).map(|_| frame)
        };
        let first_entry = block[FrameHeader::LEN..].first_chunk().map_or(0, |len| u32::from_be_bytes(*len));
        let lengths = [found.payload_len, ENTRY_PREFIX.saturating_add(first_entry as usize)];
        let one_bit_off = (0..u32::BITS).map(|bit| found.payload_len ^ (1 << bit));

        for payload_len in lengths.into_iter().chain(one_bit_off).filter(fits) {
            let header = FrameHeader { salt: reader.header.salt, position, payload_len, ..found };
            let stored = read(payload_len)?;
            if let Some(corrected) = correct(header, &stored, header == found) {
                return Ok(Some(InvalidFrame { stored, corrected: Some(corrected) }));
            }
        }

        let Some(payload_len) = lengths.into_iter().find(fits) else { return Ok(None) };
        let stored = read(payload_len)?;
        if lacks_last_block(&stored, position, payload_len) {
            return Ok(None);
        }
        Ok(Some(InvalidFrame { stored, corrected: None }))
    }

    /// Returns whether the frame shows that its write was completed. A lost sector has zeros, or older frames in a reused file.
    pub(crate) fn was_complete(&self, generation: u64) -> bool {
        let is_written = |sector: &[u8]| sector.iter().any(|&byte| byte != 0);
        let sectors = self.stored.chunks(SECTOR);
        if let Some((_, corrected)) = &self.corrected {
            return sectors
                .zip(corrected.chunks(SECTOR))
                .all(|(found, valid)| found == valid || is_written(found));
        }

        let count = self.sector_count();
        // The file can end inside the frame.
        let is_filled = sectors.len() >= count && sectors.take(count).all(is_written);
        count == 1 || (!is_reused(generation) && is_filled)
    }

    /// Returns whether the sectors of an older frame, or of a failed write, could explain a frame that looks complete.
    pub(crate) fn may_be_torn(&self, generation: u64) -> bool {
        match &self.corrected {
            // The first sector has the salt, so it was written.
            Some((_, corrected)) => is_reused(generation) && self.stored[SECTOR..] != corrected[SECTOR..],
            None => self.sector_count() > 1,
        }
    }

    /// Returns the number of sectors before the padding.
    fn sector_count(&self) -> usize {
        let header = FrameHeader::decode(self.stored.first_chunk().expect("a frame has a block"));
        header.payload_len.saturating_add(FrameHeader::LEN).div_ceil(SECTOR)
    }
}

/// Returns whether a file of this generation can have the frames of an earlier one.
fn is_reused(generation: u64) -> bool {
    generation >= FILE_NAMES.len() as u64
}

/// Returns `stored` with the fields of `header` if that is valid, or with `may_flip`, if one more bit makes it valid.
fn correct(mut header: FrameHeader, stored: &[u8], may_flip: bool) -> Option<(FrameHeader, Vec<u8>)> {
    let mut frame = stored.to_vec();
    header.write_fields(&mut frame);

    let difference = header.crc ^ header.checksum(&frame);
    if may_flip && difference.is_power_of_two() {
        header.crc ^= difference;
    } else if may_flip {
        let bit = changed_bit(difference, (FrameHeader::CRC_AT + header.payload_len) as u64)?;
        let byte = (bit / 8) as usize;
        let skipped = if byte < FrameHeader::CRC_AT { 0 } else { size_of::<u32>() };
        frame[byte + skipped] ^= 1 << (bit % 8);
    }

    header.is_valid(&frame).then_some((header, frame))
}

/// Returns whether the last block of a frame has zeros or older data, as after a kill during its write.
fn lacks_last_block(frame: &[u8], position: u64, payload_len: usize) -> bool {
    let Some(last) = frame[BLOCK..].last_chunk::<BLOCK>() else { return false };
    let padding = &frame[FrameHeader::LEN + payload_len..];
    let starts_stale_frame = FrameHeader::decode(last).position == position + (frame.len() - BLOCK) as u64;

    starts_stale_frame || *last == [0; BLOCK] || padding.iter().any(|&byte| byte != 0)
}

/// Returns the bit among `len` bytes whose change alters their CRC-32C by `difference`.
///
/// Other damage also has a result, with a probability of `len` in 2^29. Alone, it is therefore no way to restore data.
pub fn changed_bit(difference: u32, len: u64) -> Option<u64> {
    let mut effect = 1;
    for bit in (0..len.saturating_mul(8)).rev() {
        effect = (effect >> 1) ^ ((effect & 1) * POLYNOMIAL);
        if effect == difference {
            return Some(bit);
        }
    }
    None
}
