//! The route through the journal: one entry, and one sync, for a group of commits.
//!
//! A store's delivery cannot fail once the entry is durable, so a transaction needs no undo. If a delivery to a segment
//! fails, the directory goes offline and a replay completes it.

mod admission;

use std::io::ErrorKind;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use crate::files::chunk::bare::BareRecords;
use bytes::Bytes;
use kseg_format::{Batches, LeaderEpoch, Offset};
use kseg_io_backends::{IoError, Verdict};
use kseg_journal::Journal;

use super::to_segment::{self, Until};
use super::{Abort, Buffered, Commit, CommitRoute, Deletions, Delivery};
use crate::embedded::journal::tails::Room;
use crate::embedded::journal::{EntryKind, SharedJournal};
use crate::embedded::partition::membership::{Admission, Ticket};
use crate::embedded::partition::tail::Combine;
use crate::error::copy::device_error;
use crate::error::{Error, Result};
use crate::files::chunk::{Chunk, ChunkKind};
use crate::kafka::dir_shared::health::offline_on_panic;
use crate::kafka::partition::Log;

/// The size at which an entry is committed and the remaining logs go into another one.
const ENTRY_BYTES: usize = 4 << 20;

/// Makes `commits` durable, and returns the result of the transaction among them.
///
/// A transaction waits for the gates of its logs. Concurrent ones must therefore list their commits in partition order.
pub(crate) fn commit<B: Buffered>(
    journal: &Arc<SharedJournal>,
    commits: &mut [Commit<'_, B>],
    delivery: Delivery,
) -> Result<(), Abort> {
    let owners = Vec::with_capacity(commits.len());
    let mut group = JournalWrite { journal, commits, delivery, entry: journal.take_buffer(), owners };
    let transaction = group.run();
    drop(group);

    for commit in commits {
        commit.log.inner.wake_readers();
        if commit.deletions != Deletions::default() {
            commit.log.inner.locate_start_or_report();
        }
    }
    transaction
}

/// The commits that share a sync, and the entry that is being built for them.
struct JournalWrite<'g, 'l, B> {
    journal: &'g Arc<SharedJournal>,
    commits: &'g mut [Commit<'l, B>],
    delivery: Delivery,
    entry: Vec<u8>,
    /// The index of the commit for each chunk in the entry.
    owners: Vec<usize>,
}

impl<B> Drop for JournalWrite<'_, '_, B> {
    fn drop(&mut self) {
        for commit in self.commits.iter_mut() {
            commit.gate = None;
        }
        self.journal.keep_buffer(std::mem::take(&mut self.entry));
    }
}

impl<B: Buffered> JournalWrite<'_, '_, B> {
    fn run(&mut self) -> Result<(), Abort> {
        let mut has_transaction = false;
        for index in 0..self.commits.len() {
            has_transaction |= self.commits[index].first_atomic.is_some();
            if let Err(error) = self.add_plain(index) {
                self.commits[index].fail(error);
            }
            if self.entry.len() >= ENTRY_BYTES {
                self.commit_plain();
            }
        }

        let transaction = if has_transaction { self.commit_transaction() } else { Ok(()) };
        self.commit_plain();
        to_segment::commit(self.commits, self.delivery, Until::Durable);
        transaction
    }

    /// Adds the earlier records and the plain batches of a commit to the entry, unless they must go to the segment.
    #[inline]
    fn add_plain(&mut self, index: usize) -> Result<()> {
        let commit = &mut self.commits[index];
        debug_assert_eq!(commit.route, CommitRoute::Segment, "a commit runs once");
        commit.lock_gate();
        if commit.has_large_prefix() {
            return Ok(());
        }

        self.admit(index)?;
        let commit = &mut self.commits[index];
        if commit.route == CommitRoute::Journal {
            let plain = commit.plain();
            let deletion = commit.deletions.plain;
            commit.claim_space(plain.clone())?;
            self.add_chunk(index, plain)?;
            self.add_deletion(index, deletion);
            return Ok(());
        }
        if commit.first_atomic.is_none() {
            commit.gate = None;
        }
        Ok(())
    }

    /// Commits the entry, or else sends its commits to their segments.
    fn commit_plain(&mut self) {
        let Err(error) = self.commit_entry(EntryKind::Plain) else { return };

        self.entry.clear();
        for index in self.owners.drain(..) {
            let commit = &mut self.commits[index];
            match &error {
                // The directory is offline, so the segment could only report that.
                Error::Io(cause) if cause.verdict() == Verdict::Damaged => commit.fail(device_error(cause)),
                _ if commit.route == CommitRoute::Journal => commit.route = CommitRoute::Segment,
                _ => {}
            }
        }
    }

    /// Commits the entry together with the transaction. After an error, the entry is as it was.
    fn commit_transaction(&mut self) -> Result<(), Abort> {
        // A batch is journalled only if everything before it is durable or journalled.
        to_segment::commit(self.commits, self.delivery, Until::Durable);
        for (index, commit) in self.commits.iter_mut().enumerate() {
            if let Some(error) = commit.error.take_if(|_| commit.first_atomic.is_some()) {
                return Err(Abort { culprit: Some(index), error: *error });
            }
        }

        let plain_len = self.entry.len();
        let plain_chunks = self.owners.len();
        let committed = self.add_atomic().and_then(|()| Ok(self.commit_entry(EntryKind::Atomic)?));

        if committed.is_err() {
            self.entry.truncate(plain_len);
            self.owners.truncate(plain_chunks);
        }
        committed
    }

    /// Adds the batches and deletions of the transaction to the entry.
    fn add_atomic(&mut self) -> Result<(), Abort> {
        for index in 0..self.commits.len() {
            let atomic = self.commits[index].atomic();
            let deletion = self.commits[index].deletions.atomic;
            if deletion.is_none() && !self.commits[index].has_records(atomic.clone()) {
                continue;
            }

            if self.commits[index].route == CommitRoute::Finished {
                self.admit_after_segment(index).map_err(|error| Abort { culprit: Some(index), error })?;
            }
            if self.commits[index].route != CommitRoute::Journal {
                return Err(no_topic_id(self.commits[index].log).into());
            }
            self.commits[index]
                .claim_space(atomic.clone())
                .map_err(|error| Abort { culprit: Some(index), error })?;
            self.add_chunk(index, atomic)?;
            self.add_deletion(index, deletion);
        }
        Ok(())
    }

    /// Adds a chunk that deletes the records below `offset`, if there is one, for an admitted commit.
    #[inline]
    fn add_deletion(&mut self, index: usize, offset: Option<Offset>) {
        if let Some(offset) = offset {
            self.entry.extend_from_slice(&Chunk::deletion(self.commits[index].ticket().key, offset));
            self.owners.push(index);
        }
    }

    /// Adds a chunk with the given `batches` of an admitted commit. The entry is unchanged after an error.
    #[inline]
    fn add_chunk(&mut self, index: usize, batches: Range<usize>) -> Result<()> {
        let header_at = self.entry.len();
        self.entry.extend_from_slice(&[0; Chunk::HEADER_LEN]);
        let batches_at = self.entry.len();

        let start = self.commits[index].next;
        let encoded = self.encode(index, batches);
        if encoded.is_err() || self.entry.len() == batches_at {
            self.entry.truncate(header_at);
            self.commits[index].next = start;
            return encoded.map(drop);
        }

        let commit = &self.commits[index];
        let len = self.entry.len() - batches_at;
        let header = Chunk::header(commit.ticket().key, &(start..commit.next), len, encoded?);
        self.entry[header_at..batches_at].copy_from_slice(&header);
        self.owners.push(index);
        Ok(())
    }

    /// Appends `batches` to the entry, with their final offsets. Returns the kind of their chunk.
    #[inline]
    fn encode(&mut self, index: usize, batches: Range<usize>) -> Result<ChunkKind> {
        match self.delivery {
            Delivery::Tail => self.encode_for_tail(index, batches),
            Delivery::Segment => self.encode_for_segment(index, batches).map(|()| ChunkKind::Exact),
        }
    }

    #[inline]
    fn encode_for_tail(&mut self, index: usize, batches: Range<usize>) -> Result<ChunkKind> {
        let commit = &mut self.commits[index];
        let epoch = commit.ticket().epoch;
        let is_alone = batches.len() == 1;

        for batch in &mut commit.batches[batches] {
            let writer = batch.writer();
            if writer.compresses_later() {
                self.journal.expect_compression();
            }

            let first = commit.next;
            commit.next = writer.end_from(first)?;
            if is_alone && let Some(records) = writer.bare_records(epoch) {
                records.write(&mut self.entry);
                return Ok(ChunkKind::Bare);
            }
            writer.copy_for_tail(first, epoch, &mut self.entry)?;
        }
        Ok(ChunkKind::Tail)
    }

    fn encode_for_segment(&mut self, index: usize, batches: Range<usize>) -> Result<()> {
        let commit = &mut self.commits[index];
        let batches_at = self.entry.len();
        for batch in &mut commit.batches[batches] {
            commit.next = batch.writer().take_assigned(commit.next, &mut self.entry)?;
        }

        // A roll or a new file fails the commit here, and not after its entry is durable.
        if let Some(first) = runs(commit.log, &self.entry[batches_at..]).next() {
            let log = &commit.log.inner;
            log.track_health(log.prepare_append(first))?;
        }
        Ok(())
    }

    /// Makes the entry durable, delivers it and empties it. After an error, no replay finds it, or the directory is offline.
    fn commit_entry(&mut self, kind: EntryKind) -> Result<()> {
        if self.entry.is_empty() {
            return Ok(());
        }
        let journal = self.journal;
        let room = self.make_room(kind)?;

        let JournalWrite { commits, delivery, entry, owners, .. } = self;
        let deliver_all = || deliver(journal, commits, *delivery, entry, owners);
        let has_ripe_tail = journal.commit_entry(entry, kind, deliver_all)??;
        entry.clear();
        owners.clear();

        if room == Room::Tight {
            journal.tails.write(0);
        } else if has_ripe_tail || journal.tails.is_short() {
            journal.write_tails_later();
        }
        Ok(())
    }

    /// Fails unless the logs can take the batches of the entry.
    fn make_room(&self, kind: EntryKind) -> Result<Room> {
        let size = self.entry.len();
        let dir = self.journal.dir();
        if size > Journal::ENTRY_MAX {
            return Err(Error::RecordSetTooLarge {
                dir: dir.to_owned(),
                size,
                limit: Journal::ENTRY_MAX as u64,
            });
        }

        let room = match (self.delivery, kind) {
            (Delivery::Tail, _) => self.journal.make_room(size, self.owners.len()),
            (Delivery::Segment, EntryKind::Atomic) => {
                // A write that fails after the entry is durable takes the directory offline.
                let with_records = Chunk::all(&self.entry).filter(|chunk| chunk.kind != ChunkKind::Deletion);
                if self.journal.can_deliver(size, with_records.count()) { Room::Enough } else { Room::None }
            }
            (Delivery::Segment, _) => Room::Enough,
        };
        match (room, kind) {
            (Room::Enough, _) | (Room::Tight, EntryKind::Atomic) => Ok(room),
            _ => Err(IoError::new("write", dir, ErrorKind::StorageFull.into()).into()),
        }
    }
}

impl<B> Commit<'_, B> {
    /// Returns the ticket of an admitted commit.
    #[inline]
    fn ticket(&self) -> Ticket {
        match self.gate.as_ref().map(|gate| gate.admission) {
            Some(Admission::Granted(ticket)) => ticket,
            admission => unreachable!("a log with the admission {admission:?} has no chunks"),
        }
    }
}

/// Passes the chunks of a durable entry to their logs. Returns whether a tail should now be written.
fn deliver<B>(
    journal: &SharedJournal,
    commits: &mut [Commit<'_, B>],
    delivery: Delivery,
    entry: &[u8],
    owners: &[usize],
) -> Result<bool> {
    let chunks = || Chunk::all(entry).zip(owners);
    let shared = journal.shared();
    let with_records = chunks().filter(|(chunk, _)| chunk.kind != ChunkKind::Deletion);
    let ends = with_records.map(|(chunk, &index)| (commits[index].log.partition(), chunk.offsets.end));
    shared.store.manifest.note_journalled(ends);

    let deliver_all = || {
        let mut has_ripe_tail = false;
        for (chunk, &index) in chunks() {
            let commit = &mut commits[index];
            let log = &commit.log.inner;
            let end = chunk.offsets.end;

            debug_assert!(
                chunk.offsets.start <= commit.log.durable_offset(),
                "everything before a chunk is durable or journalled"
            );

            if let Some(offset) = chunk.deleted_before() {
                log.hide_before(offset);
                journal.touch(log);
                continue;
            }

            // The log has its earlier records already.
            if end > commit.end {
                assert_eq!(chunk.offsets.start, commit.end, "the chunks of a log are consecutive");
                match delivery {
                    Delivery::Tail => has_ripe_tail |= push_to_tail(journal, commit.log, chunk),
                    Delivery::Segment => append_unchanged(commit.log, &chunk.batches)?,
                }
                commit.end = end;
            }

            log.store.journal.advance(end);
            journal.touch(log);
        }
        Ok(has_ripe_tail)
    };

    let delivered = offline_on_panic(Some(&shared.health), || journal.between_commits(deliver_all));
    delivered.map_err(|error: Error| {
        shared.health.fail(format!("cannot complete an atomic commit: {error}"));
        shared.health.check().err().unwrap_or(error)
    })
}

/// Returns whether the tail should now be written.
#[inline]
fn push_to_tail(journal: &SharedJournal, log: &Log, chunk: Chunk<'_>) -> bool {
    if chunk.kind != ChunkKind::Bare {
        return journal.tails.push(&log.inner, chunk.offsets, [&chunk.batches, &[]], Combine::Freely);
    }

    let records = BareRecords::parse(&chunk.batches);
    let header = records.header(&chunk.offsets, 0);
    journal.tails.push(&log.inner, chunk.offsets, [&header, records.bytes], Combine::Freely)
}

fn append_unchanged(log: &Log, batches: &[u8]) -> Result<()> {
    for run in runs(log, batches) {
        log.append_copy(Bytes::copy_from_slice(run), LeaderEpoch::new(i32::MAX))?;
    }

    // Other processes can then read the records.
    let log = &log.inner;
    log.fence_on(log.active()?.write_out().map_err(|error| log.wrap(error)))
}

/// Divides `batches` into runs that each fit in a segment of `log`.
fn runs<'b>(log: &Log, mut batches: &'b [u8]) -> impl Iterator<Item = &'b [u8]> + use<'b> {
    let limit = usize::try_from(log.config().segment_size_max()).unwrap_or(0);
    iter::from_fn(move || {
        let mut sizes = Batches::new(batches).map_while(Result::ok).map(|batch| batch.size());
        let mut len = sizes.next()?;
        while let Some(size) = sizes.next().filter(|size| len + size <= limit) {
            len += size;
        }
        batches.split_off(..len)
    })
}

fn no_topic_id(log: &Log) -> Error {
    let what = format!("{}: an atomic commit requires a topic id in partition.metadata", log.dir().display());
    Error::InvalidArgument { what }
}
