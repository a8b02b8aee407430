//! Reading and checking the batches of a local segment.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kseg_format::{Batch, BatchHeader};
use kseg_io_backends::RawFile;

use super::Stop;
use crate::Error;
use crate::blocks::BATCH_BYTES_MAX;

/// The size of a read, unless one batch is larger.
const STEP: u64 = 1 << 20;

/// The batches of a file within a range of offsets.
pub(super) struct BatchReader {
    input: Input,
    position: u64,
    len: u64,
    /// The offsets that the remaining batches may have.
    offsets: Range<i64>,
    /// The size of the next batch, if the last read ended inside it.
    next_size: u64,
}

enum Input {
    File(Arc<dyn RawFile>),
    Journal(Bytes),
}

/// Returns whether compaction has rewritten a batch.
pub(super) fn is_compacted(header: &BatchHeader) -> bool {
    header.delete_horizon().is_some()
        || header.records_count().is_some_and(|count| count <= header.last_offset_delta())
}

impl BatchReader {
    pub(super) fn new(file: Arc<dyn RawFile>, position: u64, offsets: Range<i64>) -> Result<Self, Stop> {
        Ok(BatchReader { len: file.len()?, input: Input::File(file), position, offsets, next_size: 0 })
    }

    /// Reads batches that only the journal has, without those below `offsets`.
    pub(super) fn journalled(bytes: Bytes, offsets: Range<i64>) -> Self {
        let headers = kseg_format::Batches::new(&bytes).flatten().map(|batch| *batch.header());
        let position = headers
            .take_while(|header| header.last_offset().get() < offsets.start)
            .map(|one| one.size() as u64)
            .sum();
        BatchReader { len: bytes.len() as u64, input: Input::Journal(bytes), position, offsets, next_size: 0 }
    }

    /// Returns the size of the file when it was opened.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    fn read(&self, size: u64) -> Result<Bytes, Stop> {
        let size = size.min(self.len.saturating_sub(self.position)) as usize;
        match &self.input {
            Input::Journal(bytes) => Ok(bytes.slice(self.position as usize..).slice(..size)),
            Input::File(file) => {
                let mut bytes = vec![0; size];
                let read = file.read_at(&mut bytes, self.position)?;
                bytes.truncate(read);
                Ok(bytes.into())
            }
        }
    }

    fn corrupt(&self, position: u64, cause: impl std::fmt::Display) -> Stop {
        let path = match &self.input {
            Input::File(file) => file.path(),
            Input::Journal(_) => "the journal".into(),
        };
        Stop::Corrupt(Error::local(format!(
            "{}: corrupt batch at position {position}, offset {}: {cause}; run `kseg verify`",
            path.display(),
            self.offsets.start
        )))
    }

    /// Returns the next batches with their `headers`, or `None` at the end of the range, of the file, or at a tail of zeros.
    pub(super) fn next(&mut self, headers: &mut Vec<BatchHeader>) -> Result<Option<Bytes>, Stop> {
        headers.clear();
        while !self.offsets.is_empty() {
            let size = STEP.max(std::mem::take(&mut self.next_size));
            let (bytes, mut taken) = (self.read(size)?, 0);
            while !self.offsets.is_empty() {
                let (rest, position) = (&bytes[taken..], self.position + taken as u64);
                let size = BatchHeader::read(rest).map_or(0, |header| header.size() as u64);
                let header = match Batch::parse(rest).and_then(|batch| batch.verify()) {
                    Ok(batch) => *batch.header(),
                    Err(_) if taken > 0 => break,
                    Err(_) if rest.iter().all(|&byte| byte == 0) => return Ok(None),
                    Err(_)
                        if rest.len() as u64 == STEP
                            && (STEP + 1..=BATCH_BYTES_MAX.min(self.len - position)).contains(&size) =>
                    {
                        self.next_size = size;
                        break;
                    }
                    Err(error) => return Err(self.corrupt(position, error)),
                };
                let first = header.base_offset().unwrap_or(header.last_offset()).get();
                if first < self.offsets.start {
                    return Err(self.corrupt(position, format_args!("offset {first} is out of order")));
                }
                if header.next_offset().get() > self.offsets.end {
                    self.offsets.end = self.offsets.start;
                    break;
                }
                self.offsets.start = header.next_offset().get();
                taken += header.size();
                headers.push(header);
            }
            if taken > 0 {
                self.position += taken as u64;
                // A short run must not keep the whole buffer alive while its put is running.
                return Ok(Some(if taken < bytes.len() / 2 {
                    Bytes::copy_from_slice(&bytes[..taken])
                } else {
                    bytes.slice(..taken)
                }));
            }
        }
        Ok(None)
    }
}
