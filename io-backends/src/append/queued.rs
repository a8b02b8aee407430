//! The appender for files whose writes are asynchronous, must be aligned, or both.
//!
//! An append is accepted once its bytes are in the tail buffer, where readers find them. Several writes can
//! be in flight, and the stable mark follows the completed prefix.
//!
//! - **Inline writes** (`AppendPlan::at_once`) bypass the buffer if no write is pending. If several occur
//!   between two flushes, later ones are buffered and the flush writes them together.
//! - **Aligned writes** carry whole blocks and start when a chunk is full. A flush, seal, truncation or timer writes
//!   the partial last block through the page cache (`AppendPlan::unaligned`), or pads it if the plan forbids
//!   that. The block is rewritten with the next data.
//! - **Appends to an aligned file** are copied once, into aligned buffers that the write, the readers and the cache then share.
//! - **A commit** to an aligned file is one write-through call if it needs one aligned write and everything before it is durable
//!   (`AppendPlan::through_commits`). Such a call covers no other write, so every other flush syncs.
//! - **No two in-flight writes touch the same block**, and an unaligned write is always alone in flight. The
//!   page cache must not hold a block during a direct write to it.
//! - **A full disk** is detected by preallocation, before the append is accepted. If a write still runs out of space, as it can on a
//!   copy-on-write file system, its bytes stay buffered and new appends fail. Each call that needs the bytes in the
//!   file retries from the stable mark.
//!
//! Lock order: sync, writer, then `in_flight` or `tail`. An append holds the writer lock while it waits for
//! room in the queue, which bounds memory use. A reader takes it only during a truncation or on an early end
//! of file.
//!
//! # Thresholds
//!
//! - Inline writes resume after a whole chunk without a flush, or after a flush of a single append.
//! - A flush under 64 KiB goes through the page cache, like a partial last block. One sync covers both kinds of write, and the file
//!   length stays exact. Padding is slower, because it needs a truncation and a metadata sync.
//! - With `zeroed` or active [`Padding`], no truncation is needed, so the last block is padded and written directly.
//! - While padded flushes cover one append each, an append of up to four chunks waits for its flush and takes one write.
//! - The kernel evicts a cached page before a direct write to it. The appender evicts the others once they are durable, so about one chunk of
//!   the file stays cached.
//! - Writes stay in flight across appends: in the ring, or four at a time on threads with `std+direct`.
//!
//! Retrying a write on a full disk is safe, unlike retrying a sync, because nothing after the stable mark was acknowledged as durable.

use std::fmt;
use std::io;
use std::mem;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::align::Align;
use crate::append::cache::Cache;
use crate::append::fsync::Meanwhile;
use crate::append::group_commit::{GroupCommit, SyncHandle, SyncTarget};
use crate::append::in_flight::InFlightWrites;
use crate::append::marks::Marks;
use crate::append::padding::Padding;
use crate::append::preallocate::Preallocator;
use crate::append::state::FileState;
use crate::append::tail::Tail;
use crate::append::truncate::{self, Truncate};
use crate::append::{Appender, append_failed, end_of, flush_mark, read_accepted, write_behind};
use crate::append_plan::{AppendPlan, Space};
use crate::backend::relief::Relief;
use crate::backend::{RawFile, write_through};
use crate::error::{IoError, Verdict};
use crate::op::{Advice, Gather, Op, Through};
use crate::os::aligned_buf::direct_buffer;
use crate::sync::Mutex;
use crate::ticket::{Completer, Ticket};

/// Attempts per call on a full disk. The first error may be a stale one from an earlier write.
const NO_SPACE_TRIES: u32 = 2;
/// The size from which the tail shares an append's buffer. A smaller one is copied, so that its owner can reuse the buffer.
const SHARED_MIN: usize = 2 << 10;
/// The size up to which an aligned write is copied into one buffer, instead of having several parts.
const COPIED_MAX: u64 = 16 << 10;
/// The most chunks in the single write of a padded commit.
const COMMIT_CHUNKS: u64 = 4;

#[derive(Debug)]
pub(crate) struct QueuedAppender {
    state: FileState,
    align: Align,
    plan: AppendPlan,
    /// The size of the largest write.
    chunk: u64,
    /// Whether the file's writes block, so that they overlap only if they are [started](RawFile::start).
    starts_writes: bool,
    writer: Mutex<Writer>,
    tail: Arc<Tail>,
    in_flight: InFlightWrites,
}

pub(super) struct Writer {
    /// The accepted mark.
    accepted: u64,
    /// The end of the bytes submitted for writing.
    sent: u64,
    /// The end of the last write that is durable only after a sync.
    unsynced_end: u64,
    /// The partial block that ends at `sent`. The next aligned write starts with it.
    begun: Vec<u8>,
    /// Whether the last write was an unaligned one on an aligned file.
    unaligned: bool,
    /// The position from which unaligned writes may remain in the page cache.
    cached: u64,
    /// The end of the last unaligned write.
    cached_end: u64,
    padding: Padding,
    reserved: Preallocator,
    /// `ahead`: the file may be longer than `accepted`. `longer`: it was longer when opened, which sets
    /// `ahead` on the first append.
    ahead: bool,
    longer: bool,
    /// The position up to which writeback has been started.
    advised: u64,
    /// The position of the last flush, and the number of appends since.
    flushed: u64,
    appends: u64,
    /// Whether small appends are buffered until the next flush instead of written inline.
    gathers: bool,
    /// Whether the last flush was padded and covered one append. The next append then waits for its flush, if it fits in one write.
    expects_commit: bool,
    /// Set only until the flush that has queued it releases the lock.
    commit: Option<CommitWrite>,
}

/// The write-through call of a flush. That thread makes the call itself, while appends continue.
struct CommitWrite {
    at: u64,
    data: Gather,
    completer: Completer,
}

impl Writer {
    /// Returns whether a flush may leave the file longer than its contents.
    fn stays_ahead(&self) -> bool {
        self.reserved.stays_ahead() || self.padding == Padding::Active
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer")
            .field("accepted", &self.accepted)
            .field("sent", &self.sent)
            .finish_non_exhaustive()
    }
}

/// How much buffered data to submit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SubmitMode {
    /// Whole chunks, or everything if writes need no alignment.
    Ready,
    /// Whole blocks.
    Blocks,
    /// Everything.
    All,
    /// Everything, with a write-through call if that makes the file durable. It is durable up to this position.
    Commit { durable: u64 },
}

/// The thread on which a blocking engine performs a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Runs {
    Inline,
    InBackground,
}

impl QueuedAppender {
    /// Creates an appender for a file of `len` bytes, or more if `longer` is set.
    pub(crate) fn new(
        file: Arc<dyn RawFile>,
        len: u64,
        longer: bool,
        plan: AppendPlan,
        relief: Relief,
    ) -> Result<Self, IoError> {
        let (align, caps) = (file.align(), file.caps());
        let begun = begun_block(&*file, &align, len)?;
        let reserved = Preallocator::new(plan.space, len, align.block.get());
        let writer = Writer {
            accepted: len,
            sent: len,
            unsynced_end: len,
            begun,
            unaligned: false,
            cached: len,
            cached_end: 0,
            padding: Padding::Forbidden,
            reserved,
            ahead: false,
            longer,
            advised: len,
            flushed: len,
            appends: 0,
            gathers: false,
            expects_commit: false,
            commit: None,
        };

        let cache = match caps.backend {
            Some(backend) if align.block.get() > 1 => Some(Cache::of(backend, plan.cache.into())),
            _ => None,
        };

        flush_mark::lower(&*file, len);
        Ok(Self {
            state: FileState::new(file, len, relief.clone()),
            align,
            plan,
            chunk: u64::from(plan.chunk.max(1)).next_multiple_of(align.block.get().into()),
            starts_writes: !caps.parallel_append && plan.depth > 1,
            writer: Mutex::new(writer),
            tail: Tail::new(len, cache),
            in_flight: InFlightWrites::new(relief),
        })
    }

    fn block(&self) -> u64 {
        u64::from(self.align.block.get())
    }

    /// Returns whether a partial last block is written through the page cache, instead of being padded.
    fn writes_unaligned(&self, writer: &Writer) -> bool {
        self.plan.unaligned > 0 && writer.padding != Padding::Active
    }

    /// Adds appended bytes to the tail buffer.
    fn buffer(&self, data: &Gather) {
        let mut tail = self.tail.write();
        for part in data.parts() {
            if self.block() > 1 {
                tail.push_aligned(part, self.block(), self.chunk);
            } else if part.len() < SHARED_MIN {
                tail.push(Bytes::copy_from_slice(part));
            } else {
                tail.push(part.clone());
            }
        }
    }

    /// Submits writes for bytes that are accepted but not yet submitted.
    fn send(&self, writer: &mut Writer, accepted: u64, how: SubmitMode) -> Result<(), IoError> {
        let runs = if how == SubmitMode::Ready { Runs::InBackground } else { Runs::Inline };
        self.send_as(writer, accepted, how, runs)
    }

    fn send_as(
        &self,
        writer: &mut Writer,
        accepted: u64,
        how: SubmitMode,
        runs: Runs,
    ) -> Result<(), IoError> {
        let block = self.block();
        let chunk = self.chunk;
        let (how, durable) = match how {
            SubmitMode::Commit { durable } => (SubmitMode::All, Some(durable)),
            how => (how, None),
        };
        // Less data than this is flushed without padding.
        let few = if self.writes_unaligned(writer) { u64::from(self.plan.unaligned).max(block) } else { 0 };
        // Write buffered appends in pieces small enough to run inline: the flush has to wait anyway.
        let at_once = u64::from(self.plan.at_once).saturating_sub(1);
        let most = if how == SubmitMode::All && block == 1 && at_once > 0 {
            at_once
        } else if durable.is_some() && writer.expects_commit {
            COMMIT_CHUNKS * chunk
        } else {
            chunk
        };
        loop {
            let from = writer.sent - writer.begun.len() as u64;
            let mut end = accepted;
            let mut unaligned = false;
            let left = accepted.saturating_sub(from);
            if block == 1 && how == SubmitMode::Ready && writer.gathers {
                if left < chunk {
                    return Ok(());
                }
                // A whole chunk without a flush means that no producer is waiting for one.
                writer.gathers = false;
            }
            if block > 1 {
                match how {
                    SubmitMode::Ready if left < chunk => return Ok(()),
                    // The buffers of a stream end at these positions. For a slower file, the short write is not worth it.
                    SubmitMode::Ready if self.in_flight.len() > 0 => end = from - from % chunk + chunk,
                    SubmitMode::Blocks if left < few => return Ok(()),
                    SubmitMode::All if left < few => unaligned = true,
                    SubmitMode::All if few == 0 => {}
                    _ => end -= end % block,
                }
            }
            end = end.min(from + most);
            if end <= writer.sent {
                return Ok(());
            }
            // Wait for room in the queue. Drain it before rewriting a partial block, and around an unaligned
            // write.
            let apart = unaligned || writer.unaligned || !writer.begun.is_empty();
            let flying = if apart { 0 } else { self.plan.depth.max(1) as usize - 1 };
            self.in_flight.thin_out(&*self.state.file, &self.state.marks, flying)?;
            let (at, unit, data) = if unaligned {
                (writer.sent, 1, self.unpadded(writer, end))
            } else if block > 1 {
                (from, self.align.offset.get(), self.padded(writer, from, end))
            } else {
                (from, 1, Gather::from(self.tail.read().slices(writer.sent, end)))
            };
            writer.ahead |= !unaligned && !end.is_multiple_of(block);
            writer.unaligned = unaligned;
            writer.sent = end;

            // A flush that truncates the file afterwards needs a sync in any case.
            let is_trimmed = !writer.stays_ahead() && (writer.ahead || writer.reserved.is_ahead());
            let is_commit =
                end == accepted && !unaligned && !is_trimmed && durable >= Some(writer.unsynced_end);
            let through = if is_commit { Through::Data } else { self.through() };
            if through == Through::No {
                writer.unsynced_end = end;
            }

            let file = &self.state.file;
            let overlaps = self.starts_writes && runs == Runs::InBackground;
            let submit = |op| match op {
                Op::Write { at, data, .. } if is_commit => {
                    let (completer, ticket) = Ticket::pending();
                    writer.commit = Some(CommitWrite { at, data, completer });
                    ticket
                }
                op if overlaps => Arc::clone(file).start(op),
                op => file.submit(op),
            };
            self.in_flight.start(submit, at, data, end, unit.into(), through);
        }
    }

    /// Returns whether an append of `size` bytes can bypass the tail buffer: it runs inline and no write is
    /// pending.
    fn goes_past_tail(&self, writer: &Writer, size: u64) -> bool {
        let at_once = size < u64::from(self.plan.at_once) && self.block() == 1 && self.plan.tail == 0;
        at_once && !writer.gathers && self.state.marks.stable() == writer.accepted
    }

    /// Writes an append inline, bypassing the tail buffer.
    fn append_past_tail(
        &self,
        writer: &mut Writer,
        range: Range<u64>,
        data: Gather,
    ) -> Result<Range<u64>, IoError> {
        let Range { start, end } = range;
        let written = write_through(&*self.state.file, start, data, self.through(), &self.state.relief);
        if let Err(error) = written {
            let error = error.with_range(start, end - start);
            return Err(append_failed(&*self.state.file, &self.state.marks, error, || {
                self.cut_file(writer, start)
            }));
        }
        // Update the buffer before the mark: readers check the buffer first.
        self.tail.write().skip(end);
        writer.reserved.written(end);
        (writer.sent, writer.accepted) = (end, end);
        writer.unsynced_end = end;
        self.state.marks.accept(end);
        write_behind(
            &*self.state.file,
            self.plan.write_behind,
            &mut writer.advised,
            self.state.marks.stable(),
        );
        Ok(start..end)
    }

    fn through(&self) -> Through {
        if self.plan.through { Through::Data } else { Through::No }
    }

    /// Returns the unsent bytes before `end`, without padding. Saves the partial last block.
    fn unpadded(&self, writer: &mut Writer, end: u64) -> Gather {
        let slices = self.tail.read().slices(writer.sent, end);
        writer.cached_end = end;
        let begun = end - end % self.block();
        if begun >= writer.sent {
            writer.begun.clear();
        }
        let mut before = begun.saturating_sub(writer.sent) as usize;
        for slice in &slices {
            let skipped = before.min(slice.len());
            writer.begun.extend_from_slice(&slice[skipped..]);
            before -= skipped;
        }
        Gather::from(slices)
    }

    /// Submits all accepted bytes for a flush, the last ones as `how` says. Releases the writer lock while waiting for
    /// whole blocks.
    fn send_for_flush(&self, how: SubmitMode) -> Result<(), IoError> {
        let mut writer = self.writer.lock();
        self.back_off(&mut writer)?;
        let accepted = writer.accepted;
        if self.writes_unaligned(&writer) {
            self.send(&mut writer, accepted, SubmitMode::Blocks)?;
            if self.in_flight.len() > 0 {
                let sent = writer.sent;
                drop(writer);
                self.in_flight.settle(&*self.state.file, &self.state.marks, sent)?;
                writer = self.writer.lock();
            }
        }
        let sent = self.send(&mut writer, accepted, how);
        let commit = writer.commit.take();
        drop(writer);

        if let Some(CommitWrite { at, data, completer }) = commit {
            completer.complete(self.state.file.write(at, data, Through::Data));
        }
        sent
    }

    /// Writes the bytes before `due`, and the later ones that can share their writes. Appends continue while it waits.
    pub(super) fn write_until(&self, due: u64) -> Result<(), IoError> {
        let FileState { file, marks, .. } = &self.state;
        self.in_flight.collect(&**file, marks);

        let target = marks.accepted();
        for how in [SubmitMode::Blocks, SubmitMode::All] {
            if marks.stable() >= due {
                break;
            }

            let mut writer = self.writer.lock();
            self.state.check("write")?;
            self.back_off(&mut writer)?;

            // A truncation may have removed some of the bytes.
            let end = target.min(writer.accepted);
            if writer.sent < due {
                let how = if self.writes_unaligned(&writer) { how } else { SubmitMode::All };
                self.send_as(&mut writer, end, how, Runs::InBackground)?;
            }
            let sent = writer.sent.min(end);
            let hints = self.page_cache_hints(&mut writer);
            drop(writer);

            self.in_flight.settle(&**file, marks, sent)?;
            for hint in hints {
                // The next sync covers anything that a hint misses.
                drop(file.submit(hint).wait());
            }
        }

        self.forget();
        Ok(())
    }

    /// Returns hints that write back recent unaligned writes and evict earlier ones, so that a slow stream does not fill the page cache.
    fn page_cache_hints(&self, writer: &mut Writer) -> Vec<Op> {
        let mut hints = Vec::new();
        let Some(partial_step) = writer.sent.checked_rem(self.plan.unaligned.into()) else { return hints };
        let new = writer.advised..writer.sent - partial_step;
        if new.is_empty() {
            return hints;
        }
        writer.advised = new.end;

        // An eviction fails for pages that are being written, and is slow then. It therefore lags, and covers each page twice.
        let old = new.start.saturating_sub(2 * self.chunk)..new.start;
        if new.start / self.chunk < new.end / self.chunk && old.start < writer.cached_end {
            hints.push(Op::Advise { range: old, how: Advice::DontNeed });
        }
        if new.start < writer.cached_end {
            hints.push(Op::Advise { range: new, how: Advice::WriteBack });
        }
        hints
    }

    /// Waits for a running append.
    pub(super) fn await_append(&self) {
        drop(self.writer.lock());
    }

    /// Evicts the unaligned writes of a direct I/O file from the page cache once they are durable.
    fn uncache(&self, writer: &mut Writer, durable: u64) {
        if writer.cached < writer.cached_end && durable >= writer.cached + u64::from(self.plan.chunk) {
            // Only a hint: the kernel evicts the pages anyway when it needs memory.
            let range = writer.cached - writer.cached % self.block()..durable;
            drop(self.state.file.submit(Op::Advise { range, how: Advice::DontNeed }).wait());
            writer.cached = durable;
        }
    }

    /// Returns `[from, end)` in aligned buffers, padded with zeros. Saves the new partial last block.
    fn padded(&self, writer: &mut Writer, from: u64, end: u64) -> Gather {
        if end - from <= COPIED_MAX {
            return Gather::One(self.copy_blocks(writer, from..end));
        }

        let mut parts = Vec::new();
        let mut at = from;
        while at < end {
            let shared = self.tail.read().blocks(at..end, self.block());
            let part = match shared {
                Some(blocks) if blocks.as_ptr().addr().is_multiple_of(self.align.memory.get() as usize) => {
                    writer.begun.clear();
                    blocks
                }
                _ => self.copy_blocks(writer, at..end.min(at + self.block())),
            };
            at += part.len() as u64;
            parts.push(part);
        }
        Gather::from(parts)
    }

    /// Copies `range`, which starts with the saved partial block, and pads it. Saves its own partial last block.
    fn copy_blocks(&self, writer: &mut Writer, range: Range<u64>) -> Bytes {
        let block = self.block() as usize;
        let len = (range.end - range.start) as usize;
        let begun = writer.begun.len();

        let mut buffer = direct_buffer(len.next_multiple_of(block));
        buffer[..begun].copy_from_slice(&writer.begun);
        let copied = self.tail.read().read(&mut buffer[begun..len], range.start + begun as u64);
        assert_eq!(begun + copied, len, "the tail has the bytes that are not sent");
        buffer[len..].fill(0);

        writer.begun.clear();
        writer.begun.extend_from_slice(&buffer[len - len % block..len]);
        Bytes::from_owner(buffer)
    }

    /// Rewinds to the stable mark if a write ran out of space, so that the rest is submitted again.
    fn back_off(&self, writer: &mut Writer) -> Result<(), IoError> {
        if !self.in_flight.back_off(&*self.state.file, &self.state.marks) {
            return Ok(());
        }
        let stable = self.state.marks.stable();
        let begun = begun_block(&*self.state.file, &self.align, stable);
        writer.begun = self.or_fence("write", begun)?;
        writer.sent = stable;
        // Writes after the failed one may have succeeded.
        writer.ahead = true;
        Ok(())
    }

    /// Submits all accepted bytes and waits until they are stable.
    fn settle_all(&self, writer: &mut Writer) -> Result<(), IoError> {
        let mut tries = NO_SPACE_TRIES;
        loop {
            self.back_off(writer)?;
            let sent = self.send(writer, writer.accepted, SubmitMode::All);
            match sent
                .and_then(|()| self.in_flight.settle(&*self.state.file, &self.state.marks, writer.accepted))
            {
                Err(error) if error.is_shortage() && tries > 1 => tries -= 1,
                settled => break settled?,
            }
        }
        self.forget();
        Ok(())
    }

    /// Drops the buffered bytes that are written, or passes them to the cache.
    fn forget(&self) {
        let known = self.tail.read().written();
        if known < self.state.marks.stable() {
            self.tail.release(&self.state.marks, self.plan.tail.into());
        }
    }

    pub(super) fn tail(&self) -> &Tail {
        &self.tail
    }

    /// Returns the memory that the unwritten bytes take.
    pub(super) fn buffer_memory(&self) -> u64 {
        self.tail.read().unwritten_memory()
    }

    /// Releases the buffered bytes that are written. Does not wait for the device or the writer lock.
    pub(super) fn free_written(&self) {
        self.in_flight.try_collect(&*self.state.file, &self.state.marks);
        self.forget();
    }

    /// Truncates the file to `len` and releases preallocated space. Leaves the marks unchanged. No write may
    /// be in flight.
    fn cut_file(&self, writer: &mut Writer, len: u64) -> Result<(), IoError> {
        self.state.truncate_file(&mut writer.reserved, len)?;
        writer.reserved.cut(len);
        writer.padding.note_trim();
        (writer.ahead, writer.longer) = (false, false);
        Ok(())
    }

    /// Fences on a preallocation error, unless it is a full disk or a resource limit.
    fn unless_full(&self, op: &'static str, result: Result<(), IoError>) -> Result<(), IoError> {
        match result {
            Err(error) if error.is_shortage() => Err(error),
            result => self.or_fence(op, result),
        }
    }

    /// Fences on an error from releasing preallocated space, unless it is a resource limit.
    fn unless_limit(&self, op: &'static str, result: Result<(), IoError>) -> Result<(), IoError> {
        match result {
            Err(error) if error.is_resource_limit() => Err(error),
            result => self.or_fence(op, result),
        }
    }

    fn or_fence<T>(&self, op: &'static str, result: Result<T, IoError>) -> Result<T, IoError> {
        result.map_err(|error| match error.verdict() {
            Verdict::Misuse | Verdict::Fenced => error,
            _ => self.state.fence(op, error),
        })
    }
}

impl Appender for QueuedAppender {
    fn append(&self, data: Gather) -> Result<Range<u64>, IoError> {
        let mut writer = self.writer.lock();
        let full = self.in_flight.collect(&*self.state.file, &self.state.marks);
        self.state.check("append")?;
        let start = writer.accepted;
        let size = data.len();
        let end = end_of(&*self.state.file, start, size)?;
        if full {
            // Write the bytes already accepted before accepting more.
            self.settle_all(&mut writer)?;
        }
        let past_tail = self.goes_past_tail(&writer, size);
        let reach = end.checked_next_multiple_of(self.block()).unwrap_or(end);
        let durable = || self.state.marks.durable();
        let reached =
            self.state.relief.retry(|| writer.reserved.reach(&self.state.file, reach, past_tail, durable));
        self.unless_full("append", reached.map_err(|error| error.with_range(start, size)))?;
        if writer.reserved.take_new_len() {
            self.state.note_resize();
        }
        writer.appends += 1;
        writer.ahead |= mem::take(&mut writer.longer);
        if past_tail {
            return self.append_past_tail(&mut writer, start..end, data);
        }
        self.buffer(&data);
        // Publish before submitting, so that the stable mark cannot pass the accepted mark.
        writer.accepted = end;
        self.state.marks.take(end);
        writer.expects_commit &= writer.appends == 1;
        let held_max = if writer.expects_commit { COMMIT_CHUNKS * self.chunk } else { self.chunk };
        if self.block() > 1 && end - writer.sent + (writer.begun.len() as u64) < held_max {
            return Ok(start..end);
        }

        match self.send(&mut writer, end, SubmitMode::Ready) {
            // An earlier write ran out of space. This append is buffered, and the next one fails.
            Err(error) if error.is_shortage() => {}
            sent => sent?,
        }
        self.in_flight.collect(&*self.state.file, &self.state.marks);
        self.state.check("append")?;
        self.forget();
        write_behind(
            &*self.state.file,
            self.plan.write_behind,
            &mut writer.advised,
            self.state.marks.stable(),
        );
        Ok(start..end)
    }

    fn marks(&self) -> &Marks {
        &self.state.marks
    }

    fn read_at(&self, into: &mut [u8], at: u64) -> Result<usize, IoError> {
        let read = |into: &mut [u8], place: u64| {
            let start = {
                let tail = self.tail.read();
                if place >= tail.start() {
                    return Ok(tail.read(into, place));
                }
                tail.start()
            };
            // Bytes before the buffer are always in the file.
            let want = into.len().min(usize::try_from(start - place).unwrap_or(usize::MAX));
            self.state.file.read_at(&mut into[..want], place)
        };
        read_accepted(&self.state, into, at, read, || drop(self.writer.lock()))
    }

    fn buffered(&self, range: Range<u64>) -> Option<(u64, Vec<Bytes>)> {
        self.tail.share(range)
    }

    fn flush(&self) -> Result<u64, IoError> {
        self.state.check("flush")?;
        GroupCommit::flush(self)
    }

    fn allow_padding(&self) {
        // With other kinds of space, the file has zeros in any case, or its user has selected an exact length.
        if self.plan.unaligned > 0 && matches!(self.plan.space, Space::Ahead(_)) {
            self.writer.lock().padding.allow();
        }
    }

    fn try_flush_during(&self, meanwhile: &mut dyn FnMut()) -> Option<Result<u64, IoError>> {
        GroupCommit::try_flush_during(self, meanwhile)
    }

    fn write_out(&self) -> Result<(), IoError> {
        self.state.check("write")?;
        self.settle_all(&mut self.writer.lock())
    }

    fn durability(self: Arc<Self>, upto: u64) -> SyncHandle {
        SyncHandle::new(self, upto)
    }

    fn truncate(&self, len: u64) -> Result<(), IoError> {
        truncate::truncate(self, len)
    }

    fn seal(&self) -> Result<u64, IoError> {
        truncate::seal(self)
    }

    fn file(&self) -> &Arc<dyn RawFile> {
        &self.state.file
    }
}

impl Truncate for QueuedAppender {
    type Writer = Writer;

    fn writer(&self) -> &Mutex<Writer> {
        &self.writer
    }

    fn accepted(writer: &Writer) -> u64 {
        writer.accepted
    }

    fn finish_writes(&self, writer: &mut Writer, len: u64) -> Result<u64, IoError> {
        match self.settle_all(writer) {
            // Keep the unwritten bytes buffered and continue: the truncation may free space.
            Err(error) if error.is_shortage() => {
                self.back_off(writer)?;
                Ok(self.state.marks.stable().min(len))
            }
            result => result.map(|()| len),
        }
    }

    fn quiesce(&self, writer: &mut Writer) {
        self.in_flight.drain(&*self.state.file, &self.state.marks);
        // The range holds no data, so a failure to zero it loses nothing.
        let _ = writer.reserved.settle();
    }

    fn shrink(&self, writer: &mut Writer, len: u64, stable: u64) -> Result<(), IoError> {
        let cut = self.cut_file(writer, stable);
        self.or_fence("truncate", cut)?;
        flush_mark::lower(&*self.state.file, stable);
        // Resume preallocation after the bytes that are still buffered.
        writer.reserved.cut(len);
        let begun = begun_block(&*self.state.file, &self.align, stable);
        writer.begun = self.or_fence("truncate", begun)?;
        writer.accepted = len;
        writer.sent = stable;
        writer.advised = writer.advised.min(stable);
        writer.cached = writer.cached.min(stable);
        self.tail.cut(len);
        Ok(())
    }

    fn trim(&self, writer: &mut Writer, len: u64) -> Result<(), IoError> {
        self.settle_all(writer)?;
        let cut = self.cut_file(writer, len);
        self.unless_limit("seal", cut)?;
        self.tail.seal(&self.state.marks);
        Ok(())
    }
}

impl SyncTarget for QueuedAppender {
    fn state(&self) -> &FileState {
        &self.state
    }

    fn sync(&self, meanwhile: Meanwhile<'_>) -> Result<u64, IoError> {
        let mut synced = self.state.sync.lock();
        self.state.check("flush")?;
        let target = self.state.marks.accepted();
        let may_commit = self.plan.through_commits && self.block() > 1 && !synced.needs_sync(&self.state);
        let how = if may_commit { SubmitMode::Commit { durable: synced.durable } } else { SubmitMode::All };

        let mut tries = NO_SPACE_TRIES;
        // Loop, because a concurrent append may rewind these writes after a full disk.
        while self.state.marks.stable() < target {
            let sent = self.send_for_flush(how);
            match sent.and_then(|()| self.in_flight.settle(&*self.state.file, &self.state.marks, target)) {
                Err(error) if error.is_shortage() && tries > 1 => tries -= 1,
                settled => settled?,
            }
        }

        let is_written_through = {
            let mut writer = self.writer.lock();
            // If there are later appends, the flush that covers them trims the file.
            let alone = writer.accepted == target && writer.sent == target && self.in_flight.len() == 0;
            if alone && !writer.stays_ahead() {
                if writer.ahead || writer.reserved.is_ahead() {
                    let cut = self.cut_file(&mut writer, target);
                    self.unless_limit("flush", cut)?;
                }
                writer.reserved.flushed(target);
            }
            self.forget();
            self.uncache(&mut writer, synced.durable);
            let between = writer.accepted.saturating_sub(writer.flushed);
            let at_once = u64::from(self.plan.at_once);
            let small = between < writer.appends.saturating_mul(at_once).min(u64::from(self.plan.chunk));
            writer.gathers = small && writer.appends > 1;
            if between > 0 {
                writer.padding.note_flush(between >= self.plan.unaligned.into());
            }
            if writer.padding == Padding::Active {
                writer.reserved.extend_always();
                writer.expects_commit = self.plan.through_commits && writer.appends == 1;
            }
            (writer.flushed, writer.appends) = (writer.accepted, 0);
            self.plan.through || (may_commit && writer.unsynced_end <= synced.durable)
        };

        let before = synced.durable;
        let durable = synced.bring_to(target, &self.state, is_written_through, meanwhile)?;
        if durable > before {
            flush_mark::raise(&*self.state.file, durable);
        }
        Ok(durable)
    }
}

impl Drop for QueuedAppender {
    /// Writes the buffered bytes to the file. Does not sync.
    fn drop(&mut self) {
        let mut writer = self.writer.lock();
        if !self.state.marks.fenced() {
            // The error cannot be reported. Any lost bytes were never acknowledged as durable.
            let settled = self.settle_all(&mut writer).is_ok();
            self.in_flight.drain(&*self.state.file, &self.state.marks);
            let len = if settled { writer.accepted } else { self.state.marks.stable() };
            let ahead = writer.ahead || writer.reserved.is_ahead() || writer.reserved.holds_behind(len);
            if (ahead || !settled) && self.state.check("close").is_ok() {
                let _ = self.cut_file(&mut writer, len);
            }
        }
        self.in_flight.drain(&*self.state.file, &self.state.marks);
        flush_mark::clear(&*self.state.file);
    }
}

/// Reads the partial block that ends at `len` from the file.
fn begun_block(file: &dyn RawFile, align: &Align, len: u64) -> Result<Vec<u8>, IoError> {
    let size = len % u64::from(align.block.get());
    let mut begun = vec![0; size as usize];
    let mut count = 0;
    while count < begun.len() {
        match file.read_at(&mut begun[count..], len - size + count as u64)? {
            0 => break,
            more => count += more,
        }
    }
    if count < begun.len() {
        let why = format!("the file is shorter than the expected {len} bytes");
        let error = IoError::because("read", file.path(), io::ErrorKind::UnexpectedEof, why);
        return Err(error.with_range(len - size, size));
    }
    Ok(begun)
}
