//! Ring creation and kernel feature detection.

use std::io;

use io_uring::{IoUring, Probe, opcode};
use rustix::io::Errno;

use crate::os::aligned_buf::arena;
use crate::os::probe::Unavailable;

/// The most kernel workers of a ring: one for each sync of a group, and 32 for reads and writes. They start on demand.
const WORKERS_MAX: u32 = 96;

/// Creates a ring for the calling thread, with submission slots for `entries` operations and completion slots for four times as many.
pub(super) fn create(entries: u32) -> Result<IoUring, Unavailable> {
    // An operation can be linked to a no-op.
    let uring = set_up(entries.saturating_mul(2))?;
    let params = uring.params();
    if !params.is_feature_nodrop() || !params.is_feature_ext_arg() {
        return Err(unavailable("io_uring_setup(2) features NODROP and EXT_ARG", None));
    }
    let mut probe = Probe::new();
    let asked = "io_uring_register(2) IORING_REGISTER_PROBE";
    uring.submitter().register_probe(&mut probe).map_err(|error| unavailable(asked, Some(error)))?;
    let needed = [opcode::Read::CODE, opcode::Write::CODE, opcode::Writev::CODE, opcode::Fsync::CODE];
    if !needed.into_iter().all(|code| probe.is_supported(code)) {
        return Err(unavailable(
            "io_uring_register(2) IORING_REGISTER_PROBE for read, write, writev, fsync",
            None,
        ));
    }
    // An empty submission checks that `io_uring_enter` is permitted.
    uring.submit().map_err(|error| unavailable("io_uring_enter(2)", Some(error)))?;

    // The default is four per CPU, which Linux before 5.15 cannot change. A 0 keeps the limit for sockets.
    let _ = uring.submitter().register_iowq_max_workers(&mut [WORKERS_MAX, 0]);
    Ok(uring)
}

/// Registers the arena of aligned buffers and returns whether that succeeded.
pub(super) fn register_buffers(uring: &IoUring) -> bool {
    let Some((start, len)) = arena::registered() else { return false };
    let arena = libc::iovec { iov_base: start.cast(), iov_len: len };
    // SAFETY: the arena is never freed.
    unsafe { uring.submitter().register_buffers(&[arena]) }.is_ok()
}

/// Creates an io_uring with the best flags that the kernel supports.
fn set_up(entries: u32) -> Result<IoUring, Unavailable> {
    let mut plain = IoUring::builder();
    plain.dontfork().setup_clamp().setup_cqsize(entries.saturating_mul(4));

    // Completions are then processed only when the owner asks for them. This needs Linux 6.1.
    let mut deferred = plain.clone();
    deferred.setup_submit_all().setup_single_issuer().setup_defer_taskrun();

    let built = match deferred.build(entries) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => plain.build(entries),
        built => built,
    };
    built.map_err(|error| unavailable("io_uring_setup(2)", Some(error)))
}

pub(super) fn unavailable(probe: &'static str, source: Option<io::Error>) -> Unavailable {
    let errno = source.and_then(|error| error.raw_os_error());
    let remedy = match errno.map(Errno::from_raw_os_error) {
        Some(Errno::PERM | Errno::ACCESS) => {
            "set sysctl kernel.io_uring_disabled to 0, or if a container's seccomp profile blocks it, allow \
             io_uring_setup, io_uring_enter and io_uring_register"
        }
        Some(Errno::NOMEM) => "raise RLIMIT_MEMLOCK (ulimit -l), or lower the entries option",
        Some(Errno::MFILE | Errno::NFILE) => "raise the limit of open files (ulimit -n)",
        Some(Errno::AGAIN) => "raise the limit on threads (ulimit -u, or the container's pids.max)",
        Some(Errno::NOSYS) => "use a kernel with CONFIG_IO_URING, and no seccomp profile that hides it",
        _ => "use Linux 5.11 or later, or another backend",
    };
    Unavailable { what: "io_uring", probe, errno, remedy }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::thread;

    use super::super::Ring;
    use super::*;

    /// Blocks a system call for the calling thread with seccomp. Returns whether the filter was installed.
    fn block_syscall(call: libc::c_long) -> bool {
        let step = |code: u32, jt, jf, k| libc::sock_filter { code: code as u16, jt, jf, k };
        let errno = Errno::PERM.raw_os_error().unsigned_abs();
        let mut steps = [
            // The system call number is the first field of `seccomp_data`.
            step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
            step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, call as u32),
            step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ERRNO | errno),
            step(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW),
        ];
        let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
        // SAFETY: this call takes no pointers.
        let no_more = unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) };
        // SAFETY: `program` and the instructions it points to outlive the call, which copies them.
        let filtered = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program) };
        (no_more, filtered) == (0, 0)
    }

    #[test]
    fn a_ring_is_unavailable_if_io_uring_enter_is_blocked() {
        if Ring::new(8, false).is_err() {
            return crate::skip::skip("io_uring", "cannot create a ring");
        }
        // The filter applies only to this thread and to those that it starts.
        let refused = thread::spawn(|| {
            if !block_syscall(libc::SYS_io_uring_enter) {
                return None;
            }
            Some(Ring::new(8, false).err().map(|error| error.to_string()))
        });
        match refused.join().unwrap() {
            None => crate::skip::skip("seccomp", "cannot install a filter"),
            Some(message) => {
                let message = message.expect("creating the ring must fail");
                assert!(
                    message.contains("io_uring_enter(2) failed with") && message.contains("seccomp"),
                    "{message}"
                );
            }
        }
    }

    #[test]
    fn a_ring_has_workers_for_a_whole_group_of_syncs() {
        // Zeros query the limits.
        let mut limits = [0; 2];
        match create(8).map(|uring| uring.submitter().register_iowq_max_workers(&mut limits)) {
            Ok(Ok(())) => assert!(limits[0] as usize > crate::group::group_size(usize::MAX), "{limits:?}"),
            _ => crate::skip::skip("io_uring", "cannot create a ring or query its workers"),
        }
    }

    #[test]
    fn an_unavailable_ring_reports_call_error_and_remedy() {
        for (errno, remedy) in [
            (Errno::PERM, "kernel.io_uring_disabled"),
            (Errno::PERM, "seccomp"),
            (Errno::NOMEM, "RLIMIT_MEMLOCK"),
            (Errno::NOSYS, "CONFIG_IO_URING"),
        ] {
            let message = unavailable("io_uring_setup(2)", Some(errno.into())).to_string();
            for part in ["io_uring_setup(2)", &io::Error::from(errno).to_string(), remedy] {
                assert!(message.contains(part), "{part:?} is missing in {message}");
            }
        }
    }
}
