//! Waiting for records to become readable.
//!
//! A waiter registers and then reads the marks. A writer changes the marks and then checks for waiters. The
//! lock on the marks orders the two, so at least one sees the other.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use kseg_format::Offset;

use crate::error::Result;
use crate::kafka::dir_shared::DirShared;
use crate::kafka::dir_shared::health::WaitingReaders;
use crate::kafka::partition::marks::Marks;
use crate::kafka::partition::read::Isolation;
use crate::kafka::partition::{Inner, Log};
use crate::sync::{AtomicBool, Instant, Mutex, Ordering, Thread, current, note_drop, park, park_timeout};

/// The event that a reader waits for: `offset` becomes readable, or the truncation count changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Condition {
    pub(crate) offset: Offset,
    pub(crate) isolation: Isolation,
    pub(crate) truncations: u64,
}

impl Condition {
    fn holds(&self, marks: &Marks) -> bool {
        marks.readable_end(self.isolation) > self.offset || marks.truncations != self.truncations
    }
}

/// The readers waiting on one log. Wakers are called and dropped outside the table's lock.
#[derive(Default)]
pub(crate) struct Waiters {
    /// Whether the table has entries. Relaxed, because the lock on the marks orders it.
    any: AtomicBool,
    /// Whether the log has been closed or dropped, after which no record can become readable.
    has_ended: AtomicBool,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    last_id: u64,
    entries: BTreeMap<u64, (Condition, Waker)>,
}

impl WaitingReaders for Waiters {
    fn take_all(&self) -> Vec<Waker> {
        let entries = self.update(|table| std::mem::take(&mut table.entries));
        entries.into_values().map(|(_, waker)| waker).collect()
    }
}

impl Waiters {
    /// Creates an empty table, whose readers are woken if `dir` fails.
    pub(crate) fn new(dir: Option<&DirShared>) -> Arc<Waiters> {
        let waiters = Arc::<Waiters>::default();
        if let Some(dir) = dir {
            dir.health.register(Arc::<Waiters>::downgrade(&waiters));
        }
        waiters
    }

    fn update<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = self.table.lock();
        let had_entries = !table.entries.is_empty();
        let result = change(&mut table);
        if had_entries == table.entries.is_empty() {
            self.any.store(!had_entries, Ordering::Relaxed);
        }
        result
    }

    /// Fails the readers that have no records left. The offsets of the log must be final.
    pub(crate) fn end(&self) {
        // Pairs with the Acquire in `is_ready`.
        self.has_ended.store(true, Ordering::Release);
        self.take_all().into_iter().for_each(Waker::wake);
    }

    #[inline(never)]
    fn wake_ready(&self, marks: &Marks) {
        let mut ready = Vec::new();
        let all = self.update(|table| {
            // Subscribers usually wait for the same record, and removing them one by one would hold up the writer.
            if table.entries.values().all(|(condition, _)| condition.holds(marks)) {
                return std::mem::take(&mut table.entries);
            }

            table.entries.retain(|_, (condition, waker)| {
                let holds = condition.holds(marks);
                ready.extend(holds.then(|| std::mem::replace(waker, Waker::noop().clone())));
                !holds
            });
            BTreeMap::new()
        });

        all.into_values().map(|(_, waker)| waker).chain(ready).for_each(Waker::wake);
    }
}

impl Inner {
    /// Wakes the readers that can make progress. The caller must not hold the writer lock.
    #[inline]
    pub(crate) fn wake_readers(&self) {
        if self.waiters.any.load(Ordering::Relaxed) {
            self.waiters.wake_ready(&self.marks());
        }
    }
}

/// # Waiting for new records
impl Log {
    /// Returns a handle that completes when `offset` is readable under `isolation`, or the log is truncated.
    pub fn readable(&self, offset: Offset, isolation: Isolation) -> Readable {
        let truncations = self.inner.marks().truncations;
        Readable::new(self.inner.clone(), Condition { offset, isolation, truncations })
    }
}

/// A wait for new records, created by [`Log::readable`] or [`RecordReader::readable`](crate::RecordReader::readable).
///
/// Await it on any executor, or block with [`wait`](Self::wait). Dropping it cancels the wait. It fails with
/// [`Error::Closed`](crate::Error::Closed) once the log is closed or dropped and has no such record, with
/// [`Error::Fenced`](crate::Error::Fenced) once a failed sync or write has stopped it, and with
/// [`Error::Offline`](crate::Error::Offline) if the data directory fails.
#[must_use = "call `wait` or await the handle"]
pub struct Readable {
    log: Arc<Inner>,
    condition: Condition,
    id: Option<u64>,
}

impl Readable {
    pub(crate) fn new(log: Arc<Inner>, condition: Condition) -> Self {
        Readable { log, condition, id: None }
    }

    /// Blocks until the wait completes.
    ///
    /// # Errors
    /// Fails if the log is closed, fenced or offline.
    pub fn wait(self) -> Result<()> {
        Self::block(&mut [self], None).map(drop)
    }

    /// Blocks for at most `timeout`. Returns `false` if the timeout expired.
    ///
    /// # Errors
    /// Fails if the log is closed, fenced or offline.
    pub fn wait_timeout(self, timeout: Duration) -> Result<bool> {
        Self::block(&mut [self], Some(timeout)).map(|index| index.is_some())
    }

    /// Blocks until one of `waits` completes, and returns its index. Returns `None` if `timeout` expired.
    ///
    /// # Errors
    /// Fails if one of the logs is closed, fenced or offline.
    pub fn wait_any(waits: impl IntoIterator<Item = Readable>, timeout: Duration) -> Result<Option<usize>> {
        Self::block(&mut Vec::from_iter(waits), Some(timeout))
    }

    fn block(waits: &mut [Readable], timeout: Option<Duration>) -> Result<Option<usize>> {
        let (started, waker) = (Instant::now(), Waker::from(Arc::new(Unpark(current()))));
        loop {
            for (index, wait) in waits.iter_mut().enumerate() {
                if Pin::new(wait).poll(&mut Context::from_waker(&waker))?.is_ready() {
                    return Ok(Some(index));
                }
            }

            match timeout.map(|timeout| timeout.saturating_sub(started.elapsed())) {
                None => park(),
                Some(Duration::ZERO) => return Ok(None),
                Some(left) => park_timeout(left),
            }
        }
    }

    fn is_ready(&self) -> Result<bool> {
        self.log.check_health()?;
        // Check for a close first, so that the marks include every record that preceded it.
        let has_ended = self.log.waiters.has_ended.load(Ordering::Acquire);
        let is_fenced = self.log.fence.is_set();

        match self.condition.holds(&self.log.marks()) {
            false if has_ended => Err(self.log.closed_error()),
            false if is_fenced => Err(self.log.fenced()),
            holds => Ok(holds),
        }
    }
}

impl Future for Readable {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let this = self.get_mut();
        if this.is_ready()? {
            // The change came after an earlier poll had registered, so its writer removes that entry.
            this.id = None;
            return Poll::Ready(Ok(()));
        }
        let entry = (this.condition, context.waker().clone());
        this.log.waiters.update(|table| {
            table.last_id += 1;
            table.entries.insert(*this.id.get_or_insert(table.last_id), entry)
        });
        if this.is_ready()? { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}

impl Drop for Readable {
    fn drop(&mut self) {
        note_drop();
        if let Some(id) = self.id {
            self.log.waiters.update(|table| table.entries.remove(&id));
        }
    }
}

impl fmt::Debug for Readable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Readable").field("dir", &self.log.dir).field("condition", &self.condition).finish()
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
