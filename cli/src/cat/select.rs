//! Selects records by position, content and transaction outcome.

use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;

use kseg_format::{BatchHeader, Offset, Record};
use kseg_log::read::ReadWarning;

use super::source::{BatchStream, Event, Input};
use super::transactions::{Lookahead, Outcome, Transaction, open_before};
use super::{CatArgs, Isolation, StartPosition, UNCOMMITTED_HINT};
use crate::error::Result;
use crate::read::offloaded;

/// The result of one [`Selection::step`].
pub(super) enum Status {
    /// The reader advanced by this many bytes.
    Read(usize),
    Warning(ReadWarning),
    /// The reader is at the current end of the log.
    Idle,
    /// The reader is waiting for an open transaction.
    Blocked(Transaction),
    /// The end offset, the end time or the visitor stopped the reader at this offset.
    Done(Offset),
}

/// A reader of the records that the arguments select from one partition or file.
pub(super) struct Selection<'a> {
    args: &'a CatArgs,
    input: &'a Input,
    source: BatchStream,
    end: Offset,
    lookahead: Lookahead,
    /// The transactions that must end before reading continues, newest first.
    waiting: Vec<Transaction>,
    /// Whether the records of an open transaction are selected, as they are in the first search for the last N.
    includes_open: bool,
    scratch: Vec<u8>,
}

impl<'a> Selection<'a> {
    fn new(args: &'a CatArgs, input: &'a Input) -> Result<Self> {
        let (source, lookahead) = (BatchStream::open(input)?, Lookahead::new(input));
        let end = Offset::new(args.end_offset.unwrap_or(i64::MAX));
        Ok(Self {
            args,
            input,
            source,
            end,
            lookahead,
            waiting: Vec::new(),
            includes_open: false,
            scratch: Vec::new(),
        })
    }

    /// Opens `input` at the start position. With `clamp`, an offset outside the log selects its nearest end.
    pub(super) fn open(args: &'a CatArgs, input: &'a Input, clamp: bool) -> Result<Self> {
        let mut selection = Self::new(args, input)?;
        let source = &mut selection.source;
        let earliest = source.position();
        match (args.time, args.offset) {
            (Some(time), _) => source.seek_to_timestamp(time)?,
            (None, StartPosition::Earliest) => {}
            // A seek would discard the reader's pending warning about the offloaded records.
            (None, StartPosition::At(offset))
                if clamp && offset < earliest && offloaded(&input.path, earliest).is_some() => {}
            (None, StartPosition::At(offset)) if clamp => {
                source.seek(offset.min(source.range()?.end).max(earliest))?
            }
            (None, StartPosition::At(offset)) => source.seek(offset)?,
            (None, StartPosition::Latest) if args.isolation == Isolation::ReadCommitted => {
                source.seek(stable_end(input, source.range()?.end)?)?
            }
            (None, StartPosition::Latest) => source.seek(source.range()?.end)?,
            (None, StartPosition::Last(count)) => {
                if let Some(offset) = Self::new(args, input)?.start_of_last(count)? {
                    source.seek(offset)?;
                }
                return Ok(selection);
            }
        }
        if args.isolation == Isolation::ReadCommitted && source.position() > earliest {
            selection.waiting = open_before(input, source.position())?;
        }
        Ok(selection)
    }

    /// Reads at most one batch and passes its selected records to `visit`.
    pub(super) fn step(
        &mut self,
        mut visit: impl FnMut(&BatchHeader, &Record<'_>) -> Result<ControlFlow<()>>,
    ) -> Result<Status> {
        if self.source.position() >= self.end {
            return Ok(Status::Done(self.end));
        }
        if let Some(transaction) = self.blocker()? {
            return Ok(Status::Blocked(transaction));
        }
        let found = match self.source.read()? {
            Some(Event::Batch(found)) => found,
            Some(Event::Warning(warning)) => {
                self.lookahead.reset();
                return Ok(Status::Warning(warning));
            }
            Some(Event::Other) => return Ok(Status::Read(0)),
            None => return Ok(Status::Idle),
        };
        let read = Status::Read(found.batch.size());
        if found.first_offset() >= self.end {
            return Ok(Status::Done(self.end));
        }
        if found.batch.is_control() {
            self.lookahead.evict(&found.batch);
            return Ok(read);
        }
        if self.args.isolation != Isolation::ReadUncommitted
            && let Some(transaction) = Transaction::of(&found)
        {
            let outcome = self.lookahead.outcome(transaction.producer, transaction.offset);
            match outcome.map_err(|error| error.or_remedy(UNCOMMITTED_HINT))? {
                Outcome::Committed => {}
                Outcome::Open if self.includes_open => {}
                Outcome::Aborted => return Ok(read),
                outcome @ (Outcome::Open | Outcome::Stale) => {
                    // Read the batch again later, because it may be truncated in the meantime.
                    self.source.seek(transaction.offset)?;
                    self.waiting.extend((outcome == Outcome::Open).then_some(transaction));
                    return Ok(Status::Read(0));
                }
            }
        }
        let stopped = found.each(&mut self.scratch, |record| {
            let stop = record.offset() >= self.end
                || self.args.end_time.is_some_and(|time| record.timestamp() >= Some(time))
                || (self.args.filter.matches(record) && visit(&found.batch, record)?.is_break());
            Ok(if stop { Break(record.offset()) } else { Continue(()) })
        })?;
        Ok(stopped.map_or(read, Status::Done))
    }

    /// Returns the oldest transaction that still prevents reading.
    fn blocker(&mut self) -> Result<Option<Transaction>> {
        let position = self.source.position();
        while let Some(&transaction) = self.waiting.last() {
            let deleted = self.source.start()? > position;
            match if deleted {
                Outcome::Stale
            } else {
                self.lookahead.outcome(transaction.producer, position)?
            } {
                Outcome::Open => return Ok(Some(transaction)),
                Outcome::Committed | Outcome::Aborted => _ = self.waiting.pop(),
                Outcome::Stale => {
                    self.waiting.clear();
                    self.lookahead.reset();
                }
            }
        }
        Ok(None)
    }

    /// Fails if damage is the reason why the reader is idle or blocked.
    pub(super) fn check_tail(&self) -> Result<()> {
        if self.waiting.is_empty() { self.source.check_tail() } else { self.lookahead.check_tail() }
    }

    /// Returns the offset at which the last `count` selected records start, or `None` if there are fewer.
    fn start_of_last(mut self, count: u64) -> Result<Option<Offset>> {
        let range = self.source.range()?;
        let mut end = range.end.min(self.end);
        if let Some(time) = self.args.end_time {
            self.source.seek_to_timestamp(time)?;
            end = end.min(self.count(self.source.position()..end, u64::MAX)?.1);
        }

        // Finding the last stable offset can read the whole log, so the default level does it only for a transaction in view.
        if self.args.isolation != Isolation::ReadCommitted {
            self.includes_open = true;
            let start = self.count_back(range.start..end, count)?;
            self.includes_open = false;
            if self.args.isolation == Isolation::ReadUncommitted
                || !self.is_blocked_in(start.unwrap_or(range.start)..end)?
            {
                return Ok(start);
            }
        }

        let end = stable_end(self.input, end)?;
        self.count_back(range.start..end, count)
    }

    /// Returns whether a record in `window` belongs to an open transaction.
    fn is_blocked_in(&mut self, window: Range<Offset>) -> Result<bool> {
        if !window.is_empty() {
            self.count(window, u64::MAX)?;
        }
        Ok(!self.waiting.is_empty())
    }

    /// Returns the offset at which the last `count` selected records of `range` start, or `None` if there are fewer.
    ///
    /// Compaction, markers and filters make offsets sparse, so this counts records in growing windows from the end.
    fn count_back(&mut self, range: Range<Offset>, mut count: u64) -> Result<Option<Offset>> {
        let mut end = range.end;
        let mut width = i64::try_from(count).unwrap_or(i64::MAX);
        while end > range.start {
            let start = Offset::new(end.get().saturating_sub(width)).max(range.start);
            let (found, _) = self.count(start..end, u64::MAX)?;
            if found >= count {
                return Ok(Some(self.count(start..end, found - count + 1)?.1));
            }
            (count, end, width) = (count - found, start, width.saturating_mul(4));
        }
        Ok(None)
    }

    /// Counts up to `limit` selected records in `window`. Also returns the offset at which counting stopped.
    fn count(&mut self, window: Range<Offset>, limit: u64) -> Result<(u64, Offset)> {
        self.source.seek(window.start)?;
        self.end = window.end;
        self.lookahead.reset();
        self.waiting.clear();
        let mut count = 0;
        loop {
            let status = self.step(|_, _| {
                count += 1;
                Ok(if count == limit { Break(()) } else { Continue(()) })
            })?;
            match status {
                Status::Read(_) | Status::Warning(_) => {}
                Status::Done(offset) => return Ok((count, offset)),
                Status::Idle | Status::Blocked(_) => return Ok((count, self.source.position())),
            }
        }
    }
}

/// Limits `end` to the last stable offset.
fn stable_end(input: &Input, end: Offset) -> Result<Offset> {
    let mut lookahead = Lookahead::new(input);
    for transaction in open_before(input, end)?.into_iter().rev() {
        if matches!(lookahead.outcome(transaction.producer, end)?, Outcome::Open | Outcome::Stale) {
            return Ok(transaction.offset);
        }
    }
    Ok(end)
}
