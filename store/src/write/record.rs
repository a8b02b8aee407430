//! Records to append.

use std::borrow::Cow;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kseg_format::{Offset, OwnedHeader, OwnedRecord, Timestamp};
use kseg_log::BatchWriter;
use kseg_log::{Clock, SystemClock};

use crate::error::Result;

/// Borrowed or owned bytes for a key, value or header: `&str`, `&[u8]`, `String`, `Vec<u8>`, `Bytes`, an array, or a reference
/// to any of them.
pub trait IntoBytes<'a> {
    /// Returns the bytes.
    fn into_cow(self) -> Cow<'a, [u8]>;
}

impl<'a, T: AsRef<[u8]> + ?Sized> IntoBytes<'a> for &'a T {
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Borrowed(self.as_ref())
    }
}

impl<'a> IntoBytes<'a> for Vec<u8> {
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Owned(self)
    }
}

impl<'a> IntoBytes<'a> for Bytes {
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Owned(self.into())
    }
}

impl<'a> IntoBytes<'a> for String {
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Owned(self.into_bytes())
    }
}

impl<'a, const N: usize> IntoBytes<'a> for [u8; N] {
    fn into_cow(self) -> Cow<'a, [u8]> {
        Cow::Owned(self.into())
    }
}

/// A record to append: a value with an optional key, headers and timestamp. `Record::from` converts a record that was read.
///
/// ```
/// let record = kseg_store::Record::new(format!("{} apples", 3)).key("order-7").header("source", "web");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Record<'a> {
    key: Option<Cow<'a, [u8]>>,
    value: Option<Cow<'a, [u8]>>,
    headers: Vec<Header<'a>>,
    timestamp_ms: Option<i64>,
}

/// A name and a nullable value. A name that another program wrote need not be UTF-8.
type Header<'a> = (Cow<'a, [u8]>, Option<Cow<'a, [u8]>>);

/// The bytes counted for the framing of a record or header.
const OVERHEAD: usize = 12;

impl<'a> Record<'a> {
    /// Creates a record without a key.
    pub fn new(value: impl IntoBytes<'a>) -> Self {
        Record { key: None, value: Some(value.into_cow()), headers: Vec::new(), timestamp_ms: None }
    }

    /// Creates a record without a value. In a compacted topic, it deletes `key`.
    pub fn tombstone(key: impl IntoBytes<'a>) -> Self {
        Record { key: Some(key.into_cow()), value: None, headers: Vec::new(), timestamp_ms: None }
    }

    /// Sets the key. A compacted topic requires one.
    pub fn key(mut self, key: impl IntoBytes<'a>) -> Self {
        self.key = Some(key.into_cow());
        self
    }

    /// Adds a header. Names may repeat.
    pub fn header(mut self, name: impl Into<Cow<'a, str>>, value: impl IntoBytes<'a>) -> Self {
        let name = match name.into() {
            Cow::Borrowed(name) => name.into_cow(),
            Cow::Owned(name) => name.into_cow(),
        };
        self.headers.push((name, Some(value.into_cow())));
        self
    }

    /// Sets the timestamp, rounded down to a millisecond. Default: the time of the append.
    ///
    /// The append fails if it is before 1970 or, by default, more than an hour in the future and later than all records
    /// that the store has returned. Stored records can therefore be copied after the clock was set back.
    pub fn timestamp(mut self, time: SystemTime) -> Self {
        let millis = |time: std::time::Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        // -1 would be accepted as "no timestamp".
        let ms =
            time.duration_since(UNIX_EPOCH).map_or_else(|early| -millis(early.duration()).max(2), millis);
        self.timestamp_ms = Some(ms);
        self
    }

    /// Makes the record take the time of its append. Otherwise, the copy of an old record can expire at once.
    pub fn reset_timestamp(mut self) -> Self {
        self.timestamp_ms = None;
        self
    }

    pub(crate) fn into_owned(self, offset: Offset) -> OwnedRecord {
        let timestamp = Timestamp::from_raw(self.timestamp_or(|| SystemClock.now_ms()).get());
        let owned = |bytes: Cow<'_, [u8]>| Bytes::from(bytes.into_owned());
        let headers = self
            .headers
            .into_iter()
            .map(|(name, value)| OwnedHeader { key: owned(name), value: value.map(owned) });
        OwnedRecord {
            offset,
            timestamp,
            sequence: None,
            key: self.key.map(owned),
            value: self.value.map(owned),
            headers: headers.collect(),
        }
    }

    /// Creates a copy of a stored record. A missing timestamp stays missing.
    pub(crate) fn from_parts<B: IntoBytes<'a>>(
        key: Option<B>,
        value: Option<B>,
        headers: impl Iterator<Item = (B, Option<B>)>,
        timestamp: Option<Timestamp>,
    ) -> Self {
        Record {
            key: key.map(B::into_cow),
            value: value.map(B::into_cow),
            headers: headers.map(|(name, value)| (name.into_cow(), value.map(B::into_cow))).collect(),
            timestamp_ms: Some(Timestamp::to_raw(timestamp)),
        }
    }

    #[inline]
    pub(crate) fn key_bytes(&self) -> Option<&[u8]> {
        self.key.as_deref()
    }

    /// Returns the approximate encoded size.
    #[inline]
    pub(crate) fn size(&self) -> usize {
        let headers: usize = self
            .headers
            .iter()
            .map(|(name, value)| OVERHEAD + name.len() + value.as_deref().map_or(0, <[u8]>::len))
            .sum();
        OVERHEAD
            + self.key_bytes().map_or(0, <[u8]>::len)
            + self.value.as_deref().map_or(0, <[u8]>::len)
            + headers
    }

    #[inline]
    pub(crate) fn timestamp_or(&self, now_ms: impl FnOnce() -> i64) -> Timestamp {
        Timestamp::new(self.timestamp_ms.unwrap_or_else(now_ms))
    }

    /// Validates the record and copies it into `batch`. Returns `false` if the batch is full.
    #[inline]
    pub(crate) fn add_to(&self, batch: &mut BatchWriter, timestamp: Timestamp) -> Result<bool> {
        let collected: Vec<_>;
        let mut headers = &[][..];
        if !self.headers.is_empty() {
            collected = self.headers.iter().map(|(name, value)| (&**name, value.as_deref())).collect();
            headers = &collected;
        }
        Ok(batch.try_buffer(Some(timestamp), self.key_bytes(), self.value.as_deref(), headers)?)
    }
}
