//! A `Consumer` that copies records. Only such consumers use its name, and several of them can compete for it.

use std::time::Duration;

use kseg_store::{Consumer, ErrorKind};

use crate::calls::{Called, Caller, Halt, Handle, either};
use crate::oracle::{CONSUMERS, Change, Effect};
use crate::run::require;

const OWNED: usize = 2;

impl Caller {
    pub(crate) fn consume(&mut self, handles: &[Handle]) -> Called {
        let (input, output) = (&handles[0], &handles[handles.len() - 1]);
        let mut consumer = match self.open_consumer(input) {
            Err(halt) if halt.kind() == Some(ErrorKind::Locked) => return Ok(()),
            opened => opened?,
        };

        for _ in 0..self.rng.u32(1..4) {
            match self.copy_batch(&mut consumer, input, output) {
                Ok(()) | Err(Halt::Cancelled) => {}
                Err(halt) if is_over_cap(&halt, output) => {}
                failed => return failed,
            }
        }
        Ok(())
    }

    fn open_consumer(&mut self, Handle { place, topic, partition, .. }: &Handle) -> Called<Consumer> {
        // The model must know the first position before it is saved.
        if partition.position(CONSUMERS[OWNED])?.is_none() {
            let call = self.begin(&mut [Change::Position(*place, OWNED, Some(0))], false);
            self.end(call, partition.save_position(CONSUMERS[OWNED], 0).map_err(Halt::from))?;
        }

        let options = topic.consumer(CONSUMERS[OWNED]).partitions([place.index]).skip_deleted(true);
        either!(self, options.open(), options.open_async())
    }

    fn copy_batch(&mut self, consumer: &mut Consumer, input: &Handle, output: &Handle) -> Called {
        let batch = consumer.next_batch_timeout(self.rng.usize(1..6), Duration::ZERO)?;
        let (Some((_, first)), Some((_, last))) = (batch.first(), batch.last()) else { return Ok(()) };
        if self.program.has_journal {
            self.check_gap(input, input.partition.position(CONSUMERS[OWNED])?.unwrap_or(0), first.offset())?;
        }
        let next = batch.positions()[&input.place.index];
        self.check_gap(input, last.offset() + 1, next)?;

        let save = Change::Position(input.place, OWNED, Some(next));
        if !self.program.has_journal {
            let call = self.begin(&mut [save], false);
            let result = either!(self, batch.commit(), batch.commit_async());
            return self.end(call, result);
        }

        let mut changes = [Change::Append(output.place, vec![self.entry()]), save];
        let call = self.begin(&mut changes, true);
        let Change::Append(_, entries) = &changes[0] else { unreachable!("the first change is the append") };
        let mut transaction = self.program.store.transaction();
        // The commit returns the error too.
        let _ = transaction.append(&output.partition, entries[0].record());

        let result = either!(self, batch.commit_with(transaction), batch.commit_with_async(transaction));
        if result.as_ref().is_err_and(|halt| is_over_cap(halt, output)) {
            self.conclude(call, &result, Effect::None);
            return result;
        }
        self.end(call, result)
    }

    /// Checks that a consumer that moves from `position` to `first` neither repeats committed records nor passes readable ones.
    fn check_gap(&self, Handle { place, partition, .. }: &Handle, position: u64, first: u64) -> Called {
        // A buffer of the backend can still have a record that is reported as lost.
        let is_lost = |offset| {
            self.program.store.losses().iter().any(|loss| {
                (&*loss.topic, loss.partition) == (place.name, place.index) && loss.offsets.contains(&offset)
            })
        };
        let is_next = position == first
            || (position < first && (partition.get(first - 1)?.is_none() || is_lost(first - 1)));
        self.run.judge(|_| {
            require!(Positions, is_next, "{place}: a consumer at {position} got offset {first}");
            Ok(())
        });
        Ok(())
    }
}

fn is_over_cap(halt: &Halt, output: &Handle) -> bool {
    output.plan.has_cap && matches!(halt.kind(), Some(ErrorKind::PartitionFull | ErrorKind::RecordTooLarge))
}
