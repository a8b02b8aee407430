//! The reference for lookups by offset.

use std::hint::black_box;
use std::time::Duration;

use kseg_format::{BATCH_OVERHEAD, LOG_OVERHEAD};

use super::{Store, repeat};
use crate::contest::{Slice, Work};
use crate::error::BenchError;
use crate::payload::Random;

/// An offset index entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    /// Offset minus the segment's base offset.
    pub(crate) relative: u32,
    /// The batch's position in the file.
    pub(crate) position: u32,
}

/// A segment file and its offset index.
#[derive(Debug)]
pub(crate) struct Indexed {
    /// Offset of its first record.
    pub(crate) base: u64,
    /// The total size of the preceding segments.
    pub(crate) place: u64,
    pub(crate) len: u64,
    pub(crate) entries: Vec<IndexEntry>,
    pub(crate) store: Store,
}

/// The largest gap between index entries that is fetched with one read. The log uses the same limit.
const SCAN_BYTES: usize = 8 << 10;

impl Indexed {
    /// Returns the position of the batch that contains `offset`, fetching file contents with `read`.
    fn find(
        &self,
        offset: u64,
        buffer: &mut [u8],
        mut read: impl FnMut(&mut [u8], u64) -> Result<(), BenchError>,
    ) -> Result<u64, BenchError> {
        let relative = offset - self.base;
        let index = self.entries.partition_point(|entry| u64::from(entry.relative) < relative);
        let next = self.entries.get(index);
        let mut position = index.checked_sub(1).map_or(0, |i| u64::from(self.entries[i].position));
        let last = next.map_or(self.len - BATCH_OVERHEAD as u64, |entry| entry.position.into());
        let gap = (last - position) as usize;
        // An entry holds its batch's last offset, and large batches have an entry each.
        if next.is_some_and(|entry| gap > SCAN_BYTES || u64::from(entry.relative) == relative) {
            read(&mut buffer[..BATCH_OVERHEAD], last)?;
            if Header::parse(buffer).base_offset <= offset {
                return Ok(last);
            }
        }
        let window = &mut buffer[..BATCH_OVERHEAD + if gap > SCAN_BYTES { 0 } else { gap }];
        loop {
            read(window, position)?;
            let mut at = 0;
            while let Some(header) = window.get(at..at + BATCH_OVERHEAD).map(Header::parse) {
                if header.last_offset >= offset {
                    return Ok(position + at as u64);
                }
                at += header.size;
            }
            position += at as u64;
        }
    }
}

/// The fields of a v2 batch header that a lookup needs.
struct Header {
    base_offset: u64,
    last_offset: u64,
    size: usize,
}

impl Header {
    #[inline]
    fn parse(bytes: &[u8]) -> Header {
        let field = |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let base_offset = u64::from(field(0)) << 32 | u64::from(field(4));
        let last_offset = base_offset + u64::from(field(23));
        Header { base_offset, last_offset, size: LOG_OVERHEAD + field(8) as usize }
    }
}

/// The lookup reference: binary searches over the files and their index entries, then one read.
#[derive(Debug)]
pub(crate) struct SearchLoop {
    bases: Vec<u64>,
    files: Vec<Indexed>,
    end: u64,
    random: Random,
    buffer: Vec<u8>,
}

/// Lookups between two clock readings.
pub(crate) const LOOKUPS: u64 = 256;
/// Lookups included in the result hash.
pub(crate) const CHECKED_LOOKUPS: u64 = 10_000;
/// The seed of the offsets looked up.
pub(crate) const LOOKUP_SEED: u64 = 11;

impl SearchLoop {
    /// Looks up offsets in `0..end`. `files` is sorted and starts at offset 0.
    pub(crate) fn new(files: Vec<Indexed>, end: u64) -> SearchLoop {
        let bases = files.iter().map(|file| file.base).collect();
        SearchLoop {
            bases,
            files,
            end,
            random: Random::new(LOOKUP_SEED),
            buffer: vec![0; SCAN_BYTES + BATCH_OVERHEAD],
        }
    }

    fn find(&mut self, offset: u64) -> Result<u64, BenchError> {
        let file = &self.files[self.bases.partition_point(|&base| base <= offset) - 1];
        Ok(file.place + file.find(offset, &mut self.buffer, |into, at| file.store.read(into, at))?)
    }
}

impl Work for SearchLoop {
    fn check(&mut self) -> Result<u64, BenchError> {
        let mut random = Random::new(LOOKUP_SEED);
        let mut hash = 0;
        for _ in 0..CHECKED_LOOKUPS {
            let position = self.find(random.below(self.end))?;
            hash = crc32c::crc32c_append(hash, &position.to_be_bytes());
        }
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        repeat(at_least, || {
            for _ in 0..LOOKUPS {
                let offset = self.random.below(self.end);
                black_box(self.find(offset)?);
            }
            Ok(LOOKUPS)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supply::Supply;

    const MOMENT: Duration = Duration::from_millis(2);

    #[test]
    fn a_search_finds_the_batch_that_holds_the_offset() {
        let mut supply = Supply::new(1 << 10, 100).unwrap();
        let (len, records) = (supply.batch_len() as u32, supply.records() as u32);
        let mut files = Vec::new();
        for first in [0, 20u32] {
            let mut file = Vec::new();
            for i in first..first + 20 {
                let mut batch = supply.one();
                batch[..8].copy_from_slice(&u64::from(i * records).to_be_bytes());
                file.extend_from_slice(&batch);
            }
            // An entry for every fourth batch, none for the first.
            let entries =
                (1..5).map(|i| IndexEntry { relative: i * 4 * records + records - 1, position: i * 4 * len });
            let (base, place) = ((first * records).into(), (first * len).into());
            files.push(Indexed {
                base,
                place,
                len: file.len() as u64,
                entries: entries.collect(),
                store: Store::Memory(file.into()),
            });
        }
        let end = u64::from(40 * records);
        let mut search = SearchLoop::new(files, end);
        for offset in 0..end {
            assert_eq!(
                search.find(offset).unwrap(),
                offset / u64::from(records) * u64::from(len),
                "offset {offset}"
            );
        }
        assert_eq!(search.check().unwrap(), search.check().unwrap());
        assert!(search.slice(MOMENT).unwrap().units >= LOOKUPS);
    }

    #[test]
    fn a_lookup_takes_one_read() {
        for (batch_bytes, batches_per_entry) in [(16 << 10, 1), (1 << 10, 5)] {
            let mut supply = Supply::new(batch_bytes, 100).unwrap();
            let (len, records) = (supply.batch_len() as u32, supply.records() as u32);
            let (mut bytes, mut entries) = (Vec::new(), Vec::new());
            for i in 0..18 {
                bytes.extend_from_slice(&u64::from(i * records).to_be_bytes());
                bytes.extend_from_slice(&supply.one()[8..]);
                if i > 0 && i % batches_per_entry == 0 {
                    entries.push(IndexEntry { relative: (i + 1) * records - 1, position: i * len });
                }
            }
            let store = Store::Memory(bytes.into());
            let file = Indexed { base: 0, place: 0, len: (18 * len).into(), entries, store };
            for offset in 0..18 * records {
                let mut reads = 0;
                let found = file.find(offset.into(), &mut [0; SCAN_BYTES + BATCH_OVERHEAD], |into, at| {
                    reads += 1;
                    file.store.read(into, at)
                });
                assert_eq!(found.unwrap(), u64::from(offset / records * len));
                // The first batch has no index entry. If it is large, the log also needs a second read.
                let expected = if batches_per_entry == 1 && offset < records { 2 } else { 1 };
                assert_eq!(reads, expected, "offset {offset}");
            }
        }
    }
}
