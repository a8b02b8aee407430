//! Checks on arbitrary bytes, shared by the fuzz targets and property tests.
//!
//! Decoders must not panic, exceed their memory limit or disagree with each other.

use bytes::BytesMut;
use kseg_format::checkpoint::{parse_epochs, parse_offsets, print_epochs, print_offsets};
use kseg_format::filter::{BatchFate, BatchFilter, FilterOptions, Retention};
use kseg_format::framing::{Framed, frame};
use kseg_format::metadata_files::{CleanShutdown, MetaProperties, PartitionMetadata};
use kseg_format::producer_snapshot::{decode_snapshot, encode_snapshot};
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::validate::{LeaderRules, ScanRules, assign_offsets, scan_append};
use kseg_format::{
    BATCH_OVERHEAD, Batch, BatchHeader, BatchMut, BatchOptions, Batches, Codec, ControlKey,
    EndTransactionMarker, LeaderEpoch, Offset, Origin, Record, RecordBatchBuilder,
};

/// The most that any payload may decompress to; gzip and zstd could make far more of a few bytes.
const SMALL: usize = 1 << 16;

/// Walks the bytes as a buffer in memory and as a file; both see the same batches, as far as both go.
pub(crate) fn walk(bytes: &[u8]) {
    let _ = BatchHeader::read(bytes);
    let mut at = 0;
    for batch in Batches::partial(bytes) {
        let Ok(batch) = batch else { break };
        let rest = &bytes[at..];
        match frame(rest, rest.len() as u64) {
            Ok(Framed::Whole { size, magic }) => assert_eq!((size, magic), (batch.size(), batch.magic())),
            other => assert!(batch.size() < 18, "{other:?} in place of a batch of {} bytes", batch.size()),
        }
        assert_eq!(Batch::parse(rest).as_ref(), Ok(&batch));
        assert_eq!(BatchHeader::read(rest).as_ref(), Ok(batch.header()));
        at += batch.size();
    }
    let _ = frame(bytes, bytes.len() as u64);
}

/// Reads every record of every batch, whole and as a stream, and validates the bytes as a leader would.
pub(crate) fn decode(bytes: &[u8]) {
    let mut scratch = Vec::new();
    for batch in Batches::partial(bytes) {
        let Ok(batch) = batch else { break };
        let _ = batch.verify();
        let _ = batch.base_offset_deep(&mut scratch, SMALL);
        assert!(scratch.len() <= SMALL);
        // Streaming decompression gives the same records or also fails.
        let whole: Result<Vec<Offset>, _> = batch.records(&mut scratch, SMALL).and_then(|records| {
            records.map(|record| record.inspect(inspect_record).map(|record| record.offset())).collect()
        });
        // The scratch buffer stays within a small multiple of the limit.
        assert!(scratch.capacity() <= 4 * SMALL);
        let streamed = batch.stream_records(SMALL).and_then(|mut stream| {
            let mut offsets = Vec::new();
            while let Some(record) = stream.next() {
                offsets.push(record.inspect(inspect_record)?.offset());
            }
            Ok(offsets)
        });
        match (whole, streamed) {
            (Ok(whole), Ok(streamed)) => assert_eq!(whole, streamed),
            (whole, streamed) => assert!(whole.is_err() && streamed.is_err(), "{whole:?} {streamed:?}"),
        }
    }
    store(bytes);
}

/// Keeps every other record, and the headers of emptied batches.
struct EveryOther;

impl Retention for EveryOther {
    fn batch(&mut self, batch: &Batch<'_>) -> BatchFate {
        if batch.magic().is_legacy() { BatchFate::DeleteEmpty } else { BatchFate::RetainEmpty }
    }

    fn record(&mut self, _: &Batch<'_>, record: &Record<'_>) -> bool {
        record.offset().get() % 2 == 0
    }
}

/// Validates the batches as an append does and filters them as compaction does.
fn store(bytes: &[u8]) {
    for origin in [Origin::Client, Origin::Replication] {
        let rules = ScanRules { origin, leader_epoch: LeaderEpoch::new(i32::MAX), batch_size_max: 1 << 20 };
        if let Ok(Some(scanned)) = scan_append(bytes, &rules) {
            assert!(scanned.valid_bytes <= bytes.len());
        }
    }
    let options = FilterOptions { decompressed_limit: SMALL, ..FilterOptions::default() };
    let mut filtered = BytesMut::new();
    if let Ok(result) = BatchFilter::new(options).run(bytes, &mut EveryOther, &mut filtered) {
        assert!(result.records_retained <= result.records_read && result.bytes_retained == filtered.len());
        for batch in Batches::new(&filtered) {
            assert!(batch.is_ok(), "{batch:?}");
        }
    }
    for origin in [Origin::Client, Origin::Coordinator] {
        for target_codec in [None, Some(Codec::None)] {
            let rules =
                LeaderRules { origin, target_codec, decompressed_limit: SMALL, ..LeaderRules::default() };
            for source in [Codec::None, Codec::Gzip] {
                let _ = assign_offsets(&mut BytesMut::from(bytes), Offset::ZERO, source, &rules);
            }
        }
    }
}

fn inspect_record(record: &Record<'_>) {
    assert_eq!(record.headers().count(), record.header_count());
    let _ = ControlKey::parse(record.key().unwrap_or_default());
    let _ = EndTransactionMarker::parse(record.key(), record.value());
}

/// Decompresses `bytes[1..]` as a single-record batch. The low bits of the first byte select the codec.
pub(crate) fn decompress(bytes: &[u8]) {
    let Some((codec, payload)) = bytes.split_first() else { return };
    let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    builder.append(None, None, None, &[]).expect("a record");
    let mut batch = builder.build().expect("a batch").unwrap_or_default()[..BATCH_OVERHEAD].to_vec();
    batch.extend_from_slice(payload);
    let length = (batch.len() - 12) as u32;
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[22] = codec & 7;
    decode(&batch);
}

/// Decodes `bytes[1..]` as a legacy message, and again after a leader converts it to a batch. The low bit of
/// the first byte selects the magic.
pub(crate) fn legacy(bytes: &[u8]) {
    let Some((magic, rest)) = bytes.split_first() else { return };
    let mut message = vec![0; 17];
    message.extend_from_slice(rest);
    message[8..12].copy_from_slice(&(rest.len() as u32 + 5).to_be_bytes());
    message[16] = magic & 1;
    walk(&message);
    decode(&message);
    let mut scratch = Vec::new();
    let Ok(batch) = Batch::parse(&message) else { return };
    let Ok(codec) = batch.codec() else { return };
    let Ok(Ok(before)) = batch.records(&mut scratch, SMALL).map(|records| {
        records.map(|record| record.map(|record| parts(&record))).collect::<Result<Vec<_>, _>>()
    }) else {
        return;
    };
    let rules = LeaderRules { decompressed_limit: SMALL, ..LeaderRules::default() };
    let mut stored = BytesMut::from(&message[..]);
    if assign_offsets(&mut stored, Offset::new(7), codec, &rules).is_ok() && !before.is_empty() {
        let batch = Batch::parse(&stored).and_then(Batch::verify).expect("a batch that was just made");
        let records = batch.records(&mut scratch, usize::MAX).expect("its records");
        assert_eq!(records.map(|record| parts(&record.expect("a record"))).collect::<Vec<_>>(), before);
        BatchMut::parse(&mut stored).expect("the same batch").set_last_offset(Offset::new(99));
    }
}

type Parts = (Option<Vec<u8>>, Option<Vec<u8>>);

fn parts(record: &Record<'_>) -> Parts {
    (record.key().map(<[u8]>::to_vec), record.value().map(<[u8]>::to_vec))
}

/// Reads the bytes as a producer snapshot and as a transaction index; valid input must round-trip.
pub(crate) fn snapshot(bytes: &[u8]) {
    if let Ok(entries) = decode_snapshot(bytes) {
        let again = encode_snapshot(entries.iter().copied());
        assert_eq!(decode_snapshot(&again).as_ref(), Ok(&entries));
    }
    for (entry, stored) in AbortedTransaction::decode_all(bytes).zip(bytes.chunks(AbortedTransaction::LEN)) {
        let Ok(entry) = entry else { break };
        assert_eq!(entry.encode()[2..], stored[2..], "all but the version");
    }
}

/// Reads the bytes as each of the small text files; valid input must round-trip.
pub(crate) fn checkpoints(bytes: &[u8]) {
    if let Ok(offsets) = parse_offsets(bytes) {
        let again = print_offsets(offsets.iter().map(|(partition, offset)| (partition, *offset)));
        assert_eq!(parse_offsets(&again).ok(), Some(offsets));
    }
    if let Ok(epochs) = parse_epochs(bytes) {
        assert_eq!(parse_epochs(&print_epochs(&epochs)).ok(), Some(epochs));
    }
    if let Ok(properties) = MetaProperties::parse(bytes) {
        let _ = properties.to_bytes("");
    }
    let _ = PartitionMetadata::parse(bytes);
    let _ = CleanShutdown::parse(bytes);
}
