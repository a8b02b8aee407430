//! The output of `kseg clean`, as text or JSON.

use std::fmt::Display;
use std::io::Write as _;

use kseg_cleaner::Round;
use kseg_cleaner::diagnostics::{RoundReport, Status};
use kseg_format::Offset;
use kseg_log::TopicPartition;
use serde_json::json;

use super::{CleanCommand, Mode};
use crate::changes::Change;
use crate::data_dir::Access;
use crate::error::{Error, Result};
use crate::json::write_line;
use crate::stderr::errln;

/// Buffered output. A dry run also buffers its messages, because it starts over if the files change under it.
pub(super) struct Output {
    mode: Mode,
    json: bool,
    data: Vec<u8>,
    messages: Vec<String>,
    pub(super) failed: bool,
}

impl Output {
    pub(super) fn new(work: &CleanCommand<'_>) -> Output {
        Output {
            mode: work.mode,
            json: work.common.json,
            data: Vec::new(),
            messages: Vec::new(),
            failed: false,
        }
    }

    fn message(&mut self, text: String) {
        if self.mode == Mode::Run { errln!("kseg: {text}") } else { self.messages.push(text) }
    }

    fn line(&mut self, text: impl Display) {
        self.data.extend_from_slice(format!("{text}\n").as_bytes());
    }

    pub(super) fn error(&mut self, partition: &TopicPartition, error: impl Display) {
        self.failed = true;
        self.message(format!("{partition}: {error}"));
    }

    pub(super) fn change(&mut self, change: Change) {
        let access = if self.mode == Mode::Run { Access::Write } else { Access::ReadOnly };
        self.failed |= change.is_loss();
        if self.json && self.mode != Mode::Status {
            change.write_json(access, &mut self.data);
        }
        if self.mode == Mode::Plan && !self.json {
            self.line(change.text(access))
        } else {
            self.message(change.text(access))
        }
    }

    pub(super) fn status(&mut self, status: &Status, next: &str) {
        let sections = status.sections;
        if self.json {
            let mut fields = json!({"partition": status.partition.to_string(), "next": next});
            if let Some(s) = sections {
                fields["first_dirty"] = s.first_dirty.offset.get().into();
                fields["first_uncleanable"] = s.first_uncleanable_offset.get().into();
                fields["clean_bytes"] = s.clean_bytes.into();
                fields["cleanable_bytes"] = s.cleanable_bytes.into();
            }
            write_line(&mut self.data, "clean-status", fields);
            return;
        }
        let text = sections.map_or_else(String::new, |s| {
            let (dirty, end) = (s.first_dirty.offset, s.first_uncleanable_offset);
            // The first dirty offset can be in the active segment if the log start offset has advanced.
            let offsets = if dirty < end {
                format!("dirty offsets {dirty} to {end}")
            } else {
                format!("no dirty offsets from {dirty} on")
            };
            format!(
                "  ratio {:.3}  dirty {} bytes, clean {} bytes, {offsets}",
                s.cleanable_ratio(),
                s.cleanable_bytes,
                s.clean_bytes,
            )
        });
        self.line(format_args!("{}{text}\n  {next}", status.partition));
    }

    /// Reports why a partition gets no compaction round.
    pub(super) fn skipped(&mut self, partition: &TopicPartition, reason: &str) {
        if self.mode == Mode::Run {
            self.message(format!("{partition}: {reason}"));
        } else if self.json {
            let fields = json!({"partition": partition.to_string(), "next": reason});
            write_line(&mut self.data, "clean-plan", fields);
        } else {
            self.line(format_args!("{partition}: {reason}"));
        }
    }

    /// Reports a compaction round. In a plan, `more` means that another round follows.
    pub(super) fn round(&mut self, partition: &TopicPartition, first: Offset, round: &Round, more: bool) {
        let (log, stats, run) = (partition.to_string(), &round.stats, self.mode == Mode::Run);
        let (first_dirty, end) = (first.get(), round.end.unwrap_or(first).get());
        if self.json {
            let mut fields = json!({
                "partition": log,
                "from": first_dirty,
                "to": end,
                "bytes_read": stats.bytes_read,
                "bytes_written": stats.bytes_written,
                "records_read": stats.records_read,
                "records_written": stats.records_written,
            });
            if run {
                fields["invalid_records"] = stats.invalid_records.into();
            } else {
                fields["last_round"] = (!more).into();
            }
            write_line(&mut self.data, if run { "clean-round" } else { "clean-plan" }, fields);
        } else if run {
            self.line(RoundReport { thread: 0, log: &log, first_dirty, end, stats }.to_string().trim_start());
        } else {
            self.line(format_args!(
                "{log}: dirty {first} to {end}: {} of {} bytes and {} of {} records stay, map {:.1} % full{}",
                stats.bytes_written,
                stats.bytes_read,
                stats.records_written,
                stats.records_read,
                100.0 * stats.map_utilization,
                if more { ", then more rounds: the map is full" } else { "" }
            ));
        }
    }

    pub(super) fn extend(&mut self, other: Output) {
        self.data.extend(other.data);
        self.messages.extend(other.messages);
        self.failed |= other.failed;
    }

    /// Prints the buffered output. Returns whether every partition succeeded.
    pub(super) fn print(self) -> Result<bool> {
        for message in &self.messages {
            errln!("kseg: {message}");
        }
        std::io::stdout().write_all(&self.data).map_err(Error::output)?;
        Ok(!self.failed)
    }
}
