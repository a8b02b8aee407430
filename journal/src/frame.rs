//! File headers and frames as bytes. All integers are big-endian, and the numbers in parentheses are sizes in bytes.
//!
//! | Part | Contents |
//! |---|---|
//! | First 4096 bytes | Two copies of the header, at positions 0 and 2048 |
//! | Header | `ksegjrnl`, version 1 (4), generation (8), random salt (8), CRC-32C (4) |
//! | Optional extent at 1024 | Salt (8), a position that durable frames have reached (8), a durable file length (8), CRC-32C (4) |
//! | Frame header | Salt (8), position in the file (8), end of the previous generation (8), payload length (4), checksum (4) |
//! | Frame payload | Entries, each with its length (4). Zeros follow up to a multiple of 4096 bytes. |
//!
//! A frame's checksum is the CRC-32C of its other header fields and its payload.
//!
//! `kseg-journal.mark` exists while a `Journaled` has a journal. It has two slots of 512 bytes, which are overwritten in turn. Their
//! record is version 1 (1), the generation and salt of the active file and of the other one (8 each), and the position of the last frame
//! or 0 (8). It is written after the frame's sync and before its entries are applied, without a sync of its own. The version alone means
//! that the target has all entries durably. That record precedes the removal of the journal.
//!
//! A checkpoint frees a file by giving it a new generation and salt, so old frames do not match. A frame is written only after the
//! previous one is synced, and shares no block with it. A frame header therefore proves that all earlier frames were durable.
//!
//! If the backend prefers it, as with `+direct` and `uring`, a frame is written with one write-through call instead of a write and a sync.
//! A commit that also writes zeros or the extent still syncs.
//!
//! A commit updates the extent after the file has grown and after every 64 KiB of frames, and so does `close`. A file has an extent only
//! while the other one exists.
//!
//! `remove` clears the extent of the file with the newest entries, durably removes the other file, and then removes the first. If the
//! disk is too full to clear the extent, it renames that file over the other. A single file whose generation lacks the parity of its name
//! is therefore not damage.

use std::ops::Range;

use bytes::{Buf, BufMut, BytesMut};

/// The unit of writes. Writing whole blocks needs no read, and a torn frame cannot damage its predecessor.
pub(crate) const BLOCK: usize = 4096;
/// The largest frame payload, which bounds the memory of a replay.
pub(crate) const PAYLOAD_MAX: usize = 16 << 20;
/// The size of the length before each entry.
pub(crate) const ENTRY_PREFIX: usize = 4;

const MAGIC: &[u8; 8] = b"ksegjrnl";
const VERSION: u32 = 1;

/// The header of a journal file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileHeader {
    pub(crate) generation: u64,
    /// A random value in each frame of this generation. Stale frames and user data cannot match it.
    pub(crate) salt: u64,
}

impl FileHeader {
    const LEN: usize = 32;

    pub(crate) fn encode(self) -> BytesMut {
        let mut half = BytesMut::from(&MAGIC[..]);
        half.put_u32(VERSION);
        half.put_u64(self.generation);
        half.put_u64(self.salt);
        half.put_u32(crc32c::crc32c(&half));
        half.resize(BLOCK / 2, 0);
        BytesMut::from(&half.repeat(2)[..])
    }

    /// Returns the newer of the valid copies in a file's first block.
    pub(crate) fn decode(block: &[u8; BLOCK]) -> Option<FileHeader> {
        let copies = block.chunks(BLOCK / 2).filter_map(|copy| {
            let mut fields = &copy[MAGIC.len() + 4..];
            let header = FileHeader { generation: fields.get_u64(), salt: fields.get_u64() };
            (header.encode()[..Self::LEN] == copy[..Self::LEN]).then_some(header)
        });
        copies.max()
    }
}

/// Evidence of a file's contents, stored in its first block. Without it, a lost tail would look like unused space.
///
/// Its presence also shows that the journal's other file exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    /// A position that the durable frames have reached.
    pub(crate) end: u64,
    /// A length that the file has durably reached.
    pub(crate) len: u64,
}

impl Extent {
    /// The position in the block. It shares no sector with a header.
    const AT: usize = 1024;
    const LEN: usize = 28;

    /// Returns a file's first block.
    pub(crate) fn encode(self, header: FileHeader) -> BytesMut {
        let mut fields = BytesMut::with_capacity(Self::LEN);
        fields.put_u64(header.salt);
        fields.put_u64(self.end);
        fields.put_u64(self.len);
        fields.put_u32(crc32c::crc32c(&fields));
        let mut block = header.encode();
        block[Self::AT..][..Self::LEN].copy_from_slice(&fields);
        block
    }

    /// Returns the extent in a file's first block, if it is valid and of the generation of `header`.
    pub(crate) fn decode(block: &[u8; BLOCK], header: FileHeader) -> Option<Extent> {
        let mut fields = &block[Self::AT + 8..];
        let extent = Extent { end: fields.get_u64(), len: fields.get_u64() };
        (extent.encode(header)[Self::AT..][..Self::LEN] == block[Self::AT..][..Self::LEN]).then_some(extent)
    }
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) salt: u64,
    pub(crate) position: u64,
    /// The position at which the frames of the previous generation end.
    pub(crate) previous_end: u64,
    pub(crate) payload_len: usize,
    /// The stored checksum, if the header was decoded.
    pub(crate) crc: u32,
}

impl FrameHeader {
    pub(crate) const LEN: usize = 32;
    /// The position of the checksum, which is the last field.
    pub(crate) const CRC_AT: usize = Self::LEN - 4;

    /// Returns the size on disk of a frame with `payload_len` bytes of payload.
    pub(crate) fn frame_len(payload_len: usize) -> usize {
        (Self::LEN + payload_len).next_multiple_of(BLOCK)
    }

    /// Completes `frame`, which holds space for this header and then the payload.
    pub(crate) fn seal(self, frame: &mut BytesMut) {
        self.write_fields(frame);
        let crc = self.checksum(frame);
        frame[Self::CRC_AT..Self::LEN].copy_from_slice(&crc.to_be_bytes());
        frame.resize(Self::frame_len(self.payload_len), 0);
    }

    /// Writes the fields before the checksum.
    pub(crate) fn write_fields(self, mut frame: &mut [u8]) {
        frame.put_u64(self.salt);
        frame.put_u64(self.position);
        frame.put_u64(self.previous_end);
        frame.put_u32(self.payload_len as u32);
    }

    /// Reads the fields of a header without verifying them.
    pub(crate) fn decode(block: &[u8; BLOCK]) -> FrameHeader {
        let mut fields = &block[..];
        let (salt, position, previous_end) = (fields.get_u64(), fields.get_u64(), fields.get_u64());
        FrameHeader {
            salt,
            position,
            previous_end,
            payload_len: fields.get_u32() as usize,
            crc: fields.get_u32(),
        }
    }

    /// Returns whether the header has `salt`, except for some damaged bits. That of a stale frame differs in about 32.
    pub(crate) fn has_about(self, salt: u64) -> bool {
        (self.salt ^ salt).count_ones() <= 8
    }

    /// Returns whether `frame` is valid. It must have the length that this header gives.
    pub(crate) fn is_valid(self, frame: &[u8]) -> bool {
        self.crc == self.checksum(frame)
            && self.entries(frame).last().map_or(Self::LEN, |last| last.end) == Self::LEN + self.payload_len
    }

    /// Returns the places of the entries in `frame`, up to the first malformed one.
    pub(crate) fn entries(self, frame: &[u8]) -> impl Iterator<Item = Range<usize>> {
        let (frame, mut end) = (&frame[..Self::LEN + self.payload_len], Self::LEN);
        std::iter::from_fn(move || {
            let (len, rest) = frame[end..].split_first_chunk::<ENTRY_PREFIX>()?;
            let (start, len) = (end + ENTRY_PREFIX, rest.get(..u32::from_be_bytes(*len) as usize)?.len());
            end = start + len;
            Some(start..end)
        })
    }

    pub(crate) fn checksum(self, frame: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&frame[..Self::CRC_AT]), &frame[Self::LEN..][..self.payload_len])
    }
}
