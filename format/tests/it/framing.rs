//! Where a batch ends and the next begins.

use kseg_format::framing::{Framed, first_batch_size, frame};
use kseg_format::{Batch, BatchHeader, BatchOptions, Batches, Magic};

use crate::support::{at, forge, three};

fn two() -> Vec<u8> {
    let mut bytes = three(at(0)).to_vec();
    bytes.extend_from_slice(&three(at(3)));
    bytes
}

/// Returns the number of batches read and the error that ends the iteration, if any.
fn walk(bytes: &[u8]) -> (usize, Option<&'static str>) {
    let mut count = 0;
    for batch in Batches::partial(bytes) {
        match batch {
            Ok(_) => count += 1,
            Err(error) => return (count, Some(error.kafka_name())),
        }
    }
    (count, None)
}

fn framed(bytes: &[u8]) -> Result<Framed, &'static str> {
    frame(&bytes[..bytes.len().min(17)], bytes.len() as u64).map_err(|error| error.kafka_name())
}

const CORRUPT: Option<&str> = Some("CorruptRecordException");

fn sized(bytes: &[u8], at: usize, size: i32) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[at + 8..at + 12].copy_from_slice(&size.to_be_bytes());
    bytes
}

#[test]
fn truncated_buffer_yields_its_complete_batches() {
    let bytes = two();
    assert_eq!(walk(&bytes), (2, None));
    assert_eq!(walk(&bytes[..bytes.len() - 5]), (1, None));
}

#[test]
fn invalid_size_or_magic_ends_iteration_with_an_error() {
    let bytes = two();
    let second = bytes.len() / 2;
    assert_eq!(walk(&sized(&bytes, second, 9)), (1, CORRUPT));
    let mut magic = bytes.clone();
    magic[second + 16] = 37;
    assert_eq!(walk(&magic), (1, CORRUPT));
}

#[test]
fn size_above_the_limit_is_rejected() {
    let bytes = two();
    let first = Batches::with_limit(&bytes, 60).next().unwrap();
    assert_eq!(
        first.unwrap_err().to_string(),
        "batch length at byte 8 of the batch: expected at most 60, found 82"
    );
    assert!(Batches::with_limit(&bytes, 82).next().unwrap().is_ok());
    // Without a limit the batch's size, 12 more, still has to fit 32 bits.
    let mut bytes = bytes;
    bytes[8..12].copy_from_slice(&(i32::MAX - 11).to_be_bytes());
    let error = Batches::new(&bytes).next().unwrap().unwrap_err();
    assert_eq!(
        (error.kafka_name(), error.to_string().as_str()),
        (
            "IllegalArgumentException",
            "batch length at byte 8 of the batch: expected at most 2147483635, found 2147483636"
        )
    );
}

#[test]
fn first_batch_size_needs_only_the_prefix() {
    let bytes = three(BatchOptions::default());
    for len in [0, 1, 12, 16] {
        assert_eq!(first_batch_size(&bytes[..len]), Ok(None));
    }
    assert_eq!(first_batch_size(&bytes[..17]), Ok(Some(bytes.len() as u64)));
    let mut magic = bytes.to_vec();
    magic[16] = 10;
    assert_eq!(first_batch_size(&magic).unwrap_err().kafka_name(), "CorruptRecordException");
    assert_eq!(first_batch_size(&sized(&bytes, 0, 0)).unwrap_err().kafka_name(), "CorruptRecordException");
}

#[test]
fn small_or_negative_size_and_negative_magic_are_corrupt() {
    let bytes = three(BatchOptions::default());
    assert_eq!(walk(&sized(&bytes, 0, 13)[..16]), (0, CORRUPT));
    assert_eq!(walk(&sized(&bytes, 0, 14)[..16]), (0, None));
    assert_eq!(walk(&sized(&bytes, 0, -1)), (0, CORRUPT));
    let mut magic = bytes.to_vec();
    magic[16] = 0xff;
    assert_eq!(walk(&magic), (0, CORRUPT));
}

#[test]
fn batch_shorter_than_its_header_is_corrupt() {
    let bytes = three(BatchOptions::default());
    for size in [14, 26, 28, 40, 48] {
        let short = sized(&bytes, 0, size);
        assert_eq!(walk(&short), (0, CORRUPT));
        assert_eq!(walk(&short[..12 + size as usize]), (0, CORRUPT));
        let error = BatchHeader::read(&short[..12 + size as usize]).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("batch length at byte 8 of the batch: expected at least 49, found {size}")
        );
        // File framing does not detect this.
        assert_eq!(framed(&short), Ok(Framed::Whole { size: 12 + size as usize, magic: Magic::V2 }));
    }
    assert_eq!(walk(&sized(&bytes, 0, 10)), (0, CORRUPT));
    // One of 49 with a count has no records.
    let empty = forge(&bytes, |bytes| bytes.truncate(61));
    assert_eq!(crate::support::failure(&empty), (0, "InvalidRecordException"));
}

#[test]
fn framing_distinguishes_whole_torn_and_corrupt_tails() {
    let bytes = three(BatchOptions::default());
    let size = bytes.len();
    assert_eq!(framed(&bytes), Ok(Framed::Whole { size, magic: Magic::V2 }));
    assert_eq!(framed(&bytes[..size - 1]), Ok(Framed::Torn { needed: Some(size as u64) }));
    assert_eq!(framed(&bytes[..18]), Ok(Framed::Torn { needed: Some(size as u64) }));
    for len in 1..18 {
        assert_eq!(framed(&bytes[..len]), Ok(Framed::Torn { needed: None }));
    }
    assert_eq!(framed(&[]), Ok(Framed::End));
    assert_eq!(framed(&[0; 17]), Ok(Framed::Torn { needed: None }));
    assert_eq!(framed(&[0; 18]), Err("CorruptRecordException"));
    assert_eq!(framed(&[0; 4096]), Err("CorruptRecordException"));
}

#[test]
fn a_prefix_that_is_too_short_for_what_remains_is_refused() {
    assert!(frame(&[0; 16], 100).is_err());
}

#[test]
fn size_that_overflows_i32_is_never_a_whole_batch() {
    let bytes = three(BatchOptions::default());
    let largest = sized(&bytes, 0, i32::MAX);
    assert_eq!(walk(&largest), (0, Some("IllegalArgumentException")));
    assert_eq!(walk(&sized(&bytes, 0, i32::MAX - 12)), (0, None));
    let needed = Some(12 + i32::MAX as u64);
    assert_eq!(framed(&largest), Ok(Framed::Torn { needed }));
}

#[test]
fn unknown_magic_in_a_file_is_corrupt() {
    for magic in [9, -3i8 as u8] {
        let bytes = forge(&three(BatchOptions::default()), |bytes| bytes[16] = magic);
        assert_eq!(framed(&bytes), Err("CorruptRecordException"));
        // An incomplete batch is reported as torn.
        assert!(matches!(framed(&bytes[..40]), Ok(Framed::Torn { .. })));
    }
}

#[test]
fn truncated_input_is_ignored_and_corrupt_input_rejected() {
    let batch = crate::support::build(BatchOptions::default(), &[(0, None, Some(&[b'a'; 186]))]);
    assert_eq!(batch.len(), 256);
    assert_eq!(walk(&batch[..11]), (0, None));
    assert_eq!(walk(&sized(&batch, 0, 13)), (0, CORRUPT));
    assert_eq!(walk(&batch[..16]), (0, None));
    for magic in [0xff, 3] {
        let mut bytes = batch.to_vec();
        bytes[16] = magic;
        assert_eq!(walk(&bytes), (0, CORRUPT));
    }
    assert_eq!(walk(&batch[..243]), (0, None));
    let mut bytes = batch.to_vec();
    bytes[17..21].fill(0);
    assert_eq!(Batch::parse(&bytes).unwrap().verify().unwrap_err().kafka_name(), "CorruptRecordException");
}

#[test]
fn short_batch_is_not_completed_by_the_next_batch() {
    let batch = three(BatchOptions::default());
    // A 32-byte batch at the end, or followed by a batch that could be misread as the rest of its header.
    let short = sized(&batch, 0, 20)[..32].to_vec();
    let followed = [&short[..], &batch].concat();
    for bytes in [&short, &followed] {
        assert_eq!(framed(bytes), Ok(Framed::Whole { size: 32, magic: Magic::V2 }));
        for read in [&bytes[..32], &bytes[..]] {
            let error = BatchHeader::read(read).unwrap_err();
            let message = "batch length at byte 8 of the batch: expected at least 49, found 20";
            assert_eq!((error.kafka_name(), error.to_string().as_str()), ("CorruptRecordException", message));
        }
    }
}

#[test]
fn slices_iterate_like_the_whole_buffer() {
    let all: Vec<_> = (0..4).map(|n| three(at(n * 3))).collect();
    let bytes = all.concat();
    let first = all[0].len();
    let bases = |bytes: &[u8]| -> Vec<i64> {
        Batches::new(bytes).map(|batch| batch.unwrap().base_offset().unwrap().get()).collect()
    };
    // Rust's slices do what Kafka's do, but for lengths beyond the end, which they refuse.
    assert_eq!(bases(&bytes[first..]), [3, 6, 9]);
    assert_eq!(bases(&bytes[1..][first - 1..]), [3, 6, 9]);
    assert_eq!(bases(&bytes[first..][first..2 * first]), [6]);
    assert_eq!(bases(&bytes[2 * first..][..first]), [6]);
    assert_eq!(bases(&bytes[0..0]), [0i64; 0]);
    assert!(bytes.get(bytes.len() + 1..).is_none() && bytes.get(first..usize::MAX).is_none());
    let mut walk = Batches::partial(&bytes);
    walk.next();
    assert_eq!((walk.position(), bases(walk.rest())), (first, vec![3, 6, 9]));
}

#[test]
fn no_decoder_returns_a_record_after_a_changed_bit() {
    use kseg_format::internal::RecordCursor;
    use kseg_format::{Batch, BatchOptions, DecodeError, Offset, RecordBatchBuilder};

    let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    let mut bytes = bytes::BytesMut::new();
    builder.append(None, None, Some(b"value"), &[]).unwrap();
    builder.finish(&mut bytes).unwrap();
    let last_letter = bytes.len() - 2;
    bytes[last_letter] ^= 1;

    let batch = Batch::parse(&bytes).unwrap();
    let errors = [
        batch.records(&mut Vec::new(), 0).err(),
        batch.scan_records(&mut Vec::new(), 0).err(),
        batch.stream_records(0).err(),
        RecordCursor::default().open(&batch, &bytes, 0, Offset::ZERO, 0).err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, Some(DecodeError::Checksum { .. }))), "{errors:?}");

    // A checked batch is not verified again.
    let mut scratch = Vec::new();
    let record = Batch::from(batch.skip_checksum()).records(&mut scratch, 0).unwrap().next().unwrap();
    assert_eq!(record.unwrap().value(), Some(&b"valud"[..]));
}

#[test]
fn only_a_partial_walk_ends_without_an_error_inside_a_batch() {
    let mut builder = kseg_format::RecordBatchBuilder::new(Default::default());
    let mut bytes = bytes::BytesMut::new();
    for _ in 0..2 {
        builder.append(None, None, Some(b"value"), &[]).unwrap();
        builder.finish(&mut bytes).unwrap();
    }

    let results = |batches: Batches<'_>| Vec::from_iter(batches.map(|batch| batch.is_ok()));
    for len in bytes.len() / 2 + 1..bytes.len() {
        assert_eq!(results(Batches::new(&bytes[..len])), [true, false], "{len}");
        assert_eq!(results(Batches::partial(&bytes[..len])), [true], "{len}");
    }
}
