//! Iteration over the records of a batch.

mod cursor;
mod stream;

use std::iter::FusedIterator;

use crate::batch::Batch;
use crate::batch::header::{BATCH_OVERHEAD, BatchHeader, RECORDS_COUNT};
use crate::codec::{Codec, TimestampType};
use crate::compression::Stream;
use crate::error::{DecodeError, Expected, Found, Place};
use crate::legacy::read as legacy;
use crate::number::Sequence;
use crate::record::{Fault, RawRecord, Record, skip_record, take_fast, take_record};

pub use cursor::RecordCursor;
pub use stream::RecordStream;

/// An iterator over the records of a batch. It does not allocate, and it ends after the first error.
///
/// A wrong record count, a wrong record length or trailing data is an error.
#[derive(Clone, Debug)]
pub struct Records<'s> {
    inner: Inner<'s>,
}

#[derive(Clone, Debug)]
pub(crate) enum Inner<'s> {
    V2(V2Records<'s>),
    Single(legacy::Single<'s>),
    Wrapped(legacy::Wrapped<'s>),
}

impl<'s> Records<'s> {
    /// Passes up to `count` records by their lengths alone, which is faster than decoding them and does not validate them.
    ///
    /// Stops early at an invalid length, which the next call of `next` reports, and does nothing for a legacy batch.
    #[inline]
    #[doc(hidden)]
    pub fn pass(&mut self, count: usize) {
        let Inner::V2(records) = &mut self.inner else { return };
        for _ in 0..count.min(records.left as usize) {
            let mut rest = records.data;
            let len = crate::varint::take_i32(&mut rest).ok().and_then(|len| usize::try_from(len).ok());
            let Some(rest) = len.and_then(|len| rest.get(len..)) else { return };
            records.data = rest;
            records.left -= 1;
        }
    }

    #[inline]
    pub(crate) fn new(inner: Inner<'s>) -> Records<'s> {
        Records { inner }
    }

    /// Decodes the next record on the slow path. The distinct return type lets the caller keep its record in
    /// registers.
    #[inline(never)]
    fn next_slow(&mut self) -> Result<Option<Record<'s>>, DecodeError> {
        match &mut self.inner {
            Inner::V2(records) => records.next(),
            Inner::Single(record) => record.next(),
            Inner::Wrapped(records) => records.next(),
        }
        .transpose()
    }
}

impl<'s> Iterator for Records<'s> {
    type Item = Result<Record<'s>, DecodeError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if let Inner::V2(records) = &mut self.inner
            && let Some(record) = records.next_fast()
        {
            return Some(Ok(record));
        }
        self.next_slow().transpose()
    }
}

impl FusedIterator for Records<'_> {}

/// A summary of a batch's records, used for fast validation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RecordsSummary {
    pub(crate) count: u64,
    /// Smallest and largest timestamp, raw.
    pub(crate) oldest: i64,
    pub(crate) newest: i64,
    /// Whether any record has a null key.
    pub(crate) null_key: bool,
}

/// Summarizes an uncompressed magic 2 batch. Returns `None` if a record is invalid, the count is wrong or
/// zero, or a timestamp overflows. The caller must then check each record.
#[inline]
pub(crate) fn summarize(batch: &Batch<'_>) -> Option<RecordsSummary> {
    let header = batch.header();
    let count = u32::try_from(header.raw_records_count()).ok()?;
    let (oldest, newest, null_key) = skip_all(batch.as_bytes().get(BATCH_OVERHEAD..)?, count)?;
    let (oldest, newest) = match header.attributes().timestamp_type() {
        TimestampType::LogAppendTime => (header.raw_max_timestamp(), header.raw_max_timestamp()),
        TimestampType::CreateTime => {
            let base = header.raw_base_timestamp();
            (base.checked_add(oldest)?, base.checked_add(newest)?)
        }
    };
    Some(RecordsSummary { count: count.into(), oldest, newest, null_key })
}

/// Skips `count` records, which must fill `data`. Returns the minimum and maximum timestamp delta and whether
/// any key is null. Not inlined, so that the loop state stays in registers.
#[inline(never)]
fn skip_all(data: &[u8], count: u32) -> Option<(i64, i64, bool)> {
    let (mut rest, mut oldest, mut newest, mut null_key) = (data, i64::MAX, i64::MIN, false);
    for _ in 0..count {
        let (record, after) = skip_record(rest)?;
        rest = after;
        oldest = oldest.min(record.timestamp_delta);
        newest = newest.max(record.timestamp_delta);
        null_key |= record.null_key;
    }
    (rest.is_empty() && count > 0).then_some((oldest, newest, null_key))
}

/// The records of a batch of magic 2.
#[derive(Clone, Debug, Default)]
pub(crate) struct V2Records<'s> {
    data: &'s [u8],
    total: usize,
    left: i32,
    count: i32,
    compressed: bool,
    ended: bool,
    base_offset: i64,
    base_timestamp: i64,
    append_time: Option<i64>,
    base_sequence: i32,
}

impl<'s> V2Records<'s> {
    #[inline]
    pub(crate) fn open<'a: 's>(
        batch: &Batch<'a>,
        scratch: &'s mut Vec<u8>,
        limit: usize,
    ) -> Result<V2Records<'s>, DecodeError> {
        let header = batch.header();
        let codec = header.codec()?;
        if codec == Codec::None || header.raw_records_count() == 0 {
            return V2Records::uncompressed(batch);
        }
        let mut payload = open_payload(batch, codec, limit)?;
        let decompressed = payload.read_all(scratch);
        let records = V2Records::over(header, scratch, header.raw_records_count());
        match decompressed {
            Ok(()) => Ok(records),
            // Kafka decodes while decompressing, so an earlier record error takes precedence over a codec
            // error.
            Err(error @ (DecodeError::Codec { .. } | DecodeError::WindowTooLarge { .. })) => {
                Err(records.definite_fault().unwrap_or(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Opens an uncompressed or empty batch.
    #[inline]
    pub(crate) fn uncompressed<'a: 's>(batch: &Batch<'a>) -> Result<V2Records<'s>, DecodeError> {
        let header = batch.header();
        let count = checked_count(header)?;
        let data = if count == 0 { &[] } else { &batch.as_bytes()[BATCH_OVERHEAD..] };
        Ok(V2Records::over(header, data, count))
    }

    /// Creates an iterator over `data`, the uncompressed payload.
    #[inline]
    fn over(header: &BatchHeader, data: &'s [u8], count: i32) -> V2Records<'s> {
        V2Records {
            data,
            total: data.len(),
            left: count,
            count,
            compressed: header.attributes().is_compressed(),
            ended: false,
            base_offset: header.raw_base_offset(),
            base_timestamp: header.raw_base_timestamp(),
            append_time: match header.attributes().timestamp_type() {
                TimestampType::LogAppendTime => Some(header.raw_max_timestamp()),
                TimestampType::CreateTime => None,
            },
            base_sequence: header.raw_base_sequence(),
        }
    }

    /// Returns the first error, unless truncated input could explain it.
    #[cold]
    fn definite_fault(mut self) -> Option<DecodeError> {
        while self.left > 0 {
            self.left -= 1;
            match take_record(&mut self.data) {
                Ok(_) => {}
                Err(fault) if fault.cut => return None,
                Err(fault) => return Some(self.fault(fault)),
            }
        }
        self.end()
    }

    /// Returns the next record with unresolved deltas, applying the same checks as [`Records`].
    #[inline(always)]
    pub(crate) fn next_raw(&mut self) -> Option<Result<RawRecord<'s>, DecodeError>> {
        match self.next_fast_raw() {
            Some(record) => Some(Ok(record)),
            None => self.next_slow_raw().transpose(),
        }
    }

    /// Decodes the next record with [`take_fast`]. On `None`, the caller must use the slow path.
    #[inline(always)]
    fn next_fast_raw(&mut self) -> Option<RawRecord<'s>> {
        if self.left == 0 {
            return None;
        }
        let record = take_fast(&mut self.data)?;
        self.left -= 1;
        Some(record)
    }

    #[inline(never)]
    fn next_slow_raw(&mut self) -> Result<Option<RawRecord<'s>>, DecodeError> {
        if self.left == 0 {
            return self.end().map_or(Ok(None), Err);
        }
        self.left -= 1;
        match take_record(&mut self.data) {
            Ok(record) => Ok(Some(record)),
            Err(fault) => Err(self.fault(fault)),
        }
    }

    #[inline]
    fn end(&mut self) -> Option<DecodeError> {
        if self.ended || self.data.is_empty() {
            return None;
        }
        self.ended = true;
        let place = self.place(self.data.len());
        let found = Found::Bytes(self.data.len() as u64);
        Some(DecodeError::invalid("end of the records", place, Expected::Bytes(0), found))
    }

    #[cold]
    fn fault(&mut self, fault: Fault) -> DecodeError {
        let got = self.count - self.left - 1;
        self.left = 0;
        self.ended = true;
        if self.data.is_empty() {
            let expected = Expected::Exactly(i64::from(self.count));
            let place = Place::Batch(RECORDS_COUNT);
            return DecodeError::invalid("records count", place, expected, Found::Value(i64::from(got)));
        }
        fault.at(|remaining| self.place(remaining))
    }

    fn place(&self, remaining: usize) -> Place {
        let at = self.total.saturating_sub(remaining);
        if self.compressed { Place::Records(at) } else { Place::Batch(BATCH_OVERHEAD + at) }
    }

    /// Resolves a timestamp delta.
    #[inline(always)]
    pub(crate) fn timestamp(&self, delta: i64) -> i64 {
        match self.append_time {
            Some(time) => time,
            None => self.base_timestamp.wrapping_add(delta),
        }
    }

    fn next(&mut self) -> Option<Result<Record<'s>, DecodeError>> {
        let raw = self.next_raw()?;
        Some(raw.map(|raw| self.record(raw)))
    }

    /// Decodes the next record with [`take_fast`]. On `None`, the caller must use the slow path.
    #[inline(always)]
    fn next_fast(&mut self) -> Option<Record<'s>> {
        let raw = self.next_fast_raw()?;
        Some(self.record(raw))
    }

    #[inline(always)]
    fn record(&self, raw: RawRecord<'s>) -> Record<'s> {
        let sequence = if self.base_sequence >= 0 {
            Sequence::new(self.base_sequence).increment(raw.offset_delta).get()
        } else {
            -1
        };
        Record {
            offset: self.base_offset.wrapping_add(i64::from(raw.offset_delta)),
            timestamp: self.timestamp(raw.timestamp_delta),
            key: raw.key,
            value: raw.value,
            headers: raw.headers,
            header_count: raw.header_count,
            sequence,
            size: raw.size,
            attributes: raw.attributes,
        }
    }
}

/// Opens the payload of a compressed batch.
#[inline]
pub(crate) fn open_payload<'a>(
    batch: &Batch<'a>,
    codec: Codec,
    limit: usize,
) -> Result<Stream<'a>, DecodeError> {
    let header = batch.header();
    // To match Kafka's error order, check the count before opening zstd but after opening other codecs.
    if codec == Codec::Zstd {
        checked_count(header)?;
    }
    let payload = &batch.as_bytes()[BATCH_OVERHEAD..];
    let stream = Stream::open(codec, header.magic(), payload, limit)?;
    checked_count(header)?;
    Ok(stream)
}

/// Returns the record count, or an error if it is negative.
#[inline]
fn checked_count(header: &BatchHeader) -> Result<i32, DecodeError> {
    match header.raw_records_count() {
        count @ 0.. => Ok(count),
        count => Err(negative_count(count)),
    }
}

#[cold]
fn negative_count(count: i32) -> DecodeError {
    DecodeError::invalid(
        "records count",
        Place::Batch(RECORDS_COUNT),
        Expected::AtLeast(0),
        Found::Value(i64::from(count)),
    )
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;

    use super::*;
    use crate::batch::builder::{BatchOptions, RecordBatchBuilder};
    use crate::batch::header::{BASE_TIMESTAMP, put_at};
    use crate::number::Timestamp;
    use crate::test_sample as sample;

    type Row = (i64, Option<Vec<u8>>, Option<Vec<u8>>, bool);

    /// A batch of these records; a flag gives a record a header.
    fn batch(records: &[Row]) -> BytesMut {
        let mut builder = RecordBatchBuilder::new(BatchOptions::default());
        for (time, key, value, has_header) in records {
            let header: [(&[u8], Option<&[u8]>); 1] = [(b"h", None)];
            let headers = if *has_header { &header[..] } else { &[] };
            let time = Some(Timestamp::new(*time));
            builder.append(time, key.as_deref(), value.as_deref(), headers).unwrap();
        }
        let mut out = BytesMut::new();
        builder.finish(&mut out).unwrap();
        out
    }

    /// Computes the summary by decoding each record, or returns `None` on error.
    fn decoded_summary(batch: &Batch<'_>) -> Option<RecordsSummary> {
        let mut records = V2Records::uncompressed(batch).unwrap();
        let mut all = RecordsSummary { count: 0, oldest: i64::MAX, newest: i64::MIN, null_key: false };
        while let Some(record) = records.next_raw() {
            let record = record.ok()?;
            let time = records.timestamp(record.timestamp_delta);
            all.count += 1;
            all.oldest = all.oldest.min(time);
            all.newest = all.newest.max(time);
            all.null_key |= record.key.is_none();
        }
        Some(all)
    }

    fn parts() -> impl Strategy<Value = Option<Vec<u8>>> {
        proptest::option::of(prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..20),
            (60usize..9000).prop_map(|len| vec![7; len]),
        ])
    }

    proptest! {
        #![proptest_config(sample::property_config!(256))]
        #[test]
        fn summary_matches_full_decoding(
            records in proptest::collection::vec((0i64..5000, parts(), parts(), any::<bool>()), 1..8),
            damage in proptest::option::of((any::<prop::sample::Index>(), any::<u8>())),
        ) {
            let mut bytes = batch(&records);
            let whole = damage.is_none();
            if let Some((at, byte)) = damage {
                let records = bytes.len() - BATCH_OVERHEAD;
                bytes[BATCH_OVERHEAD + at.index(records)] = byte;
            }
            let batch = Batch::parse(&bytes).unwrap();
            match summarize(&batch) {
                Some(summary) => prop_assert_eq!(Some(summary), decoded_summary(&batch)),
                None => prop_assert!(!whole, "valid records must have a summary"),
            }
        }
    }

    #[test]
    fn summary_declines_overflowing_timestamps() {
        let mut bytes = batch(&[(1, None, None, false), (2, None, None, true)]);
        let usual = Batch::parse(&bytes).unwrap();
        let expected = RecordsSummary { count: 2, oldest: 1, newest: 2, null_key: true };
        assert_eq!((summarize(&usual), decoded_summary(&usual)), (Some(expected), Some(expected)));
        put_at(&mut bytes, BASE_TIMESTAMP, i64::MAX.to_be_bytes());
        let late = Batch::parse(&bytes).unwrap();
        assert_eq!(summarize(&late), None);
        assert_eq!(decoded_summary(&late).unwrap().oldest, i64::MIN);
    }
}
