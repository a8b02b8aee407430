//! The counts of one call.

use kseg_io_backends::{Call, Metered};

/// A kind of count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Count {
    Calls,
    BytesRead,
    BytesWritten,
    Syncs,
    /// Requests for writeback, and the other hints to the page cache.
    Writebacks,
    Allocations,
}

impl Count {
    pub(crate) const ALL: [Count; 6] = [
        Count::Calls,
        Count::BytesRead,
        Count::BytesWritten,
        Count::Syncs,
        Count::Writebacks,
        Count::Allocations,
    ];

    /// Returns the difference that is not growth. A search in a longer index reads a few more blocks.
    pub(crate) fn slack(self) -> u64 {
        match self {
            Count::Calls => 12,
            Count::BytesRead => 20 << 10,
            Count::BytesWritten => 256,
            Count::Syncs | Count::Writebacks => 0,
            Count::Allocations => 32,
        }
    }
}

/// The value of each count, in the order of [`Count::ALL`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost([u64; Count::ALL.len()]);

impl Cost {
    pub(crate) fn measure(disk: &Metered, work: impl FnOnce()) -> Cost {
        disk.reset();
        let allocations = allocation_counter::measure(work).count_total;

        let mut cost = Cost::default();
        cost.add(Count::Allocations, allocations);
        for ((call, _), tally) in disk.tallies() {
            cost.add(Count::Calls, tally.calls);
            match call {
                Call::Read | Call::ReadFile => cost.add(Count::BytesRead, tally.bytes),
                Call::Write | Call::WriteFile | Call::Replace => cost.add(Count::BytesWritten, tally.bytes),
                Call::Advise => cost.add(Count::Writebacks, tally.calls),
                _ => {}
            }
            match call {
                Call::Flush | Call::SyncDir | Call::SyncFile | Call::WriteFile => {
                    cost.add(Count::Syncs, tally.calls)
                }
                Call::Replace => cost.add(Count::Syncs, 2 * tally.calls),
                _ => {}
            }
        }
        cost
    }

    pub(crate) fn get(&self, count: Count) -> u64 {
        self.0[count as usize]
    }

    fn add(&mut self, count: Count, amount: u64) {
        self.0[count as usize] += amount;
    }
}
