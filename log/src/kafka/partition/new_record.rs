//! Appending several records as one batch.

use std::ops::Range;

use bytes::BytesMut;
use kseg_format::{BatchOptions, Codec, Offset, Origin, RecordBatchBuilder, Timestamp};

use crate::error::Result;
use crate::kafka::partition::Log;

/// A record for [`Log::append_all`]. It borrows its bytes.
#[derive(Clone, Debug)]
#[must_use]
pub struct NewRecord<'a> {
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
    timestamp: Option<Timestamp>,
    headers: Vec<(&'a [u8], Option<&'a [u8]>)>,
}

impl<'a> NewRecord<'a> {
    /// Creates a record without a key. Its timestamp is the time of the append.
    pub fn new(value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        NewRecord { key: None, value: Some(value.as_ref()), timestamp: None, headers: Vec::new() }
    }

    /// Creates a record without a value, which deletes `key` in a compacted log.
    pub fn tombstone(key: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        NewRecord { key: Some(key.as_ref()), value: None, timestamp: None, headers: Vec::new() }
    }

    /// Sets the key.
    pub fn key(mut self, key: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        self.key = Some(key.as_ref());
        self
    }

    /// Sets the timestamp.
    pub fn timestamp(mut self, timestamp: Timestamp) -> Self {
        self.timestamp = Some(timestamp);
        self
    }

    /// Adds a header. Several headers can have the same name.
    pub fn header(mut self, name: &'a str, value: &'a (impl AsRef<[u8]> + ?Sized)) -> Self {
        self.headers.push((name.as_bytes(), Some(value.as_ref())));
        self
    }
}

impl Log {
    /// Implements [`append_all`](Log::append_all).
    pub(crate) fn append_as_one_batch(
        &self,
        records: &mut dyn Iterator<Item = NewRecord<'_>>,
    ) -> Result<Range<Offset>> {
        let now = Timestamp::new(self.inner.clock.now_ms());
        let mut builder = RecordBatchBuilder::new(BatchOptions::default());

        for NewRecord { key, value, timestamp, headers } in records {
            self.inner.check_before_copy(Codec::None, key, value, &headers)?;
            builder
                .append(timestamp.or(Some(now)), key, value, &headers)
                .map_err(|error| self.unencodable(&error))?;

            // An endless iterator must not fill the memory.
            let size = builder.uncompressed_size();
            if size as u64 > self.inner.batch_size_max() {
                let refused = Err(self.inner.too_large(size));
                self.inner.meter(size, &refused);
                return refused;
            }
        }
        if builder.is_empty() {
            self.inner.check_usable()?;
            let end = self.inner.log_end();
            return Ok(end..end);
        }

        let mut batch = BytesMut::new();
        builder.finish(&mut batch).map_err(|error| self.unencodable(&error))?;
        let info = self.append_as_leader(batch, self.epoch_or_first(), Origin::Client)?;

        let (first, last) =
            info.first_offset.zip(info.last_offset).expect("a batch that was appended has offsets");
        Ok(first..last.next())
    }
}
