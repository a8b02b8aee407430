//! Formats records and buffers them for standard output.

use std::io::{self, IsTerminal};
use std::time::Duration;

use indicatif::ProgressBar;
use kseg_format::{BatchHeader, Record, Timestamp};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use serde::Serialize;

use super::CatArgs;
use super::lossy::Lossy;
use crate::error::{Error, Result};
use crate::json::write_record;
use crate::memory;
use crate::stderr::errln;
use crate::target::Partition;
use crate::ui::{self, Tone};

const BUFFER_SIZE: usize = 64 * 1024;

/// The first fields of a record's JSON line, if the output has several partitions.
#[derive(Serialize)]
struct Source<'a> {
    topic: &'a str,
    partition: Option<i32>,
}

pub(super) struct Output<'a> {
    args: &'a CatArgs,
    lines: Vec<u8>,
    terminal: bool,
    progress: ProgressBar,
    /// The kinds of lossy output that have been reported.
    reported: Vec<Lossy>,
    /// The number of records that `--count` still allows.
    pub(super) left: u64,
}

impl<'a> Output<'a> {
    pub(super) fn new(args: &'a CatArgs) -> Self {
        let terminal = io::stdout().is_terminal();
        let progress = if args.follow { ProgressBar::hidden() } else { ui::progress_bytes("reading", 0) };
        if let Ok(style) = progress.style().template("{spinner} {msg} {bytes} {bytes_per_sec}") {
            progress.set_style(style);
        }
        Self {
            args,
            lines: Vec::with_capacity(BUFFER_SIZE),
            terminal,
            progress,
            reported: Vec::new(),
            left: args.count.unwrap_or(u64::MAX),
        }
    }

    pub(super) fn record(
        &mut self,
        partition: Option<&Partition>,
        batch: &BatchHeader,
        record: &Record<'_>,
    ) -> Result<()> {
        if self.args.json || self.terminal {
            memory::check_format(record, &[record.key(), record.value()])?;
        }

        self.left -= 1;
        if self.args.json {
            let source =
                partition.map(|partition| Source { topic: partition.topic(), partition: partition.number() });
            write_record(&mut self.lines, source, batch, record, None::<()>);
        } else {
            self.warn_if_lossy(partition, record)?;
            self.text(partition, record)?;
        }
        if self.lines.len() >= BUFFER_SIZE { self.flush() } else { Ok(()) }
    }

    /// Warns about the first record of each kind that text cannot represent.
    fn warn_if_lossy(&mut self, partition: Option<&Partition>, record: &Record<'_>) -> Result<()> {
        for lossy in Lossy::find(record, self.args, self.terminal) {
            if !self.reported.contains(&lossy) {
                self.reported.push(lossy);
                let path = ui::path(partition.map_or(&self.args.path, |partition| &partition.path));
                let offset = record.offset();
                self.message(&format!(
                    "warning: {path}: at offset {offset}: {lossy}; use --json for exact records"
                ))?;
            }
        }
        Ok(())
    }

    fn text(&mut self, partition: Option<&Partition>, record: &Record<'_>) -> Result<()> {
        let mut number = itoa::Buffer::new();
        if let Some(partition) = partition {
            self.field(Tone::Bold, partition.name.as_bytes(), b'\t')?;
        }
        if self.args.offsets {
            self.field(Tone::Good, number.format(record.offset().get()).as_bytes(), b'\t')?;
        }
        if self.args.timestamps {
            self.field(Tone::Good, number.format(Timestamp::to_raw(record.timestamp())).as_bytes(), b'\t')?;
        }
        if self.args.headers {
            for header in record.headers() {
                self.field(Tone::Bold, header.key, b'=')?;
                self.field(Tone::Plain, header.value.unwrap_or_default(), b',')?;
            }
            self.lines.pop_if(|last| *last == b',');
            self.lines.push(b'\t');
        }
        if self.args.key {
            self.field(Tone::Bold, record.key().unwrap_or_default(), b'\t')?;
        }
        self.field(Tone::Plain, record.value().unwrap_or_default(), b'\n')
    }

    fn field(&mut self, tone: Tone, bytes: &[u8], end: u8) -> Result<()> {
        if self.terminal {
            self.lines.extend_from_slice(ui::paint(tone, bytes).as_bytes());
        } else if self.lines.len() + bytes.len() > 2 * BUFFER_SIZE {
            self.flush()?;
            ui::print(bytes)?;
        } else {
            self.lines.extend_from_slice(bytes);
        }
        self.lines.push(end);
        Ok(())
    }

    /// Reports progress after a batch. A terminal shows the batch's records immediately.
    pub(super) fn advance(&mut self, bytes: usize) -> Result<()> {
        self.progress.inc(bytes as u64);
        if self.terminal && !self.lines.is_empty() { self.flush() } else { Ok(()) }
    }

    pub(super) fn flush(&mut self) -> Result<()> {
        let print = || ui::print(&self.lines);
        let written = if self.terminal { self.progress.suspend(print) } else { print() };
        self.lines.clear();
        written
    }

    /// Prints a message to standard error after the buffered records.
    pub(super) fn message(&mut self, text: &str) -> Result<()> {
        self.flush()?;
        self.progress.suspend(|| errln!("kseg: {text}"));
        Ok(())
    }
}

/// Waits for `time`, or until the output is closed.
pub(super) fn pause(time: Duration) -> Result<()> {
    let nothing_but_errors = PollFlags::empty();
    let timeout = Timespec::try_from(time).ok();
    match poll(&mut [PollFd::new(&io::stdout(), nothing_but_errors)], timeout.as_ref()) {
        Ok(0) | Err(Errno::INTR) => Ok(()),
        Ok(_) => Err(Error::OutputClosed),
        Err(error) => Err(Error::Output(error.into())),
    }
}
