//! Writes zeros ahead of a file's appends.
//!
//! | The file receives | Zeros help because |
//! |---|---|
//! | Repeated small syncs | Syncing an overwrite changes no metadata, so it needs no journal commit. |
//! | Small appends that its engine copies into a map | A map cannot extend a file. |
//! | An unsynced [stream](super::stream) | The page cache allocates large folios. |
//!
//! The appending thread writes the zeros under the writer lock, so they cannot overwrite data. The next sync makes them durable.

use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::append::stream::Stream;
use crate::backend::RawFile;
use crate::error::IoError;
use crate::op::{Advice, Gather, Op, Through};
use crate::os::limits::{Slot, Slots};

/// The most bytes in a small sync. For much larger ones, writing twice costs more than the journal commit.
const SMALL_SYNC: u64 = 16 << 10;
/// The number of consecutive small syncs after which zeroing starts.
const SYNCS_MIN: u32 = 8;
/// The largest step. Larger steps add latency to one append without raising throughput.
const STEP_MAX: u64 = 256 << 10;
const PAGE: u64 = 4096;
const FOLIO: u64 = 64 << 10;
/// Zeros stop at the maximum size of a Kafka segment, because a longer file could not be opened after a crash.
const END_MAX: u64 = i32::MAX as u64;

/// The files that have zeros for a map, which are at most 65 MiB in all.
static PREPARED_FILES: Slots = Slots::new(256);
static ZEROS: LazyLock<Bytes> = LazyLock::new(|| vec![0; 2 * STEP_MAX as usize].into());

/// The state of [`zeroed_auto`](crate::AppendPlan::zeroed_auto), [`prepare_below`](crate::AppendPlan::prepare_below) and
/// [`pads_streams`](crate::AppendPlan::pads_streams) for one file.
#[derive(Debug, Default)]
pub(super) struct ZeroFill {
    /// The end of the zeros written so far.
    end: u64,
    /// The durable mark at the previous append.
    durable: u64,
    /// The number of consecutive small syncs, and the position of the first.
    syncs: u32,
    first_sync: u64,
    run: SmallAppends,
    /// Held from the first zeros for a map until the file is truncated.
    slot: Option<Slot>,
    stream: Stream,
    has_padded_stream: bool,
}

/// Consecutive small appends without a sync between them.
#[derive(Debug, Default)]
struct SmallAppends {
    bytes: Range<u64>,
    count: u32,
    durable: u64,
    /// The end of the range that the engine was asked to map.
    mapped_end: u64,
}

impl ZeroFill {
    /// Writes more zeros if an append at `start..end` would use them up and recent syncs were small.
    ///
    /// # Errors
    /// Returns write errors, except a shortage: the append itself may still fit.
    pub(super) fn prepare(
        &mut self,
        file: &dyn RawFile,
        start: u64,
        end: u64,
        durable: u64,
    ) -> Result<(), IoError> {
        if end.saturating_sub(durable) > SMALL_SYNC {
            self.syncs = 0;
        } else if durable != self.durable {
            if self.syncs == 0 {
                self.first_sync = durable;
            }
            self.syncs = self.syncs.saturating_add(1);
        }
        self.durable = durable;
        if self.syncs < SYNCS_MIN || end < self.end || end >= END_MAX {
            return Ok(());
        }
        if !self.write_ahead(file, start..end, self.first_sync)? {
            self.syncs = 0;
        }
        Ok(())
    }

    /// Lets the engine map zeros for the small append at `bytes`, if enough of those precede it.
    ///
    /// # Errors
    /// The same as [`prepare`](Self::prepare).
    #[inline]
    pub(super) fn prepare_map(
        &mut self,
        file: &dyn RawFile,
        bytes: Range<u64>,
        durable: u64,
    ) -> Result<(), IoError> {
        let run = &mut self.run;
        if run.bytes.end != bytes.start || run.durable != durable {
            *run = SmallAppends { bytes: bytes.clone(), durable, ..SmallAppends::default() };
        }
        run.bytes.end = bytes.end;
        run.count = run.count.saturating_add(1);

        // Zeros must follow the append, or other processes would not take a part of it for an unfinished write.
        if bytes.end < run.mapped_end || run.count < appends_min() || bytes.end >= END_MAX {
            return Ok(());
        }
        self.map_ahead(file, bytes)
    }

    #[cold]
    fn map_ahead(&mut self, file: &dyn RawFile, bytes: Range<u64>) -> Result<(), IoError> {
        self.slot = self.slot.take().or_else(|| PREPARED_FILES.take());
        let has_zeros = self.slot.is_some() && self.write_ahead(file, bytes.clone(), self.run.bytes.start)?;
        if !has_zeros {
            self.run = SmallAppends::default();
            return Ok(());
        }

        // Each mapped page becomes dirty, so earlier zeros beyond this step stay out.
        self.run.mapped_end = self.end.min(step_end(bytes.end, self.run.bytes.start));
        drop(
            file.submit(Op::Advise { range: bytes.start..self.run.mapped_end, how: Advice::WillWrite })
                .wait(),
        );
        Ok(())
    }

    /// Writes the append `data` at `bytes` together with zeros, if it enters a new chunk of a stream. Returns the number of its
    /// bytes that were written, and the caller writes the others.
    ///
    /// # Errors
    /// The same as [`prepare`](Self::prepare).
    #[inline]
    pub(super) fn pad_stream(
        &mut self,
        file: &dyn RawFile,
        bytes: Range<u64>,
        data: &Gather,
        durable: u64,
    ) -> Result<u64, IoError> {
        let padding = self.stream.padding(bytes.clone(), durable);
        let padded_end = (bytes.end + padding).min(END_MAX);

        // Zeros must follow an overwrite from its start, or other processes would not take a part of it for an unfinished write.
        if bytes.end == self.end && !bytes.is_empty() && bytes.end < END_MAX {
            self.has_padded_stream = true;
            self.write_zeros(file, bytes.start, padded_end.max(bytes.end + 1))?;
            return Ok(0);
        }

        if padded_end <= bytes.end.max(self.end) {
            Ok(0)
        } else {
            self.write_padded(file, bytes, data, padded_end)
        }
    }

    #[cold]
    fn write_padded(
        &mut self,
        file: &dyn RawFile,
        bytes: Range<u64>,
        data: &Gather,
        padded_end: u64,
    ) -> Result<u64, IoError> {
        let zeros = ZEROS.slice(..(padded_end - bytes.end) as usize);
        let parts = Vec::from_iter(data.parts().iter().cloned().chain([zeros]));
        self.has_padded_stream = true;

        let written = self.write(file, bytes.start, parts.into())?.unwrap_or(0);
        Ok(written.min(bytes.end - bytes.start))
    }

    /// Returns whether the file may have zeros that must not outlast its appender. Only those for small syncs may.
    pub(super) fn is_temporary(&self) -> bool {
        self.slot.is_some() || self.has_padded_stream
    }

    /// Writes the next step of zeros for an append at `bytes`. Returns `false` after a shortage.
    fn write_ahead(&mut self, file: &dyn RawFile, bytes: Range<u64>, origin: u64) -> Result<bool, IoError> {
        self.write_zeros(file, bytes.start, step_end(bytes.end, origin))
    }

    /// Extends the zeros towards `end`, for an append at `start`. Returns `false` after a shortage.
    fn write_zeros(&mut self, file: &dyn RawFile, start: u64, end: u64) -> Result<bool, IoError> {
        if end <= start.max(self.end) {
            return Ok(true);
        }

        // The last zero is written again. A write that starts at the limit on file sizes would raise `SIGXFSZ`, instead of being short.
        let from = start.max(self.end.saturating_sub(1));
        let len = (end - from).min(ZEROS.len() as u64);
        let written = self.write(file, from, ZEROS.slice(..len as usize).into())?;
        Ok(written.is_some())
    }

    /// Makes one write that ends with zeros. Returns the number of bytes written, or `None` after a shortage.
    ///
    /// A short write is not continued, because it indicates a full disk or a file size limit.
    fn write(&mut self, file: &dyn RawFile, at: u64, data: Gather) -> Result<Option<u64>, IoError> {
        match file.write(at, data, Through::No).result {
            Ok(written) => {
                self.end = self.end.max(at + written);
                Ok(Some(written))
            }
            Err(error) if error.is_shortage() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the number of small appends without a sync after which a map is worth its system calls.
fn appends_min() -> u32 {
    // A simulation would rarely get that far.
    if crate::sync::env::is_simulated() { 2 } else { 32 }
}

/// Returns the end of the zeros after `end`. The step grows with the data since `origin`, so a small file stays small.
fn step_end(end: u64, origin: u64) -> u64 {
    let step = end.saturating_sub(origin).min(STEP_MAX);
    let far = end + step;

    // An aligned step gets fewer and larger folios.
    let aligned = if step == STEP_MAX { far - far % FOLIO } else { far.next_multiple_of(PAGE) };
    aligned.min(END_MAX)
}
