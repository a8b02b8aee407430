//! Changing a batch in place.

use super::header::{
    ATTRIBUTES, BASE_OFFSET, BatchHeader, CRC, EPOCH, LEGACY_ATTRIBUTES, LEGACY_CRC, LEGACY_TIMESTAMP,
    MAX_TIMESTAMP, put_at,
};
use super::{Attributes, Batch};
use crate::codec::{Magic, TimestampType};
use crate::crc;
use crate::error::{DecodeError, EncodeError};
use crate::number::{LeaderEpoch, Offset, Timestamp};

/// A mutable view of a complete batch, for editing its header in place.
///
/// Setting offsets or the leader epoch is cheap, because the checksum does not cover them. Changing the
/// timestamp recomputes the checksum, which would hide existing corruption, so verify the batch first.
///
/// ```
/// use bytes::BytesMut;
/// use kseg_format::{Batch, BatchMut, BatchOptions, LeaderEpoch, Offset, RecordBatchBuilder};
///
/// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
/// builder.append(None, None, Some(b"one"), &[])?;
/// builder.append(None, None, Some(b"two"), &[])?;
/// let mut bytes = BytesMut::new();
/// builder.finish(&mut bytes)?;
///
/// let mut batch = BatchMut::parse(&mut bytes)?;
/// batch.set_last_offset(Offset::new(41));
/// batch.set_leader_epoch(Some(LeaderEpoch::new(3)))?;
/// assert_eq!(Batch::parse(&bytes)?.verify()?.base_offset(), Some(Offset::new(40)));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct BatchMut<'a> {
    header: BatchHeader,
    bytes: &'a mut [u8],
}

impl<'a> BatchMut<'a> {
    /// Parses the first batch in `bytes`, ignoring any bytes after it.
    ///
    /// # Errors
    /// See [`Batch::parse`].
    #[inline]
    pub fn parse(bytes: &'a mut [u8]) -> Result<BatchMut<'a>, DecodeError> {
        let header = *Batch::parse(bytes)?.header();
        Ok(BatchMut { header, bytes: &mut bytes[..header.size()] })
    }

    /// Wraps the batch at the start of `bytes`, given its decoded header.
    #[inline]
    pub(crate) fn of(bytes: &'a mut [u8], header: BatchHeader) -> BatchMut<'a> {
        BatchMut { header, bytes: &mut bytes[..header.size()] }
    }

    /// Returns the header, including any changes made so far.
    #[inline]
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Sets the base offset, which shifts the offsets of all records.
    ///
    /// # Errors
    /// [`EncodeError::Unsupported`] for a compressed legacy message, which stores only its last offset.
    #[inline]
    pub fn set_base_offset(&mut self, offset: Offset) -> Result<(), EncodeError> {
        if self.header.base_offset().is_none() {
            return Err(EncodeError::Unsupported {
                magic: self.header.magic(),
                what: "setting the base offset of a compressed message",
            });
        }
        self.put_base_offset(offset.get());
        Ok(())
    }

    /// Shifts the base offset so that the batch's last offset is `offset`.
    #[inline]
    pub fn set_last_offset(&mut self, offset: Offset) {
        self.put_base_offset(offset.get().wrapping_sub(i64::from(self.header.last_offset_delta())));
    }

    #[inline]
    fn put_base_offset(&mut self, raw: i64) {
        put_at(self.bytes, BASE_OFFSET, raw.to_be_bytes());
        self.header.base_offset = raw;
    }

    /// Sets the leader epoch.
    ///
    /// # Errors
    /// [`EncodeError::Unsupported`] for magic 0 and 1, which have no leader epoch.
    #[inline]
    pub fn set_leader_epoch(&mut self, epoch: Option<LeaderEpoch>) -> Result<(), EncodeError> {
        if self.header.magic().is_legacy() {
            return Err(EncodeError::Unsupported { magic: self.header.magic(), what: "leader epoch" });
        }
        let raw = LeaderEpoch::to_raw(epoch);
        put_at(self.bytes, EPOCH, raw.to_be_bytes());
        self.header.leader_epoch = raw;
        Ok(())
    }

    /// Sets the timestamp type and maximum timestamp, clears unused attribute bits and recomputes the
    /// checksum.
    ///
    /// For magic 1, this sets the message timestamp. Does nothing if both values are unchanged.
    ///
    /// # Errors
    /// [`EncodeError::Unsupported`] for magic 0, which has no timestamps, or [`EncodeError::Damaged`] if the
    /// codec id is unknown.
    ///
    /// Source: Kafka `DefaultRecordBatch.setMaxTimestamp`, `AbstractLegacyRecordBatch.setMaxTimestamp`.
    #[inline]
    pub fn set_max_timestamp(
        &mut self,
        timestamp_type: TimestampType,
        timestamp: Option<Timestamp>,
    ) -> Result<(), EncodeError> {
        let raw = Timestamp::to_raw(timestamp);
        if self.header.timestamp_type() == Some(timestamp_type) && self.header.raw_max_timestamp() == raw {
            return Ok(());
        }
        self.header = put_max_timestamp(self.bytes, self.header, timestamp_type, raw)?;
        Ok(())
    }
}

/// Writes the timestamp fields and checksum, and returns the updated header. Taking the header by value lets
/// the caller keep its [`BatchMut`] in registers.
#[inline(never)]
fn put_max_timestamp(
    bytes: &mut [u8],
    mut header: BatchHeader,
    timestamp_type: TimestampType,
    raw: i64,
) -> Result<BatchHeader, EncodeError> {
    let attributes = Attributes::of(
        header.codec()?,
        timestamp_type,
        header.is_transactional(),
        header.is_control(),
        header.delete_horizon().is_some(),
    );
    match header.magic {
        Magic::V0 => return Err(EncodeError::Unsupported { magic: Magic::V0, what: "timestamp" }),
        Magic::V1 => {
            bytes[LEGACY_ATTRIBUTES] = attributes.get() as u8;
            put_at(bytes, LEGACY_TIMESTAMP, raw.to_be_bytes());
            header.base_timestamp = raw;
            header.crc = crc::of_batch(Magic::V1, bytes);
            put_at(bytes, LEGACY_CRC, header.crc.to_be_bytes());
        }
        Magic::V2 => {
            put_at(bytes, ATTRIBUTES, attributes.get().to_be_bytes());
            put_at(bytes, MAX_TIMESTAMP, raw.to_be_bytes());
            header.crc = crc::of_batch(Magic::V2, bytes);
            put_at(bytes, CRC, header.crc.to_be_bytes());
        }
    }
    header.attributes = attributes;
    header.max_timestamp = raw;
    Ok(header)
}
