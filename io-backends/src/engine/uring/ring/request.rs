//! The state machine of one write: submission entries, retries and completion.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;

use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use rustix::io::Errno;

use crate::engine::std_file::{BYTES_MAX, PARTS_MAX, limited, with_slices};
use crate::error::{IoError, Verdict};
use crate::op::{Done, Gather, Through};
use crate::os::activity::{count_registered_write, count_sync_call};
use crate::os::aligned_buf::arena;
use crate::os::inode::{Inode, WriteGuard};
use crate::os::platform::write_slices;

/// The maximum number of retries after `EINTR`, `EAGAIN` or a write without progress.
pub(super) const TRIES_MAX: u32 = 1000;

const RWF_DSYNC: i32 = 0x2;
const RWF_DONTCACHE: i32 = 0x80;

/// The parameters of a write.
#[derive(Debug)]
pub(crate) struct Write {
    pub(crate) target: Arc<File>,
    pub(crate) path: Arc<Path>,
    pub(crate) writing: WriteGuard<Arc<Inode>>,
    pub(crate) at: u64,
    pub(crate) data: Gather,
    /// Bytes of `data`, at least 1.
    pub(crate) size: u64,
    pub(crate) through: Through,
    pub(crate) dont_cache: bool,
    /// The alignment required to resume a short write.
    pub(crate) block: u64,
}

/// The state of a submitted write.
pub(crate) struct Request {
    pub(super) write: Write,
    /// The number of bytes known to be written.
    pub(super) done: u64,
    /// The `iovec` array for the remaining bytes. Points into `write.data`.
    pub(super) slices: Vec<libc::iovec>,
    pub(super) phase: Phase,
    /// Whether to force a kernel worker (`IOSQE_ASYNC`), after an `EAGAIN`.
    pub(super) blocking: bool,
    pub(super) tries: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// A write call, with `RWF_DSYNC` if `dsync` is set.
    Write { dsync: bool },
    /// The sync after the write, if `RWF_DSYNC` is unsupported. It is not linked to the write: that saves
    /// nothing, and a short write breaks the link.
    Sync,
}

// SAFETY: `slices` points into `write.data`, which the request owns and which is `Send`. Only the kernel
// dereferences the pointers.
unsafe impl Send for Request {}

pub(super) enum Step {
    End(Result<(), io::Error>),
    Again,
}

impl Request {
    pub(super) fn new(write: Write) -> Request {
        let dsync = write.through == Through::Data;
        Request {
            write,
            done: 0,
            slices: Vec::new(),
            phase: Phase::Write { dsync },
            blocking: false,
            tries: 0,
        }
    }

    /// Builds the submission entry for the remaining work. It points into `self`. `buffers` says whether the
    /// aligned arena is registered as buffer 0.
    pub(super) fn entry(&mut self, buffers: bool) -> squeue::Entry {
        let flags = if self.blocking { squeue::Flags::ASYNC } else { squeue::Flags::empty() };
        let fd = Fd(self.write.target.as_raw_fd());
        let Phase::Write { dsync } = self.phase else {
            return opcode::Fsync::new(fd).flags(FsyncFlags::DATASYNC).build().flags(flags);
        };
        self.slices.clear();
        let (mut skip, mut room) = (self.done, BYTES_MAX);
        for part in self.write.data.parts() {
            let from = skip.min(part.len() as u64) as usize;
            skip -= from as u64;
            let taken = (part.len() - from).min(room);
            if taken == 0 {
                continue;
            }
            room -= taken;
            let base = part[from..].as_ptr().cast_mut().cast();
            self.slices.push(libc::iovec { iov_base: base, iov_len: taken });
            if self.slices.len() == PARTS_MAX || room == 0 {
                break;
            }
        }
        let at = self.write.at + self.done;
        let dont_cache = if self.write.dont_cache { RWF_DONTCACHE } else { 0 };
        let rw_flags = if dsync { RWF_DSYNC } else { 0 } | dont_cache;
        let entry = match self.slices.as_slice() {
            [one] if buffers && arena::is_registered(one.iov_base.cast_const().cast(), one.iov_len) => {
                count_registered_write();
                let write =
                    opcode::WriteFixed::new(fd, one.iov_base.cast_const().cast(), one.iov_len as u32, 0);
                write.offset(at).rw_flags(rw_flags).build()
            }
            [one] => {
                // At most BYTES_MAX, which fits.
                let write = opcode::Write::new(fd, one.iov_base.cast_const().cast(), one.iov_len as u32);
                write.offset(at).rw_flags(rw_flags).build()
            }
            many => {
                let write = opcode::Writev::new(fd, many.as_ptr(), many.len() as u32);
                write.offset(at).rw_flags(rw_flags).build()
            }
        };
        entry.flags(flags)
    }

    /// Applies a completion result and returns the next step.
    pub(super) fn step(&mut self, result: i32) -> Step {
        let Ok(count) = u64::try_from(result) else {
            let errno = Errno::from_raw_os_error(-result);
            return match (errno, self.phase) {
                (Errno::INTR | Errno::AGAIN, _) if self.tries < TRIES_MAX => {
                    self.tries += 1;
                    self.blocking |= errno == Errno::AGAIN;
                    Step::Again
                }
                (Errno::OPNOTSUPP, Phase::Write { dsync: true }) => {
                    self.phase = Phase::Write { dsync: false };
                    Step::Again
                }
                _ => Step::End(Err(errno.into())),
            };
        };
        let Phase::Write { dsync } = self.phase else { return Step::End(Ok(())) };
        if count == 0 || count > self.write.size - self.done {
            let why =
                format!("the write reported {count} bytes written, expected {}", self.write.size - self.done);
            return Step::End(Err(io::Error::new(io::ErrorKind::WriteZero, why)));
        }
        let before = self.done;
        self.done += count;
        if self.done < self.write.size {
            // Resume at the start of the partial block. The rewritten bytes are identical.
            self.done -= (self.write.at + self.done) % self.write.block;
            self.done = self.done.max(before);
            self.tries += u32::from(self.done == before);
            if self.tries > TRIES_MAX {
                return Step::End(Err(io::ErrorKind::WriteZero.into()));
            }
            return Step::Again;
        }
        if self.write.through == Through::Data && !dsync {
            self.phase = Phase::Sync;
            return Step::Again;
        }
        Step::End(Ok(()))
    }

    /// Performs the remaining steps with system calls on this thread.
    pub(super) fn run(mut self) -> Done {
        loop {
            let result = match self.call() {
                Ok(count) => i32::try_from(count).expect("a call writes at most BYTES_MAX"),
                Err(error) => -error.raw_os_error().unwrap_or(Errno::IO.raw_os_error()),
            };
            if let Step::End(result) = self.step(result) {
                return self.end(result);
            }
        }
    }

    /// Makes the system call that corresponds to [`entry`](Self::entry).
    fn call(&self) -> io::Result<usize> {
        let Write { target, at, data, dont_cache, .. } = &self.write;
        let Phase::Write { dsync } = self.phase else {
            count_sync_call();
            return target.sync_data().map(|()| 0);
        };

        let mut rest = data.clone();
        rest.advance(self.done);
        let through = if dsync { Through::Data } else { Through::No };
        with_slices(rest.parts(), PARTS_MAX, BYTES_MAX, |slices| {
            write_slices(target, slices, at + self.done, through, *dont_cache)
        })
    }

    /// Releases the request's resources and returns its result.
    pub(super) fn end(self, result: io::Result<()>) -> Done {
        let Write { path, writing, at, data, size, through, .. } = self.write;
        // Release the guard first, so that the woken caller can create a view.
        drop(writing);
        let result = result.map(|()| size).map_err(|source| {
            let source = limited(source, at + size);
            let error = IoError::new("write", &*path, source).with_range(at, size);
            // The implied sync may have failed, which can also lose other writes.
            match (through, error.verdict()) {
                (Through::Data, Verdict::Other) => error.with_verdict(Verdict::Damaged),
                _ => error,
            }
        });
        Done::written(result, data)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// A write of 3 parts of 1000 bytes each at 4096, to a file whose blocks are `block` bytes.
    fn request(block: u64, through: Through) -> Request {
        let target = Arc::new(tempfile::tempfile().unwrap());
        let inode = Inode::of(&target.metadata().unwrap());
        let data = Gather::from(vec![Bytes::from_static(&[7; 1000]); 3]);
        let writing = Inode::writing(inode, 4096).unwrap();
        let path = Path::new("0.log").into();
        let write =
            Write { target, path, writing, at: 4096, data, size: 3000, through, dont_cache: false, block };
        Request::new(write)
    }

    fn left(request: &mut Request) -> usize {
        request.entry(false);
        request.slices.iter().map(|slice| slice.iov_len).sum()
    }

    fn errno(errno: Errno) -> i32 {
        -errno.raw_os_error()
    }

    #[test]
    fn ring_writes_respect_the_kernel_limits() {
        let calls = |parts: Vec<Bytes>| {
            let mut request = request(1, Through::No);
            request.write.data = Gather::from(parts);
            request.write.size = request.write.data.len();
            let mut calls = Vec::new();
            loop {
                let size = left(&mut request);
                assert!(request.slices.len() <= 1024 && size <= 2_147_479_552);
                calls.push(size);
                // The size always fits in a completion's result.
                match request.step(i32::try_from(size).unwrap()) {
                    Step::Again => {}
                    Step::End(result) => {
                        result.unwrap();
                        return calls;
                    }
                }
            }
        };
        for (count, expected) in [(1024, 1), (1025, 2), (2048, 2), (3000, 3)] {
            let batches: Vec<Bytes> = (0..count).map(|index| vec![index as u8; 78].into()).collect();
            let sizes = calls(batches);
            assert_eq!((sizes.len(), sizes.iter().sum()), (expected, count * 78));
        }
        // The parts share one allocation and together exceed the byte limit of a call.
        let large = calls(vec![Bytes::from(vec![7; 8 << 20]); 300]);
        assert_eq!(large, [2_147_479_552, 300 * (8 << 20) - 2_147_479_552]);
    }

    #[test]
    fn a_short_write_resumes_at_the_last_block_boundary() {
        let mut buffered = request(1, Through::No);
        assert!(matches!(buffered.step(1500), Step::Again));
        assert_eq!((left(&mut buffered), buffered.slices.len()), (1500, 2));
        assert!(matches!(buffered.step(1500), Step::End(Ok(()))));
        let mut direct = request(512, Through::No);
        assert!(matches!(direct.step(1500), Step::Again));
        assert_eq!(left(&mut direct), 3000 - 1024);
        // Writes that never complete a block are retried a bounded number of times.
        let steps =
            (0..2 * TRIES_MAX).map(|_| direct.step(100)).take_while(|step| matches!(step, Step::Again));
        assert_eq!(steps.count(), TRIES_MAX as usize);
    }

    #[test]
    fn interrupted_writes_are_retried_a_bounded_number_of_times() {
        let mut request = request(1, Through::No);
        assert!(matches!(request.step(errno(Errno::INTR)), Step::Again));
        assert!(!request.blocking);
        assert!(matches!(request.step(errno(Errno::AGAIN)), Step::Again));
        assert!(request.blocking, "the retry must block in the kernel");
        let again = (0..2 * TRIES_MAX).filter(|_| matches!(request.step(errno(Errno::AGAIN)), Step::Again));
        assert_eq!(again.count(), TRIES_MAX as usize - 2);
    }

    #[test]
    fn a_zero_or_excessive_byte_count_is_an_error() {
        for count in [0, 3001] {
            let mut request = request(1, Through::No);
            let Step::End(Err(error)) = request.step(count) else {
                panic!("{count} bytes were accepted as valid")
            };
            assert_eq!(error.kind(), io::ErrorKind::WriteZero);
        }
    }

    #[test]
    fn durable_writes_fall_back_to_a_sync_without_rwf_dsync() {
        let mut request = request(1, Through::Data);
        assert!(matches!(request.step(errno(Errno::OPNOTSUPP)), Step::Again));
        assert_eq!(request.phase, Phase::Write { dsync: false });
        assert!(matches!(request.step(2000), Step::Again));
        assert!(matches!(request.step(1000), Step::Again));
        assert_eq!(request.phase, Phase::Sync, "the sync follows the complete write");
        let Step::End(result) = request.step(errno(Errno::IO)) else { panic!("a failed sync was retried") };
        assert_eq!(request.end(result).result.unwrap_err().verdict(), Verdict::Damaged);
    }
}
