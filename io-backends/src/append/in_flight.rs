//! Tracks the in-flight writes of one file and advances the stable mark in order.
//!
//! Writes complete in any order, but the mark only covers the completed prefix. A short write is resumed and
//! keeps its queue position. A failure fences the file, and later completions are ignored. A full disk does
//! not fence: the write is repeated if its relief frees space, and otherwise everything after the stable mark is written again.
//!
//! One thread takes the oldest write's ticket and waits without the lock. Other threads wait for that thread.

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::sync::Arc;

use crate::append::marks::Marks;
use crate::backend::RawFile;
use crate::backend::relief::Relief;
use crate::error::IoError;
use crate::op::{Done, Gather, Op, Through};
use crate::sync::{Condvar, Mutex, MutexGuard};
use crate::ticket::Ticket;

/// The maximum number of times that one write is resumed after a short write.
const SHORT_MAX: u32 = 4096;

#[derive(Debug)]
pub(crate) struct InFlightWrites {
    state: Mutex<State>,
    landed: Condvar,
    relief: Relief,
}

#[derive(Debug)]
struct State {
    queue: VecDeque<InFlightWrite>,
    /// Set when a write runs out of space. Completions are ignored until `back_off` clears it.
    full: Option<Arc<IoError>>,
}

/// One write in flight.
#[derive(Debug)]
struct InFlightWrite {
    /// The position and size of the unwritten part.
    at: u64,
    size: u64,
    /// The stable mark once this write completes.
    end: u64,
    /// The alignment required to resume a short write.
    block: u64,
    through: Through,
    shorts: u32,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Pending(Ticket),
    /// Some thread waits for the ticket.
    Awaited,
    Landed(Done),
}

impl InFlightWrites {
    pub(crate) fn new(relief: Relief) -> Self {
        Self {
            state: Mutex::new(State { queue: VecDeque::new(), full: None }),
            landed: Condvar::default(),
            relief,
        }
    }

    /// Passes a write of `data` at `at` to `submit` and queues it. Its completion makes the file stable up to `end`.
    pub(crate) fn start(
        &self,
        submit: impl FnOnce(Op) -> Ticket,
        at: u64,
        data: Gather,
        end: u64,
        block: u64,
        through: Through,
    ) {
        let size = data.len();
        let stage = Stage::Pending(submit(Op::Write { at, data, through }));
        self.state.lock().queue.push_back(InFlightWrite { at, size, end, block, through, shorts: 0, stage });
    }

    /// Returns the number of queued writes, including completed ones not yet collected.
    pub(crate) fn len(&self) -> usize {
        self.state.lock().queue.len()
    }

    /// Advances the stable mark over completed writes without blocking. Returns whether a write ran out of
    /// space.
    pub(crate) fn collect(&self, file: &dyn RawFile, marks: &Marks) -> bool {
        let mut state = self.state.lock();
        self.land(&mut state, file, marks);
        state.full.is_some()
    }

    /// Works like [`collect`](Self::collect) for the writer of another file. Leaves a short write alone, because resuming it
    /// can block.
    pub(crate) fn try_collect(&self, file: &dyn RawFile, marks: &Marks) {
        if let Some(mut state) = self.state.try_lock() {
            self.land_while(&mut state, file, marks, |write, done| {
                done.result.as_ref().is_ok_and(|&count| count == write.size)
            });
        }
    }

    /// Waits until bytes below `upto` are stable, or nothing is in flight.
    ///
    /// # Errors
    /// Fails if the file is fenced, or if a write ran out of space and `back_off` has not run since.
    pub(crate) fn settle(&self, file: &dyn RawFile, marks: &Marks, upto: u64) -> Result<(), IoError> {
        let mut state = self.state.lock();
        loop {
            self.land(&mut state, file, marks);
            state.refused(file, marks)?;
            if marks.stable() >= upto {
                return Ok(());
            }
            if !self.wait_for_front(&mut state) {
                return Ok(());
            }
        }
    }

    /// Waits until at most `most` writes are in flight.
    ///
    /// # Errors
    /// As [`settle`](Self::settle).
    pub(crate) fn thin_out(&self, file: &dyn RawFile, marks: &Marks, most: usize) -> Result<(), IoError> {
        let mut state = self.state.lock();
        while state.queue.len() > most {
            self.land(&mut state, file, marks);
            state.refused(file, marks)?;
            if state.queue.len() > most {
                self.wait_for_front(&mut state);
            }
        }
        Ok(())
    }

    /// Waits for all in-flight writes, whether they succeed or fail.
    pub(crate) fn drain(&self, file: &dyn RawFile, marks: &Marks) {
        let mut state = self.state.lock();
        loop {
            self.land(&mut state, file, marks);
            if !self.wait_for_front(&mut state) {
                return;
            }
        }
    }

    /// If a write ran out of space, drains the queue and returns `true`. The caller must then resubmit
    /// everything after the stable mark.
    pub(crate) fn back_off(&self, file: &dyn RawFile, marks: &Marks) -> bool {
        let mut state = self.state.lock();
        self.land(&mut state, file, marks);
        if state.full.is_none() {
            return false;
        }
        while self.wait_for_front(&mut state) {
            self.land(&mut state, file, marks);
        }
        state.full = None;
        true
    }

    /// Waits for the oldest write to complete. Returns `false` if the queue is empty.
    fn wait_for_front<'a>(&'a self, state: &mut MutexGuard<'a, State>) -> bool {
        let Some(front) = state.queue.front_mut() else { return false };
        match mem::replace(&mut front.stage, Stage::Awaited) {
            Stage::Pending(ticket) => {
                let done = MutexGuard::unlocked(state, || ticket.wait());
                // An awaited write is never removed, so it is still at the front.
                if let Some(front) = state.queue.front_mut() {
                    front.stage = Stage::Landed(done);
                }
                self.landed.notify_all();
            }
            Stage::Awaited => self.landed.wait(state),
            landed @ Stage::Landed(_) => front.stage = landed,
        }
        true
    }

    /// Removes completed writes from the front of the queue.
    fn land(&self, state: &mut State, file: &dyn RawFile, marks: &Marks) {
        self.land_while(state, file, marks, |_, _| true);
    }

    /// Works like [`land`](Self::land), and stops at the first completion that it does not `accept`.
    fn land_while(
        &self,
        state: &mut State,
        file: &dyn RawFile,
        marks: &Marks,
        accept: impl Fn(&InFlightWrite, &Done) -> bool,
    ) {
        let State { queue, full } = state;
        while let Some(front) = queue.front_mut() {
            let done = match mem::replace(&mut front.stage, Stage::Awaited) {
                Stage::Landed(done) => done,
                Stage::Pending(mut ticket) => match ticket.try_take() {
                    Some(done) => done,
                    None => {
                        front.stage = Stage::Pending(ticket);
                        return;
                    }
                },
                Stage::Awaited => return,
            };
            if !accept(front, &done) {
                front.stage = Stage::Landed(done);
                return;
            }

            let (at, size, end) = (front.at, front.size, front.end);
            match front.landed(file, done, &self.relief) {
                Some(Ok(())) if !marks.fenced() && full.is_none() => marks.settle(end),
                Some(Ok(())) => {}
                // Safe for write-through too: the data is rewritten, not merely synced again.
                Some(Err(error)) if error.is_shortage() => {
                    full.get_or_insert_with(|| Arc::new(error.with_range(at, size)));
                }
                Some(Err(error)) => {
                    marks.fence("append", &file.path(), error.with_range(at, size));
                }
                None => continue,
            }
            queue.pop_front();
        }
    }
}

impl State {
    /// Fails if the file is fenced or a write ran out of space.
    fn refused(&self, file: &dyn RawFile, marks: &Marks) -> Result<(), IoError> {
        marks.check("write", || file.path())?;
        self.full.as_ref().map_or(Ok(()), |full| Err(IoError::copy_of(full)))
    }
}

impl InFlightWrite {
    /// Handles a completion. Returns the final result, or `None` after resuming a short write.
    fn landed(&mut self, file: &dyn RawFile, mut done: Done, relief: &Relief) -> Option<Result<(), IoError>> {
        if done.result.is_err() {
            done = relief.rewrite(done, |data| file.write(self.at, data, self.through));
        }

        let wrong =
            |why: String| Some(Err(IoError::because("write", file.path(), io::ErrorKind::WriteZero, why)));
        let written = match done.result {
            Ok(written) => written,
            Err(error) => return Some(Err(error)),
        };
        if written == self.size {
            return Some(Ok(()));
        }
        let Some(mut data) = done.data.filter(|_| written > 0 && written < self.size) else {
            return wrong(format!("the write reported {written} bytes written, expected {}", self.size));
        };
        self.shorts += 1;
        if self.shorts > SHORT_MAX {
            return wrong(format!("the write at {} is incomplete after {SHORT_MAX} retries", self.at));
        }
        // Resume at the start of the partial block. The rewritten bytes are identical.
        let whole = written - written % self.block;
        data.advance(whole);
        self.at += whole;
        self.size -= whole;
        self.stage = Stage::Pending(file.submit(Op::Write { at: self.at, data, through: self.through }));
        None
    }
}
