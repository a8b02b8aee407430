//! Iteration over a batch without borrowing it between records.

use std::ops::Range;

use super::{Inner, RecordStream, Records, V2Records};
use crate::batch::header::BATCH_OVERHEAD;
use crate::batch::{BUFFERED_MAX, Batch, CheckedBatch};
use crate::codec::Magic;
use crate::error::DecodeError;
use crate::legacy::read::{Single, Wrapped, WrapperStream};
use crate::number::Offset;
use crate::record::{Record, take_fast};

/// A position in a batch that can be stored next to the buffer that holds the batch.
///
/// A batch that expands to more than [`BUFFERED_MAX`](Self::BUFFERED_MAX) is decompressed in pieces. The cursor then needs
/// memory for a copy of the stored batch, the codec's window and the largest record.
#[derive(Debug, Default)]
pub struct RecordCursor {
    state: State,
    scratch: Vec<u8>,
    /// The source of the records of a compressed batch, if they are not in `scratch`.
    streamed: Option<Box<Streamed>>,
}

/// A batch that is decompressed on demand.
#[derive(Debug)]
struct Streamed {
    /// The position of the batch in the caller's buffer.
    start: usize,
    limit: usize,
    /// The number of records before the cursor.
    passed: i32,
    records: RecordStream<'static>,
    /// Whether `records` is at the cursor. A stream ends at an error, so the next call opens another one.
    is_positioned: bool,
}

#[derive(Clone, Debug, Default)]
struct State {
    /// The unread magic 2 records, in the caller's buffer or, if compressed, in the scratch buffer.
    unread: Range<usize>,
    /// The decoder without its data. `left` and `compressed` also apply to legacy batches.
    decoder: V2Records<'static>,
    legacy: Option<Legacy>,
}

#[derive(Clone, Debug)]
enum Legacy {
    Single { start: usize },
    Wrapped(Wrapped<'static>),
}

impl RecordCursor {
    /// The most decompressed bytes of a batch that a cursor holds at once, unless one record is larger.
    pub const BUFFERED_MAX: usize = BUFFERED_MAX;

    /// Verifies `batch`, which was parsed from `buffer[start..]`, and moves to its first record at or after `from`.
    /// `limit` is the maximum decompressed size. After an error, the cursor is empty.
    #[inline(always)]
    pub fn open(
        &mut self,
        batch: &Batch<'_>,
        buffer: &[u8],
        start: usize,
        from: Offset,
        limit: usize,
    ) -> Result<(), DecodeError> {
        let batch = batch.verify().inspect_err(|_| self.clear())?;

        let count = batch.raw_records_count();
        if batch.magic() != Magic::V2
            || batch.attributes().is_compressed()
            || count <= 0
            || batch.base_offset() < Some(from)
        {
            return self.open_slow(batch, buffer, start, from, limit);
        }

        let payload = &batch.as_bytes()[BATCH_OVERHEAD..];
        self.state.decoder =
            V2Records { total: payload.len(), ..V2Records::over(batch.header(), &[], count) };
        self.state.unread = start + BATCH_OVERHEAD..start + batch.size();
        self.state.legacy = None;
        Ok(())
    }

    #[inline(never)]
    fn open_slow(
        &mut self,
        batch: CheckedBatch<'_>,
        buffer: &[u8],
        start: usize,
        from: Offset,
        limit: usize,
    ) -> Result<(), DecodeError> {
        self.clear();
        let records = match batch.records(&mut self.scratch, limit.min(BUFFERED_MAX)) {
            Err(DecodeError::TooLarge { .. }) if limit > BUFFERED_MAX => {
                return self.open_streamed(batch, start, from, limit);
            }
            records => records?,
        };
        let legacy = |legacy, left, compressed| State {
            unread: 0..0,
            decoder: V2Records { left, compressed, ..V2Records::default() },
            legacy: Some(legacy),
        };
        self.state = match &records.inner {
            Inner::V2(v2) => {
                let end = if v2.compressed { v2.total } else { start + batch.size() };
                State { unread: end - v2.total..end, decoder: V2Records { data: &[], ..*v2 }, legacy: None }
            }
            Inner::Single(_) => legacy(Legacy::Single { start }, 1, false),
            Inner::Wrapped(wrapped) => {
                let count = i32::try_from(records.clone().count()).unwrap_or(i32::MAX);
                legacy(Legacy::Wrapped(wrapped.with_data(&[])), count, true)
            }
        };
        if batch.base_offset() < Some(from) {
            self.skip_to(buffer, from);
        }
        Ok(())
    }

    #[cold]
    fn open_streamed(
        &mut self,
        batch: CheckedBatch<'_>,
        start: usize,
        from: Offset,
        limit: usize,
    ) -> Result<(), DecodeError> {
        self.scratch = Vec::new();

        let count = match batch.magic() {
            Magic::V2 => batch.raw_records_count(),
            _ => i32::try_from(WrapperStream::open(&batch.into(), limit)?.left()).unwrap_or(i32::MAX),
        };
        let passed = if batch.base_offset() < Some(from) { count_below(batch, from, limit)? } else { 0 };
        let records = stream_after(batch, passed, limit)?;

        self.state.decoder = V2Records { left: count - passed, compressed: true, ..V2Records::default() };
        self.streamed = Some(Box::new(Streamed { start, limit, passed, records, is_positioned: true }));
        Ok(())
    }

    fn skip_to(&mut self, buffer: &[u8], from: Offset) {
        while self.has_next() {
            let before = self.state.clone();
            if !matches!(self.next(buffer), Ok(Some(record)) if record.offset() < from) {
                self.state = before;
                break;
            }
        }
    }

    /// Discards the records at and after `end`. A legacy batch may keep them.
    pub fn end_at(&mut self, buffer: &[u8], end: Offset) {
        if self.state.legacy.is_some() {
            return;
        }
        if let Some(streamed) = &self.streamed
            && self.state.decoder.compressed
        {
            // An invalid record stays, so that the reader reports it.
            if let Ok(count) =
                streamed.batch(buffer).and_then(|batch| count_below(batch, end, streamed.limit))
            {
                self.state.decoder.left = self.state.decoder.left.min(count - streamed.passed).max(0);
            }
            return;
        }

        let first = self.state.clone();
        self.skip_to(buffer, end);
        let rest = self.state.clone();
        // An invalid record stays, so that the reader reports it.
        let is_reached = matches!(self.next(buffer), Ok(Some(_)));
        self.state = first;
        if is_reached {
            self.state.unread.end = rest.unread.start;
            self.state.decoder.left -= rest.decoder.left;
        }
    }

    /// Discards the remaining records.
    #[inline]
    pub fn clear(&mut self) {
        self.state.decoder.left = 0;
        self.state.unread = 0..0;
        self.state.legacy = None;
        self.streamed = None;
    }

    /// Returns whether [`next`](Self::next) has a record or an error to return.
    #[inline(always)]
    pub fn has_next(&self) -> bool {
        self.state.decoder.left != 0 || !self.state.unread.is_empty()
    }

    /// Decodes the next record. `buffer` must be unchanged since [`open`](Self::open). An error does not
    /// move the cursor.
    #[inline(always)]
    pub fn next<'s>(&'s mut self, buffer: &'s [u8]) -> Result<Option<Record<'s>>, Box<DecodeError>> {
        let state = &mut self.state;
        let data = if state.decoder.compressed { &self.scratch } else { buffer };
        if state.decoder.left != 0
            && let Some(raw) = take_fast(&mut &data[state.unread.clone()])
        {
            state.decoder.left -= 1;
            state.unread.start += raw.size as usize;
            return Ok(Some(state.decoder.record(raw)));
        }
        state.next_slow(data, buffer, &mut self.streamed).map_err(Box::new)
    }
}

impl Streamed {
    fn batch<'b>(&self, buffer: &'b [u8]) -> Result<CheckedBatch<'b>, DecodeError> {
        Ok(Batch::parse(&buffer[self.start..])?.skip_checksum())
    }

    fn next(&mut self, buffer: &[u8]) -> Result<Option<Record<'_>>, DecodeError> {
        if !self.is_positioned {
            // Free the old stream's memory first.
            self.records = RecordStream::over(Records::new(Inner::V2(V2Records::default())));
            self.records = stream_after(self.batch(buffer)?, self.passed, self.limit)?;
        }

        let record = self.records.next().transpose();
        self.is_positioned = record.is_ok();
        self.passed += i32::from(record.is_ok());
        record
    }
}

/// Returns the number of leading records of `batch` that are below `end`.
fn count_below(batch: CheckedBatch<'_>, end: Offset, limit: usize) -> Result<i32, DecodeError> {
    let mut records = batch.stream_records(limit)?;
    let mut count = 0;
    while records.next().transpose()?.is_some_and(|record| record.offset() < end) {
        count += 1;
    }
    Ok(count)
}

/// Returns a stream of the records of `batch` that follow the first `count`.
fn stream_after(
    batch: CheckedBatch<'_>,
    count: i32,
    limit: usize,
) -> Result<RecordStream<'static>, DecodeError> {
    let mut records = batch.stream_records(limit)?.into_owned()?;
    for _ in 0..count {
        records.next().transpose()?;
    }
    Ok(records)
}

impl State {
    /// Decodes any record. The distinct return type lets the caller keep its record in registers.
    #[inline(never)]
    fn next_slow<'s>(
        &mut self,
        data: &'s [u8],
        buffer: &[u8],
        streamed: &'s mut Option<Box<Streamed>>,
    ) -> Result<Option<Record<'s>>, DecodeError> {
        if let Some(streamed) = streamed
            && self.decoder.compressed
        {
            let record = if self.decoder.left == 0 { None } else { streamed.next(buffer)? };
            self.decoder.left = if record.is_some() { self.decoder.left - 1 } else { 0 };
            return Ok(record);
        }

        let record = match &mut self.legacy {
            None => {
                let mut decoder = V2Records { data: &data[self.unread.clone()], ..self.decoder };
                let raw = decoder.next_slow_raw()?;
                self.unread.start = self.unread.end - decoder.data.len();
                raw.map(|raw| decoder.record(raw))
            }
            Some(_) if self.decoder.left == 0 => None,
            Some(Legacy::Single { start }) => {
                Single::open(&Batch::parse(&data[*start..])?).next().transpose()?
            }
            Some(Legacy::Wrapped(saved)) => {
                let mut wrapped = saved.with_data(data);
                let record = wrapped.next().transpose()?;
                *saved = wrapped.with_data(&[]);
                record
            }
        };
        self.decoder.left -= i32::from(record.is_some());
        Ok(record)
    }
}
