//! Building consecutive uncompressed batches in one buffer, so that one write can take all of them.

use super::{BATCH_OVERHEAD, HeaderFields, RecordBatchBuilder, body_size, check_size, put_at, seal};
use crate::{Codec, EncodeError, Offset, Timestamp, TimestampType, varint};

/// The batches that are complete except for their headers.
#[derive(Clone, Debug, Default)]
pub(super) struct EarlierBatches {
    /// The header and the end position of each.
    batches: Vec<(HeaderFields, usize)>,
    size: usize,
    records: usize,
}

impl EarlierBatches {
    #[inline]
    pub(super) fn clear(&mut self) {
        self.batches.clear();
        self.size = 0;
        self.records = 0;
    }
}

/// # A series of batches
impl RecordBatchBuilder {
    /// Ends the current batch, unless it is empty, and appends a record at the next offset to a new one.
    ///
    /// [`build`](Self::build) and the other finishing methods then return all of the batches. They fail with
    /// [`EncodeError::Contradiction`] if the options have a codec, a producer, a delete horizon or a last offset.
    ///
    /// # Errors
    ///
    /// See [`append_at`](Self::append_at).
    ///
    /// # Examples
    ///
    /// ```
    /// use kseg_format::{BatchOptions, Batches, RecordBatchBuilder};
    ///
    /// let mut builder = RecordBatchBuilder::new(BatchOptions::default());
    /// builder.append(None, None, Some(b"one"), &[])?;
    /// builder.append_to_next_batch(None, None, Some(b"two"), &[])?;
    /// assert_eq!(Batches::new(builder.build()?.unwrap_or_default()).count(), 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[doc(hidden)]
    pub fn append_to_next_batch(
        &mut self,
        timestamp: Option<Timestamp>,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> Result<Offset, EncodeError> {
        let Some(last) = self.last_offset() else { return self.append(timestamp, key, value, headers) };
        let offset = last.next();
        let time = Timestamp::to_raw(timestamp);
        let headers = (headers.len(), headers.iter().copied());

        // An error must leave the builder unchanged.
        if time < -1 {
            return Err(EncodeError::NegativeTimestamp { found: Timestamp::new(time) });
        }
        if offset <= last {
            return Err(EncodeError::OffsetNotIncreasing { last, found: offset });
        }
        let body = body_size(0, 0, key, value, headers.clone());
        check_size(self.len + BATCH_OVERHEAD + varint::size(body as i64) + body)?;
        let header = HeaderFields { max_timestamp: self.max_timestamp, ..self.header_fields()? };

        self.earlier.batches.push((header, self.len));
        self.earlier.size = self.len;
        self.earlier.records += self.record_count();

        self.len += BATCH_OVERHEAD;
        self.base_offset = offset.get();
        self.next_delta = 0;
        self.skipped = 0;
        self.base_timestamp = time;
        self.fast_path_base = time;
        self.max_timestamp = time;
        if headers.0 > 0 || self.append_fast(time, key, value).is_none() {
            self.write(0, 0, key, value, headers)?;
            self.next_delta = 1;
        }
        Ok(offset)
    }

    /// Returns the number of batches that have records.
    #[inline]
    #[doc(hidden)]
    pub fn batch_count(&self) -> usize {
        self.earlier.batches.len() + usize::from(!self.is_empty())
    }

    /// Returns the number of records in all batches.
    #[inline]
    #[doc(hidden)]
    pub fn total_record_count(&self) -> usize {
        self.earlier.records + self.record_count()
    }

    /// Returns the size of the current batch alone, in bytes before compression.
    #[inline]
    #[doc(hidden)]
    pub fn last_batch_size(&self) -> usize {
        self.len - self.earlier.size
    }

    /// Writes the header of each batch, and returns the size of all.
    pub(super) fn seal_series(&mut self) -> Result<usize, EncodeError> {
        let options = self.options;
        let has_producer = options.producer.is_some() || options.transactional;
        let has_override = options.delete_horizon.is_some() || options.last_offset.is_some();
        if options.codec != Codec::None || has_producer || has_override {
            let what =
                "a series of batches cannot have a codec, a producer, a delete horizon or a last offset";
            return Err(EncodeError::Contradiction { what });
        }

        let last = (self.header_fields()?, self.len);
        let mut start = 0;
        for (mut header, end) in self.earlier.batches.iter().copied().chain([last]) {
            header.codec = Codec::None;
            if options.timestamp_type == TimestampType::LogAppendTime {
                header.max_timestamp = Timestamp::to_raw(options.log_append_time);
            }

            let batch = &mut self.buffer[start..end];
            put_at(batch, 0, header.encode(&options));
            start += seal(batch)?;
        }
        Ok(start)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::BatchOptions;

    #[test]
    fn a_series_has_the_bytes_of_separate_batches() {
        for timestamp_type in [TimestampType::CreateTime, TimestampType::LogAppendTime] {
            let log_append_time = Some(Timestamp::new(77));
            let options = BatchOptions { timestamp_type, log_append_time, ..BatchOptions::default() };
            let [mut series, mut single] = [options; 2].map(RecordBatchBuilder::new);
            let mut expected = BytesMut::new();

            for n in 0..100 {
                let time = Timestamp::from_raw(n * 37 % 11 - 1);
                let value = vec![7; n as usize * 5];
                let headers = &[(&b"name"[..], None)][..n as usize % 2];
                let offset = if n % 7 < 2 {
                    single.finish(&mut expected).unwrap();
                    single.options_mut().base_offset = Offset::new(n);
                    series.append_to_next_batch(Some(Timestamp::new(-2)), None, None, &[]).unwrap_err();
                    series.append_to_next_batch(time, None, Some(&value), headers)
                } else {
                    series.append(time, None, Some(&value), headers)
                };
                assert_eq!(offset.unwrap(), single.append(time, None, Some(&value), headers).unwrap());
            }

            single.finish(&mut expected).unwrap();
            assert_eq!((series.batch_count(), series.total_record_count()), (30, 100));
            assert_eq!(series.peek().unwrap(), Some(&expected[..]));

            series.options_mut().codec = Codec::Lz4;
            assert!(matches!(series.build(), Err(EncodeError::Contradiction { .. })));
            assert_eq!(series.batch_count(), 0);
        }
    }
}
