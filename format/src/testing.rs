//! Batches for tests. Needs the `testing` feature.

use bytes::BytesMut;

use crate::{BatchOptions, LeaderEpoch, Offset, RecordBatchBuilder, Timestamp};

/// Returns the options of a batch that a leader stored at offset `base` in `epoch`.
pub fn stored(base: i64, epoch: i32) -> BatchOptions {
    BatchOptions {
        base_offset: Offset::new(base),
        leader_epoch: LeaderEpoch::from_raw(epoch),
        ..BatchOptions::default()
    }
}

/// Encodes a record for each value, all with the same timestamp and key. A `time` of -1 means no timestamp.
///
/// # Panics
/// If the records cannot be encoded with `options`.
#[track_caller]
pub fn batch(
    options: BatchOptions,
    time: i64,
    key: Option<&[u8]>,
    values: impl IntoIterator<Item = impl AsRef<[u8]>>,
) -> BytesMut {
    records(options, values.into_iter().map(|value| (time, key, Some(value))))
}

/// Encodes a record for each timestamp, key and value.
///
/// # Panics
/// If the records cannot be encoded with `options`.
#[track_caller]
pub fn records(
    options: BatchOptions,
    records: impl IntoIterator<Item = (i64, Option<impl AsRef<[u8]>>, Option<impl AsRef<[u8]>>)>,
) -> BytesMut {
    let (mut builder, mut bytes) = (RecordBatchBuilder::new(options), BytesMut::new());
    for (time, key, value) in records {
        let (key, value) = (key.as_ref().map(AsRef::as_ref), value.as_ref().map(AsRef::as_ref));
        builder.append(Timestamp::from_raw(time), key, value, &[]).expect("a valid record");
    }
    builder.finish(&mut bytes).expect("a valid batch");
    bytes
}

/// Encodes a record without a key for each timestamp, and pads the first value until the batch has `size` bytes.
///
/// The batch is larger if empty values exceed `size`. It is slightly smaller if a growing length field skips `size`.
///
/// # Panics
/// If `times` is empty or the records cannot be encoded with `options`.
#[track_caller]
pub fn padded(options: BatchOptions, times: &[i64], size: usize) -> BytesMut {
    assert!(!times.is_empty(), "a padded batch needs a record");
    let encode = |padding: usize| {
        let value = |n| vec![b'v'; if n == 0 { padding } else { 0 }];
        records(options, times.iter().enumerate().map(|(n, time)| (*time, None::<&[u8]>, Some(value(n)))))
    };
    let empty = encode(0);
    let paddings = (1..=size.saturating_sub(empty.len())).rev();
    paddings.map(encode).find(|batch| batch.len() <= size).unwrap_or(empty)
}
