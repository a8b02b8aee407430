//! A `Consumer` that copies records. Only such consumers use its name, and several of them can compete for it.

use std::time::{Duration, SystemTime};

use kseg_store::{Consumer, ErrorKind};

use crate::calls::{Called, Caller, Halt, Handle, either};
use crate::coverage::RarePath;
use crate::oracle::{CONSUMERS, Change, Effect, Place, Tick, UNKNOWN_POSITION};
use crate::plan::Choose;
use crate::run::require;

const OWNED: usize = 2;
const NAME: &str = CONSUMERS[OWNED];

#[derive(Clone, Copy, Debug)]
enum Start {
    Beginning,
    End,
    Time(SystemTime),
}

impl Caller {
    pub(crate) fn consume(&mut self, handles: &[Handle]) -> Called {
        let (first, output) = (&handles[0], &handles[handles.len() - 1]);
        let mut inputs = Vec::new();
        for (index, partition) in (0..).zip(first.topic.partitions()) {
            if index == first.place.index || !self.rng.one_in(4) {
                inputs.push(Handle { place: first.place.sibling(index), partition, ..first.clone() });
            }
        }

        let mut consumer = match self.open_consumer(&inputs) {
            Err(halt) if halt.kind() == Some(ErrorKind::Locked) => return Ok(()),
            opened => opened?,
        };

        for _ in 0..self.rng.u32(1..4) {
            let is_atomic = self.program.has_journal && !self.rng.one_in(3);
            match self.copy_batch(&mut consumer, &inputs, is_atomic.then_some(output)) {
                Ok(()) => {}
                Err(Halt::Cancelled) if is_atomic => {}
                Err(halt) if is_over_cap(&halt, output) => {}
                failed => return failed,
            }
        }
        Ok(())
    }

    fn open_consumer(&mut self, inputs: &[Handle]) -> Called<Consumer> {
        let time = self.entry().time;
        let start = self.rng.pick(&[Start::Beginning, Start::Beginning, Start::End, Start::Time(time)]);
        let indexes = inputs.iter().map(|input| input.place.index);
        let options = inputs[0].topic.consumer(NAME).partitions(indexes).skip_deleted(true);
        let options = match start {
            Start::Beginning => options,
            Start::End => options.start_at_end(),
            Start::Time(time) => options.start_at_time(time),
        };
        self.run.note(format_args!("open a consumer at {start:?}"));

        let since = self.tick();
        let mut saves = Vec::new();
        let mut ends = Vec::new();
        for Handle { place, partition, .. } in inputs {
            ends.push(partition.end_offset());
            if self.may_be_new(*place, since)
                || self.run.is_damaged()
                || !self.program.store.losses().is_empty()
                || !self.run.oracle.get().losses.is_empty()
            {
                saves.push(Change::Position(*place, OWNED, UNKNOWN_POSITION));
            }
        }

        let call = self.begin(&mut saves, false);
        let opened = either!(self, options.open(), options.open_async());
        let is_refused = opened.as_ref().is_err_and(|halt| halt.kind() == Some(ErrorKind::Locked));
        self.conclude(call, &opened, if is_refused { Effect::None } else { Effect::Unknown });
        let consumer = opened?;
        let before = self.run.oracle.get().without_call(call);

        for (input, end) in inputs.iter().zip(ends) {
            let offset = consumer.next_offsets()[&input.place.index];
            // A consumer passes the lost offsets at the end of a partition, and the compacted ones before them.
            let mut passed = Vec::new();
            for earlier in (0..offset).rev().take_while(|_| offset >= end) {
                let is_compacted =
                    !passed.is_empty() && input.plan.is_compacted && input.partition.get(earlier)?.is_none();
                if !is_compacted && !self.is_lost(input.place, earlier) {
                    break;
                }
                passed.push(earlier);
            }

            let mut is_explained = false;
            for from in std::iter::once(offset).chain(passed) {
                // A known consumer takes a partition without a position for one that was added.
                is_explained = is_explained
                    || (from <= input.partition.start_offset() && before.may_be_known(input.place, OWNED))
                    || (self.may_be_new(input.place, since) && is_start(input, start, end, from)?)
                    || before.check_position(input.place, OWNED, Some(from), since).is_ok();
            }
            self.run.judge(|oracle| match is_explained || oracle.may_be_deleted(input.place) {
                true => Ok(()),
                false => before.check_position(input.place, OWNED, Some(offset), since),
            });

            // An unchanged position is not saved, so a recovery can still find a later commit whose sync has failed.
            let writer = self.run.host.get().writer;
            if (writer.has_failed_sync || writer.has_failed_overwrite)
                && before.check_position(input.place, OWNED, Some(offset), since).is_ok()
            {
                continue;
            }

            let save = self.begin(&mut [Change::Position(input.place, OWNED, Some(offset))], false);
            self.end(save, Ok(()))?;
        }
        Ok(consumer)
    }

    fn is_lost(&self, place: Place, offset: u64) -> bool {
        // A crash on a full disk can drop an earlier report from the list.
        let listed = self.program.store.losses();
        listed.iter().chain(&self.run.oracle.get().losses).any(|loss| {
            (&*loss.topic, loss.partition) == (place.name, place.index) && loss.offsets.contains(&offset)
        })
    }

    fn may_be_new(&self, place: Place, since: Tick) -> bool {
        self.run.oracle.get().check_position(place, OWNED, None, since).is_ok()
    }

    /// Commits the next batch, in a transaction with a record if there is an `output`.
    fn copy_batch(&mut self, consumer: &mut Consumer, inputs: &[Handle], output: Option<&Handle>) -> Called {
        let batch = consumer.next_batch_timeout(self.rng.pick(&[1, 2, 5, 100]), Duration::ZERO)?;
        let mut changes = Vec::new();

        for input in inputs {
            let mut next = input.partition.position(NAME)?.unwrap_or(0);
            for (_, record) in batch.iter().filter(|(index, _)| *index == input.place.index) {
                self.check_gap(input, next, record.offset())?;
                next = record.offset() + 1;
            }

            let position = batch.positions().get(&input.place.index).copied().unwrap_or(next);
            self.check_gap(input, next, position)?;
            changes.push(Change::Position(input.place, OWNED, Some(position)));
        }
        if batch.positions().len() > 1 {
            self.run.reach(RarePath::WideCommit);
        }

        let Some(output) = output else {
            let call = self.begin(&mut changes, false);
            let result = either!(self, batch.commit(), batch.commit_async());
            return self.end(call, result);
        };

        changes.insert(0, Change::Append(output.place, vec![self.entry()]));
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
        let is_next = position == first
            || (position < first && (partition.get(first - 1)?.is_none() || self.is_lost(*place, first - 1)));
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

/// Returns whether `start` can select `offset` in a partition that had reached `end` before.
fn is_start(Handle { partition, .. }: &Handle, start: Start, end: u64, offset: u64) -> Called<bool> {
    Ok(match start {
        Start::Beginning => offset <= partition.start_offset(),
        Start::End => (end..=partition.end_offset()).contains(&offset),
        Start::Time(time) => {
            let time_at = |offset| partition.get_with(offset, |record| record.timestamp());
            let skips_none = offset == 0 || offset > end || time_at(offset - 1)? < Some(time);
            skips_none && (offset >= end || time_at(offset)?.is_none_or(|first| first >= time))
        }
    })
}
