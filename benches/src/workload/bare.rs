//! The bare loop: checks a batch's CRC, assigns its offset and writes it, with no log, index or group commit.
//!
//! It uses the same techniques as kseg: preallocation, zeroing in the background, one write for all batches of a sync,
//! several writes in flight, memory maps, and registered files and buffers.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use futures::executor::{ThreadPool, block_on};
use futures::future::{FutureExt, RemoteHandle};
use kseg_io_backends::{
    Advice, AppendPlan, Backend, Gather, IoError, Op, OpenHow, RawFile, Reserve, Space, Through, Ticket,
    aligned_bytes,
};
use parking_lot::Mutex;

use super::partition::{Opener, Partition};
use super::source::{Source, assign_offset};
use crate::error::{BenchError, expect};
use crate::filled::segment_file;
use crate::mapped::MapAhead;
use crate::reference::{crc_is_right, wrong_crc};

/// The most buffers in one vectored write (`IOV_MAX`).
const MAX_PARTS: usize = 1024;
/// The file size from which kseg preallocates a quarter of it.
const GROWN_FROM: u64 = 8 << 20;

pub(super) struct BareFile {
    path: PathBuf,
    pub(super) raw: Arc<dyn RawFile>,
    /// The same file for plain `pwrite` calls, if the backend adds nothing to them.
    plain: Option<File>,
    plan: AppendPlan,
    /// The alignment of direct writes, or 1.
    block: usize,
    /// Whether a sync follows soon after each append, so that writes can wait for it.
    frequent_syncs: bool,
    zeroing_pool: ThreadPool,
    state: Mutex<State>,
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
    zeroing: Option<RemoteHandle<Result<u64, IoError>>>,
    in_flight: VecDeque<(Ticket, u64)>,
}

/// Returns a function that creates an empty file on `backend`, written with `pwrite` if `plain` is set.
pub(super) fn opener(
    backend: Arc<dyn Backend>,
    plain: bool,
    frequent_syncs: bool,
) -> std::io::Result<Opener> {
    let pool = ThreadPool::builder().pool_size(4).create()?;
    Ok(Box::new(move |dir: &Path| {
        let mut file = BareFile::create(&*backend, segment_file(dir, 0, "log"), 0, frequent_syncs, &pool)?;
        let plain = plain.then(|| File::options().write(true).open(&file.path)).transpose();
        file.plain = plain.map_err(BenchError::io("open", &file.path))?;
        Ok(Box::new(file))
    }))
}

impl BareFile {
    /// Creates an empty file whose first batch gets the offset `base`.
    pub(super) fn create(
        backend: &dyn Backend,
        path: PathBuf,
        base: u64,
        frequent_syncs: bool,
        pool: &ThreadPool,
    ) -> Result<BareFile, BenchError> {
        let raw = backend.open(&path, OpenHow::CreateNew)?;
        Ok(BareFile {
            plain: None,
            plan: raw.caps().plan,
            block: raw.align().block.get() as usize,
            frequent_syncs,
            zeroing_pool: pool.clone(),
            state: Mutex::new(State { next_offset: base, ..State::default() }),
            path,
            raw,
        })
    }

    /// Makes the file write zeros `step` bytes ahead, whatever its backend does.
    pub(super) fn zero_ahead_by(&mut self, step: u32) {
        self.plan.space = Space::Zeroed(step);
    }

    /// Waits for the zeros that are being written, and cuts them off.
    pub(super) fn trim(&self) -> Result<(), BenchError> {
        let state = &mut *self.state.lock();
        state.finish_zeroing()?;
        Ok(self.raw.submit(Op::SetLen { len: state.end }).wait().result.map(drop)?)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the number of bytes that have been passed to the backend.
    pub(super) fn written(&self) -> u64 {
        self.state.lock().written
    }

    fn reserve(&self, state: &mut State) -> Result<(), BenchError> {
        let needed = state.end.next_multiple_of(self.block as u64);
        let (step, how) = match self.plan.space {
            Space::Zeroed(step) => return self.zero_ahead(state, needed, step),
            Space::Ahead(step) => (step, Reserve::BlocksAndLen),
            Space::Blocks(step) => (step, Reserve::Blocks),
            // Converting preallocated blocks slows down syncs. Like kseg, skip it for frequent ones and small files.
            Space::Grown(most) if !self.frequent_syncs && needed >= GROWN_FROM => {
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
                self.zeroing_pool.spawn_ok(task);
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
        if !self.frequent_syncs && len < u64::from(self.plan.prepare_below) {
            state.map.prepare(&*self.raw, at..at + len)?;
        }

        if let (Some(file), Gather::One(bytes)) = (&self.plain, &data) {
            file.write_all_at(bytes, at).map_err(BenchError::io("write", &self.path))?;
        } else {
            state.wait_for_writes(self.plan.depth.max(1) as usize - 1)?;
            let through = if self.plan.through { Through::Data } else { Through::No };
            state.in_flight.push_back((self.raw.submit(Op::Write { at, data, through }), len));
        }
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

impl Partition for BareFile {
    fn append(&self, mut batch: BytesMut) -> Result<(), BenchError> {
        let intact = crc_is_right(&batch);
        let state = &mut *self.state.lock();
        if !intact {
            return Err(wrong_crc(state.end));
        }
        assign_offset(&mut batch, &mut state.next_offset);
        state.end += batch.len() as u64;
        self.reserve(state)?;
        state.pending.push_back(batch.freeze());
        if self.block > 1 {
            let chunk = (self.plan.chunk as usize).next_multiple_of(self.block);
            while state.end - state.written >= chunk as u64 {
                self.write_aligned(state, chunk)?;
            }
        } else if !self.frequent_syncs || state.pending.len() == MAX_PARTS {
            self.write_pending(state)?;
        }
        Ok(())
    }

    fn drain(&self) -> Result<(), BenchError> {
        let state = &mut *self.state.lock();
        if state.end > state.written.max(state.drained) {
            self.write_pending(state)?;
        }
        state.drained = state.end;
        state.map.restart(state.end);
        state.wait_for_writes(0)
    }

    fn sync(&self) -> Result<(), BenchError> {
        self.drain()?;
        match &self.plain {
            Some(file) => file.sync_data().map_err(BenchError::io("sync", &self.path)),
            None if self.plan.through => Ok(()),
            None => Ok(self.raw.submit(Op::Flush { metadata: false }).wait().result.map(drop)?),
        }
    }

    /// Copies the batch from memory, like a tail cache that never misses.
    fn read(&self, source: &Source, index: usize, into: &mut Vec<u8>) -> Result<(), BenchError> {
        into.extend_from_slice(source.get(index));
        Ok(())
    }

    fn close(self: Box<Self>, _synced: bool) -> Result<(), BenchError> {
        self.drain()?;
        self.state.lock().finish_zeroing()
    }
}
