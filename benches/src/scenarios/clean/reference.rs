//! The compaction reference: the cleaner's threads and I/O pattern, without record parsing, indexes or a segment swap.

use std::fs;
use std::hint::black_box;
use std::mem;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use kseg_format::Batches;
use twox_hash::XxHash3_128;

use super::{DirtyLog, sync};
use crate::contest::{Slice, Watch, Work};
use crate::error::{BenchError, expect};
use crate::filled;
use crate::reference::{BareFile, Store, crc, crc_is_right, wrong_crc};

/// The cleaner's default I/O buffer size.
const CHUNK_BYTES: usize = 256 << 10;
/// The cleaner's queue depth, for both reads and writes.
const BUFFERS: usize = 4;
/// The number of keys that the cleaner puts into its map together.
const GROUP: usize = 128;

/// A compaction loop that knows the position of every record in advance.
#[derive(Debug)]
pub(super) struct CompactionLoop {
    chunks: Vec<Chunk>,
    dirty: Arc<DirtyLog>,
}

/// Whole batches that are fetched with one read. Ranges are relative to `position`.
#[derive(Debug)]
struct Chunk {
    store: Store,
    position: u64,
    len: usize,
    batches: Vec<Range<usize>>,
    /// The key and value of each record.
    records: Vec<(Range<usize>, Range<usize>)>,
}

impl Chunk {
    fn new(store: &Store, position: u64) -> Chunk {
        Chunk { store: store.clone(), position, len: 0, batches: Vec::new(), records: Vec::new() }
    }

    fn verify(&self, bytes: &[u8]) -> Result<(), BenchError> {
        let corrupt = self.batches.iter().find(|&batch| !crc_is_right(&bytes[batch.clone()]));
        corrupt.map_or(Ok(()), |batch| Err(wrong_crc(self.position + batch.start as u64)))
    }
}

impl CompactionLoop {
    pub(super) fn new(dirty: Arc<DirtyLog>) -> Result<CompactionLoop, BenchError> {
        let (mut chunks, mut scratch) = (Vec::new(), Vec::new());
        for path in filled::segments(&dirty.dir)? {
            let bytes = fs::read(&path).map_err(BenchError::io("read", &path))?;
            let store = Store::open(&path)?;
            let mut chunk = Chunk::new(&store, 0);
            for batch in Batches::new(&bytes) {
                let batch = batch?;
                if chunk.len + batch.size() > CHUNK_BYTES {
                    let next = Chunk::new(&store, chunk.position + chunk.len as u64);
                    chunks.push(mem::replace(&mut chunk, next));
                }
                let origin = bytes.as_ptr().addr() + chunk.position as usize;
                let range = |part: &[u8]| {
                    let start = part.as_ptr().addr() - origin;
                    start..start + part.len()
                };
                for record in batch.records(&mut scratch, 0)? {
                    let record = record?;
                    chunk.records.extend(record.key().map(range).zip(record.value().map(range)));
                }
                chunk.batches.push(range(batch.as_bytes()));
                chunk.len += batch.size();
            }
            chunks.push(chunk);
        }
        expect("the record count", dirty.records, chunks.iter().map(|c| c.records.len() as u64).sum())?;
        expect("the log size", dirty.len, chunks.iter().map(|c| c.len as u64).sum())?;
        Ok(CompactionLoop { chunks, dirty })
    }

    /// Calls `visit` with each record's number (from 1), key and value, while another thread reads ahead.
    ///
    /// As in the cleaner, the reading thread also verifies the CRCs whenever it is ahead.
    fn scan(&self, mut visit: impl FnMut(u64, &[u8], &[u8])) -> Result<(), BenchError> {
        let queued = &AtomicUsize::new(0);
        thread::scope(|scope| {
            let (send, ready) = mpsc::sync_channel(BUFFERS);
            let (recycle, recycled) = mpsc::sync_channel(BUFFERS);
            let reader = scope.spawn(move || {
                let buffers = (0..BUFFERS).map(|_| vec![0; CHUNK_BYTES]).chain(recycled);
                for (chunk, mut buffer) in self.chunks.iter().zip(buffers) {
                    chunk.store.read(&mut buffer[..chunk.len], chunk.position)?;
                    let is_ahead = queued.fetch_add(1, Ordering::Relaxed) > 0;
                    if is_ahead {
                        chunk.verify(&buffer)?;
                    }
                    if send.send((chunk, buffer, is_ahead)).is_err() {
                        break;
                    }
                }
                Ok(())
            });
            let mut number = 0;
            for (chunk, buffer, verified) in ready {
                queued.fetch_sub(1, Ordering::Relaxed);
                if !verified {
                    chunk.verify(&buffer)?;
                }
                for (key, value) in &chunk.records {
                    number += 1;
                    visit(number, &buffer[key.clone()], &buffer[value.clone()]);
                }
                // The reader may have finished.
                drop(recycle.send(buffer));
            }
            reader.join().expect("the reader thread panicked")
        })
    }

    /// Writes each key and its latest value to a new file, and syncs the file and its directory.
    fn compact(&self) -> Result<BareFile, BenchError> {
        let mut table = KeyTable::new(self.dirty.keys as usize);
        let mut group = Vec::with_capacity(GROUP);
        self.scan(|number, key, _| {
            group.push((hash_of(key), number));
            if group.len() == GROUP {
                table.put_all(&group);
                group.clear();
            }
        })?;
        table.put_all(&group);

        thread::scope(|scope| {
            let (send, retained) = mpsc::sync_channel::<Vec<u8>>(BUFFERS);
            let (recycle, recycled) = mpsc::channel();
            let writer = scope.spawn(move || {
                let mut file = BareFile::create_plain(self.dirty.scratch.join("retained"))?
                    .with_early_preallocation()
                    .with_write_behind();
                for mut buffer in retained {
                    black_box(crc(&buffer));
                    file.write_slice(&buffer)?;
                    buffer.clear();
                    drop(recycle.send(buffer));
                }
                file.sync()?;
                sync(self.dirty.scratch.path())?;
                Ok(file)
            });
            let buffer = || recycled.try_recv().unwrap_or_else(|_| Vec::with_capacity(CHUNK_BYTES));
            let mut pending = buffer();
            // A send fails only if the writer has failed. Joining it returns that error.
            self.scan(|number, key, value| {
                if *table.latest(hash_of(key)) == number {
                    if pending.len() + key.len() + value.len() > CHUNK_BYTES {
                        drop(send.send(mem::replace(&mut pending, buffer())));
                    }
                    pending.extend_from_slice(key);
                    pending.extend_from_slice(value);
                }
            })?;
            drop(send.send(pending));
            drop(send);
            writer.join().expect("the writer thread panicked")
        })
    }
}

impl Work for CompactionLoop {
    fn check(&mut self) -> Result<u64, BenchError> {
        let output = self.compact()?;
        let hash = crc(&output.read_from(0)?);
        output.remove()?;
        Ok(hash.into())
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let mut watch = Watch::new(at_least);
        while watch.runs() {
            // Commit earlier deletions outside the timed section, as cloning the log does for the cleaner.
            sync(self.dirty.scratch.path())?;
            let mut output = None;
            watch.time(|| {
                output = Some(self.compact()?);
                Ok(self.dirty.len)
            })?;
            output.map_or(Ok(()), BareFile::remove)?;
        }
        Ok(watch.stop())
    }
}

type KeyHash = [u64; 2];

fn hash_of(key: &[u8]) -> KeyHash {
    let hash = XxHash3_128::oneshot(key);
    [(hash >> 64) as u64, hash as u64]
}

/// A linear-probing table that is at most half full. A slot holds a 128-bit key hash and a record number, or 0 if empty.
struct KeyTable(Vec<[u64; 3]>);

impl KeyTable {
    fn new(keys: usize) -> KeyTable {
        KeyTable(vec![[0; 3]; 2 * keys])
    }

    fn home(&self, hash: KeyHash) -> usize {
        ((u128::from(hash[0]) * self.0.len() as u128) >> 64) as usize
    }

    /// Stores the record numbers. As in the cleaner, all slots are loaded first, so that the cache misses overlap.
    fn put_all(&mut self, entries: &[(KeyHash, u64)]) {
        let homes = entries.iter().map(|&(hash, _)| &self.0[self.home(hash)]);
        black_box(homes.fold(0, |all, slot| all ^ slot[0] ^ slot[2]));

        for &(hash, number) in entries {
            *self.latest(hash) = number;
        }
    }

    /// Returns the number of the latest record with the key of `hash`, claiming a slot if the key is new.
    fn latest(&mut self, hash: KeyHash) -> &mut u64 {
        let mut at = self.home(hash);
        let slots = &mut self.0;
        while slots[at][..2] != hash {
            if slots[at][2] == 0 {
                slots[at][..2].copy_from_slice(&hash);
                break;
            }
            at = if at + 1 == slots.len() { 0 } else { at + 1 };
        }
        &mut slots[at][2]
    }
}
