//! Appends and transactions.

use std::time::{Duration, UNIX_EPOCH};

use kseg_io_backends::internal::env;
use kseg_store::{Ack, Error, ErrorKind};

use crate::calls::{Called, Caller, Halt, Handle, either};
use crate::coverage::RarePath;
use crate::oracle::{Admission, CONSUMERS, Change, Demand, Effect, Tick};
use crate::plan::{Choose, DAY};
use crate::records::Entry;
use crate::run::require;

/// A call that has been made, and whose acknowledgement is still to be awaited.
struct Queued<'a> {
    call: Tick,
    ack: Called<Ack>,
    /// The partitions that get records, in their order.
    targets: Vec<&'a Handle>,
    /// The offset that the first record must get.
    expected: Option<u64>,
}

impl Caller {
    pub(crate) fn entry(&mut self) -> Entry {
        let now = env::now().duration_since(UNIX_EPOCH).unwrap();
        let age = self.rng.pick(&[Duration::ZERO, Duration::ZERO, 30 * DAY]);
        let size_max = if self.rng.one_in(100) { 70_000 } else { self.run.config.record_size_max };

        Entry {
            number: 0,
            key: self.rng.u8(..6),
            size: (!self.rng.one_in(10)).then(|| self.rng.u32(..size_max as u32) as usize),
            // Kafka takes a timestamp of 0 for none.
            time: UNIX_EPOCH + Duration::from_millis(now.saturating_sub(age).as_millis().max(1) as u64),
            has_default_time: age.is_zero() && self.rng.bool(),
        }
    }

    fn entries(&mut self) -> Vec<Entry> {
        (0..self.rng.pick(&[1, 1, 1, 2, 4])).map(|_| self.entry()).collect()
    }

    /// Returns the next offset of a partition, and now and then a wrong one.
    fn expected_offset(&mut self, handle: &Handle) -> u64 {
        let end = handle.partition.end_offset();
        self.rng.pick(&[end, end, end, end, end, end, end + 1, end.saturating_sub(1)])
    }

    /// Appends to each partition before it waits, so that the records share batches and syncs.
    pub(crate) fn append(&mut self, handles: &[Handle]) -> Called {
        let mut queued = Vec::new();
        for handle in handles {
            for _ in 0..self.rng.pick(&[1, 1, 1, 3]) {
                let entries = self.entries();
                let expected = self.rng.one_in(5).then(|| self.expected_offset(handle));
                queued.push(self.queue(handle, entries, expected));
            }
        }

        let results: Vec<_> = queued.into_iter().map(|queued| self.finish(queued).map(drop)).collect();
        results.into_iter().collect()
    }

    /// Appends one small record, and returns whether the partition had room for it.
    pub(crate) fn append_one(&mut self, handle: &Handle) -> Called<bool> {
        let entry = Entry { size: Some(10), ..self.entry() };
        let queued = self.queue(handle, vec![entry], None);
        self.finish(queued)
    }

    fn queue<'a>(&mut self, handle: &'a Handle, entries: Vec<Entry>, expected: Option<u64>) -> Queued<'a> {
        let Handle { place, topic, partition, .. } = handle;
        let mut changes = [Change::Append(*place, entries)];
        let call = self.begin(&mut changes, false);
        let [Change::Append(_, entries)] = changes else { unreachable!() };

        let all = entries.iter().map(Entry::record);
        let ack = if let Some(offset) = expected {
            either!(self, partition.append_at(offset, all), partition.append_at_async(offset, all))
        } else if entries.len() > 1 {
            either!(self, partition.append_all(all), partition.append_all_async(all))
        } else {
            let one = entries[0].record();
            let by_key = topic.partition_for([entries[0].key]) == place.index && self.rng.bool();
            let timeout = self.rng.one_in(4).then(|| Duration::from_millis(self.rng.scaled(9)));

            // Only such an append waits for room, which takes time.
            let began = env::Instant::now();
            if timeout.is_some() {
                self.run.oracle.get().set_admission(call, Admission::Delayed);
            }
            let ack = match (by_key, timeout) {
                (true, None) => either!(self, topic.append(one), topic.append_async(one)),
                (false, None) => either!(self, partition.append(one), partition.append_async(one)),
                (true, Some(time)) => {
                    either!(self, topic.append_timeout(one, time), topic.append_timeout_async(one, time))
                }
                (false, Some(time)) => {
                    either!(
                        self,
                        partition.append_timeout(one, time),
                        partition.append_timeout_async(one, time)
                    )
                }
            };
            if began.elapsed().is_zero() {
                self.run.oracle.get().set_admission(call, Admission::Direct);
            }
            ack
        };
        self.note_refusal(call, &ack, &[handle]);
        Queued { call, ack, targets: vec![handle], expected }
    }

    /// Records at once that a cap has refused a call, because retention can react to that before the caller waits.
    fn note_refusal(&self, call: Tick, ack: &Called<Ack>, targets: &[&Handle]) {
        let Err(Halt::Failed(Error::PartitionFull { path, .. })) = ack else { return };
        let full = targets.iter().find(|handle| path.ends_with(handle.place.to_string()));
        let place = full.expect("the error names a partition of the call").place;
        self.run.oracle.get().set_admission(call, Admission::Refused(place));
    }

    /// Waits for a call and checks its result. Returns `false` if a cap or an expected offset has refused it.
    fn finish(&mut self, Queued { call, ack, targets, expected }: Queued<'_>) -> Called<bool> {
        let was_queued = ack.is_ok();
        let result = ack.and_then(|ack| either!(self, ack.wait(), ack));

        let effect = match &result {
            Ok(_) => Effect::Applied,
            Err(_) if !was_queued => Effect::None,
            Err(_) if self.run.host.get().writer.has_failed_sync => Effect::Unknown,
            Err(halt) => match halt.kind() {
                None | Some(ErrorKind::ReopenRequired | ErrorKind::Closed) => Effect::Unknown,
                Some(_) => Effect::None,
            },
        };
        if let Ok(offset) = result {
            self.run.judge(|oracle| {
                require!(
                    Offsets,
                    expected.is_none_or(|at| at == offset),
                    "call {call} expected {expected:?}, and got {offset}"
                );
                oracle.assign(call, offset)
            });
        }
        self.conclude(call, &result, Effect::Unknown);
        let checked = self.check_conditions(call, result, &targets, expected);
        self.run.judge(|oracle| oracle.end(call, effect));
        checked
    }

    fn check_conditions(
        &self,
        call: Tick,
        result: Called<u64>,
        targets: &[&Handle],
        expected: Option<u64>,
    ) -> Called<bool> {
        match result {
            Ok(_) => {
                for Handle { place, partition, .. } in targets.iter().filter(|handle| handle.plan.has_cap) {
                    let start = partition.start_offset();
                    self.run.judge(|oracle| oracle.check_cap(*place, call, start));
                }
                return Ok(true);
            }
            Err(Halt::Failed(Error::UnexpectedOffset { actual, .. })) => self.run.judge(|oracle| {
                require!(
                    Errors,
                    expected.is_some_and(|at| at != actual),
                    "call {call} was refused at the right offset"
                );
                oracle.check_end(targets[0].place, actual, call, Demand::Acknowledged)
            }),
            Err(Halt::Failed(error @ (Error::PartitionFull { .. } | Error::RecordTooLarge { .. }))) => {
                self.run.reach(RarePath::FullPartition);
                self.run.judge(|oracle| {
                    let is_full = targets.iter().any(|handle| oracle.may_exceed_cap(handle.place, call));
                    require!(Errors, is_full, "call {call} fits: {error}");
                    Ok(())
                });
            }
            Err(halt) => return Err(halt),
        }
        Ok(false)
    }

    pub(crate) fn transact(&mut self, handles: &[Handle]) -> Called {
        let mut changes = Vec::new();
        for Handle { plan, place, partition, .. } in handles {
            let (end, parts) = (partition.end_offset(), self.rng.u32(..4));
            if parts > 0 {
                changes.push(Change::Append(*place, self.entries()));
            }
            if parts < 2 {
                changes.push(Change::Position(*place, self.any_consumer(), Some(self.rng.u64(..=end))));
            }
            if plan.allows_deletion() && self.rng.one_in(4) {
                changes.push(Change::DeleteBefore(*place, self.rng.u64(..=end)));
            }
        }

        let has_condition = matches!(changes[0], Change::Append(..)) && self.rng.one_in(4);
        let expected = has_condition.then(|| self.expected_offset(&handles[0]));
        self.commit(handles, changes, expected)
    }

    /// Copies the next records of the first partition to the last, each in a transaction with the position.
    pub(crate) fn process(&mut self, handles: &[Handle]) -> Called {
        let (input, output) = (&handles[0], &handles[handles.len() - 1]);
        let position = input.partition.position(CONSUMERS[0])?.unwrap_or(0);
        let records = self.read_whole(input)?;

        for record in records.iter().filter(|record| record.offset() >= position).take(3) {
            let copy = Entry { time: record.timestamp(), has_default_time: false, ..self.entry() };
            let save = Change::Position(input.place, 0, Some(record.offset() + 1));
            self.commit(handles, vec![Change::Append(output.place, vec![copy]), save], None)?;
        }
        Ok(())
    }

    fn commit(&mut self, handles: &[Handle], mut changes: Vec<Change>, expected: Option<u64>) -> Called {
        let call = self.begin(&mut changes, true);
        let handle = |place| handles.iter().find(|handle| handle.place == place).unwrap();

        let mut transaction = self.program.store.transaction();
        let mut targets = Vec::new();
        let added = changes.iter().try_for_each(|change| match *change {
            Change::Append(place, ref entries) => {
                targets.push(handle(place));
                entries
                    .iter()
                    .try_for_each(|entry| transaction.append(&handle(place).partition, entry.record()))
            }
            Change::Position(place, consumer, offset) => {
                transaction.save_position(&handle(place).partition, CONSUMERS[consumer], offset.unwrap())
            }
            Change::DeleteBefore(place, offset) => {
                transaction.delete_before(&handle(place).partition, offset)
            }
            Change::Configure(..) | Change::DeleteTopic(_) => unreachable!("a transaction changes no topic"),
        });
        let added = added
            .and(expected.map_or(Ok(()), |offset| transaction.expect_offset(&handles[0].partition, offset)));

        let ack = match added {
            Err(error) => Err(error.into()),
            Ok(()) if self.may_cancel && self.rng.one_in(12) => Err(Halt::Cancelled),
            Ok(()) => either!(self, transaction.commit(), transaction.commit_async()),
        };
        self.note_refusal(call, &ack, &targets);
        match self.finish(Queued { call, ack, targets, expected }) {
            Ok(false) => Ok(()),
            result if !self.program.has_journal => self.refused(result, ErrorKind::InvalidInput),
            result => result.map(drop),
        }
    }
}
