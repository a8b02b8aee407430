//! The reference for appends: one file, with no log, index or group commit.
//!
//! It uses the same techniques as kseg: preallocation, zeroing in the background, one write for all batches of a sync,
//! zeros for large folios, several writes in flight, memory maps, and registered files and buffers.

use std::collections::VecDeque;
use std::fmt;
use std::fs::{self, File};
use std::io::IoSlice;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use bytes::{Buf, Bytes, BytesMut};
use futures::executor::{ThreadPool, block_on};
use futures::future::{FutureExt, RemoteHandle};
use kseg_io_backends::custom::{AppendPlan, Space, aligned_bytes};
use kseg_io_backends::internal::Stream;
use kseg_io_backends::{Advice, Backend, Gather, IoError, Op, OpenHow, RawFile, Reserve, Through, Ticket};
use parking_lot::Mutex;

use super::{assign_offset, crc_is_right, wrong_crc};
use crate::error::{BenchError, expect};
use crate::mapped::MapAhead;

/// The most buffers in one vectored write (`IOV_MAX`).
const MAX_PARTS: usize = 1024;
/// The file size from which kseg preallocates a quarter of it.
const GROWN_FROM: u64 = 8 << 20;

/// The number of bytes after which [`BareFile::with_write_behind`] starts writeback.
const WRITE_BEHIND: u32 = 4 << 20;

/// The zeros that follow a write of a stream.
static PADDING: [u8; 64 << 10] = [0; 64 << 10];

/// The threads that write zeros ahead for all files.
static ZEROING_POOL: LazyLock<ThreadPool> =
    LazyLock::new(|| ThreadPool::builder().pool_size(4).create().expect("cannot start the zeroing threads"));

/// The frequency of a file's syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syncs {
    /// A sync follows soon after each append, so writes can wait for it.
    Frequent,
    Rare,
}

/// An append-only file.
///
/// Threads share it through [`append`](Self::append). A single owner takes no lock with [`write`](Self::write) or
/// [`write_slice`](Self::write_slice).
pub(crate) struct BareFile {
    output: Output,
    state: Mutex<State>,
}

/// The handles and settings of a [`BareFile`].
struct Output {
    path: PathBuf,
    raw: Arc<dyn RawFile>,
    /// The same file for plain `pwrite` calls, if the backend adds nothing to them.
    plain: Option<File>,
    plan: AppendPlan,
    /// The alignment of direct writes, or 1.
    block: usize,
    syncs: Syncs,
}

#[derive(Default)]
struct State {
    next_offset: u64,
    /// The bytes from `written` to `end`.
    pending: VecDeque<Bytes>,
    written: u64,
    end: u64,
    /// The value of `end` at the last drain.
    drained: u64,
    written_back: u64,
    reserved: u64,
    map: MapAhead,
    stream: Stream,
    /// The end of the zeros of the stream.
    padded_end: u64,
    zeroing: Option<RemoteHandle<Result<u64, IoError>>>,
    in_flight: VecDeque<(Ticket, u64)>,
}

impl fmt::Debug for BareFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BareFile({})", self.path().display())
    }
}

impl BareFile {
    /// Creates an empty file whose first batch gets the offset `base`.
    pub(crate) fn create(
        backend: &dyn Backend,
        path: PathBuf,
        base: u64,
        syncs: Syncs,
    ) -> Result<BareFile, BenchError> {
        let raw = backend.open(&path, OpenHow::CreateNew)?;
        let plan = raw.caps().plan;
        if matches!(plan.space, Space::Zeroed(_)) {
            // Starting threads is not timed.
            LazyLock::force(&ZEROING_POOL);
        }

        let block = raw.align().block.get() as usize;
        Ok(BareFile {
            output: Output { path, raw, plain: None, plan, block, syncs },
            state: Mutex::new(State { next_offset: base, ..State::default() }),
        })
    }

    /// Creates an empty file that is written with `pwrite` and rarely synced.
    pub(crate) fn create_plain(path: PathBuf) -> Result<BareFile, BenchError> {
        let backend = kseg_io_backends::open("std,zeroed=auto").expect("std is always available");
        BareFile::create(&*backend, path, 0, Syncs::Rare)?.with_system_calls()
    }

    /// Makes the file call `pwrite` and `fdatasync` itself, and not through its backend.
    pub(crate) fn with_system_calls(mut self) -> Result<BareFile, BenchError> {
        let file = File::options().write(true).open(self.path());
        self.output.plain = Some(file.map_err(BenchError::io("open", self.path()))?);
        Ok(self)
    }

    /// Makes the file start writeback while it grows, which shortens the final sync.
    pub(crate) fn with_write_behind(mut self) -> BareFile {
        self.output.plan.write_behind = WRITE_BEHIND;
        self
    }

    /// Makes the file preallocate whole steps from its first byte, because it is known to become large.
    pub(crate) fn with_early_preallocation(mut self) -> BareFile {
        if let Space::Grown(step) = self.output.plan.space {
            self.output.plan.space = Space::Blocks(step);
        }
        self
    }

    /// Makes the file write zeros `step` bytes ahead, whatever its backend does.
    pub(super) fn with_zeros_ahead(mut self, step: u32) -> BareFile {
        LazyLock::force(&ZEROING_POOL);
        self.output.plan.space = Space::Zeroed(step);
        self
    }

    pub(crate) fn path(&self) -> &Path {
        &self.output.path
    }

    pub(crate) fn is_direct(&self) -> bool {
        self.output.block > 1
    }

    pub(crate) fn raw(&self) -> &Arc<dyn RawFile> {
        &self.output.raw
    }

    /// Returns the number of bytes that have been passed to the backend.
    pub(crate) fn written(&self) -> u64 {
        self.state.lock().written
    }

    /// Checks the batch's CRC, assigns its offset and writes it.
    pub(crate) fn append(&self, mut batch: BytesMut) -> Result<(), BenchError> {
        let is_intact = crc_is_right(&batch);
        let output = &self.output;
        let state = &mut *self.state.lock();
        if !is_intact {
            return Err(wrong_crc(state.end));
        }

        assign_offset(&mut batch, &mut state.next_offset);
        state.end += batch.len() as u64;
        output.reserve(state)?;
        state.pending.push_back(batch.freeze());

        if output.block > 1 {
            let chunk = (output.plan.chunk as usize).next_multiple_of(output.block);
            while state.end - state.written >= chunk as u64 {
                output.write_aligned(state, chunk)?;
            }
        } else if output.syncs == Syncs::Rare || state.pending.len() == MAX_PARTS {
            output.write_pending(state)?;
        }
        Ok(())
    }

    /// Writes `bytes` unchanged through a backend without direct I/O.
    #[inline]
    pub(crate) fn write(&mut self, bytes: Bytes) -> Result<(), BenchError> {
        let output = &self.output;
        let len = bytes.len() as u64;
        output.write_inline(self.state.get_mut(), len, |at, zeros| {
            let written = output.raw.write(at, padded(bytes.into(), zeros), Through::No).result?;
            expect("the size of a write", len + zeros.len() as u64, written)
        })
    }

    /// Writes `bytes` unchanged to a file that [makes its own system calls](Self::with_system_calls).
    #[inline]
    pub(crate) fn write_slice(&mut self, bytes: &[u8]) -> Result<(), BenchError> {
        let output = &self.output;
        let file = output.plain.as_ref().expect("a backend cannot write borrowed bytes");
        output.write_inline(self.state.get_mut(), bytes.len() as u64, |at, zeros| {
            output.write_plain(file, at, bytes, zeros)
        })
    }

    /// Completes all writes, without a sync.
    pub(crate) fn drain(&self) -> Result<(), BenchError> {
        let state = &mut *self.state.lock();
        if state.end > state.written.max(state.drained) {
            self.output.write_pending(state)?;
        }
        state.drained = state.end;
        state.map.restart(state.end);
        state.wait_for_writes(0)
    }

    pub(crate) fn sync(&self) -> Result<(), BenchError> {
        self.drain()?;
        match &self.output.plain {
            Some(file) => file.sync_data().map_err(BenchError::io("sync", self.path())),
            None if self.output.plan.through => Ok(()),
            None => Ok(self.raw().submit(Op::Flush { metadata: false }).wait().result.map(drop)?),
        }
    }

    /// Writes and syncs zeros for the first `bytes`, if the file writes zeros ahead.
    pub(super) fn zero_first(&self, bytes: u64) -> Result<(), BenchError> {
        let Space::Zeroed(step) = self.output.plan.space else { return Ok(()) };
        let state = &mut *self.state.lock();

        self.output.zero_ahead(state, bytes, step)?;
        state.finish_zeroing()?;
        Ok(self.raw().submit(Op::Flush { metadata: true }).wait().result.map(drop)?)
    }

    /// Waits for the zeros that are being written.
    pub(crate) fn finish_zeroing(&self) -> Result<(), BenchError> {
        self.state.lock().finish_zeroing()
    }

    /// Truncates the zeros after the last batch.
    pub(super) fn trim(&self) -> Result<(), BenchError> {
        let state = &mut *self.state.lock();
        state.finish_zeroing()?;
        Ok(self.raw().submit(Op::SetLen { len: state.end }).wait().result.map(drop)?)
    }

    /// Returns the written bytes from position `at`.
    pub(crate) fn read_from(&self, at: u64) -> Result<Vec<u8>, BenchError> {
        let mut bytes = vec![0; (self.written() - at) as usize];
        let count = self.raw().read_at(&mut bytes, at)?;
        expect("the size of a read", bytes.len() as u64, count as u64)?;
        Ok(bytes)
    }

    /// Sends appended bytes of a buffered file with `sendfile`, and returns their number.
    pub(crate) fn send(&self, range: Range<u64>, socket: BorrowedFd<'_>) -> Result<u64, BenchError> {
        debug_assert!(!self.is_direct(), "direct writes stay queued after an append");
        if self.output.syncs == Syncs::Frequent {
            // The batches may still wait for their sync.
            self.drain()?;
        }
        Ok(kseg_io_backends::send(&**self.raw(), socket, range)?)
    }

    /// Verifies the length of a file whose only zeros are those of a stream, and removes it.
    pub(crate) fn remove(self) -> Result<(), BenchError> {
        let metadata = fs::metadata(self.path()).map_err(BenchError::io("stat", self.path()))?;
        let len = self.written().max(self.state.lock().padded_end);
        expect("the file length", len, metadata.len())?;
        fs::remove_file(self.path()).map_err(BenchError::io("remove", self.path()))
    }
}

impl Output {
    #[inline]
    fn reserve(&self, state: &mut State) -> Result<(), BenchError> {
        if self.block == 1 && state.end <= state.reserved && !matches!(self.plan.space, Space::Zeroed(_)) {
            return Ok(());
        }

        let needed = state.end.next_multiple_of(self.block as u64);
        let (step, how) = match self.plan.space {
            Space::Zeroed(step) => return self.zero_ahead(state, needed, step),
            Space::Ahead(step) => (step, Reserve::BlocksAndLen),
            Space::Blocks(step) => (step, Reserve::Blocks),
            // Converting preallocated blocks slows down syncs. Like kseg, skip it for frequent ones and small files.
            Space::Grown(most) if self.syncs == Syncs::Rare && needed >= GROWN_FROM => {
                (u64::from(most).min(needed / 4) as u32, Reserve::Blocks)
            }
            _ => return Ok(()),
        };
        if needed > state.reserved {
            let range = state.reserved.max(state.written)..needed + u64::from(step);
            state.reserved = range.end;
            // Preallocation is optional. The write reports a full disk.
            drop(self.raw.submit(Op::Reserve { range, how }).wait());
        }
        Ok(())
    }

    fn zero_ahead(&self, state: &mut State, needed: u64, step: u32) -> Result<(), BenchError> {
        let step = u64::from(step).next_multiple_of(self.block as u64);
        loop {
            if state.zeroing.is_none() && needed + step / 2 > state.reserved {
                let (raw, end) = (self.raw.clone(), state.reserved + step);
                let zero = Op::Reserve { range: state.reserved..end, how: Reserve::Zeroed };
                let (task, handle) =
                    async move { raw.submit(zero).wait().result.map(|_| end) }.remote_handle();
                ZEROING_POOL.spawn_ok(task);
                state.zeroing = Some(handle);
            }
            if needed <= state.reserved {
                return Ok(());
            }
            state.finish_zeroing()?;
        }
    }

    fn write(&self, state: &mut State, data: Gather) -> Result<(), BenchError> {
        let (at, len) = (state.written, data.len());
        state.written += len;
        let zeros = self.prepare(state, at..at + len)?;

        if let (Some(file), Gather::One(bytes)) = (&self.plain, &data) {
            self.write_plain(file, at, bytes, zeros)?;
        } else {
            state.wait_for_writes(self.plan.depth.max(1) as usize - 1)?;
            let through = if self.plan.through { Through::Data } else { Through::No };
            let write = Op::Write { at, data: padded(data, zeros), through };

            // Without a ring, only threads can keep several direct writes in flight.
            let overlaps = self.block > 1 && self.syncs == Syncs::Rare;
            let ticket = if overlaps { Arc::clone(&self.raw).start(write) } else { self.raw.submit(write) };
            state.in_flight.push_back((ticket, len + zeros.len() as u64));
        }
        self.write_behind(state, at)
    }

    #[inline]
    fn write_plain(&self, file: &File, at: u64, bytes: &[u8], zeros: &[u8]) -> Result<(), BenchError> {
        if zeros.is_empty() {
            return file.write_all_at(bytes, at).map_err(BenchError::io("write", &self.path));
        }

        let written = rustix::io::pwritev(file, &[bytes, zeros].map(IoSlice::new), at);
        let written = written.map_err(|errno| BenchError::io("write", &self.path)(errno.into()))?;
        expect("the size of a write", (bytes.len() + zeros.len()) as u64, written as u64)
    }

    /// Writes `len` bytes at the end on the calling thread. `write` gets their position and the zeros to write after them.
    #[inline]
    fn write_inline(
        &self,
        state: &mut State,
        len: u64,
        write: impl FnOnce(u64, &'static [u8]) -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        debug_assert!(self.block == 1 && state.pending.is_empty(), "only a queued write can be aligned");
        let at = state.end;
        state.end += len;
        self.reserve(state)?;
        let zeros = self.prepare(state, at..at + len)?;

        write(at, zeros)?;
        state.written = state.end;
        self.write_behind(state, at)
    }

    /// Prepares a map for the write of `bytes`, or returns the zeros that must follow it.
    #[inline]
    fn prepare(&self, state: &mut State, bytes: Range<u64>) -> Result<&'static [u8], BenchError> {
        if self.syncs == Syncs::Frequent {
            return Ok(&[]);
        }
        if bytes.end - bytes.start < u64::from(self.plan.prepare_below) {
            state.map.prepare(&*self.raw, bytes)?;
            return Ok(&[]);
        }

        if !self.plan.pads_streams {
            return Ok(&[]);
        }

        let padding = state.stream.padding(bytes.clone(), state.drained);
        state.padded_end = state.padded_end.max(bytes.end + padding);
        Ok(&PADDING[..padding as usize])
    }

    /// Starts the writeback of the bytes before `at`, if enough of them are new.
    #[inline]
    fn write_behind(&self, state: &mut State, at: u64) -> Result<(), BenchError> {
        if self.plan.write_behind > 0 && at >= state.written_back + u64::from(self.plan.write_behind) {
            let range = std::mem::replace(&mut state.written_back, at)..at;
            self.raw.submit(Op::Advise { range, how: Advice::WriteBack }).wait().result?;
        }
        Ok(())
    }

    /// Writes the first `len` pending bytes, padded to a block. A partial last block stays pending.
    fn write_aligned(&self, state: &mut State, len: usize) -> Result<(), BenchError> {
        let buffer = aligned_bytes(len.next_multiple_of(self.block), |buffer| {
            let mut at = 0;
            while at < len
                && let Some(mut part) = state.pending.pop_front()
            {
                let count = part.len().min(len - at);
                part.copy_to_slice(&mut buffer[at..at + count]);
                at += count;
                if !part.is_empty() {
                    state.pending.push_front(part);
                }
            }
            buffer[len..].fill(0);
        });
        let partial = Bytes::copy_from_slice(&buffer[len - len % self.block..len]);
        self.write(state, buffer.into())?;
        if !partial.is_empty() {
            state.pending.push_front(partial);
            state.written -= self.block as u64;
        }
        Ok(())
    }

    fn write_pending(&self, state: &mut State) -> Result<(), BenchError> {
        if self.block > 1 {
            return self.write_aligned(state, (state.end - state.written) as usize);
        }
        let data = match state.pending.len() {
            1 => Gather::One(state.pending.pop_front().unwrap_or_default()),
            _ => Gather::Many(state.pending.drain(..).collect()),
        };
        self.write(state, data)
    }
}

/// Returns `data`, followed by `zeros`.
#[inline]
fn padded(data: Gather, zeros: &'static [u8]) -> Gather {
    if zeros.is_empty() { data } else { [data.parts(), &[Bytes::from_static(zeros)]].concat().into() }
}

impl State {
    fn wait_for_writes(&mut self, keep: usize) -> Result<(), BenchError> {
        let count = self.in_flight.len().saturating_sub(keep);
        let mut oldest = self.in_flight.drain(..count);
        oldest.try_for_each(|(ticket, len)| expect("the size of a write", len, ticket.wait().result?))
    }

    fn finish_zeroing(&mut self) -> Result<(), BenchError> {
        if let Some(zeroing) = self.zeroing.take() {
            self.reserved = block_on(zeroing)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::payload::Random;

    #[test]
    fn a_bare_file_has_the_space_and_the_zeros_of_the_default_backend() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bare");
        let mut file = BareFile::create_plain(path.clone()).unwrap().with_write_behind();
        let chunk = Random::new(1).noise(1 << 20);
        for _ in 0..9 {
            file.write_slice(&chunk).unwrap();
        }

        let state = file.state.lock();
        assert_eq!(state.written_back, 2 * u64::from(WRITE_BEHIND));
        let mut expected = chunk.repeat(9);
        expected.resize(expected.len().max(state.padded_end as usize), 0);
        assert!(fs::read(&path).unwrap() == expected);

        let log_file = kseg_io_backends::open("default").unwrap().open(&path, OpenHow::Write).unwrap();
        let log_plan = log_file.caps().plan;
        assert_eq!(state.padded_end > 0, log_plan.pads_streams);
        assert_eq!(state.reserved > state.end, matches!(log_plan.space, Space::Grown(_)));
    }
}
