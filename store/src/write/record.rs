//! Records to append.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kseg_format::{Offset, OwnedHeader, OwnedRecord, Timestamp};
use kseg_log::BatchWriter;
use kseg_log::runtime::{Clock, SystemClock};

use crate::error::Result;

/// Borrowed or owned bytes for a key, value or header: `&str`, `&[u8]`, `String`, `Vec<u8>`, `Bytes`, an array, or a reference
/// to any of them.
pub trait IntoBytes<'a> {
    /// Returns the bytes.
    fn into_cow(self) -> Cow<'a, [u8]>;

    /// Returns a shared buffer, which [`into_cow`](Self::into_cow) would copy, or else `self`. Not part of the stable API.
    #[doc(hidden)]
    #[inline]
    fn into_shared(self) -> std::result::Result<Bytes, Self>
    where
        Self: Sized,
    {
        Err(self)
    }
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

    fn into_shared(self) -> std::result::Result<Bytes, Self> {
        Ok(self)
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

/// A key, a value or a part of a header. It is not copied before an append has checked its size.
#[derive(Clone)]
enum Field<'a> {
    Plain(Cow<'a, [u8]>),
    Shared(Bytes),
}

impl<'a> Field<'a> {
    #[inline]
    fn new(bytes: impl IntoBytes<'a>) -> Self {
        match bytes.into_shared() {
            Ok(shared) => Field::Shared(shared),
            Err(plain) => Field::Plain(plain.into_cow()),
        }
    }

    fn into_bytes(self) -> Bytes {
        match self {
            Field::Plain(plain) => plain.into_owned().into(),
            Field::Shared(shared) => shared,
        }
    }
}

impl Deref for Field<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Field::Plain(plain) => plain,
            Field::Shared(shared) => shared,
        }
    }
}

impl PartialEq for Field<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Field<'_> {}

impl fmt::Debug for Field<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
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
    key: Option<Field<'a>>,
    value: Option<Field<'a>>,
    headers: Vec<Header<'a>>,
    timestamp_ms: Option<i64>,
}

/// A name and a nullable value. A name that another program wrote need not be UTF-8.
type Header<'a> = (Field<'a>, Option<Field<'a>>);

/// The bytes counted for the framing of a record or header.
const OVERHEAD: usize = 12;

impl<'a> Record<'a> {
    /// Creates a record without a key.
    pub fn new(value: impl IntoBytes<'a>) -> Self {
        Record { key: None, value: Some(Field::new(value)), headers: Vec::new(), timestamp_ms: None }
    }

    /// Creates a record without a value. In a compacted topic, it deletes `key`.
    pub fn tombstone(key: impl IntoBytes<'a>) -> Self {
        Record { key: Some(Field::new(key)), value: None, headers: Vec::new(), timestamp_ms: None }
    }

    /// Sets the key. A compacted topic requires one.
    pub fn key(mut self, key: impl IntoBytes<'a>) -> Self {
        self.key = Some(Field::new(key));
        self
    }

    /// Adds a header. Names may repeat.
    pub fn header(mut self, name: impl Into<Cow<'a, str>>, value: impl IntoBytes<'a>) -> Self {
        let name = match name.into() {
            Cow::Borrowed(name) => Field::new(name),
            Cow::Owned(name) => Field::new(name),
        };
        self.headers.push((name, Some(Field::new(value))));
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
        let headers = self
            .headers
            .into_iter()
            .map(|(name, value)| OwnedHeader { key: name.into_bytes(), value: value.map(Field::into_bytes) });
        OwnedRecord {
            offset,
            timestamp,
            sequence: None,
            key: self.key.map(Field::into_bytes),
            value: self.value.map(Field::into_bytes),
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
            key: key.map(Field::new),
            value: value.map(Field::new),
            headers: headers.map(|(name, value)| (Field::new(name), value.map(Field::new))).collect(),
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
            // One header above the limit is enough for the writer to reject the record.
            let listed = self.headers.iter().take(OwnedRecord::HEADERS_MAX + 1);
            collected = listed.map(|(name, value)| (&**name, value.as_deref())).collect();
            headers = &collected;
        }
        Ok(batch.try_buffer(Some(timestamp), self.key_bytes(), self.value.as_deref(), headers)?)
    }
}
