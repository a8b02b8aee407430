//! A second-chance queue of open resources. `tests/loom.rs` has its model.
//!
//! Every open resource of a sealed or lean segment is in a queue, or is being examined by an evicting thread that closes or requeues it.
//! The evicting thread may hold locks of its own segment, so it only *tries* a victim's lock. It holds no queue lock meanwhile.
//!
//! A thread that adds a file never waits for another disk, which may have stalled. That disk's own threads close its files.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use kseg_io_backends::internal::DiskId;

use crate::sync::real::AtomicUsize;
use crate::sync::{AtomicBool, Mutex, Ordering};

/// A resource that is reopened on demand.
pub(crate) trait Evict: Send + Sync + 'static {
    fn usage(&self) -> &Usage;

    /// Closes the resource unless it is in use. Returns `false` if it has to stay in the queue.
    fn try_evict(&self) -> bool;

    /// Returns the disk that [`try_evict`](Self::try_evict) would wait for, if any.
    fn waits_for(&self) -> Option<DiskId> {
        None
    }

    /// Calls [`try_evict`](Self::try_evict) on a thread of that `disk`.
    fn evict_in_background(self: Arc<Self>, _disk: DiskId) {}
}

/// The queue's state for one resource.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// Accessed under the queue's lock, so Relaxed.
    queued: AtomicBool,
    /// A hint, so Relaxed.
    recent: AtomicBool,
}

impl Usage {
    #[inline]
    pub(crate) fn touch(&self) {
        // The models of the log evict nothing, and would only gain interleavings.
        if !cfg!(loom) && !self.recent.load(Ordering::Relaxed) {
            self.recent.store(true, Ordering::Relaxed);
        }
    }
}

/// Resources that may be open, oldest first.
pub(crate) struct Queue {
    entries: Mutex<VecDeque<Weak<dyn Evict>>>,
    capacity: fn() -> usize,
    /// The last result of `capacity`, and the admissions since. Relaxed: both are only hints.
    known_capacity: AtomicUsize,
    admissions: AtomicUsize,
}

impl Queue {
    pub(crate) fn new(capacity: fn() -> usize) -> Self {
        Queue {
            entries: Mutex::new(VecDeque::new()),
            capacity,
            known_capacity: AtomicUsize::new(0),
            admissions: AtomicUsize::new(0),
        }
    }

    /// Returns the capacity. It takes a system call, so most admissions use the last result.
    fn capacity(&self) -> usize {
        const ADMISSIONS_PER_CHECK: usize = 16;

        let known = self.known_capacity.load(Ordering::Relaxed);
        let is_due = self.admissions.fetch_add(1, Ordering::Relaxed).is_multiple_of(ADMISSIONS_PER_CHECK);
        if !is_due && known > 0 {
            return known;
        }

        let capacity = (self.capacity)();
        self.known_capacity.store(capacity, Ordering::Relaxed);
        capacity
    }

    /// Adds a resource and evicts the excess. The caller has opened the resource, or holds its lock until it has.
    pub(crate) fn admit(&self, resource: Arc<dyn Evict>) {
        self.push(&resource);
        self.shrink_to(self.capacity());
    }

    /// Works like [`admit`](Self::admit), and waits for no other disk than `disk`.
    pub(crate) fn admit_on(&self, disk: DiskId, resource: Arc<dyn Evict>) {
        self.push(&resource);

        let capacity = self.capacity();
        let mut has_delegated = false;
        self.examine_while(
            |queued| queued > capacity,
            |victim| {
                let Some(other) = victim.waits_for().filter(|&other| other != disk) else {
                    return victim.try_evict();
                };
                if !std::mem::replace(&mut has_delegated, true) {
                    Arc::clone(victim).evict_in_background(other);
                }
                // It counts against the limit until it is closed.
                false
            },
        );
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.lock().len()
    }

    fn push(&self, resource: &Arc<dyn Evict>) {
        let mut entries = self.entries.lock();
        if !resource.usage().queued.swap(true, Ordering::Relaxed) {
            entries.push_back(Arc::downgrade(resource));
        }
    }

    pub(crate) fn shrink_to(&self, len: usize) {
        self.shrink_while(|queued| queued > len);
    }

    /// Evicts resources while `is_over`, which gets the length of the queue, returns `true`.
    pub(crate) fn shrink_while(&self, is_over: impl Fn(usize) -> bool) {
        self.examine_while(is_over, |victim| victim.try_evict());
    }

    fn examine_while(&self, is_over: impl Fn(usize) -> bool, mut evict: impl FnMut(&Arc<dyn Evict>) -> bool) {
        // Two passes: the first may only clear the hints.
        for _ in 0..2 * self.len() {
            let mut entries = self.entries.lock();
            if !is_over(entries.len()) {
                return;
            }
            let Some(victim) = entries.pop_front().and_then(|entry| entry.upgrade()) else { continue };
            // Cleared before closing, so that a concurrent reopen queues the resource again.
            victim.usage().queued.store(false, Ordering::Relaxed);
            drop(entries);
            if victim.usage().recent.swap(false, Ordering::Relaxed) || !evict(&victim) {
                self.push(&victim);
            }
        }
    }
}
