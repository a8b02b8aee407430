//! The records of a small commit without the header of a batch. Only the checksum of their frame covers them.
//!
//! Layout: length of the records (4 bytes), leader epoch (4), base timestamp (8), largest timestamp (8), records.
//!
//! In memory, they get a header whose checksum is 0. Most are combined with others, so [`seal`] runs only for those that leave as they are.

use std::ops::Range;

use bytes::{Buf, BufMut};
use kseg_format::internal::header_positions::{ATTRIBUTES, CRC, EPOCH};
use kseg_format::{BATCH_OVERHEAD, Batch, LeaderEpoch, Magic, Offset};

const FIELDS_LEN: usize = 24;

/// Uncompressed records with consecutive offsets, their creation times, and no producer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BareRecords<'r> {
    pub(crate) epoch: LeaderEpoch,
    pub(crate) base_timestamp: i64,
    pub(crate) max_timestamp: i64,
    /// The records as a batch encodes them.
    pub(crate) bytes: &'r [u8],
}

impl<'r> BareRecords<'r> {
    /// Returns the size of the encoding that `body` starts with.
    #[inline]
    pub(super) fn len_in(mut body: &[u8]) -> Option<u32> {
        body.try_get_u32().ok()?.checked_add(FIELDS_LEN as u32)
    }

    /// Reads the whole `body` of a chunk.
    #[inline]
    pub(crate) fn parse(mut body: &'r [u8]) -> BareRecords<'r> {
        body.advance(size_of::<u32>());
        let epoch = LeaderEpoch::new(body.get_i32());
        BareRecords { epoch, base_timestamp: body.get_i64(), max_timestamp: body.get_i64(), bytes: body }
    }

    #[inline]
    pub(crate) fn write(&self, entry: &mut Vec<u8>) {
        let mut fields = [0; FIELDS_LEN];
        let mut out = &mut fields[..];
        out.put_u32(self.bytes.len() as u32);
        out.put_i32(self.epoch.get());
        out.put_i64(self.base_timestamp);
        out.put_i64(self.max_timestamp);

        entry.extend_from_slice(&fields);
        entry.extend_from_slice(self.bytes);
    }

    /// Returns the header that makes the records a batch with these `offsets` and this `checksum`.
    #[inline]
    pub(crate) fn header(&self, offsets: &Range<Offset>, checksum: u32) -> [u8; BATCH_OVERHEAD] {
        let count = offsets.end.get().wrapping_sub(offsets.start.get()) as i32;

        // The producer's fields stay -1.
        let mut header = [0xff; BATCH_OVERHEAD];
        let mut out = &mut header[..];
        out.put_i64(offsets.start.get());
        out.put_u32((BATCH_OVERHEAD - EPOCH + self.bytes.len()) as u32);
        out.put_i32(self.epoch.get());
        out.put_i8(Magic::V2.get());
        out.put_u32(checksum);
        out.put_u16(0);
        out.put_i32(count.wrapping_sub(1));
        out.put_i64(self.base_timestamp);
        out.put_i64(self.max_timestamp);
        header[BATCH_OVERHEAD - size_of::<i32>()..].copy_from_slice(&count.to_be_bytes());
        header
    }

    /// Returns the checksum of that batch.
    pub(crate) fn checksum(&self, offsets: &Range<Offset>) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&self.header(offsets, 0)[ATTRIBUTES..]), self.bytes)
    }

    /// Returns that batch, unless the records are malformed or have other offsets.
    pub(super) fn to_batch(self, offsets: &Range<Offset>) -> Option<Vec<u8>> {
        let batch = [&self.header(offsets, self.checksum(offsets))[..], self.bytes].concat();

        let mut end = offsets.start;
        for record in Batch::parse(&batch).ok()?.skip_checksum().records(&mut Vec::new(), 0).ok()? {
            end = record.ok()?.offset().next();
        }
        (end == offsets.end).then_some(batch)
    }
}

/// Gives each of the `batches` its checksum if it has none yet.
pub(crate) fn seal(mut batches: &mut [u8]) {
    while !batches.is_empty() {
        let size = Batch::parse(batches).expect("a tail has whole batches").size();
        let (batch, rest) = batches.split_at_mut(size);
        if batch[CRC..ATTRIBUTES] == [0; 4] {
            let checksum = crc32c::crc32c(&batch[ATTRIBUTES..]);
            batch[CRC..ATTRIBUTES].copy_from_slice(&checksum.to_be_bytes());
        }
        batches = rest;
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use kseg_format::{BatchOptions, RecordBatchBuilder, Timestamp};
    use proptest::prelude::*;

    use super::*;
    use crate::test_sample as sample;

    proptest! {
        #![proptest_config(sample::property_config!(64))]

        #[test]
        fn bare_records_become_the_batch_that_a_builder_makes(
            start in 0..1i64 << 62,
            epoch in 0..9,
            records in prop::collection::vec((prop::option::of(0..1i64 << 50), any::<Option<Vec<u8>>>()), 1..5),
        ) {
            let offsets = Offset::new(start)..Offset::new(start + records.len() as i64);
            let epoch = LeaderEpoch::new(epoch);
            let options = BatchOptions { base_offset: offsets.start, leader_epoch: Some(epoch), ..BatchOptions::default() };
            let mut builder = RecordBatchBuilder::new(options);
            for (time, value) in &records {
                builder.append(time.map(Timestamp::new), None, value.as_deref(), &[]).unwrap();
            }

            let ([base_timestamp, max_timestamp], bytes) = builder.bare_records().unwrap();
            let mut body = Vec::new();
            BareRecords { epoch, base_timestamp, max_timestamp, bytes }.write(&mut body);
            let bare = BareRecords::parse(&body);
            let mut sealed = [&bare.header(&offsets, 0)[..], bare.bytes].concat();
            seal(&mut sealed);

            prop_assert_eq!(BareRecords::len_in(&body), Some(body.len() as u32));
            prop_assert_eq!(Some(&sealed[..]), builder.build().unwrap());
            prop_assert_eq!(bare.to_batch(&offsets), Some(sealed));
            prop_assert_eq!(bare.to_batch(&(offsets.start..offsets.end.next())), None);
            prop_assert!(records.len() == 1 || bare.to_batch(&(offsets.start.next()..offsets.end)).is_none());
        }
    }
}
