//! Read-ahead for direct I/O, which gets none from the kernel.
//!
//! Reads that continue each other form a scan. A scan is served from windows: direct reads that start before the reader needs
//! them. It reads ahead half as far as it has come, up to [`AHEAD_MAX`], so little I/O is wasted if it stops. Lookups,
//! and readers near the end of the file, use the page cache.
//!
//! Windows cover only whole blocks before the stable mark, which nothing but a truncation changes.
//!
//! Reads form a scan if they start with the file, or once four of them have continued each other. Only an appender reads ahead, because only it
//! knows which bytes can no longer change. Recovery reads a writable file without one, and sees what the cache holds after a failed sync.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::append::budget::{Account, Buffers, Purpose};
use crate::backend::{BackendId, RawFile, read_now};
use crate::op::Done;
use crate::os::aligned_buf::shared_buffer;
use crate::sync::env::OnceLock;
use crate::sync::{JobKind, Mutex};
use crate::ticket::Ticket;

/// The limit on the windows of a backend.
const READ_MEMORY: u64 = 32 << 20;
/// The largest window, and the distance ahead of a reader from which no window is started.
const WINDOW_MAX: u64 = 1 << 20;
const AHEAD_MAX: u64 = 2 << 20;
/// That distance grows by one byte for this many that are read. It grows slowly once the budget has discarded windows.
const GROWTH_PART: u64 = 2;
const SLOW_GROWTH_PART: u64 = 64;
/// How far a read can go back and still continue a scan. A reader looks for its next batch from an earlier index entry.
const BEHIND_MAX: u64 = 64 << 10;
/// The number of reads that make a scan, unless it starts with the file. A lookup needs fewer.
const READS_MIN: u32 = 4;
/// The fewest bytes before the end of the file at which a window is started.
pub(super) const BACKLOG_MIN: u64 = 64 << 10;
/// The most sequences of reads that are tracked in one file.
const SCANS_MAX: usize = 64;

/// The part of a file that can be read ahead.
#[derive(Debug, Clone, Copy)]
pub(super) struct Immutable {
    pub(super) end: u64,
    /// The file's truncation counter, which was loaded before `end`.
    pub(super) cutting: u64,
}

/// The scans of one file.
#[derive(Debug)]
pub(super) struct ReadAhead {
    block: u64,
    state: Mutex<State>,
    account: Account,
}

#[derive(Debug, Default)]
struct State {
    /// The most recently used scan is the last.
    scans: VecDeque<Scan>,
    /// The truncation counter for which the windows are valid.
    cutting: u64,
}

#[derive(Debug)]
struct Scan {
    /// The read that last moved the scan.
    last: Range<u64>,
    /// The number of reads that have advanced the scan.
    reads: u32,
    /// How far it reads ahead, and the divisor for the growth of that distance.
    ahead: u64,
    growth_part: u64,
    /// Consecutive ranges of the file.
    windows: VecDeque<Arc<Window>>,
}

/// One direct read.
#[derive(Debug)]
struct Window {
    range: Range<u64>,
    ticket: Mutex<Option<Ticket>>,
    /// Empty if the read has failed. The reader then uses the page cache, which reports the error.
    bytes: OnceLock<Bytes>,
}

/// The windows that have the leading bytes of one read.
pub(super) struct Windows {
    range: Range<u64>,
    windows: Vec<Arc<Window>>,
}

impl ReadAhead {
    pub(super) fn new(backend: BackendId, block: u64) -> Arc<Self> {
        Arc::new_cyclic(|this: &Weak<Self>| Self {
            block,
            state: Mutex::default(),
            account: Account::new(backend, Purpose::Reads, READ_MEMORY, this.clone()),
        })
    }

    /// Notes a read, and returns the windows for its leading bytes if it is part of a scan. Does not wait for the device.
    pub(super) fn windows(
        &self,
        file: &Arc<dyn RawFile>,
        read: Range<u64>,
        immutable: Immutable,
    ) -> Option<Windows> {
        let end = immutable.end - immutable.end % self.block;
        let read = read.start..read.end.min(end).min(read.start.saturating_add(READ_MEMORY / 2));
        if read.is_empty() {
            return None;
        }

        let mut state = self.state.lock();
        if state.cutting != immutable.cutting {
            *state = State { scans: VecDeque::new(), cutting: immutable.cutting };
        }

        let scan = state.scan_of(&read);
        if scan.advance(&read) && scan.reads >= READS_MIN {
            scan.start_windows(file, self.block, end);
        } else if self.account.is_empty() {
            return None;
        }
        let windows = state.scans.iter().rev().find_map(|scan| scan.windows_for(&read));

        let memory = state.memory();
        self.account.update(|| memory);
        drop(state);

        self.account.make_room(usize::MAX);
        windows
    }
}

impl Buffers for ReadAhead {
    fn free(&self) {
        let mut state = self.state.lock();
        for scan in &mut state.scans {
            scan.windows.clear();
            scan.ahead = 0;
            scan.growth_part = SLOW_GROWTH_PART;
        }
        self.account.update(|| 0);
    }
}

impl State {
    /// Returns the scan that `read` continues, or a new one.
    fn scan_of(&mut self, read: &Range<u64>) -> &mut Scan {
        // A reader may have looked at a later header, which must not take over its scan.
        let continued = self.scans.iter().enumerate().filter(|(_, scan)| scan.is_continued_by(read));
        let scan = match continued.max_by_key(|(_, scan)| scan.reads.min(READS_MIN)) {
            Some((index, _)) => self.scans.remove(index).expect("the index was just found"),
            None => Scan::new(read.start),
        };

        if self.scans.len() == SCANS_MAX {
            // Lookups replace each other, and not the scans between them.
            let lookup = self.scans.range(..SCANS_MAX / 2).position(|scan| scan.windows.is_empty());
            self.scans.remove(lookup.unwrap_or(0));
        }
        self.scans.push_back(scan);
        self.scans.back_mut().expect("it was just added")
    }

    fn memory(&self) -> u64 {
        let windows = self.scans.iter().flat_map(|scan| &scan.windows);
        windows.map(|window| (window.range.end - window.range.start).next_power_of_two()).sum()
    }
}

impl Scan {
    fn new(at: u64) -> Scan {
        Scan { last: at..at, reads: 0, ahead: 0, growth_part: GROWTH_PART, windows: VecDeque::new() }
    }

    /// Returns the range of all windows.
    fn covered(&self) -> Option<Range<u64>> {
        Some(self.windows.front()?.range.start..self.windows.back()?.range.end)
    }

    fn is_continued_by(&self, read: &Range<u64>) -> bool {
        (self.last.start.saturating_sub(BEHIND_MAX)..=self.last.end).contains(&read.start)
    }

    /// Moves the scan to `read` and drops the windows that it has passed. Returns `false` if its windows are further on.
    fn advance(&mut self, read: &Range<u64>) -> bool {
        if read.start == 0 {
            self.reads = READS_MIN;
        }
        if read.end <= self.last.end && self.covered().is_some() {
            return false;
        }

        let progress = read.end.saturating_sub(self.last.end);
        self.reads = self.reads.saturating_add((progress > 0).into());
        self.ahead = (self.ahead + progress / self.growth_part).min(AHEAD_MAX);
        self.last = read.clone();

        self.windows.retain(|window| window.range.end + BEHIND_MAX > read.start);
        if self.covered().is_some_and(|covered| read.start < covered.start) {
            self.windows.clear();
        }
        true
    }

    /// Starts the windows for the last read and for the bytes after it, up to `end`.
    fn start_windows(&mut self, file: &Arc<dyn RawFile>, block: u64, end: u64) {
        let mut next =
            self.covered().map_or(self.last.start - self.last.start % block, |covered| covered.end);
        let goal = self.last.end + self.ahead;

        while next < goal && next + BACKLOG_MIN <= end {
            let needed = self.last.end.saturating_sub(next).max(self.ahead / 2);
            let size = needed.next_power_of_two().min(WINDOW_MAX).next_multiple_of(block).min(end - next);

            let ticket = Mutex::new(Some(Arc::clone(file).start_read(next, size as usize)));
            self.windows.push_back(Arc::new(Window {
                range: next..next + size,
                ticket,
                bytes: OnceLock::new(),
            }));
            next += size;
        }
    }

    fn windows_for(&self, read: &Range<u64>) -> Option<Windows> {
        let covered = self.covered().filter(|covered| covered.contains(&read.start))?;
        let range = read.start..read.end.min(covered.end);

        let overlaps =
            |window: &&Arc<Window>| window.range.start < range.end && range.start < window.range.end;
        let windows = self.windows.iter().filter(overlaps).cloned().collect();
        Some(Windows { range, windows })
    }
}

impl Window {
    /// Waits for the read and returns its bytes.
    fn bytes(&self) -> &Bytes {
        self.bytes.get_or_init(|| {
            let ticket = self.ticket.lock().take();
            ticket.and_then(|ticket| ticket.wait().into_bytes().ok()).unwrap_or_default()
        })
    }

    /// Returns whether the whole window has arrived. Does not wait.
    fn is_complete(&self) -> bool {
        let is_ready =
            self.bytes.get().is_some() || self.ticket.lock().as_ref().is_some_and(Ticket::is_ready);
        is_ready && self.bytes().len() as u64 == self.range.end - self.range.start
    }
}

impl Windows {
    /// Returns the number of bytes of the read that the windows cover.
    pub(super) fn len(&self) -> usize {
        (self.range.end - self.range.start) as usize
    }

    /// Waits for the windows and copies their bytes. Returns their number, which is short if a window has failed.
    pub(super) fn copy_to(&self, into: &mut [u8]) -> usize {
        let mut copied = 0;
        for window in &self.windows {
            let skip = (self.range.start + copied as u64).checked_sub(window.range.start);
            let Some(bytes) = skip.and_then(|skip| window.bytes().get(skip as usize..)) else { break };

            let count = bytes.len().min(self.len() - copied);
            into[copied..copied + count].copy_from_slice(&bytes[..count]);
            copied += count;
        }
        copied
    }

    /// Returns a ticket for the bytes, without waiting.
    pub(super) fn into_ticket(self, file: Arc<dyn RawFile>) -> Ticket {
        if self.windows.iter().all(|window| window.is_complete()) {
            Ticket::ready(self.read(&*file))
        } else {
            Ticket::spawn_as(JobKind::Relay, file.caps().disk, move || self.read(&*file))
        }
    }

    /// Returns a copy of the bytes. A slice would keep its whole window outside the budget.
    fn read(&self, file: &dyn RawFile) -> Done {
        let mut buffer = shared_buffer(self.len());
        if self.copy_to(&mut buffer) < self.len() {
            return read_now(file, self.range.start, self.len());
        }
        Done::read(Ok(Bytes::from_owner(buffer)))
    }
}
