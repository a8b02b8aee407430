//! Logs whose journalled records cannot be written to their segments, as in a folder without write permission.
//!
//! Such a log is *stalled*. It takes no further commits. Each checkpoint copies its chunks to the start of the journal and
//! frees all others, so that the other logs continue. Its next commit and a timer try it again.
//!
//! A replay can therefore meet a chunk twice.
//!
//! The timer tries every two seconds. The commits of the other logs pause while a checkpoint copies the chunks.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use kseg_format::{Batches, Offset, Uuid};
use kseg_journal::{Event, Journal};

use super::SharedJournal;
use super::checkpoint::{Scope, Stop};
use super::schedule::Task;
use crate::error::{Error, Result};
use crate::files::chunk::{Chunk, ChunkKind};
use crate::kafka::partition::Inner;
use crate::sync::Ordering;

/// The time between attempts to flush the stalled logs.
const RETRY_MS: u64 = 2000;

/// A log that a checkpoint could not flush.
pub(super) struct Stalled {
    pub(super) log: Arc<Inner>,
    pub(super) error: Error,
}

pub(super) fn first_error(stalled: Vec<Stalled>) -> Result<()> {
    stalled.into_iter().next().map_or(Ok(()), |first| Err(first.error))
}

/// The journalled batches of one log that are not durable in its segments.
struct Backlog {
    /// The offset below which all journalled batches are durable or in `runs`.
    end: Offset,
    /// The offset after the last journalled batch.
    expected_end: Offset,
    runs: Vec<Run>,
    /// The deletion that is not in its start file.
    deletion: Option<Offset>,
}

/// The contents of one chunk.
struct Run {
    offsets: Range<Offset>,
    batches: Vec<u8>,
    kind: ChunkKind,
}

impl Backlog {
    /// Adds the batches of `chunk` that are new. An interrupted checkpoint leaves several copies of them.
    fn add(&mut self, chunk: &Chunk<'_>) {
        if chunk.offsets.end <= self.end || chunk.batches.is_empty() {
            return;
        }
        let known = Batches::new(&chunk.batches)
            .map_while(Result::ok)
            .take_while(|batch| batch.next_offset() <= self.end);
        let batches = &chunk.batches[known.map(|batch| batch.size()).sum::<usize>()..];
        let offsets = chunk.offsets.start.max(self.end)..chunk.offsets.end;
        self.end = offsets.end;

        if let Some(last) = self.runs.last_mut()
            && (last.offsets.end, last.kind) == (offsets.start, chunk.kind)
            && Chunk::HEADER_LEN + last.batches.len() + batches.len() <= Journal::ENTRY_MAX
        {
            last.offsets.end = offsets.end;
            last.batches.extend_from_slice(batches);
        } else {
            self.runs.push(Run { offsets, batches: batches.to_vec(), kind: chunk.kind });
        }
    }
}

/// The backlogs by topic id and partition.
type Backlogs = BTreeMap<(Uuid, i32), Backlog>;

fn encode(backlogs: Backlogs) -> Vec<Vec<u8>> {
    let mut entries: Vec<Vec<u8>> = Vec::new();
    for (key, backlog) in backlogs {
        let deletion =
            |offset| Run { offsets: offset..offset, batches: Vec::new(), kind: ChunkKind::Deletion };
        for run in backlog.runs.into_iter().chain(backlog.deletion.map(deletion)) {
            let header = Chunk::header(key, &run.offsets, run.batches.len(), run.kind);
            let mut chunk = [&header[..], &run.batches].concat();
            match entries.last_mut() {
                Some(last) if last.len() + chunk.len() <= Journal::ENTRY_MAX => last.append(&mut chunk),
                _ => entries.push(chunk),
            }
        }
    }
    entries
}

impl SharedJournal {
    /// Frees all chunks except those of the stalled logs, and returns these logs. The caller holds `freeing`.
    pub(super) fn retain_stalled(&self, journal: &Journal) -> Result<Vec<Stalled>, Stop> {
        let _applying = self.applying.write();
        let mut stalled = Vec::new();
        self.is_retaining.store(true, Ordering::Relaxed);
        let retained = journal.retain_appends(|| {
            self.list_topics().map_err(Stop::Dir)?;
            stalled = self.flush_touched(None).map_err(Stop::Dir)?;
            self.read_backlogs(&stalled).map(encode).map_err(Stop::Dir)
        });
        self.is_retaining.store(false, Ordering::Relaxed);
        retained.map(|()| stalled)
    }

    /// Reads the chunks back from the journal, because a log's tail lacks those that are written and not synced.
    fn read_backlogs(&self, stalled: &[Stalled]) -> Result<Backlogs> {
        let mut backlogs = Backlogs::new();
        for Stalled { log, .. } in stalled {
            // A log without a topic id has no chunks.
            let Some(topic_id) = *log.store.journal.topic_id.lock() else { continue };
            let backlog = Backlog {
                end: log.marks().durable,
                expected_end: log.store.journal.end(),
                runs: Vec::new(),
                deletion: log.journalled_deletion(),
            };
            backlogs.insert((topic_id, log.partition.partition), backlog);
        }

        let mut is_intact = true;
        let mut has_release = false;
        kseg_journal::replay(&*self.backend, &self.dir, |event| {
            // A write that lacked space can leave a part of a last frame. If that frame was committed, a backlog ends early.
            is_intact &= !matches!(event, Event::Damage { is_last_frame: false, .. });
            let Event::Entry(entry) = event else { return Ok::<_, Error>(()) };
            for chunk in Chunk::all(entry) {
                has_release |= chunk.kind == ChunkKind::Release;
                if let Some(backlog) = backlogs.get_mut(&(chunk.topic_id, chunk.partition)) {
                    match chunk.with_batches() {
                        Some(chunk) => backlog.add(&chunk),
                        None => is_intact = false,
                    }
                }
            }
            Ok(())
        })?;

        // Copying can free the newer file first, and with it the release of chunks in the older one.
        if has_release && let Some(Stalled { log, error }) = stalled.first() {
            let cause = format!("the journal cannot be freed until this partition is writable: {error}");
            return Err(Error::Metadata { path: log.dir.clone(), cause });
        }
        if !is_intact || backlogs.values().any(|backlog| backlog.end < backlog.expected_end) {
            let cause = "the journal is damaged and a partition cannot be written; make it writable before closing the directory";
            return Err(Error::Metadata { path: self.dir.clone(), cause: cause.to_owned() });
        }
        Ok(backlogs)
    }

    /// Starts a timer that flushes the stalled logs, and repeats until that succeeds.
    pub(super) fn retry_later(self: &Arc<Self>) {
        if self.begin(Task::Retry) {
            self.after("journal-retry", RETRY_MS, |this| this.spawn("journal-retry", Self::retry));
        }
    }

    fn retry(self: &Arc<Self>) {
        self.end(Task::Retry);
        if self.is_closed() || self.shared.health.check().is_err() {
            return;
        }

        let freeing = self.lock_freeing();
        let touched = self.touched.lock().clone();
        let mut logs: Vec<_> = touched.iter().filter_map(|log| log.upgrade()).collect();

        logs.retain(|log| log.is_stalled() && log.store.journal.is_touched());
        logs.retain(|log| log.flush_for_checkpoint().is_err());
        drop(freeing);

        if logs.is_empty() {
            self.free_in_background(Scope::All);
        } else {
            self.retry_later();
        }
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests {
    use super::*;

    /// Returns the sizes of the entries for a backlog whose chunks have the given offsets, sizes and kinds.
    fn entry_sizes(chunks: &[(Range<i64>, usize, bool)]) -> Vec<usize> {
        let mut backlog =
            Backlog { end: Offset::ZERO, expected_end: Offset::ZERO, runs: Vec::new(), deletion: None };
        for (offsets, size, is_tail) in chunks {
            let offsets = Offset::new(offsets.start)..Offset::new(offsets.end);
            let batches = vec![0; *size].into();
            let kind = if *is_tail { ChunkKind::Tail } else { ChunkKind::Exact };
            backlog.add(&Chunk { topic_id: Uuid::ZERO, partition: 0, offsets, batches, kind });
        }
        encode(Backlogs::from([((Uuid::ZERO, 0), backlog)])).iter().map(Vec::len).collect()
    }

    #[test]
    fn only_consecutive_chunks_of_one_kind_are_joined() {
        assert_eq!(entry_sizes(&[(0..1, 100, true), (1..2, 200, true), (0..2, 300, true)]), [340]);
        assert_eq!(entry_sizes(&[(0..1, 100, true), (2..3, 200, true)]), [380]);
        assert_eq!(entry_sizes(&[(0..1, 100, false), (1..2, 200, true)]), [380]);
    }

    #[test]
    fn copies_fill_an_entry_and_never_exceed_it() {
        const MAX: usize = Journal::ENTRY_MAX;

        assert_eq!(entry_sizes(&[(0..1, 100, true), (1..2, MAX - 140, true)]), [MAX]);
        assert_eq!(entry_sizes(&[(0..1, 101, true), (1..2, MAX - 140, true)]), [141, MAX - 100]);
        assert_eq!(entry_sizes(&[(0..1, 100, false), (1..2, MAX - 180, true)]), [MAX]);
    }
}
