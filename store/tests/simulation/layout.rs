//! Decoding segments and the journal without the store's code, to find the offsets that given bytes hold.

use std::ops::Range;

use kseg_format::Uuid;

const BATCH_HEADER: u64 = 61;
const BLOCK: u64 = 4096;
const FRAME_HEADER: u64 = 32;
const CHUNK_HEADER: u64 = 40;
/// The length field of a chunk that is a deletion.
const DELETION: u64 = u32::MAX as u64;
const BARE: u64 = DELETION - 3;
const BARE_FIELDS: u64 = 24;
const NEW_TOPIC: u64 = DELETION - 2;

#[derive(Clone)]
pub(crate) struct Batch {
    pub(crate) bytes: Range<u64>,
    pub(crate) offsets: Range<u64>,
}

impl Batch {
    pub(crate) fn has_records(&self) -> bool {
        self.bytes.end - self.bytes.start > BATCH_HEADER
    }
}

#[derive(Clone)]
pub(crate) struct Frame {
    /// The header and the payload.
    pub(crate) bytes: Range<u64>,
    pub(crate) chunks: Vec<Chunk>,
}

#[derive(Clone)]
pub(crate) struct Chunk {
    pub(crate) topic_id: Uuid,
    pub(crate) partition: u64,
    pub(crate) offsets: Range<u64>,
    pub(crate) is_deletion: bool,
}

/// Reads a big-endian number. Bytes after the end of the file count as zeros.
fn number(file: &[u8], at: u64, len: u64) -> u64 {
    (at..at + len).fold(0, |number, at| number << 8 | u64::from(*file.get(at as usize).unwrap_or(&0)))
}

/// Returns the batches at the start of a segment.
pub(crate) fn batches(segment: &[u8]) -> Vec<Batch> {
    let mut found = Vec::new();
    let mut at = 0;

    while at + BATCH_HEADER <= segment.len() as u64 && number(segment, at + 16, 1) == 2 {
        let base = number(segment, at, 8);
        let end = at + 12 + number(segment, at + 8, 4);
        let count = number(segment, at + 23, 4) + 1;
        found.push(Batch { bytes: at..end, offsets: base..base.saturating_add(count) });
        at = end;
    }
    found
}

/// Returns the frames of a journal file's current generation.
pub(crate) fn frames(file: &[u8]) -> Vec<Frame> {
    let salt = number(file, 20, 8);
    let mut found = Vec::new();
    let mut at = BLOCK;

    while number(file, at, 8) == salt && number(file, at + 8, 8) == at {
        let end = (at + FRAME_HEADER + number(file, at + 24, 4)).min(file.len() as u64);
        let frame = Frame { bytes: at..end, chunks: chunks(file, at + FRAME_HEADER..end) };
        at = frame.padded_end();
        found.push(frame);
    }
    found
}

impl Frame {
    pub(crate) fn padded_end(&self) -> u64 {
        self.bytes.end.next_multiple_of(BLOCK)
    }
}

fn chunks(file: &[u8], payload: Range<u64>) -> Vec<Chunk> {
    let mut found = Vec::new();
    let mut entry = payload.start;

    while entry < payload.end {
        let mut at = entry + 4;
        entry = payload.end.min(at + number(file, entry, 4));

        while at + CHUNK_HEADER <= entry {
            let len = number(file, at + 36, 4);
            if len == NEW_TOPIC {
                break;
            }
            found.push(Chunk {
                topic_id: Uuid::from_bytes(*file[at as usize..].first_chunk().unwrap()),
                partition: number(file, at + 16, 4),
                offsets: number(file, at + 20, 8)..number(file, at + 28, 8),
                is_deletion: len == DELETION,
            });
            at += CHUNK_HEADER
                + match len {
                    DELETION => 0,
                    BARE => BARE_FIELDS + number(file, at + CHUNK_HEADER, 4),
                    _ => len % (1 << 31),
                };
        }
    }
    found
}
