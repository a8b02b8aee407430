//! Evidence of what loom's threads are doing, with which the worker avoids duplicate interleavings.

use std::cell::Cell;

thread_local! {
    /// A lower bound of the threads that could run, apart from the running one.
    static RUNNABLE: Cell<isize> = const { Cell::new(0) };
    static EFFECTS: Cell<u64> = const { Cell::new(0) };
}

/// Forgets the threads of an interleaving that has failed.
pub(super) fn reset() {
    RUNNABLE.set(0);
}

pub(super) fn add_runnable(count: isize) {
    RUNNABLE.set(RUNNABLE.get() + count);
}

pub(super) fn has_runnable() -> bool {
    RUNNABLE.get() > 0
}

/// Notes that the caller may have affected another thread.
pub(super) fn note_effect() {
    EFFECTS.set(EFFECTS.get() + 1);
}

pub(super) fn effects() -> u64 {
    EFFECTS.get()
}

/// Makes a call of loom that can switch threads, but does not block.
pub(super) fn step<R>(call: impl FnOnce() -> R) -> R {
    note_effect();
    add_runnable(1);
    let result = call();
    add_runnable(-1);
    result
}

/// Takes and releases a lock that no thread holds for longer. This orders the caller after the earlier such calls.
pub(super) fn synchronize(lock: &loom::sync::Mutex<()>) {
    step(|| drop(lock.lock()));
}
