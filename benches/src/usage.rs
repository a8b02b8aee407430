//! The work of the system for a timed run: kernel threads, I/O calls, io_uring and the page cache.
//!
//! The page cache is the growth of the machine's `Cached` during a slice. System calls are the sum of these counts, which a test compares
//! with `strace`:
//!
//! | Calls | Source |
//! |---|---|
//! | Reads and writes, including the writes that wake the ring's thread | `/proc/self/io`, minus the benchmark's own reads of `/proc` |
//! | Syncs and `io_uring_enter` | `kseg_io_backends::Activity` |
//! | `fallocate`, `ftruncate`, `fadvise`, `sync_file_range`, `cachestat`, `mmap`, `mincore`, `munmap` and `fstat` | The same |
//!
//! Opening, closing and removing files, mapping indexes and `futex` are not counted. For a custom engine, only the first row is.
//! A `sendfile` counts as a read and a write.
//! The counts include the creation of a store's journal and its final flush, which matter in a slice with few records.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::sync::atomic::{AtomicU64, Ordering};

use kseg_io_backends::Activity;

/// The flag of a kernel thread in `/proc/PID/stat` (`PF_KTHREAD`).
const KERNEL_THREAD: u64 = 0x0020_0000;

/// The read calls of [`read_proc`], which are not a backend's. Relaxed, because it publishes no other data.
static OWN_READS: AtomicU64 = AtomicU64::new(0);

/// The readings at the start of a run.
pub(crate) struct Meter {
    kernel_ns: BTreeMap<u32, u64>,
    page_cache: Option<u64>,
    activity: Activity,
    io: ProcessIo,
}

/// The kernel's counts for this process (proc_pid_io(5)).
struct ProcessIo {
    /// The system calls that read or write, without [`OWN_READS`].
    calls: Option<u64>,
    device_reads: Option<u64>,
}

/// The difference between two readings. A value is `None` if the system does not report it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    /// The CPU time of all kernel threads, such as those for writeback and for a file system's journal.
    pub(crate) kernel_seconds: Option<f64>,
    /// The growth of the machine's page cache in bytes.
    pub(crate) page_cache: Option<u64>,
    /// The number of reads, writes and syncs that were system calls.
    pub(crate) plain_calls: Option<u64>,
    pub(crate) ring_operations: u64,
    /// The calls that enter a ring or wake its thread.
    pub(crate) ring_calls: u64,
    /// The other file system calls of the backends, such as `fallocate` and `mincore`.
    pub(crate) other_calls: u64,
    /// The bytes that were read from devices.
    pub(crate) device_reads: Option<u64>,
}

impl Usage {
    /// Returns the sum of two runs.
    pub(crate) fn plus(self, other: Usage) -> Usage {
        let sum = |a: Option<u64>, b: Option<u64>| Some(a? + b?);
        Usage {
            kernel_seconds: self.kernel_seconds.zip(other.kernel_seconds).map(|(a, b)| a + b),
            page_cache: sum(self.page_cache, other.page_cache),
            plain_calls: sum(self.plain_calls, other.plain_calls),
            ring_operations: self.ring_operations + other.ring_operations,
            ring_calls: self.ring_calls + other.ring_calls,
            other_calls: self.other_calls + other.other_calls,
            device_reads: sum(self.device_reads, other.device_reads),
        }
    }
}

impl Meter {
    pub(crate) fn start() -> Meter {
        // The calls are counted last, so that they do not include the other readings.
        let (kernel_ns, page_cache) = (kernel_thread_ns(), page_cache_bytes());
        Meter { kernel_ns, page_cache, activity: Activity::now(), io: process_io() }
    }

    pub(crate) fn stop(self) -> Usage {
        let activity = Activity::now();
        let io = process_io();
        let (kernel_ns, page_cache) = (kernel_thread_ns(), page_cache_bytes());

        let growth = |after: Option<u64>, before: Option<u64>| Some(after?.saturating_sub(before?));
        let ran = |(id, ns): (&u32, &u64)| ns.saturating_sub(self.kernel_ns.get(id).copied().unwrap_or(0));
        let syncs = activity.sync_calls - self.activity.sync_calls;
        let wakes = activity.ring_wakes - self.activity.ring_wakes;

        Usage {
            kernel_seconds: (!kernel_ns.is_empty())
                .then(|| kernel_ns.iter().map(ran).sum::<u64>() as f64 / 1e9),
            page_cache: growth(page_cache, self.page_cache),
            plain_calls: growth(io.calls, self.io.calls).map(|calls| calls.saturating_sub(wakes) + syncs),
            ring_operations: activity.ring_operations - self.activity.ring_operations,
            ring_calls: activity.ring_calls - self.activity.ring_calls + wakes,
            other_calls: activity.other_calls - self.activity.other_calls,
            device_reads: growth(io.device_reads, self.io.device_reads),
        }
    }
}

/// Returns whether the CPU time of kernel threads can be read. A container usually hides them.
pub(crate) fn sees_kernel_threads() -> bool {
    kernel_thread_ns().values().any(|&ns| ns > 0)
}

/// Returns the CPU time of each kernel thread by its id.
fn kernel_thread_ns() -> BTreeMap<u32, u64> {
    let read = |entry: fs::DirEntry| {
        let id: u32 = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        if !is_kernel_thread(&stat) {
            return None;
        }

        let scheduled = fs::read_to_string(entry.path().join("schedstat")).ok()?;
        Some((id, scheduled.split(' ').next()?.parse().ok()?))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

/// Checks the flags in a line of `/proc/PID/stat`. They follow the name, which can contain any character.
fn is_kernel_thread(stat: &str) -> bool {
    let flags =
        stat.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(6)?.parse::<u64>().ok());
    flags.is_some_and(|flags| flags & KERNEL_THREAD != 0)
}

fn process_io() -> ProcessIo {
    let own_reads = OWN_READS.load(Ordering::Relaxed);
    let text = read_proc("/proc/self/io").unwrap_or_default();

    let count = |key| text.lines().find_map(|line| line.strip_prefix(key)?.parse::<u64>().ok());
    let calls = count("syscr: ").zip(count("syscw: "));
    ProcessIo {
        calls: calls.map(|(reads, writes)| (reads + writes).saturating_sub(own_reads)),
        device_reads: count("read_bytes: "),
    }
}

/// Reads a file without adding to the calls that a running [`Meter`] reports.
fn read_proc(path: &str) -> Option<String> {
    let mut file = File::open(path).ok()?;
    let mut text = Vec::new();
    let mut buffer = [0; 4096];

    loop {
        OWN_READS.fetch_add(1, Ordering::Relaxed);
        match file.read(&mut buffer).ok()? {
            0 => return String::from_utf8(text).ok(),
            len => text.extend_from_slice(&buffer[..len]),
        }
    }
}

/// Returns the size of the machine's page cache, if the system reports it.
pub(crate) fn page_cache_bytes() -> Option<u64> {
    proc_bytes("/proc/meminfo", &["Cached:"])
}

/// Returns the sum of the sizes that a file such as `/proc/meminfo` lists under `keys`.
pub(crate) fn proc_bytes(path: &str, keys: &[&str]) -> Option<u64> {
    let text = read_proc(path)?;
    let kib = |key| text.lines().find_map(|line| line.strip_prefix(key)?.strip_suffix("kB"));
    keys.iter().map(|&key| kib(key)?.trim().parse::<u64>().ok().map(|kib| kib << 10)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_thread_is_recognized_by_its_flags() {
        assert!(is_kernel_thread("9 (kworker/0:1 (a) b) I 2 0 0 0 -1 69238880 0 0 0"));
        assert!(!is_kernel_thread("1 (init) S 0 1 1 0 -1 4194560 2097152 0 0"));
        assert!(!is_kernel_thread(""));
    }
}
