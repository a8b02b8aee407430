//! Iteration over a batch without borrowing it between records.

use std::ops::Range;

use super::{Inner, V2Records};
use crate::batch::header::BATCH_OVERHEAD;
use crate::batch::{Batch, CheckedBatch};
use crate::codec::Magic;
use crate::error::DecodeError;
use crate::legacy::read::{Single, Wrapped};
use crate::number::Offset;
use crate::record::{Record, take_fast};

/// A position in a batch that can be stored next to the buffer that holds the batch.
#[derive(Debug, Default)]
pub struct RecordCursor {
    state: State,
    scratch: Vec<u8>,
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
        let records = batch.records(&mut self.scratch, limit)?;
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

    fn skip_to(&mut self, buffer: &[u8], from: Offset) {
        while self.has_next() {
            let before = self.state.clone();
            if !matches!(self.next(buffer), Ok(Some(record)) if record.offset() < from) {
                self.state = before;
                break;
            }
        }
    }

    /// Discards the records at and after `end`. A legacy batch keeps them.
    pub fn end_at(&mut self, buffer: &[u8], end: Offset) {
        if self.state.legacy.is_some() {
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
        state.next_slow(data).map_err(Box::new)
    }
}

impl State {
    /// Decodes any record. The distinct return type lets the caller keep its record in registers.
    #[inline(never)]
    fn next_slow<'s>(&mut self, data: &'s [u8]) -> Result<Option<Record<'s>>, DecodeError> {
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
