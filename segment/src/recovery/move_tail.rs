//! Moves an invalid tail to a `.cut` file on a disk that has no room for a second copy of it.
//!
//! The last piece moves first. Each piece is durable in the sparse `.cut` file before the segment gives up its blocks,
//! which then hold the next piece. A crash leaves a shorter tail that starts with the same invalid batch.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Gather, Op, OpenHow, RawFile, Verdict, write_all};

use super::truncate_torn_tail::{Cut, each_chunk, is_zero, unused_cut_name};
use super::{Checked, Recovered};
use crate::error::{Error, Result};
use crate::segment::Segment;

/// The sizes of a piece. The next one applies once the disk has refused a piece.
const PIECE_SIZES: [u64; 3] = [64 << 10, 4 << 10, 512];

#[doc(hidden)]
impl Segment {
    /// Works like [`cut`](Self::cut), but needs only about one block of free space. It takes two syncs for each 64 KiB, or
    /// for each block if the disk has less space than that.
    ///
    /// # Errors
    /// [`Error::Io`] if saving or truncating fails. The end of the invalid data may then be in the `.cut` file already,
    /// after a hole. Another recovery saves the rest to a second file, whose bytes belong in that hole.
    pub fn cut_in_pieces(&self, checked: Checked) -> Result<Recovered> {
        let Checked { valid_bytes, next_offset, damage } = checked;
        let Some(reason) = damage else { return Ok(Recovered { valid_bytes, next_offset, cut: None }) };
        let _change = self.begin_cut(valid_bytes)?;

        let len = self.size() - valid_bytes;
        let mut kept = None;
        self.move_tail(valid_bytes, &mut kept)?;

        let cut = Cut { path: self.path(), position: valid_bytes, len, offset: next_offset, reason, kept };
        Ok(Recovered { valid_bytes, next_offset, cut: Some(cut) })
    }

    /// Works like [`cut`](Self::cut) for batches that are not known to be durable, and needs no space after a crash.
    ///
    /// If the copy does not fit, the data [moves in pieces](Self::cut_in_pieces). If no piece fits either and the first invalid
    /// batch has an unwritten sector, the rest is truncated without a copy. No flush can have covered it.
    ///
    /// # Errors
    /// Those of `cut_in_pieces`.
    pub fn cut_unflushed(&self, checked: Checked) -> Result<Recovered> {
        let Checked { valid_bytes, next_offset, damage } = checked;
        let Some(mut reason) = damage else { return Ok(Recovered { valid_bytes, next_offset, cut: None }) };
        let _change = self.begin_cut(valid_bytes)?;

        let len = self.size() - valid_bytes;
        let kept = match self.save_tail(valid_bytes, &mut reason) {
            Err(error) if error.has_verdict(Verdict::NoSpace) => self.move_unflushed_tail(valid_bytes)?,
            saved => saved?,
        };

        let cut = Cut { len, kept, ..self.truncate_invalid(valid_bytes, next_offset, reason)? };
        Ok(Recovered { valid_bytes, next_offset, cut: Some(cut) })
    }

    /// Moves as much as fits. Fails if the rest may have been durable.
    fn move_unflushed_tail(&self, start: u64) -> Result<Option<PathBuf>> {
        let is_interrupted = self.has_unwritten_sector(start)?;
        let mut kept = None;
        match self.move_tail(start, &mut kept) {
            Err(error) if is_interrupted && error.has_verdict(Verdict::NoSpace) => Ok(kept),
            moved => moved.map(|()| kept),
        }
    }

    /// Moves the bytes from `start` on. Sets `kept` if the `.cut` file has any of them, also after an error.
    fn move_tail(&self, start: u64, kept: &mut Option<PathBuf>) -> Result<()> {
        self.forget_next_offset();
        let path = unused_cut_name(self.backend.names(), &self.path())?;
        let target = self.backend.open(&path, OpenHow::CreateNew)?;
        let mut mover = TailMover { segment: self, start, path, target, has_saved: false };

        let moved = mover.run(self.size() - start);
        if mover.has_saved {
            *kept = Some(mover.path);
        } else {
            // Best effort: the segment has not given up any data.
            let _ = self.backend.names().remove(&mover.path);
        }
        moved
    }
}

struct TailMover<'s> {
    segment: &'s Segment,
    /// The position of the tail in the segment.
    start: u64,
    path: PathBuf,
    target: Arc<dyn RawFile>,
    /// Whether the target may have the only copy of some bytes.
    has_saved: bool,
}

impl TailMover<'_> {
    fn run(&mut self, len: u64) -> Result<()> {
        self.target.submit(Op::SetLen { len }).wait().result?;
        if let Some(dir) = self.path.parent() {
            self.segment.backend.names().sync_dir(dir)?;
        }

        let mut sizes = PIECE_SIZES.as_slice();
        while self.segment.size() > self.start {
            match self.move_last_piece(sizes[0]) {
                Err(Error::Io(full)) if full.verdict() == Verdict::NoSpace && sizes.len() > 1 => {
                    sizes = &sizes[1..];
                }
                moved => moved?,
            }
        }

        debug_assert_eq!(self.segment.size(), self.start, "the valid batches stay");
        self.segment.log.flush()
    }

    fn move_last_piece(&mut self, size: u64) -> Result<()> {
        let log = &self.segment.log;
        let end = self.segment.size();
        // A piece that is aligned in the target takes no more blocks than its truncation frees.
        let from = self.start + (end - self.start - 1) / size * size;

        let mut has_data = false;
        each_chunk(&*log.open()?, from..end, |at, bytes| {
            if !is_zero(bytes) {
                has_data = true;
                write_all(&*self.target, at - self.start, Gather::from(Bytes::copy_from_slice(bytes)))?;
            }
            Ok(true)
        })?;
        if !has_data {
            return log.truncate(from);
        }

        self.target.submit(Op::Flush { metadata: true }).wait().result?;
        self.has_saved = true;

        log.truncate(from)?;
        // A file system may not reuse the blocks until the truncation is durable.
        log.flush()
    }
}
