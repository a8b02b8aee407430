//! Writes, syncs and swaps in compacted segments, on the calling thread or on a writer thread.
//!
//! A swap costs three directory syncs regardless of its size, so groups accumulate until their output is as
//! large as one segment. They are swapped in earlier if that frees 64 MiB, or anything on a nearly full disk. After a crash,
//! `kseg-log` uses the swap's segment list to distinguish it from the next, unfinished copy.

use std::time::SystemTime;

use bytes::Bytes;
use kseg_format::transaction_index::AbortedTransaction;
use kseg_format::{Batches, DecodeError, Expected, Found, Offset, Place};
use kseg_io_backends::internal::{as_background, set_urgency, urgency};
use kseg_log::cleanup::{Finished, Replacement, SealedSegment};
use kseg_log::internal::cleanup::Rewrite;

use crate::error::{Error, Result};
use crate::space::free_space;
use crate::sync::{Receiver, Scope, Sender, bounded};

/// The capacity of the command queue. A command holds at most about one chunk.
const QUEUE_CAPACITY: usize = 4;

/// A command for the writer. Each group sends them in this order.
pub(crate) enum WriteCommand<'g> {
    /// Starts the copy of a group.
    Begin { base: Offset },
    /// Lists the aborted transactions that end in the next batches.
    Aborted(Vec<AbortedTransaction>),
    /// Appends batches to the copy.
    Batches(Bytes),
    /// Finishes the copy that replaces these segments, and gives it that modification time.
    Complete { replaced: &'g [SealedSegment], modified: Option<SystemTime> },
    /// Ends the round and swaps in all finished copies.
    Last,
}

/// The error reported if the writer thread exits without a result.
const ENDED: Error = Error::Thread { work: "writing" };

/// The number of pending source segments that triggers a swap.
const SWAPPED_MAX: usize = 256;
/// The size of the obsolete records in pending source segments that triggers a swap.
const FREED_MAX: u64 = 64 << 20;

/// The destination of write commands.
pub(crate) enum WriteSink<'l> {
    /// A dry run, which discards commands.
    Discard,
    Inline(Box<Writer<'l>>),
    Background {
        /// Each command comes with the urgency of the round.
        commands: Sender<(WriteCommand<'l>, Option<f64>)>,
        ended: Receiver<Result<u64>>,
    },
}

impl<'l> WriteSink<'l> {
    /// Creates a writer. It runs in the background if `scope` is given and a thread can be spawned.
    pub(crate) fn to<'scope>(
        scope: Option<&'scope Scope<'scope, '_>>,
        rewrite: &'l Rewrite<'l>,
    ) -> WriteSink<'l>
    where
        'l: 'scope,
    {
        let threaded = scope.and_then(|scope| {
            let (commands, taken) = bounded(QUEUE_CAPACITY);
            let (end, ended) = bounded(1);
            let thread = move || drop(end.send(as_background(|| run_writer(Writer::new(rewrite), &taken))));
            crate::sync::spawn_scoped(scope, "kseg-cleaner-write", thread).ok()?;
            Some(WriteSink::Background { commands, ended })
        });
        threaded.unwrap_or_else(|| WriteSink::Inline(Box::new(Writer::new(rewrite))))
    }

    /// Submits a command. May return the error of an earlier command.
    pub(crate) fn submit(&mut self, command: WriteCommand<'l>) -> Result<()> {
        match self {
            WriteSink::Discard => Ok(()),
            WriteSink::Inline(writer) => writer.take(command),
            WriteSink::Background { commands, ended } => match commands.send((command, urgency())) {
                Ok(()) => Ok(()),
                Err(_) => Err(ended.recv().ok().and_then(Result::err).unwrap_or(ENDED)),
            },
        }
    }

    /// Waits for all commands and returns the number of segments swapped in, or the first error.
    pub(crate) fn end(self) -> Result<u64> {
        match self {
            WriteSink::Discard => Ok(0),
            WriteSink::Inline(writer) => Ok(writer.segments_written),
            WriteSink::Background { commands, ended } => {
                drop(commands);
                ended.recv().unwrap_or(Err(ENDED))
            }
        }
    }
}

fn run_writer<'l>(
    mut writer: Writer<'l>,
    commands: &Receiver<(WriteCommand<'l>, Option<f64>)>,
) -> Result<u64> {
    for (command, urgency) in commands {
        set_urgency(urgency);
        writer.take(command)?;
    }
    Ok(writer.segments_written)
}

/// The executor of write commands.
pub(crate) struct Writer<'l> {
    rewrite: &'l Rewrite<'l>,
    output: Option<Output<'l>>,
    /// Segments whose copies are complete, and the copies.
    complete: (Vec<SealedSegment>, Vec<Finished>),
    /// The size of finished copies that triggers a swap.
    swap_bytes: u64,
    segments_written: u64,
}

impl<'l> Writer<'l> {
    fn new(rewrite: &'l Rewrite<'l>) -> Self {
        let swap_bytes = u64::try_from(rewrite.log.config().segment_size_max()).unwrap_or(0);
        Writer { rewrite, output: None, complete: Default::default(), swap_bytes, segments_written: 0 }
    }

    fn take(&mut self, command: WriteCommand<'_>) -> Result<()> {
        match (command, &mut self.output) {
            (WriteCommand::Begin { base }, _) => {
                self.output = Some(Output::begin(self.rewrite, base)?);
            }
            (WriteCommand::Aborted(ended), Some(output)) => output.aborted.extend(ended),
            (WriteCommand::Batches(batches), Some(output)) => output.write(batches)?,
            (WriteCommand::Complete { replaced, modified }, output) => {
                if let Some(output) = output.take() {
                    self.complete.1.extend(output.finish(modified)?);
                    self.complete.0.extend_from_slice(replaced);
                }
                if self.is_swap_due() {
                    self.swap_in()?;
                }
            }
            (WriteCommand::Last, _) => self.swap_in()?,
            (_, None) => {}
        }
        Ok(())
    }

    fn is_swap_due(&self) -> bool {
        let (old, new) = &self.complete;
        let written: u64 = new.iter().map(|finished| finished.size).sum();
        let freed = old.iter().map(SealedSegment::size).sum::<u64>().saturating_sub(written);
        if written >= self.swap_bytes || freed >= FREED_MAX || old.len() >= SWAPPED_MAX {
            return true;
        }

        // The next copy may need that space.
        let log = self.rewrite.log;
        let is_short = |free: u64| {
            free / 2 < log.compaction_space() || (freed > 0 && free / 2 < self.swap_bytes.min(FREED_MAX))
        };
        free_space(log).is_some_and(is_short)
    }

    fn swap_in(&mut self) -> Result<()> {
        let (old, new) = std::mem::take(&mut self.complete);
        if !new.is_empty() {
            self.rewrite.replace_segments(&old, &new)?;
            self.segments_written += new.len() as u64;
        }
        Ok(())
    }
}

/// The output segments of a group. A new one starts when an index fills or a relative offset overflows.
struct Output<'l> {
    rewrite: &'l Rewrite<'l>,
    into: Replacement,
    /// The earlier segments, which are full.
    full: Vec<Replacement>,
    /// Aborted transactions whose marker has not been written yet.
    aborted: Vec<AbortedTransaction>,
}

impl<'l> Output<'l> {
    fn begin(rewrite: &'l Rewrite<'l>, base: Offset) -> Result<Output<'l>> {
        let into = rewrite.begin_replacement(base)?;
        Ok(Output { rewrite, into, full: Vec::new(), aborted: Vec::new() })
    }

    fn write(&mut self, mut batches: Bytes) -> Result<()> {
        loop {
            let room = self.into.room_for(&batches)?;
            if room > 0 {
                let part = batches.split_to(room);
                let last = self.last_offset(&part)?;
                self.into.append(last, part)?;
                self.write_aborted(last)?;
            }
            let Some((first, last)) = self.first(&batches)? else { return Ok(()) };
            if self.into.size() == 0 && self.into.base_offset() == first {
                // The batch does not fit even an empty segment.
                return Err(self.built(DecodeError::Corrupt {
                    field: "last offset",
                    place: Place::Batch(0),
                    expected: Expected::Between(first.get(), first.get().saturating_add(i64::from(i32::MAX))),
                    found: Found::Value(last.get()),
                }));
            }
            self.next_segment(first)?;
        }
    }

    /// Writes the index entries of aborted transactions whose marker is at or below `last`.
    fn write_aborted(&mut self, last: Offset) -> Result<()> {
        let count = self.aborted.iter().take_while(|t| t.last_offset <= last).count();
        self.into.append_all_aborted(&self.aborted[..count])?;
        self.aborted.drain(..count);
        Ok(())
    }

    fn next_segment(&mut self, base: Offset) -> Result<()> {
        let full = std::mem::replace(&mut self.into, self.rewrite.begin_replacement(base)?);
        if full.size() == 0 {
            // The segment is empty because its base offset is too far below the first batch.
            full.discard()?;
        } else {
            self.full.push(full);
        }
        Ok(())
    }

    fn finish(mut self, modified: Option<SystemTime>) -> Result<Vec<Finished>> {
        self.write_aborted(Offset::new(i64::MAX))?;
        self.full.push(self.into);
        self.full.into_iter().map(|segment| Ok(segment.finish(modified)?)).collect()
    }

    fn last_offset(&self, batches: &[u8]) -> Result<Offset> {
        let mut last = Offset::ZERO;
        for batch in Batches::new(batches) {
            last = last.max(batch.map_err(|e| self.built(e))?.last_offset());
        }
        Ok(last)
    }

    /// Returns the base offset and last offset of the first batch.
    fn first(&self, batches: &[u8]) -> Result<Option<(Offset, Offset)>> {
        let Some(batch) = Batches::new(batches).next() else { return Ok(None) };
        let batch = batch.map_err(|e| self.built(e))?;
        let last = batch.last_offset();
        Ok(Some((batch.base_offset().unwrap_or(last), last)))
    }

    /// Creates an error for an invalid filtered batch, located in the output segment.
    fn built(&self, source: DecodeError) -> Error {
        Error::corrupt(&self.into.path(), self.into.size(), source)
    }
}
