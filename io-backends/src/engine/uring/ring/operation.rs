//! The kinds of operation in a ring, and the steps of syncs and reads. Those of a write are in `request.rs`.

use std::io;
use std::mem;
use std::os::fd::AsRawFd;

use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use rustix::io::Errno;

use super::request::{Request, Step, TRIES_MAX, Write};
use crate::error::{IoError, Verdict};
use crate::op::Done;
use crate::os::aligned_buf::arena;
use crate::os::file_read::FileRead;
use crate::os::file_sync::FileSync;
use crate::os::writeback::RunningSync;
use crate::sync::JobKind;

/// An operation with everything that the kernel may use. `tries` counts the attempts that the kernel has interrupted.
pub(crate) enum Operation {
    Write(Request),
    Sync { sync: FileSync, tries: u32 },
    Read { read: FileRead, tries: u32 },
}

impl Operation {
    pub(crate) fn write(write: Write) -> Operation {
        Operation::Write(Request::new(write))
    }

    pub(crate) fn sync(sync: FileSync) -> Operation {
        Operation::Sync { sync, tries: 0 }
    }

    pub(crate) fn read(read: FileRead) -> Operation {
        Operation::Read { read, tries: 0 }
    }

    /// Builds the submission entry for the remaining work. It points into memory that `self` owns.
    pub(super) fn entry(&mut self, has_buffers: bool) -> squeue::Entry {
        match self {
            Operation::Write(request) => request.entry(has_buffers),
            Operation::Sync { sync, .. } => {
                let flags = if sync.metadata { FsyncFlags::empty() } else { FsyncFlags::DATASYNC };
                opcode::Fsync::new(Fd(sync.file.as_raw_fd())).flags(flags).build()
            }
            Operation::Read { read, tries } => {
                let fd = Fd(read.file.as_raw_fd());
                let (at, buffer) = read.remaining();
                let len = u32::try_from(buffer.len()).expect("the size of a read is checked");
                let flags = if *tries > 0 { squeue::Flags::ASYNC } else { squeue::Flags::empty() };
                let entry = match has_buffers && arena::is_registered(buffer.as_ptr(), buffer.len()) {
                    true => opcode::ReadFixed::new(fd, buffer.as_mut_ptr(), len, 0).offset(at).build(),
                    false => opcode::Read::new(fd, buffer.as_mut_ptr(), len).offset(at).build(),
                };
                entry.flags(flags)
            }
        }
    }

    /// Applies a completion result and returns the next step.
    pub(super) fn step(&mut self, result: i32) -> Step {
        let count = usize::try_from(result).map_err(|_| Errno::from_raw_os_error(-result));

        match (self, count) {
            (Operation::Write(request), _) => request.step(result),
            (Operation::Sync { .. }, Ok(_)) => Step::End(Ok(())),
            (Operation::Read { read, .. }, Ok(count)) => {
                if read.advance(count) {
                    Step::End(Ok(()))
                } else {
                    Step::Again
                }
            }
            (Operation::Sync { tries, .. }, Err(Errno::INTR))
            | (Operation::Read { tries, .. }, Err(Errno::INTR | Errno::AGAIN))
                if *tries < TRIES_MAX =>
            {
                *tries += 1;
                Step::Again
            }
            (_, Err(errno)) => Step::End(Err(errno.into())),
        }
    }

    /// Performs the remaining work with system calls on this thread.
    pub(super) fn run(self) -> Done {
        match self {
            Operation::Write(request) => request.run(),
            Operation::Sync { sync, .. } => sync.run(),
            Operation::Read { read, .. } => read.run(),
        }
    }

    pub(super) fn job_kind(&self) -> JobKind {
        if matches!(self, Operation::Read { .. }) { JobKind::Read } else { JobKind::Write }
    }

    /// Returns whether [`end`](Self::end) will not wait for the writeback job.
    pub(super) fn can_end_now(&mut self) -> bool {
        match self {
            Operation::Sync { sync, .. } => sync.account.as_mut().is_none_or(RunningSync::try_clear),
            Operation::Write(_) | Operation::Read { .. } => true,
        }
    }

    /// Releases the operation's resources and returns its result.
    pub(super) fn end(self, result: io::Result<()>) -> Done {
        match self {
            Operation::Write(request) => request.end(result),
            Operation::Sync { sync, .. } => sync.finish(result),
            Operation::Read { read, .. } => read.finish(result),
        }
    }

    /// Fails an operation that the kernel may still be running, and leaks what the kernel may use.
    pub(super) fn abandon(self, cause: io::Error) -> Done {
        let error = match self {
            Operation::Write(Request { write, slices, .. }) => {
                let error = IoError::new("write", &*write.path, cause).with_range(write.at, write.size);
                mem::forget((write.target, write.data, slices));
                error.with_verdict(Verdict::Damaged)
            }
            Operation::Sync { sync, .. } => {
                mem::forget(sync.file);
                IoError::new(sync.op, &*sync.path, cause).with_verdict(Verdict::Damaged)
            }
            Operation::Read { read, .. } => {
                let error = read.error(cause);
                mem::forget(read);
                error
            }
        };
        Done::new(Err(error))
    }
}
