//! Reading several partitions at one moment.

use super::Queue;

impl Queue {
    /// Calls `read` while none of `queues` accepts a record. They must be in partition order, and `read` must do no I/O.
    ///
    /// Commits continue, but each record that `read` sees was queued before it began. It therefore also sees every
    /// record that was acknowledged before that one was queued, whatever the order of its reads.
    pub(crate) fn while_frozen<'q, T>(
        queues: impl Iterator<Item = &'q Queue>,
        read: impl FnOnce() -> T,
    ) -> T {
        let _states: Vec<_> = queues.map(|queue| queue.state.lock()).collect();
        read()
    }
}
