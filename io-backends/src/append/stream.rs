//! Decides how many zeros follow an append of an unsynced stream, so that the page cache allocates large folios.
//!
//! Linux sizes a new folio by the length and alignment of the write that creates it. Appends are unaligned, so they get single
//! pages, and pay for each one at the write, at writeback and at every read. An append that enters a new chunk is therefore extended
//! with zeros up to the chunk's end. Later appends overwrite them in memory.
//!
//! The zeros reach the device only if a sync, or the kernel's writeback every 30 s, comes before those appends. A *run* is the bytes
//! since the last sync, or since the last chunk that took over a second. A chunk is at most a twentieth of its run, so the zeros add at
//! most 5 % to the bytes that the device writes.
//!
//! | Run | Chunk |
//! |---|---|
//! | Below 320 KiB | None |
//! | From 320 KiB | 16 KiB |
//! | From 640 KiB | 32 KiB |
//! | From 1,280 KiB | 64 KiB |
//!
//! Larger chunks gain little, and make each small append slower on ext4, which visits all blocks of a folio at each write.

use std::ops::Range;
use std::time::Duration;

use crate::os::writeback;
use crate::sync::env::{Instant, is_simulated};

/// The writeback job leaves the last unit of a file alone, so it never writes the zeros of a chunk that is no larger.
pub(super) const CHUNK_MAX: u64 = writeback::UNIT;
/// The longest time that a chunk of a run may take.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The sizes of chunks, which are powers of two.
struct Sizes {
    chunk_min: u64,
    chunk_max: u64,
    /// The number of chunks that a run must have.
    run_chunks: u64,
}

const REAL: Sizes = Sizes { chunk_min: 16 << 10, chunk_max: CHUNK_MAX, run_chunks: 20 };
/// A simulation would rarely get that far.
const SIMULATED: Sizes = Sizes { chunk_min: 128, chunk_max: 4096, run_chunks: 1 };

/// The recent appends to one file, for [`AppendPlan::pads_streams`](crate::append_plan::AppendPlan::pads_streams).
///
/// The bare loops of the benchmark use it too.
#[derive(Debug, Default)]
pub struct Stream {
    run_start: u64,
    /// The end of the current chunk. It has the smallest size while the run is too short for zeros.
    chunk_end: u64,
    /// The time and the durable mark at the append that entered the chunk.
    entered: Option<(Instant, u64)>,
}

impl Stream {
    /// Returns the number of zeros to write after the append at `bytes`. `durable` is the file's durable mark.
    #[inline]
    pub fn padding(&mut self, bytes: Range<u64>, durable: u64) -> u64 {
        if bytes.end < self.chunk_end { 0 } else { self.enter_chunk(bytes, durable, Instant::now()) }
    }

    #[cold]
    fn enter_chunk(&mut self, bytes: Range<u64>, durable: u64, now: Instant) -> u64 {
        let previous = self.entered.replace((now, durable));
        let continues_run = previous.is_some_and(|(at, mark)| mark == durable && now - at <= PAUSE_MAX);
        if !continues_run {
            self.run_start = bytes.start;
        }

        let sizes = if is_simulated() { SIMULATED } else { REAL };
        let affordable = (bytes.start - self.run_start) / sizes.run_chunks;
        let chunk = 1 << affordable.clamp(sizes.chunk_min, sizes.chunk_max).ilog2();
        self.chunk_end = (bytes.end + 1).next_multiple_of(chunk);

        if chunk <= affordable { self.chunk_end - bytes.end } else { 0 }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A file that counts the zeros that reach the device.
    struct File {
        stream: Stream,
        now: Instant,
        len: u64,
        padded_len: u64,
        durable: u64,
        /// The zeros in the page cache that the device lacks.
        is_dirty: bool,
        zeros_sent: u64,
    }

    impl File {
        fn new() -> File {
            let (stream, now) = (Stream::default(), Instant::now());
            File { stream, now, len: 0, padded_len: 0, durable: 0, is_dirty: false, zeros_sent: 0 }
        }

        fn append(&mut self, size: u64) -> u64 {
            let bytes = self.len..self.len + size;
            self.len = bytes.end;
            if bytes.end < self.stream.chunk_end {
                return 0;
            }

            let zeros = self.stream.enter_chunk(bytes, self.durable, self.now);
            self.padded_len = self.len + zeros;
            self.is_dirty = true;
            zeros
        }

        fn write_back(&mut self) {
            if std::mem::take(&mut self.is_dirty) {
                self.zeros_sent += self.padded_len.saturating_sub(self.len);
            }
        }
    }

    #[test]
    fn chunks_grow_with_the_run() {
        let mut file = File::new();
        let mut ends = Vec::new();
        while file.len < 2 << 20 {
            if file.append(1000) > 0 {
                ends.push(file.padded_len >> 10);
            }
        }

        let expected =
            (22..=41).map(|n| n * 16).chain((21..=41).map(|n| n * 32)).chain((21..=33).map(|n| n * 64));
        assert_eq!(ends, Vec::from_iter(expected));
    }

    #[test]
    fn a_sync_or_a_pause_ends_the_run() {
        let interruptions: [fn(&mut File); 2] =
            [|file| file.durable = file.len, |file| file.now = file.now + 2 * PAUSE_MAX];

        for interrupt in interruptions {
            let mut file = File::new();
            file.append(2 << 20);
            assert_eq!(file.append(100_000), 31_072);

            interrupt(&mut file);
            assert_eq!([100_000; 4].map(|size| file.append(size)), [0; 4]);
            assert_eq!(file.append(100_000), 6_208);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn zeros_add_at_most_a_twentieth_to_the_device_s_bytes(
            size in 1..200_000_u64,
            bursts in prop::collection::vec((0..3_000_000_u64, any::<bool>()), 1..20),
        ) {
            let mut file = File::new();
            for (bytes, is_synced) in bursts {
                for _ in 0..(bytes / size).min(5000) {
                    file.append(size);
                }

                file.write_back();
                if is_synced {
                    file.durable = file.len;
                } else {
                    file.now = file.now + Duration::from_secs(30);
                }
            }
            prop_assert!(file.zeros_sent <= file.len / 20);
        }
    }
}
