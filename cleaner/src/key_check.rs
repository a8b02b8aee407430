//! Detects hash collisions by reading keys back from the log.

use std::collections::BTreeMap;
use std::ops::Range;

use kseg_format::{Batch, Batches, DecodeError, Offset};
use kseg_log::{Isolation, Log};

use crate::error::{Error, Result};

/// The size limit of the key cache. The most recently used batch is cached even if it is larger.
const CACHE_BYTES: usize = 8 << 20;

/// A lookup of keys by offset, with an LRU cache that avoids decompressing a batch for each record.
#[derive(Debug)]
pub(crate) struct KeyCheck<'l> {
    log: &'l Log,
    bytes: Vec<u8>,
    scratch: Vec<u8>,
    /// Cached batches by last offset.
    cache: BTreeMap<Offset, Keys>,
    cache_bytes: usize,
    limit: usize,
    lookups: u64,
    /// The number of batches read.
    reads: u64,
    #[cfg(test)]
    decoded: u64,
}

/// The number of reads after which idle segments are closed. Each read may open another file.
const READS_PER_RELEASE: u64 = 128;

/// The keys of one batch.
#[derive(Debug)]
struct Keys {
    first: Offset,
    keys: Vec<u8>,
    /// The offset and key of each keyed record, in offset order.
    records: Vec<(Offset, Range<usize>)>,
    /// The sequence number of the last lookup that used this batch.
    used: u64,
}

impl Keys {
    fn of(batch: &Batch<'_>, scratch: &mut Vec<u8>) -> Result<Keys, DecodeError> {
        let first = batch.base_offset().unwrap_or(batch.last_offset());
        let mut found = Keys { first, keys: Vec::new(), records: Vec::new(), used: 0 };
        let mut records = batch.scan_records(scratch, i32::MAX as usize)?;
        while let Some(record) = records.next() {
            let record = record?;
            if let Some(key) = record.key() {
                let begin = found.keys.len();
                if found.keys.try_reserve(key.len()).is_err() || found.records.try_reserve(1).is_err() {
                    return Err(DecodeError::OutOfMemory { size: Some(found.bytes()) });
                }
                found.keys.extend_from_slice(key);
                found.records.push((record.offset(), begin..found.keys.len()));
            }
        }
        Ok(found)
    }

    fn matches(&self, key: &[u8], offset: Offset) -> bool {
        let at = self.records.binary_search_by_key(&offset, |(offset, _)| *offset);
        at.is_ok_and(|at| self.keys[self.records[at].1.clone()] == *key)
    }

    fn bytes(&self) -> usize {
        self.keys.capacity() + self.records.capacity() * size_of::<(Offset, Range<usize>)>()
    }
}

impl<'l> KeyCheck<'l> {
    pub(crate) fn new(log: &'l Log) -> Self {
        KeyCheck {
            log,
            bytes: Vec::new(),
            scratch: Vec::new(),
            cache: BTreeMap::new(),
            cache_bytes: 0,
            limit: CACHE_BYTES,
            lookups: 0,
            reads: 0,
            #[cfg(test)]
            decoded: 0,
        }
    }

    /// Returns whether a record with this key exists at `offset`.
    pub(crate) fn matches(&mut self, key: &[u8], offset: Offset) -> Result<bool> {
        self.lookups += 1;
        if let Some((_, keys)) =
            self.cache.range_mut(offset..).next().filter(|(_, keys)| keys.first <= offset)
        {
            keys.used = self.lookups;
            return Ok(keys.matches(key, offset));
        }
        // The log start offset may have advanced. A deleted record supersedes nothing.
        if offset < self.log.log_start_offset() {
            return Ok(false);
        }
        let fetch = self.log.read(offset, 1, Isolation::LogEnd, true)?;
        let Some(region) = fetch.region else { return Ok(false) };
        self.bytes.clear();
        region.copy_into(&mut self.bytes)?;
        self.reads += 1;
        if self.reads.is_multiple_of(READS_PER_RELEASE) {
            self.log.release_idle_segments()?;
        }
        let corrupt = |source| Error::corrupt(&region.file().file().path(), region.position(), source);
        let Some(batch) = Batches::new(&self.bytes).next() else { return Ok(false) };
        let batch = batch.map_err(corrupt)?;
        let last = batch.last_offset();
        let mut keys = Keys::of(&batch, &mut self.scratch).map_err(corrupt)?;
        #[cfg(test)]
        {
            self.decoded += 1;
        }
        keys.used = self.lookups;
        let same = keys.matches(key, offset);
        self.cache_bytes += keys.bytes();
        if let Some(replaced) = self.cache.insert(last, keys) {
            self.cache_bytes -= replaced.bytes();
        }
        while self.cache_bytes > self.limit && self.cache.len() > 1 {
            let Some(oldest) = self.cache.iter().min_by_key(|(_, keys)| keys.used).map(|(last, _)| *last)
            else {
                break;
            };
            if let Some(gone) = self.cache.remove(&oldest) {
                self.cache_bytes -= gone.bytes();
            }
        }
        Ok(same)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use bytes::{Bytes, BytesMut};
    use kseg_format::{BatchOptions, Codec, LeaderEpoch, Origin, RecordBatchBuilder, Timestamp};
    use kseg_io_backends::{Backend, OpenHow, write_all};
    use kseg_log::{Log, OpenOptions};

    use super::*;
    use crate::offset_map::OffsetMap;
    use crate::options::CleanerOptions;
    use crate::round::{Cleaner, Dirty, Unhindered};

    const KEYS: [&[u8]; 3] = [b"one", b"two", b"one"];

    /// Returns a log whose sealed segment has one batch for each of `KEYS`.
    fn log() -> Log {
        let backend = kseg_io_backends::open("memory").unwrap();
        let log = Log::open_replica(Path::new("/t-0"), OpenOptions::new(backend)).unwrap();
        for key in KEYS {
            let mut builder = RecordBatchBuilder::new(BatchOptions::default());
            builder.append(Some(Timestamp::new(1)), Some(key), Some(b"value"), &[]).unwrap();
            let mut batch = BytesMut::new();
            builder.finish(&mut batch).unwrap();
            log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client).unwrap();
        }
        log.roll(None).unwrap();
        log
    }

    /// Cleans with a constant hash. Returns the remaining keys and the number of collisions.
    fn cleaned(verify_keys: bool) -> (Vec<Vec<u8>>, u64) {
        let log = log();
        let options = CleanerOptions { verify_keys, map_bytes: 2400, ..CleanerOptions::default() };
        let mut cleaner = Cleaner::new(options).unwrap();
        cleaner.map = OffsetMap::with_hasher(2400, 0, |_, _| 42 << 64 | 42);
        let end = log.log_end_offset();
        let dirty = Dirty { first: Offset::ZERO, first_uncleanable: end, now: Timestamp::new(1000) };
        let round = cleaner.clean(&log, dirty, &Unhindered).unwrap();
        let (sealed, _) = log.sealed_segments().unwrap();
        let bytes = sealed[0].segment().region_from(None).unwrap().to_bytes().unwrap();
        let mut left = Vec::new();
        for batch in Batches::new(&bytes) {
            for record in batch.unwrap().records(&mut Vec::new(), 0).unwrap() {
                left.push(record.unwrap().key().unwrap().to_vec());
            }
        }
        (left, round.stats.hash_collisions)
    }

    /// Returns a log of compressed batches, each with the keys `0`, `1`, and so on.
    fn batches(count: usize, records: usize) -> Log {
        batches_on(kseg_io_backends::open("memory").unwrap(), count, records)
    }

    fn batches_on(backend: Arc<dyn Backend>, count: usize, records: usize) -> Log {
        let log = Log::open_replica(Path::new("/t-0"), OpenOptions::new(backend)).unwrap();
        for _ in 0..count {
            let options = BatchOptions { codec: Codec::Gzip, ..BatchOptions::default() };
            let mut builder = RecordBatchBuilder::new(options);
            for n in 0..records {
                builder
                    .append(Some(Timestamp::new(1)), Some(n.to_string().as_bytes()), Some(b"value"), &[])
                    .unwrap();
            }
            let mut batch = BytesMut::new();
            builder.finish(&mut batch).unwrap();
            log.append_as_leader(batch, LeaderEpoch::new(0), Origin::Client).unwrap();
        }
        log
    }

    #[test]
    fn a_batch_is_decoded_once_for_all_its_records() {
        let log = batches(4, 100);
        let mut check = KeyCheck::new(&log);
        // First batch by batch, then alternating between the batches.
        for offset in (0..400).chain((0..100).flat_map(|n| [n, 100 + n, 200 + n, 300 + n])) {
            let key = (offset % 100).to_string();
            assert!(check.matches(key.as_bytes(), Offset::new(offset)).unwrap(), "{offset}");
            assert!(!check.matches(b"another", Offset::new(offset)).unwrap(), "{offset}");
        }
        assert_eq!(check.decoded, 4);
        assert!(!check.matches(b"0", Offset::new(400)).unwrap());
    }

    #[test]
    fn an_unreadable_batch_is_reported_with_file_and_position() {
        let backend = kseg_io_backends::open("memory").unwrap();
        let log = batches_on(backend.clone(), 2, 100);
        let first = log.read(Offset::ZERO, 1, Isolation::LogEnd, true).unwrap().region.unwrap();
        let at = first.len() as u64;
        // Overwrite the gzip header of the second batch.
        let path = log.dir().join("00000000000000000000.log");
        let file = backend.open(&path, OpenHow::Write).unwrap();
        write_all(&*file, at + 61, Bytes::from_static(&[0; 10]).into()).unwrap();
        let mut check = KeyCheck::new(&log);
        assert!(check.matches(b"7", Offset::new(7)).unwrap());
        let message = check.matches(b"7", Offset::new(107)).unwrap_err().to_string();
        assert!(
            message.starts_with(&format!("{}: corrupt batch at position {at}: ", path.display())),
            "{message}"
        );
    }

    #[test]
    fn the_key_cache_is_bounded() {
        let log = batches(4, 100);
        let mut check = KeyCheck::new(&log);
        assert!(check.matches(b"7", Offset::new(7)).unwrap());
        let each = check.cache_bytes;
        check.limit = 2 * each;
        for offset in [7, 107, 207, 307, 207, 307, 7] {
            assert!(check.matches(b"7", Offset::new(offset)).unwrap());
            assert!(check.cache.len() <= 2 && check.cache_bytes <= 2 * each);
        }
        assert_eq!(check.decoded, 5);
        check.limit = 0;
        assert!(
            check.matches(b"7", Offset::new(107)).unwrap() && check.matches(b"8", Offset::new(108)).unwrap()
        );
        assert_eq!((check.decoded, check.cache.len()), (6, 1));
    }

    #[test]
    fn verify_keys_distinguishes_colliding_keys() {
        // The first record is superseded. The second only has a colliding hash.
        assert_eq!(cleaned(true), (vec![KEYS[1].to_vec(), KEYS[2].to_vec()], 1));
        assert_eq!(cleaned(false), (vec![KEYS[2].to_vec()], 0));
    }
}
