//! Zeros ahead of the frames. Syncing an overwrite changes no metadata, so it is about twice as fast as syncing an append.
//!
//! [`Journal::write_zeros`] extends the file in small steps between commits. If commits leave no time for that, the frame
//! that reaches the end of the file takes a large step within its own sync.
//!
//! A step only starts the writeback of its zeros, and the sync of the next frame makes them durable. A sync of its own would
//! take longer than the pause between two commits, or could take the error of a concurrent frame.

use super::{Journal, Leader, Outcome, Slot, State};
use crate::error::Error;
use crate::frame::BLOCK;

/// The most zeros after the last frame of a file that is growing.
pub(crate) const ZEROS_MAX: u64 = 256 << 10;
/// The fewest frames that zeros must have room for. Zeros for larger frames cost more than they save.
const FRAMES_MIN: u64 = 4;
/// The number of frames that one step between commits makes room for. A larger step would delay the next commit.
const FRAMES_PER_STEP: u64 = 16;
/// The number of commits before the first step, so that a short-lived process takes none.
const COMMITS_MIN: u64 = 6;
/// The number of steps that may give way to commits before the journal stops asking for more.
const MISSES_MAX: u8 = 2;

impl Journal {
    /// Returns whether the active file will soon have to grow. Call [`write_zeros`](Self::write_zeros) then.
    pub fn needs_zeros(&self) -> bool {
        self.next_zeros_end(&self.state.lock()).is_some()
    }

    /// Extends the active file, so that the next commits need not. Call it on another thread than the commits.
    ///
    /// It does nothing unless zeros are [needed](Self::needs_zeros) and no commit is running. It takes no sync. A commit
    /// that arrives meanwhile waits for one write of about 16 times the size of the last frame.
    ///
    /// # Errors
    /// [`Error::Io`] if this write or an earlier call failed. A full disk is not an error.
    pub fn write_zeros(&self) -> Result<(), Error> {
        let mut state = self.state.lock();
        state.check()?;
        let Some(end) = self.next_zeros_end(&state) else { return Ok(()) };

        // The count returns to 0 when the file grows.
        state.zeros_missed += 1;
        if state.writing || state.sealing || !state.open.is_empty() {
            return Ok(());
        }

        // The zeros must not overtake a frame, so this step excludes commits as a frame does.
        state.writing = true;
        let file = state.active.file.clone();
        let zeros = state.active.written_end..end;
        drop(state);
        let mut leader = Leader { journal: self, outcome: Outcome::default(), result: Err(Error::Closed) };

        let written = file.write_zeros(zeros.clone());

        let mut state = self.state.lock();
        leader.result = match written.map_err(|error| state.failed(error)) {
            Ok(true) => {
                state.note_written(end);
                Ok(())
            }
            Ok(false) | Err(Error::Full) => Ok(()),
            Err(error) => Err(error),
        };
        drop(state);

        let result = leader.result.clone();
        drop(leader);
        file.start_writeback(zeros);
        result
    }

    /// Returns the length that the next step between commits should give the active file, if a step is due.
    fn next_zeros_end(&self, state: &State) -> Option<u64> {
        let slot = &state.active;
        if state.syncs.0 < COMMITS_MIN || state.zeros_missed >= MISSES_MAX || slot.last_frame == 0 {
            return None;
        }

        let frame_len = slot.end - slot.last_frame;
        let runs_out = slot.written_end - slot.end < FRAMES_MIN * frame_len;
        let is_small = FRAMES_PER_STEP * frame_len <= ZEROS_MAX;

        let limit = self.size_limit(state) / BLOCK as u64 * BLOCK as u64;
        let end = limit.min(slot.end + FRAMES_PER_STEP * frame_len);
        (runs_out && is_small && end > slot.written_end).then_some(end)
    }

    /// Returns the number of zeros to write after the next frame of `slot`, which ends at `end`.
    pub(super) fn zeros_after_frame(slot: &Slot, end: u64, size_max: u64) -> u64 {
        // The zeros grow with the file, so a small journal stays small.
        let zeros = end.min(ZEROS_MAX).min(size_max.saturating_sub(end));
        let frame_len = end - slot.end;
        if end > slot.written_end && FRAMES_MIN * frame_len <= zeros { zeros } else { 0 }
    }
}
