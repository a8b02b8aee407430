//! Appends batches to several logs, all or none.
//!
//! The batches go into one journal entry first, and into their segments only when that entry is durable. A replay
//! completes the segments after a crash. Space, rolls and indexes are dealt with before the entry is written. If a segment
//! cannot be written even so, the directory goes offline and keeps the entry.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kseg_format::{LeaderEpoch, Offset, TopicPartition};
use kseg_io_backends::IoError;
use kseg_journal::Journal;

use super::chunk::Chunk;
use super::{Gate, SharedJournal, no_topic_id};
use crate::error::{Error, Result};
use crate::partition::Log;
use crate::partition::batch_writer::BatchWriter;
use crate::partition::dir_health::offline_on_panic;
use crate::sync::MutexGuard;

/// The share of one log in an atomic commit.
struct Part<'l> {
    log: &'l Log,
    gate: MutexGuard<'l, Gate>,
    /// The log end before the commit.
    start: Offset,
    /// The offset after `runs`.
    end: Offset,
    /// Consecutive batches. Each run fits in a segment.
    runs: Vec<BytesMut>,
}

impl SharedJournal {
    /// See [`LogDir::commit_atomically`](crate::LogDir::commit_atomically).
    pub(crate) fn commit_atomically(
        self: &Arc<Self>,
        logs: &[&Log],
        writers: &mut [&mut BatchWriter],
    ) -> Result<()> {
        let written: Vec<_> = writers.iter().map(|writer| Arc::clone(writer.log())).collect();
        let all = logs.iter().copied().chain(written.iter().map(|log| &**log));
        let sorted: BTreeMap<&TopicPartition, &Log> = all.clone().map(|log| (log.partition(), log)).collect();
        if let Some(foreign) = all.into_iter().find(|log| !self.owns(&log.inner)) {
            let what = format!("{} is not a log of {}", foreign.dir().display(), self.dir.display());
            return Err(Error::InvalidArgument { what });
        }
        let mut parts = sorted.into_values().map(Part::lock).collect::<Result<Vec<_>>>()?;
        for writer in writers {
            let index = parts.partition_point(|part| part.log.partition() < writer.log().partition());
            parts[index].add(writer)?;
        }
        let needed = parts.iter().map(Part::size).sum::<usize>() as u64;
        if self.backend.names().available_space(&self.dir).is_some_and(|free| free < needed) {
            return Err(IoError::new("write", &self.dir, ErrorKind::StorageFull.into()).into());
        }
        let mut entry = Vec::new();
        for part in &mut parts {
            part.log.inner.track_health(self.add_part(part, &mut entry))?;
        }
        if entry.len() > Journal::ENTRY_MAX {
            let (dir, limit) = (self.dir.clone(), Journal::ENTRY_MAX as u64);
            return Err(Error::RecordSetTooLarge { dir, size: entry.len(), limit });
        }
        if entry.is_empty() {
            return Ok(());
        }
        self.commit_entry(&entry, true, || {
            let apply_all = || parts.iter_mut().try_for_each(|part| self.apply(part));
            offline_on_panic(Some(&self.health), apply_all).map_err(|error| {
                self.health.fail(format!("cannot complete an atomic commit: {error}"));
                self.health.check().err().unwrap_or(error)
            })
        })?
    }

    /// Adds the earlier records of a log to `entry` or flushes them, and then adds the new batches.
    fn add_part(self: &Arc<Self>, part: &mut Part<'_>, entry: &mut Vec<u8>) -> Result<()> {
        let (log, size) = (part.log, part.size());
        part.runs.first().map_or(Ok(()), |first| log.inner.prepare_append(first))?;
        let head = self.enter((log, &log.inner.marks()), &mut part.gate, entry)?;
        if size > 0 {
            let key = (head.ok_or_else(|| no_topic_id(log))?.0, log.partition().partition);
            entry.extend_from_slice(&Chunk::header(key, &(part.start..part.end), size, false));
            part.runs.iter().for_each(|run| entry.extend_from_slice(run));
        }
        Ok(())
    }

    fn apply(&self, part: &mut Part<'_>) -> Result<()> {
        let log = &part.log.inner;
        self.touch(log);
        for run in std::mem::take(&mut part.runs) {
            part.log.append_as_follower(Bytes::from(run), LeaderEpoch::new(i32::MAX))?;
        }
        log.journal.set_end(part.end);
        // Other processes can then read the records.
        log.fence_on(log.active()?.write_out().map_err(|e| log.wrap(e)))
    }
}

impl<'l> Part<'l> {
    fn lock(log: &'l Log) -> Result<Self> {
        let gate = log.inner.journal.gate.lock();
        log.inner.write_tail()?;
        let start = log.log_end_offset();
        Ok(Part { log, gate, start, end: start, runs: Vec::new() })
    }

    fn add(&mut self, writer: &mut BatchWriter) -> Result<()> {
        let Some((batch, end)) = writer.take_assigned(self.end)? else { return Ok(()) };
        let limit = usize::try_from(self.log.config().segment_size_max()).unwrap_or(0);
        match self.runs.last_mut() {
            Some(run) if run.len() + batch.len() <= limit => run.extend_from_slice(&batch),
            _ => self.runs.push(batch),
        }
        self.end = end;
        Ok(())
    }

    fn size(&self) -> usize {
        self.runs.iter().map(BytesMut::len).sum()
    }
}
