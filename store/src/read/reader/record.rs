//! The records that readers return.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kseg_format::{DecodeError, OwnedRecord, Timestamp};

use crate::Record;

/// A record borrowed from a [`Reader`](crate::Reader)'s buffer.
#[derive(Clone, Copy)]
pub struct RecordRef<'a>(pub(super) kseg_format::Record<'a>);

impl<'a> RecordRef<'a> {
    /// Returns the record as it is stored. Not part of the stable API.
    #[doc(hidden)]
    pub fn as_format(&self) -> &kseg_format::Record<'a> {
        &self.0
    }

    #[inline]
    pub(in crate::read) fn try_copy(self) -> Result<StoredRecord, DecodeError> {
        OwnedRecord::try_copy(self.0).map(StoredRecord)
    }

    /// Returns the record's offset in its partition.
    #[inline]
    pub fn offset(&self) -> u64 {
        self.0.offset().get().cast_unsigned()
    }

    /// Returns the key, if the record has one.
    #[inline]
    pub fn key(&self) -> Option<&'a [u8]> {
        self.0.key()
    }

    /// Returns the value, or `None` for a tombstone.
    #[inline]
    pub fn value(&self) -> Option<&'a [u8]> {
        self.0.value()
    }

    /// Returns the timestamp, with millisecond precision. A record that another program wrote without a valid
    /// timestamp reports the Unix epoch.
    #[inline]
    pub fn timestamp(&self) -> SystemTime {
        system_time(self.0.timestamp())
    }

    /// Returns the header names and values, in order.
    #[inline]
    pub fn headers(&self) -> impl ExactSizeIterator<Item = (&'a [u8], Option<&'a [u8]>)> + use<'a> {
        self.0.headers().map(|header| (header.key, header.value))
    }

    /// Returns the value of the last header called `name`, unless there is none or it has no value.
    pub fn header(&self, name: &str) -> Option<&'a [u8]> {
        self.headers().filter(|(own, _)| *own == name.as_bytes()).last()?.1
    }
}

/// A record that was read from a partition and owns its data.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct StoredRecord(pub(in crate::read) OwnedRecord);

impl StoredRecord {
    /// Creates a record as if it had been read at `offset`, for example to test a handler.
    pub fn new(offset: u64, record: Record<'_>) -> StoredRecord {
        StoredRecord(record.into_owned(crate::convert::to_offset(offset)))
    }

    /// Returns the record's offset in its partition.
    #[inline]
    pub fn offset(&self) -> u64 {
        self.0.offset.get().cast_unsigned()
    }

    /// Returns the key, if the record has one.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        self.0.key.as_deref()
    }

    /// Returns the value, or `None` for a tombstone.
    #[inline]
    pub fn value(&self) -> Option<&[u8]> {
        self.0.value.as_deref()
    }

    /// Returns the timestamp. See [`RecordRef::timestamp`].
    pub fn timestamp(&self) -> SystemTime {
        system_time(self.0.timestamp)
    }

    /// Returns the header names and values, in order.
    pub fn headers(&self) -> impl ExactSizeIterator<Item = (&[u8], Option<&[u8]>)> {
        self.0.headers.iter().map(|header| (&*header.key, header.value.as_deref()))
    }

    /// Returns the value of the last header called `name`, unless there is none or it has no value.
    pub fn header(&self, name: &str) -> Option<&[u8]> {
        self.headers().filter(|(own, _)| *own == name.as_bytes()).last()?.1
    }

    /// Returns the value without copying it, or `None` for a tombstone.
    pub fn into_value(self) -> Option<bytes::Bytes> {
        self.0.value
    }

    /// Returns the approximate memory use in bytes.
    pub(in crate::read) fn memory_size(&self) -> usize {
        crate::recent::memory_size(&self.0)
    }
}

/// Borrows the key, value, headers and timestamp unchanged, to append them elsewhere.
impl<'a> From<RecordRef<'a>> for Record<'a> {
    fn from(record: RecordRef<'a>) -> Self {
        Record::from_parts(record.key(), record.value(), record.headers(), record.0.timestamp())
    }
}

/// Borrows the key, value, headers and timestamp unchanged, to append them elsewhere.
impl<'a> From<&'a StoredRecord> for Record<'a> {
    fn from(record: &'a StoredRecord) -> Self {
        Record::from_parts(record.key(), record.value(), record.headers(), record.0.timestamp)
    }
}

/// Takes the key, value, headers and timestamp unchanged, to append them elsewhere.
impl From<StoredRecord> for Record<'_> {
    fn from(StoredRecord(record): StoredRecord) -> Self {
        let headers = record.headers.into_iter().map(|header| (header.key, header.value));
        Record::from_parts(record.key, record.value, headers, record.timestamp)
    }
}

impl From<RecordRef<'_>> for StoredRecord {
    fn from(record: RecordRef<'_>) -> Self {
        StoredRecord(record.0.into())
    }
}

fn system_time(timestamp: Option<Timestamp>) -> SystemTime {
    let ms = timestamp.map_or(0, Timestamp::get);
    let distance = Duration::from_millis(ms.unsigned_abs());
    if ms < 0 { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) }
        .unwrap_or(UNIX_EPOCH)
}

impl fmt::Debug for RecordRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        StoredRecord::from(*self).fmt(f)
    }
}

impl fmt::Debug for StoredRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headers: Vec<_> = self.headers().map(|(name, value)| (Text(Some(name)), Text(value))).collect();
        f.debug_struct("Record")
            .field("offset", &self.offset())
            .field("timestamp_ms", &Timestamp::to_raw(self.0.timestamp))
            .field("key", &Text(self.key()))
            .field("value", &Text(self.value()))
            .field("headers", &headers)
            .finish()
    }
}

/// Nullable bytes, formatted as escaped text.
struct Text<'a>(Option<&'a [u8]>);

impl fmt::Debug for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(bytes) = self.0 else { return f.write_str("None") };
        match str::from_utf8(bytes) {
            Ok(text) => write!(f, "{text:?}"),
            Err(_) => write!(f, "b\"{}\"", bytes.escape_ascii()),
        }
    }
}
