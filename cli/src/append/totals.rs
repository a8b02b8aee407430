//! Counts input lines by outcome: appended, pending, skipped or refused.

use std::path::Path;

use kseg_format::Offset;
use kseg_log::BatchWriter;
use kseg_log::append::AppendInfo;

use super::line::LineError;
use crate::error::{Error, Result};

/// A line count and a byte count that excludes newlines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Lines {
    pub(crate) lines: u64,
    pub(crate) bytes: u64,
}

impl Lines {
    fn add(&mut self, other: Lines) {
        self.lines += other.lines;
        self.bytes += other.bytes;
    }
}

/// Line counts by outcome. Each line read is counted exactly once.
#[derive(Debug)]
pub(crate) struct Totals {
    /// The log end offset after the last appended batch.
    end: Offset,
    appended: Lines,
    /// Lines in the writer's pending batch.
    waiting: Lines,
    /// The current line, until its outcome is known.
    current: Lines,
    refused: Lines,
    skipped: u64,
    /// The first and last line numbers of the pending batch.
    waiting_span: (u64, u64),
}

impl Totals {
    /// Creates empty totals for a log that ends at `end`.
    pub(crate) fn new(end: Offset) -> Totals {
        let none = Lines::default();
        Totals {
            end,
            appended: none,
            waiting: none,
            current: none,
            refused: none,
            skipped: 0,
            waiting_span: (0, 0),
        }
    }

    /// Returns the number of lines read.
    pub(crate) fn lines(&self) -> u64 {
        self.appended.lines + self.waiting.lines + self.current.lines + self.refused.lines + self.skipped
    }

    pub(crate) fn appended_bytes(&self) -> u64 {
        self.appended.bytes
    }

    /// Returns the counts of rejected lines.
    pub(crate) fn refused(&self) -> Lines {
        self.refused
    }

    /// Starts a line of `len` bytes.
    pub(crate) fn read(&mut self, len: usize) {
        self.current = Lines { lines: 1, bytes: len as u64 };
    }

    /// Counts the current line as skipped.
    pub(crate) fn skip(&mut self) {
        self.skipped += std::mem::take(&mut self.current).lines;
    }

    /// Counts the current line as refused and returns its parse error.
    pub(crate) fn malformed(&mut self, input: &Path, wrong: LineError) -> Error {
        let line = self.lines();
        self.refused.add(std::mem::take(&mut self.current));
        Error::line(input, line, wrong.0)
    }

    /// Records the result of passing the current line to the writer.
    ///
    /// # Errors
    /// The writer's error, with the affected line numbers. If the pending batch failed, the current line is
    /// refused too.
    pub(crate) fn taken(
        &mut self,
        input: &Path,
        answer: kseg_log::Result<Option<AppendInfo>>,
        writer: &BatchWriter,
    ) -> Result<()> {
        let current = std::mem::take(&mut self.current);
        let alone = self.lines() + 1;
        match answer {
            Err(error) if self.is_in_the_log(writer) || writer.waiting() as u64 == self.waiting.lines => {
                // Only the current line failed. The earlier lines are appended or still pending.
                if writer.waiting() == 0 {
                    self.end = writer.log().log_end_offset();
                    self.appended.add(std::mem::take(&mut self.waiting));
                }
                self.refused.add(current);
                Err(refusal(input, alone, alone, error))
            }
            answer => {
                let refused = answer.is_err();
                let sent = self.sent(input, answer, writer);
                if refused {
                    self.refused.add(current)
                } else {
                    self.waiting_span =
                        (if self.waiting.lines == 0 { alone } else { self.waiting_span.0 }, alone);
                    self.waiting.add(current)
                }
                sent
            }
        }
    }

    /// Records the result of polling or flushing the writer.
    ///
    /// # Errors
    /// The writer's error, with the batch's line numbers if it was not appended.
    pub(crate) fn sent(
        &mut self,
        input: &Path,
        answer: kseg_log::Result<Option<AppendInfo>>,
        writer: &BatchWriter,
    ) -> Result<()> {
        let (first, last) = self.waiting_span;
        match answer {
            Ok(None) => Ok(()),
            Err(error) if !self.is_in_the_log(writer) => {
                let lines = std::mem::take(&mut self.waiting);
                self.refused.add(lines);
                Err(refusal(input, first, last, error))
            }
            answer => {
                self.end = writer.log().log_end_offset();
                self.appended.add(std::mem::take(&mut self.waiting));
                answer.map(|_| ()).map_err(Error::from)
            }
        }
    }

    /// Returns whether the pending batch was appended.
    fn is_in_the_log(&self, writer: &BatchWriter) -> bool {
        writer.log().log_end_offset() > self.end
    }
}

fn refusal(input: &Path, first: u64, last: u64, source: kseg_log::Error) -> Error {
    Error::Refused { input: input.to_owned(), first, last, source: Box::new(source) }
}
