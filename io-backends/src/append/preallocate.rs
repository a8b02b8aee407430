//! Preallocates space after the end of a file, in steps.
//!
//! For a queued append, this is the only check for a full disk before the append is accepted, so it is never skipped. If
//! the file system cannot allocate blocks, zeros are written instead.
//!
//! With [`Space::Zeroed`], a background thread zeroes the next step once half of the current one is used. A
//! writer that needs the space sooner waits for the job, or does the work itself if the job has not started,
//! because the background threads may be waiting for that writer.
//!
//! Nothing is synced here. The kernel reports a device error once per descriptor, and the flush must receive
//! it.
//!
//! | Reason | Applies to | Does not apply to |
//! |---|---|---|
//! | A full disk should reject an append before it is accepted | Queued writes | Inline writes, which report a full disk themselves |
//! | Writes to allocated blocks are faster | Buffered I/O on ext4, in steps of a quarter of the file, up to 16 MiB | Frequent flushes, which it slows down; XFS, which preallocates itself; tmpfs, where it costs memory |
//! | A sync is cheaper without metadata changes | The `zeroed` option | |
//!
//! A queued append always reserves its own blocks, even with `preallocate=0`. Its step equals the bytes appended since the file was opened or
//! trimmed, up to 256 KiB, and later a quarter of them. Without `fallocate`, as on ext3, the appender writes zeros first.

use std::io;
use std::mem;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use crate::append_plan::Space;
use crate::backend::RawFile;
use crate::error::{IoError, Verdict};
use crate::op::{Op, Reserve};
use crate::sync::{Condvar, Mutex, in_background};

/// For [`Space::Grown`], a step is the file size divided by `GROWN_PART`. Steps below `GROWN_LEAST` cost
/// about as much as they save.
const GROWN_PART: u64 = 4;
const GROWN_LEAST: u64 = 2 << 20;
/// Up to this size, each step for queued appends doubles their space.
const DOUBLED_MAX: u64 = 256 << 10;

/// The preallocation state of one file. Guarded by the writer lock.
#[derive(Debug)]
pub(crate) struct Preallocator {
    space: Space,
    /// The unit of all steps.
    block: u64,
    /// The end of the allocated space.
    end: u64,
    /// The value of `end` when the file was opened or last truncated.
    origin: u64,
    /// The unused rest of the last block, while it may lack space. The blocks of the file system can be smaller.
    partial_block: Range<u64>,
    /// Whether the file system has refused to allocate blocks without writing them.
    lacks_allocation: bool,
    /// Inline appends that end at or before this position skip preallocation.
    idle: u64,
    /// Whether preallocation has extended the file length.
    extended: bool,
    /// Whether it has done so without a write since the last call of `take_new_len`.
    has_new_len: bool,
    /// The end of the blocks that may be allocated beyond the file length, or 0.
    blocks: u64,
    /// The position of the last flush that made the length exact, and whether such flushes are frequent.
    flushed: u64,
    often: bool,
    coming: Option<Arc<ZeroFillJob>>,
}

/// A range to be zeroed by a background thread.
#[derive(Debug)]
struct ZeroFillJob {
    range: Range<u64>,
    stage: Mutex<Stage>,
    changed: Condvar,
}

#[derive(Debug)]
enum Stage {
    /// Queued but not started.
    Asked,
    /// Cancelled before it started.
    Withdrawn,
    Begun,
    Ended(Result<(), IoError>),
}

impl Preallocator {
    /// Creates the state for a file of `len` bytes. Steps are rounded to whole blocks, so that the page cache
    /// never holds part of a block that is written with direct I/O.
    pub(crate) fn new(space: Space, len: u64, block: u32) -> Self {
        let end = len.next_multiple_of(block.into());
        let whole = |step: u32| step.checked_next_multiple_of(block).unwrap_or(step - step % block);
        let space = match space {
            Space::None => Space::None,
            Space::Blocks(step) => Space::Blocks(whole(step)),
            Space::Grown(most) => Space::Grown(whole(most)),
            Space::Queued(step) => Space::Queued(whole(step)),
            Space::Ahead(step) => Space::Ahead(whole(step)),
            Space::Zeroed(step) => Space::Zeroed(whole(step)),
        };
        Self {
            space,
            block: block.into(),
            end,
            origin: end,
            partial_block: len..end,
            lacks_allocation: false,
            idle: 0,
            extended: false,
            has_new_len: false,
            blocks: 0,
            flushed: end,
            often: false,
            coming: None,
        }
    }

    /// Whether the file may be longer than its contents until it is sealed.
    pub(crate) fn stays_ahead(&self) -> bool {
        matches!(self.space, Space::Zeroed(_))
    }

    /// Whether the file may be longer than its contents now, or once the background job has run.
    pub(crate) fn is_ahead(&self) -> bool {
        self.extended || self.coming.is_some()
    }

    /// Returns whether blocks may be allocated after `len` without showing in the length. Setting the length
    /// releases them.
    pub(crate) fn holds_behind(&self, len: u64) -> bool {
        self.blocks > len
    }

    /// Preallocates up to `end` if needed. `at_once` says whether the append is written inline, and `durable`
    /// returns the durable mark.
    ///
    /// # Errors
    /// Fails if the disk is full. If the backend supports no kind of preallocation, it is disabled without an error.
    #[inline]
    pub(crate) fn reach(
        &mut self,
        file: &Arc<dyn RawFile>,
        end: u64,
        at_once: bool,
        durable: impl FnOnce() -> u64,
    ) -> Result<(), IoError> {
        match self.space {
            Space::None => Ok(()),
            Space::Queued(_) if at_once => Ok(()),
            Space::Grown(_) if at_once && end <= self.idle => Ok(()),
            Space::Grown(most) if at_once => self.grow(file, end, u64::from(most), durable()),
            _ => self.reach_ahead(file, end, at_once),
        }
    }

    /// Applies [`Space::Grown`] to an inline append, for which preallocation is only an optimization.
    #[cold]
    fn grow(&mut self, file: &Arc<dyn RawFile>, end: u64, most: u64, durable: u64) -> Result<(), IoError> {
        let (step, least) = ((end / GROWN_PART).min(most), GROWN_LEAST.min(most));
        if step < least || end <= self.end {
            self.idle = self.end.max(least * GROWN_PART);
            return Ok(());
        }
        let far = end.saturating_add(step).min(crate::append::LEN_MAX);
        self.idle = far;
        // Skip it if flushes are frequent: preallocated blocks make each sync slower.
        if durable.saturating_add(step) > end {
            self.end = end;
            return Ok(());
        }
        self.blocks = self.blocks.max(far);
        match take(&**file, self.end..far, Reserve::Blocks) {
            Ok(()) => self.end = far,
            // Do not try again until the file is truncated.
            Err(error)
                if matches!(error.verdict(), Verdict::NoSpace | Verdict::Misuse | Verdict::Unsupported) =>
            {
                self.idle = u64::MAX;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn reach_ahead(&mut self, file: &Arc<dyn RawFile>, end: u64, at_once: bool) -> Result<(), IoError> {
        while let Some((step, how)) = self.next_step(end, at_once) {
            match self.take(file, end, step, how) {
                Err(error) if error.verdict() == Verdict::Unsupported => self.blocks = 0,
                result => return result,
            }

            self.lacks_allocation = true;
            if how == Reserve::Zeroed {
                self.space = Space::None;
            }
        }
        Ok(())
    }

    /// Returns how much space to take after an append that ends at `end`, and in which way.
    fn next_step(&self, end: u64, at_once: bool) -> Option<(u64, Reserve)> {
        // The step grows with use, so that many files with few appends take little space.
        let used = end.saturating_sub(self.origin);
        let grown = |most: u32| {
            let step = (used / GROWN_PART).max(used.min(DOUBLED_MAX));
            step.min(most.into()).next_multiple_of(self.block)
        };

        match self.space {
            Space::None => None,
            Space::Zeroed(step) => Some((step.into(), Reserve::Zeroed)),
            _ if self.lacks_allocation => (!at_once).then_some((0, Reserve::Zeroed)),
            Space::Blocks(step) => Some((step.into(), Reserve::Blocks)),
            Space::Queued(most) | Space::Grown(most) => Some((grown(most), Reserve::Blocks)),
            // Each flush would have to trim a longer file.
            Space::Ahead(most) if self.often && end.saturating_sub(self.flushed) < most.into() => {
                Some((grown(most), Reserve::Blocks))
            }
            Space::Ahead(most) => Some((grown(most), Reserve::BlocksAndLen)),
        }
    }

    fn take(&mut self, file: &Arc<dyn RawFile>, end: u64, step: u64, how: Reserve) -> Result<(), IoError> {
        if !self.partial_block.is_empty() {
            self.take_partial_block(&**file)?;
        }
        if end > self.end {
            self.settle()?;
        }
        if end > self.end {
            let far = end.saturating_add(step).min(crate::append::LEN_MAX);
            // Record it first: even a failed call may allocate some blocks.
            match how {
                Reserve::Blocks => self.blocks = self.blocks.max(far),
                Reserve::BlocksAndLen | Reserve::Zeroed => self.extended = true,
            }
            self.has_new_len |= how == Reserve::BlocksAndLen;
            self.end = take(&**file, self.end..far, how).map(|()| far).or_else(|error| {
                match error.verdict() {
                    // There may still be room for this append alone.
                    Verdict::NoSpace => take(&**file, self.end..end, how).map(|()| end),
                    _ => Err(error),
                }
            })?;
        }
        if how == Reserve::Zeroed && self.coming.is_none() && self.end - end < step / 2 {
            self.begin(file, step);
        }
        Ok(())
    }

    #[cold]
    fn take_partial_block(&mut self, file: &dyn RawFile) -> Result<(), IoError> {
        let rest = self.partial_block.clone();
        match take(file, rest.end - self.block..rest.end, Reserve::Blocks) {
            Err(error) if error.verdict() == Verdict::Unsupported => {
                self.extended = true;
                take(file, rest, Reserve::Zeroed)?;
            }
            result => result?,
        }

        self.partial_block = 0..0;
        Ok(())
    }

    /// Starts zeroing the next step in the background.
    fn begin(&mut self, file: &Arc<dyn RawFile>, step: u64) {
        let range = self.end..self.end.saturating_add(step).min(crate::append::LEN_MAX);
        let coming =
            Arc::new(ZeroFillJob { range, stage: Mutex::new(Stage::Asked), changed: Condvar::default() });
        self.coming = Some(Arc::clone(&coming));
        let file = Arc::clone(file);
        in_background(file.caps().disk, move || {
            match &mut *coming.stage.lock() {
                stage @ Stage::Asked => *stage = Stage::Begun,
                _ => return,
            }

            // The writer waits for this result, even if the backend panics.
            let result =
                catch_unwind(AssertUnwindSafe(|| take(&*file, coming.range.clone(), Reserve::Zeroed)));
            let panicked =
                |_| Err(IoError::new("preallocate", file.path(), io::Error::other("the backend panicked")));
            let result = result.unwrap_or_else(panicked);

            *coming.stage.lock() = Stage::Ended(result);
            coming.changed.notify_all();
        });
    }

    /// Cancels the background job, or waits for it if it has started. Ignores a full disk, because the next
    /// append may still fit.
    pub(crate) fn settle(&mut self) -> Result<(), IoError> {
        let Some(coming) = self.coming.take() else { return Ok(()) };
        let mut stage = coming.stage.lock();
        let result = loop {
            match mem::replace(&mut *stage, Stage::Withdrawn) {
                Stage::Asked | Stage::Withdrawn => return Ok(()),
                Stage::Begun => {
                    *stage = Stage::Begun;
                    coming.changed.wait(&mut stage);
                }
                Stage::Ended(result) => break result,
            }
        };
        self.extended = true;
        match result {
            Ok(()) => self.end = coming.range.end,
            Err(error) if error.is_shortage() || error.verdict() == Verdict::Unsupported => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Records that the bytes up to `end` were written.
    pub(crate) fn written(&mut self, end: u64) {
        self.end = self.end.max(end);
    }

    /// Records that a flush left the file exactly `len` bytes long.
    pub(crate) fn flushed(&mut self, len: u64) {
        let Space::Ahead(step) = self.space else { return };
        self.often = len - self.flushed.min(len) < u64::from(step) / 4;
        self.flushed = len;
    }

    /// Returns whether a step has changed the length since the last call. A write-through call need not make that durable.
    pub(crate) fn take_new_len(&mut self) -> bool {
        mem::take(&mut self.has_new_len)
    }

    /// Makes the next steps extend the file however frequent flushes are, because they no longer trim it.
    pub(crate) fn extend_always(&mut self) {
        self.often = false;
    }

    /// Truncates the file if it has data or preallocated space after `len`. Returns whether it did.
    pub(crate) fn cut_file(&mut self, file: &dyn RawFile, len: u64) -> Result<bool, IoError> {
        self.settle()?;
        let longer = file.len()? > len || self.holds_behind(len);
        if longer {
            file.submit(Op::SetLen { len }).wait().result?;
        }
        Ok(longer)
    }

    /// Resets the state after a truncation to `len`. No background job may be pending.
    pub(crate) fn cut(&mut self, len: u64) {
        self.end = len.next_multiple_of(self.block);
        self.origin = self.end;
        self.partial_block = len..self.end;
        self.idle = 0;
        self.flushed = self.flushed.min(len);
        (self.extended, self.blocks) = (false, 0);
    }
}

impl Drop for Preallocator {
    /// Ends the background job, which would otherwise zero bytes that the file's next appender has written.
    fn drop(&mut self) {
        // The range holds no data, so a failure to zero it loses nothing.
        let _ = self.settle();
    }
}

fn take(file: &dyn RawFile, range: Range<u64>, how: Reserve) -> Result<(), IoError> {
    file.submit(Op::Reserve { range, how }).wait().result.map(drop)
}
