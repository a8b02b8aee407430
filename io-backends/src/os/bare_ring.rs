//! Reads through a ring that the calling thread owns. This is the reference of kseg-bench, and no backend uses it.

use std::fs::File;
use std::io;

/// A reader of equally long blocks of one file.
pub trait BareReads {
    /// Reads the blocks with these numbers, and passes each number and its bytes to `visit` in the order of completion.
    ///
    /// # Errors
    /// Returns the first error. Later calls fail too if it left reads in flight.
    fn read_each(&mut self, blocks: &[u64], visit: &mut dyn FnMut(u64, &[u8])) -> io::Result<()>;
}

/// Creates a reader that keeps `depth` reads in flight, and submits at most `batch` per system call.
///
/// # Errors
/// Fails if io_uring is unavailable, or if `depth` or `batch` is 0.
#[cfg_attr(not(uring), expect(unused_variables))]
pub fn bare_ring(file: &File, block_bytes: u16, depth: u8, batch: u8) -> io::Result<Box<dyn BareReads>> {
    #[cfg(uring)]
    return Ok(Box::new(linux::Ring::new(file, block_bytes, depth, batch)?));
    #[cfg(not(uring))]
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(uring)]
mod linux {
    use std::fs::File;
    use std::os::fd::AsRawFd;
    use std::{io, mem};

    use io_uring::{IoUring, opcode, types};

    use crate::os::aligned_buf::{AlignedBuf, direct_buffer};

    pub(super) struct Ring {
        uring: IoUring,
        /// The buffer of each slot, and the number of its block.
        slots: Vec<(AlignedBuf, u64)>,
        /// The slots that the kernel does not use.
        free: Vec<u8>,
        batch: usize,
        is_registered: bool,
    }

    impl Ring {
        pub(super) fn new(file: &File, block_bytes: u16, depth: u8, batch: u8) -> io::Result<Ring> {
            if batch == 0 {
                return Err(io::ErrorKind::InvalidInput.into());
            }

            // Deferred completions need Linux 6.1.
            let deferred = IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(depth.into());
            let uring = deferred.or_else(|_| IoUring::new(depth.into()))?;
            uring.submitter().register_files(&[file.as_raw_fd()])?;

            let mut slots: Vec<_> = (0..depth).map(|_| (direct_buffer(block_bytes.into()), 0)).collect();
            let vectors: Vec<_> = slots
                .iter_mut()
                .map(|(buffer, _)| libc::iovec {
                    iov_base: buffer.as_mut_ptr().cast(),
                    iov_len: block_bytes.into(),
                })
                .collect();
            // SAFETY: the buffers are dropped after the ring, or leaked if a read is in flight.
            let is_registered = unsafe { uring.submitter().register_buffers(&vectors) }.is_ok();

            Ok(Ring { uring, slots, free: (0..depth).collect(), batch: batch.into(), is_registered })
        }

        fn is_idle(&self) -> bool {
            self.free.len() == self.slots.len()
        }

        fn queue(&mut self, block: u64) {
            let slot = self.free.pop().expect("the caller counted the free slots");
            let (buffer, number) = &mut self.slots[usize::from(slot)];
            *number = block;

            let len = buffer.len() as u32;
            let at = block * u64::from(len);
            let entry = if self.is_registered {
                opcode::ReadFixed::new(types::Fixed(0), buffer.as_mut_ptr(), len, slot.into())
                    .offset(at)
                    .build()
            } else {
                opcode::Read::new(types::Fixed(0), buffer.as_mut_ptr(), len).offset(at).build()
            };

            // SAFETY: the buffer is neither accessed nor freed until the completion returns its slot to `free`.
            let pushed = unsafe { self.uring.submission().push(&entry.user_data(slot.into())) };
            pushed.expect("the queue has an entry for each slot");
        }
    }

    impl super::BareReads for Ring {
        fn read_each(&mut self, mut blocks: &[u64], visit: &mut dyn FnMut(u64, &[u8])) -> io::Result<()> {
            if !self.is_idle() {
                return Err(io::Error::other("an earlier failure left reads in flight"));
            }

            while !blocks.is_empty() || !self.is_idle() {
                let count = self.batch.min(self.free.len()).min(blocks.len());
                for &block in &blocks[..count] {
                    self.queue(block);
                }
                blocks = &blocks[count..];

                let must_wait = self.free.is_empty() || blocks.is_empty();
                if let Err(error) = self.uring.submit_and_wait(must_wait.into())
                    && error.kind() != io::ErrorKind::Interrupted
                {
                    return Err(error);
                }

                for completion in self.uring.completion() {
                    let slot = completion.user_data() as u8;
                    self.free.push(slot);

                    let result = completion.result();
                    let len = usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))?;
                    let (buffer, block) = &self.slots[usize::from(slot)];
                    visit(*block, &buffer[..len]);
                }
            }
            Ok(())
        }
    }

    impl Drop for Ring {
        fn drop(&mut self) {
            if !self.is_idle() {
                // Closing a ring does not wait for its reads.
                mem::forget(mem::take(&mut self.slots));
            }
        }
    }
}
