//! Reference loops: the least work that a scenario requires, written directly over system calls and memory.
//!
//! A reference uses the same optimizations as the log and the same input in the same cache state. Its result is verified
//! like the log's.

use std::fmt;
use std::fs::{self, File};
use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kseg_format::{BATCH_OVERHEAD, LOG_OVERHEAD};
use kseg_io_backends::{Advice, Backend, Op, OpenHow, RawFile, Reserve, Space, StdBackend};

use crate::contest::{Slice, Watch, Work};
use crate::error::{BenchError, expect};
use crate::payload::Random;

/// The input of a reference loop.
#[derive(Clone)]
pub(crate) enum Store {
    /// A file's path and handle.
    File(PathBuf, std::sync::Arc<File>),
    /// Bytes in memory.
    Memory(Bytes),
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Store::File(path, _) => write!(f, "File({})", path.display()),
            Store::Memory(bytes) => write!(f, "Memory({} bytes)", bytes.len()),
        }
    }
}

impl Store {
    /// Opens an existing file for reading.
    pub(crate) fn open(path: &Path) -> Result<Store, BenchError> {
        let file = File::open(path).map_err(BenchError::io("open", path))?;
        Ok(Store::File(path.to_owned(), file.into()))
    }

    /// Fills `into` from position `at` with a `pread` or a memory copy.
    pub(crate) fn read(&self, into: &mut [u8], at: u64) -> Result<(), BenchError> {
        match self {
            Store::File(path, file) => file.read_exact_at(into, at).map_err(BenchError::io("read", path)),
            Store::Memory(bytes) => {
                let at = at as usize;
                into.copy_from_slice(&bytes[at..at + into.len()]);
                Ok(())
            }
        }
    }
}

/// Returns whether the CRC-32C of a v2 batch is valid.
pub(crate) fn crc_is_right(batch: &[u8]) -> bool {
    let stored = u32::from_be_bytes([batch[17], batch[18], batch[19], batch[20]]);
    crc_fast::crc32_iscsi(&batch[21..]) == stored
}

/// Returns the error for a corrupt batch at position `at`.
pub(crate) fn wrong_crc(at: u64) -> BenchError {
    BenchError::Wrong {
        what: format!("the CRC validity of the batch at position {at}"),
        expected: 1,
        found: 0,
    }
}

/// Calls `step`, which returns the units it completed, for at least `at_least` without stopping the clock.
pub(crate) fn repeat(
    at_least: Duration,
    mut step: impl FnMut() -> Result<u64, BenchError>,
) -> Result<Slice, BenchError> {
    let mut watch = Watch::new(at_least);
    watch.time(|| {
        let start = Instant::now();
        let mut units = step()?;
        while start.elapsed() < at_least {
            units += step()?;
        }
        Ok(units)
    })?;
    Ok(watch.stop())
}

/// Bytes that a [`BareFile`] appends between two hints to the kernel.
const HINT_INTERVAL: u64 = 4 << 20;

/// An append-only file written with `pwrite`. It preallocates space on the file systems where the log does.
#[derive(Debug)]
pub(crate) struct BareFile {
    path: PathBuf,
    file: File,
    len: u64,
    write_behind: bool,
    /// The length at the last hint.
    hinted: u64,
    preallocated: u64,
    /// A second handle, opened at the first hint, that provides safe `fallocate` and `sync_file_range` calls.
    hints: Option<std::sync::Arc<dyn RawFile>>,
}

impl BareFile {
    /// Creates a new file.
    pub(crate) fn create(path: PathBuf) -> Result<BareFile, BenchError> {
        let file = File::create_new(&path).map_err(BenchError::io("create", &path))?;
        Ok(BareFile { path, file, len: 0, write_behind: false, hinted: 0, preallocated: 0, hints: None })
    }

    /// Starts write-back while appending, which shortens the final sync.
    pub(crate) fn with_write_behind(self) -> BareFile {
        BareFile { write_behind: true, ..self }
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> Result<(), BenchError> {
        self.file.write_all_at(bytes, self.len).map_err(BenchError::io("write", &self.path))?;
        self.len += bytes.len() as u64;
        if self.len >= self.hinted + HINT_INTERVAL { self.hint() } else { Ok(()) }
    }

    /// Preallocates space and starts write-back. As in the log, a refused hint is not an error.
    #[cold]
    fn hint(&mut self) -> Result<(), BenchError> {
        let hints = match &mut self.hints {
            Some(hints) => hints,
            empty => empty.insert(StdBackend::default().open(&self.path, OpenHow::Write)?),
        };
        if self.len + HINT_INTERVAL > self.preallocated
            && let Space::Grown(step) = hints.caps().plan.space
        {
            let range = self.len.max(self.preallocated)..self.len + u64::from(step);
            self.preallocated = range.end;
            drop(hints.submit(Op::Reserve { range, how: Reserve::Blocks }).wait());
        }
        if self.write_behind {
            drop(hints.submit(Op::Advise { range: self.hinted..self.len, how: Advice::WriteBack }).wait());
        }
        self.hinted = self.len;
        Ok(())
    }

    pub(crate) fn sync(&self) -> Result<(), BenchError> {
        self.file.sync_data().map_err(BenchError::io("sync", &self.path))
    }

    /// Returns the bytes from position `at` to the end.
    pub(crate) fn read_from(&self, at: u64) -> Result<Vec<u8>, BenchError> {
        let mut bytes = vec![0; (self.len - at) as usize];
        self.file.read_exact_at(&mut bytes, at).map_err(BenchError::io("read", &self.path))?;
        Ok(bytes)
    }

    /// Verifies the file's length and removes it.
    pub(crate) fn remove(self) -> Result<(), BenchError> {
        let found = self.file.metadata().map_err(BenchError::io("stat", &self.path))?.len();
        expect("the file length", self.len, found)?;
        fs::remove_file(&self.path).map_err(BenchError::io("remove", &self.path))
    }
}

/// Bytes per sequential read.
pub(crate) const READ_BYTES: usize = 1 << 20;

/// The way a read loop consumes bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// Copies them into a reused buffer.
    Copy,
    /// Copies them and computes the CRC-32C of the copy.
    CopyAndCrc,
    /// Sums them, in place if the store is in memory.
    Sum,
}

/// The read reference: repeated sequential passes over a store.
#[derive(Debug)]
pub(crate) struct ReadLoop {
    store: Store,
    len: u64,
    how: Use,
    buffer: Vec<u8>,
    at: u64,
}

impl ReadLoop {
    /// Reads the first `len` bytes of `store`.
    pub(crate) fn new(store: Store, len: u64, how: Use) -> ReadLoop {
        ReadLoop { store, len, how, buffer: vec![0; READ_BYTES], at: 0 }
    }
}

/// A sequential reader that wraps around at the end of the log.
pub(crate) trait Reader: Work {
    /// Returns whether the next step starts a pass.
    fn is_at_beginning(&self) -> bool;

    /// Reads the next chunk and returns its size.
    fn step(&mut self) -> Result<u64, BenchError>;
}

impl Reader for ReadLoop {
    fn is_at_beginning(&self) -> bool {
        self.at == 0
    }

    fn step(&mut self) -> Result<u64, BenchError> {
        let len = (self.len - self.at).min(READ_BYTES as u64) as usize;
        match (self.how, &self.store) {
            (Use::Sum, Store::Memory(bytes)) => {
                black_box(sum(&bytes[self.at as usize..][..len]));
            }
            _ => self.store.read(&mut self.buffer[..len], self.at)?,
        }
        match self.how {
            Use::Copy => drop(black_box(&self.buffer)),
            Use::CopyAndCrc => drop(black_box(crc_fast::crc32_iscsi(&self.buffer[..len]))),
            Use::Sum if matches!(self.store, Store::File(..)) => drop(black_box(sum(&self.buffer[..len]))),
            Use::Sum => (),
        }
        self.at = if self.at + len as u64 == self.len { 0 } else { self.at + len as u64 };
        Ok(len as u64)
    }
}

impl Work for ReadLoop {
    fn check(&mut self) -> Result<u64, BenchError> {
        let mut hash = 0;
        for at in (0..self.len).step_by(READ_BYTES) {
            let len = (self.len - at).min(READ_BYTES as u64) as usize;
            self.store.read(&mut self.buffer[..len], at)?;
            hash = crc32c::crc32c_append(hash, &self.buffer[..len]);
        }
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        repeat(at_least, || self.step())
    }
}

/// Returns the sum of the 8-byte words of `bytes`, which is a cheap way to load every byte.
pub(crate) fn sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let words = words.iter().fold(0u64, |sum, word| sum.wrapping_add(u64::from_be_bytes(*word)));
    rest.iter().fold(words, |sum, byte| sum.wrapping_add(u64::from(*byte)))
}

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

/// The codec reference: a CRC-32C over all values, stored contiguously.
#[derive(Debug)]
pub(crate) struct CrcLoop {
    values: Vec<u8>,
    copy: Option<Vec<u8>>,
}

impl CrcLoop {
    /// Checksums the values in place, like the decoder.
    pub(crate) fn in_place(values: &[Vec<u8>]) -> CrcLoop {
        CrcLoop { values: values.concat(), copy: None }
    }

    /// Copies the values into a reused buffer and checksums the copy, like the encoder.
    pub(crate) fn copying(values: &[Vec<u8>]) -> CrcLoop {
        let values = values.concat();
        CrcLoop { copy: Some(vec![0; values.len()]), values }
    }

    fn pass(&mut self) -> u32 {
        let values = black_box(&self.values);
        let Some(copy) = &mut self.copy else { return crc_fast::crc32_iscsi(values) };
        copy.copy_from_slice(values);
        crc_fast::crc32_iscsi(copy)
    }
}

impl Work for CrcLoop {
    fn check(&mut self) -> Result<u64, BenchError> {
        Ok(self.pass().into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let len = self.values.len();
        let passes = passes(len);
        repeat(at_least, || {
            for _ in 0..passes {
                black_box(self.pass());
            }
            Ok((passes * len) as u64)
        })
    }
}

/// Returns the number of passes over `len` bytes between two clock readings.
pub(crate) fn passes(len: usize) -> usize {
    ((256 << 10) / len.max(1)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supply::Supply;

    const MOMENT: Duration = Duration::from_millis(2);

    #[test]
    fn a_damaged_batch_stops_the_loop() {
        let mut batch = Supply::new(4 << 10, 1024).unwrap().one();
        assert!(crc_is_right(&batch));
        batch[200] ^= 1;
        assert!(!crc_is_right(&batch));
    }

    #[test]
    fn reading_a_file_and_memory_gives_one_hash() {
        let bytes = Random::new(1).noise(READ_BYTES * 2 + 12_345);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bytes");
        fs::write(&path, &bytes).unwrap();
        let len = bytes.len() as u64;
        for how in [Use::Copy, Use::CopyAndCrc, Use::Sum] {
            let mut file = ReadLoop::new(Store::open(&path).unwrap(), len, how);
            let mut memory = ReadLoop::new(Store::Memory(bytes.clone().into()), len, how);
            assert_eq!(file.check().unwrap(), u64::from(crc_fast::crc32_iscsi(&bytes)));
            assert_eq!(file.check().unwrap(), memory.check().unwrap());
            // Three chunks cover the store, then the loop wraps around.
            let pieces: Vec<u64> = (0..4).map(|_| memory.step().unwrap()).collect();
            assert_eq!(pieces, [READ_BYTES as u64, READ_BYTES as u64, 12_345, READ_BYTES as u64]);
            assert!(file.slice(MOMENT).unwrap().units > 0);
        }
    }

    #[test]
    fn the_sum_covers_every_byte() {
        let mut bytes = vec![0u8; 19];
        for i in 0..bytes.len() {
            bytes[i] = 1;
            assert_ne!(sum(&bytes), 0, "byte {i}");
            bytes[i] = 0;
        }
    }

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

    #[test]
    fn hints_leave_a_bare_files_contents_and_length_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bare");
        let mut file = BareFile::create(path.clone()).unwrap().with_write_behind();
        let chunk = Random::new(1).noise(1 << 20);
        for _ in 0..9 {
            file.append(&chunk).unwrap();
        }
        assert_eq!(file.hinted, 2 * HINT_INTERVAL);
        assert!(fs::read(&path).unwrap() == chunk.repeat(9));
        let log_file = kseg_io_backends::open("std").unwrap().open(&path, OpenHow::Write).unwrap();
        assert_eq!(file.preallocated > file.len, matches!(log_file.caps().plan.space, Space::Grown(_)));
    }

    #[test]
    fn crc_loops_checksum_all_values() {
        let values = [b"ab".to_vec(), Vec::new(), b"cde".to_vec()];
        for mut work in [CrcLoop::copying(&values), CrcLoop::in_place(&values)] {
            assert_eq!(work.check().unwrap(), u64::from(crc_fast::crc32_iscsi(b"abcde")));
            assert_eq!(work.slice(MOMENT).unwrap().units % 5, 0);
        }
    }
}
