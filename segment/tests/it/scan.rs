//! The sequential readers `Headers` and `BatchReader`.

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;

use kseg_format::Offset;
use kseg_io_backends::{Backend, Call, Fault, Faulty, IoError, OpenHow};
use kseg_segment::{BatchReader, Error, FileKind, Headers, ReadAt};

use crate::support::*;

const HEADER: usize = 61;

/// A file in memory that records the position and size of each read.
struct Recorded {
    bytes: Vec<u8>,
    reads: RefCell<Vec<(u64, usize)>>,
}

impl Recorded {
    fn new(bytes: Vec<u8>) -> Self {
        Recorded { bytes, reads: RefCell::default() }
    }

    /// Returns the positions that a header scan of `start..end` yields.
    fn headers(&self, start: u64, end: u64) -> Vec<u64> {
        let mut reader = Headers::new(self, start, end);
        std::iter::from_fn(|| reader.next().expect("framing").map(|(at, _)| at)).collect()
    }

    /// Returns the positions that a batch scan of `start..end` yields, and verifies each checksum.
    fn batches(&self, start: u64, end: u64) -> Vec<u64> {
        let mut reader = BatchReader::new(self, start, end);
        std::iter::from_fn(|| {
            let (at, batch) = reader.next().expect("framing")?;
            batch.verify().expect("a valid checksum");
            Some(at)
        })
        .collect()
    }
}

impl ReadAt for Recorded {
    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        self.reads.borrow_mut().push((at, into.len()));
        let rest = self.bytes.get(at as usize..).unwrap_or_default();
        let len = rest.len().min(into.len());
        into[..len].copy_from_slice(&rest[..len]);
        Ok(len)
    }

    fn path(&self) -> PathBuf {
        PathBuf::from("recorded.log")
    }
}

#[test]
fn scans_return_only_the_complete_batches_in_their_range() {
    let file = Recorded::new(log_of(0..3, 69));
    assert_eq!((file.batches(69, 138), file.batches(69, 137)), (vec![69], vec![]));
    assert_eq!((file.headers(69, 138), file.headers(69, 137)), (vec![69], vec![]));
    assert_eq!(file.reads.take(), [(69, 69), (69, 68), (69, HEADER), (69, HEADER)]);
}

#[test]
fn range_too_short_for_a_batch_is_not_read() {
    let file = Recorded::new(log_of([0], 69));
    for (start, end) in [(0, 0), (0, 17), (i32::MAX as u64, i32::MAX as u64)] {
        assert_eq!((file.headers(start, end), file.batches(start, end)), (vec![], vec![]));
    }
    assert_eq!(file.reads.take(), []);
}

#[test]
fn header_scan_reads_small_batches_in_chunks() {
    let file = Recorded::new(log_of(0..9, 1015));
    assert_eq!(file.headers(0, 9135).len(), 9);
    // The first chunk ends 36 bytes into a header, and those bytes are not read again.
    assert_eq!(file.reads.take(), [(0, HEADER), (1015, 4096), (5111, 4024)]);
}

#[test]
fn header_scan_reads_only_the_headers_of_large_batches() {
    let file = Recorded::new(log_of(0..3, 4096));
    assert_eq!(file.headers(0, 3 * 4096), [0, 4096, 8192]);
    assert_eq!(file.reads.take(), [(0, HEADER), (4096, HEADER), (8192, HEADER)]);
}

#[test]
fn batch_reader_joins_a_batch_that_straddles_two_reads() {
    let file = Recorded::new(log_of(0..5, 100_000));
    assert_eq!(file.batches(0, 500_000), [0, 100_000, 200_000, 300_000, 400_000]);
    // Each read fills a buffer of 256 KiB, which keeps the start of the incomplete batch.
    assert_eq!(file.reads.take(), [(0, 262_144), (262_144, 200_000), (462_144, 37_856)]);
}

#[test]
fn batch_reader_grows_its_buffer_for_a_large_batch() {
    assert_eq!(Recorded::new(log_of(0..3, 300_000)).batches(0, 900_000), [0, 300_000, 600_000]);
}

#[test]
fn batch_reader_stops_where_the_file_was_truncated() {
    assert_eq!(Recorded::new(log_of(0..3, 100)[..299].to_vec()).batches(0, 300), [0, 100]);
}

#[test]
fn batch_reader_skips_a_malformed_batch_if_its_length_is_valid() {
    let readable = |at, bytes: &[u8]| {
        let file = Recorded::new(patched(&log_of(0..3, 69), at, bytes));
        let (mut reader, mut skipped) = (BatchReader::new(&file, 0, 207), Vec::new());
        let next = || reader.next_readable(&mut |at, _| skipped.push(at)).expect("a read").map(|(at, _)| at);
        (std::iter::from_fn(next).collect::<Vec<_>>(), skipped)
    };
    assert_eq!(readable(69 + MAGIC, &[9]), (vec![0, 138], vec![69]));
    assert_eq!(readable(69 + LENGTH, &[0; 4]), (vec![0], vec![69]));
}

#[test]
fn batch_reader_does_not_skip_a_batch_after_a_failed_read() {
    let faulty = Faulty::new(memory());
    overwrite(&faulty, 0, FileKind::Log, &log_of(0..3, 69));
    let file = faulty.open(&path(0, FileKind::Log), OpenHow::Read).expect("open");
    faulty.inject(Fault::on(Call::Read));
    let mut reader = BatchReader::new(&*file, 0, 207);
    let error = reader.next_readable(&mut |at, _| panic!("skipped {at}")).expect_err("a failed read");
    assert!(matches!(error, Error::Io(_)), "{error}");
    assert_eq!(reader.position(), 0);
}

#[test]
fn header_scan_distinguishes_torn_and_corrupt_tails() {
    // The smallest valid length is 14, and a tail is inspected only if it has 18 bytes.
    let is_torn = |length: i32, tail: usize| {
        let file = Recorded::new(patched(&log_of(0..2, 69), 69 + LENGTH, &length.to_be_bytes()));
        Headers::new(&file, 69, 69 + tail as u64).next().map(|batch| batch.is_none())
    };
    assert!(is_torn(13, 17).expect("17 bytes are not a batch"));
    let corrupt = is_torn(13, 18).expect_err("smaller than any batch");
    assert_eq!(corrupt.kafka_name(), "CorruptRecordException");
    assert!(matches!(corrupt, Error::Corrupt { position: 69, .. }), "{corrupt}");
    assert!(is_torn(100, 18).expect("larger than the rest"));
}

#[test]
fn scan_error_names_the_file() {
    let backend: Arc<dyn Backend> = memory();
    let segment = with_log(backend.clone(), &patched(&log_of([0], 69), MAGIC, &[9]), config(4096, 1024));
    let file = backend.open(&path(0, FileKind::Log), OpenHow::Read).expect("open");
    for error in [Headers::new(&*file, 0, 69).next().map(drop), segment.translate(Offset::ZERO).map(drop)] {
        let error = error.expect_err("an unknown magic byte");
        assert!(matches!(&error, Error::Corrupt { path, .. } if *path == segment.path()), "{error}");
    }
}
