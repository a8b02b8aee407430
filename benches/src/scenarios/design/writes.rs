//! Sequential against random writes.
//!
//! Both candidates overwrite the same file, so neither allocates space or changes its length. A sync covers a small part
//! of the file. With one sync for the whole file, the kernel would sort the random writes into sequential ones.

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use super::{alternative, backend, choice, file_bytes, require_disk};
use crate::bench::Bench;
use crate::contest::{Entrant, Slice, Work};
use crate::error::{BenchError, expect};
use crate::filled::{ScratchDir, evict};
use crate::payload::Random;
use crate::reference::repeat;

const BLOCK_BYTES: usize = 4 << 10;
const BLOCKS_PER_SYNC: usize = 256;
/// The blocks at the start of the file that the check writes.
const CHECKED_BLOCKS: u64 = 256;
/// The size of the turn at the start of each block. The block's number follows it.
const TURN_BYTES: usize = 8;
const SEED: u64 = 17;

pub(super) fn entrants(bench: &mut Bench) -> Result<Vec<Entrant>, BenchError> {
    require_disk(bench)?;

    let blocks = (file_bytes(bench) / BLOCK_BYTES as u64).max(CHECKED_BLOCKS);
    let file = Rc::new(BlockFile::create(bench, blocks)?);
    let writer = |order| Writer { file: Rc::clone(&file), order, next: 0 };

    Ok(vec![
        alternative("random", writer(shuffled(blocks))),
        choice("sequential", writer((0..blocks).collect())),
    ])
}

/// Returns the numbers below `count` in a seeded random order.
fn shuffled(count: u64) -> Vec<u64> {
    let mut random = Random::new(SEED);
    let mut numbers = Vec::from_iter(0..count);

    for last in (1..numbers.len()).rev() {
        numbers.swap(last, random.below(last as u64 + 1) as usize);
    }
    numbers
}

/// A file whose blocks are all allocated and written.
struct BlockFile {
    file: File,
    path: PathBuf,
    noise: Vec<u8>,
    /// The number of the current check or slice. Blocks contain it, so an earlier write cannot hide a lost one.
    turn: Cell<u64>,
    _scratch: ScratchDir,
}

impl BlockFile {
    fn create(bench: &Bench, blocks: u64) -> Result<BlockFile, BenchError> {
        let scratch = ScratchDir::new(&backend(), bench.dir())?;
        let path = scratch.join("blocks");
        let file = File::create_new(&path).map_err(BenchError::io("create", &path))?;
        let noise = Random::new(SEED).noise(BLOCK_BYTES);

        let file = BlockFile { file, path, noise, turn: Cell::new(0), _scratch: scratch };
        file.write_and_sync(0..blocks)?;
        Ok(file)
    }

    /// Starts a check or a slice without cached pages.
    fn start_turn(&self) -> Result<(), BenchError> {
        self.turn.set(self.turn.get() + 1);
        evict(&self.path)
    }

    fn stamp(&self, block: &mut [u8], number: u64) {
        block[..TURN_BYTES].copy_from_slice(&self.turn.get().to_be_bytes());
        block[TURN_BYTES..][..8].copy_from_slice(&number.to_be_bytes());
    }

    fn write_and_sync(&self, numbers: impl Iterator<Item = u64>) -> Result<(), BenchError> {
        let mut block = self.noise.clone();
        for number in numbers {
            self.stamp(&mut block, number);
            let written = self.file.write_all_at(&block, number * BLOCK_BYTES as u64);
            written.map_err(BenchError::io("write", &self.path))?;
        }

        self.file.sync_data().map_err(BenchError::io("sync", &self.path))
    }

    /// Verifies that this turn has written the blocks, and returns their hash without the turn.
    fn verify(&self, numbers: impl Iterator<Item = u64>) -> Result<u64, BenchError> {
        let mut expected = self.noise.clone();
        let mut found = vec![0; BLOCK_BYTES];
        let mut wrong = 0;
        let mut hash = 0;

        for number in numbers {
            let read = self.file.read_exact_at(&mut found, number * BLOCK_BYTES as u64);
            read.map_err(BenchError::io("read", &self.path))?;

            self.stamp(&mut expected, number);
            wrong += u64::from(found != expected);
            hash = crc32c::crc32c_append(hash, &found[TURN_BYTES..]);
        }

        expect("the number of wrong blocks", 0, wrong)?;
        Ok(hash.into())
    }
}

/// Repeated passes over all blocks of the file.
struct Writer {
    file: Rc<BlockFile>,
    /// The number of each block, in the order of the writes.
    order: Vec<u64>,
    /// The number of blocks that the slices have written.
    next: usize,
}

impl Writer {
    fn blocks(&self, first: usize, count: usize) -> impl Iterator<Item = u64> {
        (first..first + count).map(|index| self.order[index % self.order.len()])
    }
}

impl Work for Writer {
    fn check(&mut self) -> Result<u64, BenchError> {
        self.file.start_turn()?;
        self.file.write_and_sync(self.order.iter().copied().filter(|&number| number < CHECKED_BLOCKS))?;

        evict(&self.file.path)?;
        self.file.verify(0..CHECKED_BLOCKS)
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let first = self.next;
        self.file.start_turn()?;

        let slice = repeat(at_least, || {
            self.file.write_and_sync(self.blocks(self.next, BLOCKS_PER_SYNC))?;
            self.next += BLOCKS_PER_SYNC;
            Ok((BLOCKS_PER_SYNC * BLOCK_BYTES) as u64)
        })?;

        let distinct = (self.next - first).min(self.order.len());
        self.file.verify(self.blocks(first, distinct))?;
        Ok(slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::Scale;

    #[test]
    fn the_random_order_has_every_block_once() {
        let mut order = shuffled(1000);
        let neighbours = order.windows(2).filter(|pair| pair[0] + 1 == pair[1]).count();

        order.sort_unstable();

        assert!(neighbours < 10, "{neighbours}");
        assert_eq!(order, Vec::from_iter(0..1000));
    }

    #[test]
    fn a_block_of_an_earlier_turn_fails_the_verification() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::new(Vec::new(), dir.path(), Scale::TINY, u64::MAX).unwrap();
        let file = BlockFile::create(&bench, 3).unwrap();

        file.start_turn().unwrap();
        file.write_and_sync(0..2).unwrap();

        assert!(file.verify(0..2).is_ok());
        assert!(matches!(file.verify(0..3), Err(BenchError::Wrong { found: 1, .. })));
    }
}
