//! Readers that follow a single writer.

use parking_lot::{Condvar, Mutex};

use super::partition::Partition;
use super::source::{CRC_AT, Source};
use crate::error::{BenchError, expect};

/// The writer's progress, shared with the readers.
#[derive(Default)]
pub(super) struct Tail {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    batches: usize,
    finished: bool,
}

impl Tail {
    pub(super) fn publish(&self, batches: usize) {
        self.state.lock().batches = batches;
        self.changed.notify_all();
    }

    /// Counts one more batch. Several writers can call this.
    pub(super) fn publish_next(&self) {
        self.state.lock().batches += 1;
        self.changed.notify_all();
    }

    pub(super) fn finish(&self) {
        self.state.lock().finished = true;
        self.changed.notify_all();
    }

    /// Reads and compares every batch from `first` on, until the writer has finished.
    pub(super) fn follow(
        &self,
        partition: &dyn Partition,
        source: &Source,
        first: usize,
    ) -> Result<(), BenchError> {
        let mut bytes = Vec::new();
        for index in (first..).take_while(|&index| self.wait_for(index)) {
            bytes.clear();
            partition.read(source, index, &mut bytes)?;
            let differs = bytes.get(CRC_AT..) != source.get(index).get(CRC_AT..);
            expect("the number of wrong batches returned to a reader", 0, differs.into())?;
        }
        Ok(())
    }

    /// Returns `false` if the writer finished without appending batch `index`.
    pub(super) fn wait_for(&self, index: usize) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.batches <= index && !state.finished);
        state.batches > index
    }
}
