//! Preallocates space after the end of a file, in steps.
//!
//! With [`Space::Zeroed`], a background thread zeroes the next step once half of the current one is used. A
//! writer that needs the space sooner waits for the job, or does the work itself if the job has not started,
//! because the background threads may be waiting for that writer.
//!
//! Nothing is synced here. The kernel reports a device error once per descriptor, and the flush must receive
//! it.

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

/// The preallocation state of one file. Guarded by the writer lock.
#[derive(Debug)]
pub(crate) struct Preallocator {
    space: Space,
    /// The end of the allocated space.
    end: u64,
    /// Inline appends that end at or before this position skip preallocation.
    idle: u64,
    /// Whether preallocation has extended the file length.
    extended: bool,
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
        Self { space, end, idle: 0, extended: false, blocks: 0, flushed: end, often: false, coming: None }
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
    /// Fails if the disk is full. If the file system does not support preallocation, it is disabled without
    /// an error.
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
            _ => self.reach_ahead(file, end),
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

    fn reach_ahead(&mut self, file: &Arc<dyn RawFile>, end: u64) -> Result<(), IoError> {
        let (step, how) = match self.space {
            Space::None => return Ok(()),
            // A flush that trims the file releases the space, so preallocation is wasted if flushes are
            // frequent.
            Space::Blocks(step) | Space::Ahead(step)
                if self.often && end - self.flushed < u64::from(step) =>
            {
                return Ok(());
            }
            Space::Blocks(step) | Space::Queued(step) => (step.into(), Reserve::Blocks),
            Space::Grown(most) => {
                let most = u64::from(most);
                ((end / GROWN_PART).clamp(GROWN_LEAST.min(most), most), Reserve::Blocks)
            }
            Space::Ahead(step) => (step.into(), Reserve::BlocksAndLen),
            Space::Zeroed(step) => (step.into(), Reserve::Zeroed),
        };
        let result = self.take(file, end, step, how);
        match result {
            Err(error) if error.verdict() == Verdict::Unsupported => {
                (self.space, self.blocks) = (Space::None, 0);
                Ok(())
            }
            result => result,
        }
    }

    fn take(&mut self, file: &Arc<dyn RawFile>, end: u64, step: u64, how: Reserve) -> Result<(), IoError> {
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

    /// Starts zeroing the next step in the background.
    fn begin(&mut self, file: &Arc<dyn RawFile>, step: u64) {
        let range = self.end..self.end.saturating_add(step).min(crate::append::LEN_MAX);
        let coming =
            Arc::new(ZeroFillJob { range, stage: Mutex::new(Stage::Asked), changed: Condvar::new() });
        self.coming = Some(Arc::clone(&coming));
        let file = Arc::clone(file);
        in_background(move || {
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

    /// Records that a flush left the file exactly `len` bytes long. `cut` says whether it had to trim the
    /// file.
    pub(crate) fn flushed(&mut self, len: u64, cut: bool) {
        let step = match self.space {
            Space::Ahead(step) => step,
            // Frequent flushes only matter if they release the space.
            Space::Blocks(step) if cut => step,
            _ => return,
        };
        self.often = len - self.flushed.min(len) < u64::from(step) / 4;
        self.flushed = len;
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
        (self.end, self.idle) = (len, 0);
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
