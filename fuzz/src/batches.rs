//! Generated batches and the record cursor target.

use bytes::BytesMut;
use kseg_format::internal::RecordCursor;
use kseg_format::legacy::{self, LegacyOptions, LegacyRecord};
use kseg_format::{
    BATCH_OVERHEAD, BatchOptions, Batches, Codec, Magic, Offset, RecordBatchBuilder, Timestamp,
};

use crate::Seeds;

const CODECS: [Codec; 5] = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];
const DECOMPRESSED_LIMIT: usize = 1 << 16;

/// Checks that one reused cursor returns the same records as `Batch::records`. The last byte is also the start offset.
pub(crate) fn cursor(bytes: &[u8]) {
    let from = Offset::new(bytes.last().copied().unwrap_or(0).into());
    let (mut cursor, mut scratch, mut start) = (RecordCursor::default(), Vec::new(), 0);
    for batch in Batches::new(bytes).map_while(Result::ok) {
        // Few inputs have a valid checksum.
        let batch = kseg_format::Batch::from(batch.skip_checksum());
        let opened = cursor.open(&batch, bytes, start, from, DECOMPRESSED_LIMIT);
        start += batch.size();
        let records = batch.records(&mut scratch, DECOMPRESSED_LIMIT);
        assert_eq!(opened.is_ok(), records.is_ok());
        let skips = batch.base_offset() < Some(from);
        let mut records = records
            .into_iter()
            .flatten()
            .skip_while(|record| skips && record.as_ref().is_ok_and(|record| record.offset() < from));
        loop {
            let expected = records.next().transpose();
            assert_eq!(cursor.has_next(), expected != Ok(None));
            assert_eq!(cursor.next(bytes).map_err(|error| *error), expected);
            if !matches!(expected, Ok(Some(_))) {
                break;
            }
        }
    }
}

/// Encodes a batch with one record per value.
pub(crate) fn encode(options: BatchOptions, values: &[&[u8]]) -> BytesMut {
    let (mut builder, mut bytes) = (RecordBatchBuilder::new(options), BytesMut::new());
    let (time, headers) = (Timestamp::from_raw(options.base_offset.get() + 1), [(&b"h"[..], None)]);
    for (index, value) in values.iter().enumerate() {
        builder.append(time, None, Some(value), &headers[..index % 2]).unwrap();
    }
    builder.finish(&mut bytes).unwrap();
    bytes
}

fn current() -> [Vec<u8>; 5] {
    CODECS.map(|codec| {
        encode(BatchOptions { codec, ..BatchOptions::default() }, &[b"a", b"", &[7; 150]]).to_vec()
    })
}

fn messages() -> impl Iterator<Item = Vec<u8>> {
    CODECS[..4].iter().flat_map(|&codec| {
        [Magic::V0, Magic::V1].map(|magic| {
            let record = |n| LegacyRecord {
                offset: Offset::new(n),
                timestamp: Timestamp::from_raw(n),
                key: None,
                value: Some(b"\x01"),
            };
            let mut bytes = BytesMut::new();
            legacy::encode(
                &LegacyOptions { magic, codec, ..LegacyOptions::default() },
                &[0, 1, 2].map(record),
                &mut bytes,
            )
            .unwrap();
            bytes.to_vec()
        })
    })
}

pub(crate) fn seeds() -> Seeds {
    messages().chain(current()).chain([current().concat()]).collect()
}

/// Returns codec ids, each followed by a payload.
pub(crate) fn payload_seeds() -> Seeds {
    current().iter().zip(0u8..).map(|(batch, codec)| [&[codec], &batch[BATCH_OVERHEAD..]].concat()).collect()
}

/// Returns legacy messages from the magic byte on.
pub(crate) fn legacy_seeds() -> Seeds {
    messages().map(|message| message[16..].to_vec()).collect()
}
