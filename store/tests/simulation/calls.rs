//! A thread of the application, and its calls other than appends and reads.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use fastrand::Rng;
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation::block_on;
use kseg_store::{Codec, Durability, Error, ErrorKind, Partition, Store, Topic};

use crate::coverage::RarePath;
use crate::excuses::Excuse;
use crate::oracle::{CONSUMERS, Change, Demand, Effect, Place, Settings, Tick};
use crate::plan::{Api, Choose, TopicPlan};
use crate::run::{Rule, Run, Shared};

/// An open store, and the handles that the application keeps.
pub(crate) struct Program {
    pub(crate) store: Store,
    pub(crate) has_journal: bool,
    /// Handles from earlier calls, whose topics may be gone.
    pub(crate) handles: Shared<Vec<Handle>>,
}

#[derive(Clone)]
pub(crate) struct Handle {
    pub(crate) plan: TopicPlan,
    pub(crate) place: Place,
    pub(crate) topic: Topic,
    pub(crate) partition: Partition,
}

pub(crate) struct Caller {
    pub(crate) run: Arc<Run>,
    pub(crate) program: Arc<Program>,
    pub(crate) rng: Rng,
    pub(crate) may_cancel: bool,
    /// The partitions that the caller has used.
    used: Vec<Place>,
    /// The topics that it has used or tried to open.
    topics: Vec<&'static str>,
}

/// The reason why a call has no result.
#[derive(Debug)]
pub(crate) enum Halt {
    Failed(Error),
    Cancelled,
}

pub(crate) type Called<T = ()> = Result<T, Halt>;

impl From<Error> for Halt {
    fn from(error: Error) -> Halt {
        Halt::Failed(error)
    }
}

impl Halt {
    pub(crate) fn kind(&self) -> Option<ErrorKind> {
        match self {
            Halt::Failed(error) => Some(error.kind()),
            Halt::Cancelled => None,
        }
    }
}

/// Makes a blocking call or its async form, at random.
macro_rules! either {
    ($caller:expr, $blocking:expr, $future:expr) => {
        if $caller.rng.bool() { $blocking.map_err($crate::calls::Halt::from) } else { $caller.drive($future) }
    };
}
pub(crate) use either;

impl Caller {
    pub(crate) fn new(run: &Arc<Run>, program: &Arc<Program>, seed: u64) -> Caller {
        let may_cancel = run.config.cancels && !run.host.get().is_calm;
        Caller {
            run: Arc::clone(run),
            program: Arc::clone(program),
            rng: Rng::with_seed(seed),
            may_cancel,
            used: Vec::new(),
            topics: Vec::new(),
        }
    }

    /// Makes a call with random arguments, and checks its result.
    pub(crate) fn call(mut self, api: Api) {
        let Err(Halt::Failed(error)) = self.try_call(api) else { return };

        let may_be_deleted = self.used.iter().any(|&place| self.run.oracle.get().may_be_deleted(place));
        if matches!(api, Api::SavePosition | Api::DeleteBefore | Api::Drain | Api::Read)
            && !self.used.is_empty()
        {
            self.run.check_reserve(&format!("{api:?}"), &error);
        }

        if error.kind() == ErrorKind::Closed && may_be_deleted {
            self.run.reach(RarePath::CallOnDeletedTopic);
        } else if matches!(api, Api::Flush | Api::Maintain | Api::Backup) {
            self.run.explain(&error);
        } else {
            self.run.explain_in(&self.topics, &error);
        }
    }

    fn try_call(&mut self, api: Api) -> Called {
        let plan = self.rng.pick(&self.run.config.topics);
        self.topics.extend(matches!(api, Api::Configure | Api::DeleteTopic).then_some(plan.name));
        match api {
            Api::Configure => self.configure(plan).map(drop),
            Api::DeleteTopic => self.delete_topic(plan.name),
            Api::Append => self.some_handles().and_then(|handles| self.append(&handles)),
            Api::Transact => self.some_handles().and_then(|handles| self.transact(&handles)),
            Api::Process => self.some_handles().and_then(|handles| self.process(&handles)),
            Api::Consume => self.some_handles().and_then(|handles| self.consume(&handles)),
            Api::Drain => self.any_handle().and_then(|handle| self.drain(&handle)),
            Api::Flush => self.any_handle().and_then(|handle| self.flush(&handle)),
            Api::SavePosition => self.any_handle().and_then(|handle| self.save_position(&handle)),
            Api::DeletePosition => self.any_handle().and_then(|handle| self.delete_position(&handle)),
            Api::DeleteBefore => self.any_handle().and_then(|handle| self.delete_some(&handle)),
            Api::Maintain => self.maintain(),
            Api::Backup => self.backup(),
            Api::Read => self.any_handle().and_then(|handle| self.read(&handle)),
            Api::ReadEverything => {
                self.all_handles()?.iter().try_for_each(|handle| self.read_whole(handle).map(drop))
            }
        }
    }

    /// Runs a future to its end, or drops it after one of its polls.
    pub(crate) fn drive<T>(&mut self, future: impl Future<Output = kseg_store::Result<T>>) -> Called<T> {
        let mut polls_left =
            if self.may_cancel && self.rng.one_in(3) { 1 + self.rng.scaled(2) } else { u64::MAX };
        let mut future = pin!(future);

        let result = block_on(poll_fn(|context| {
            polls_left -= 1;
            match future.as_mut().poll(context) {
                Poll::Pending if polls_left == 0 => Poll::Ready(Err(Halt::Cancelled)),
                polled => polled.map_err(Halt::from),
            }
        }));

        if matches!(result, Err(Halt::Cancelled)) {
            // Its wake-up may arrive before the drop.
            env::sleep(Duration::from_micros(self.rng.scaled(11)));
            self.run.reach(RarePath::CancelledCall);
        }
        result
    }

    pub(crate) fn tick(&self) -> Tick {
        self.run.oracle.get().tick()
    }

    pub(crate) fn begin(&self, changes: &mut [Change], is_transaction: bool) -> Tick {
        let call = self.run.oracle.get().begin(changes, is_transaction);
        self.run
            .note(format_args!("call {call}: {}{changes:?}", if is_transaction { "commit " } else { "" }));
        call
    }

    /// Records the end of a call whose effect is unknown unless it has succeeded.
    pub(crate) fn end<T>(&self, call: Tick, result: Called<T>) -> Called<T> {
        self.conclude(call, &result, if result.is_ok() { Effect::Applied } else { Effect::Unknown });
        result
    }

    pub(crate) fn conclude<T>(&self, call: Tick, result: &Called<T>, effect: Effect) {
        match result {
            _ if self.run.is_dead() => {}
            Ok(_) => self.run.note(format_args!("  {call} succeeded")),
            Err(Halt::Cancelled) => self.run.note(format_args!("  {call} was cancelled")),
            Err(Halt::Failed(error)) => {
                self.run.note(format_args!("  {call} failed with {:?}", error.kind()))
            }
        }
        self.run.judge(|oracle| oracle.end(call, effect));
    }

    /// Checks that a call was refused with `kind`, unless a fault came first.
    pub(crate) fn refused<T>(&self, result: Called<T>, kind: ErrorKind) -> Called {
        match result {
            Ok(_) => {
                self.run.judge(|_| Rule::Errors.broken(format_args!("a call was not refused with {kind:?}")))
            }
            Err(halt) if halt.kind() == Some(kind) => {}
            Err(halt) => return Err(halt),
        }
        Ok(())
    }

    /// Returns the partitions of a topic that a call has returned, which began at `since`.
    fn register(&mut self, plan: TopicPlan, topic: Topic, since: Tick) -> Called<Vec<Handle>> {
        let (id, partitions) = (topic.id(), topic.partitions());
        if self.run.is_dead() {
            return Err(Halt::Cancelled);
        }

        let mut handles = Vec::new();
        for (index, partition) in (0..).zip(partitions) {
            let place = self.run.oracle.get().place(plan, &id, index, since);
            self.used.push(place);
            handles.push(Handle { plan, place, topic: topic.clone(), partition });
        }
        Ok(handles)
    }

    fn handles_of(&mut self, plan: TopicPlan) -> Called<Vec<Handle>> {
        let since = self.tick();
        self.topics.push(plan.name);
        match self.program.store.find_topic(plan.name)? {
            Some(topic) => self.register(plan, topic, since),
            None => self.configure(plan),
        }
    }

    pub(crate) fn all_handles(&mut self) -> Called<Vec<Handle>> {
        let mut handles = Vec::new();
        for plan in self.run.config.topics.clone() {
            handles.extend(self.handles_of(plan)?);
        }
        Ok(handles)
    }

    fn any_handle(&mut self) -> Called<Handle> {
        let recent = self.program.handles.get().last().cloned();
        if let Some(handle) = recent.filter(|_| self.rng.one_in(3)) {
            self.used.push(handle.place);
            self.topics.push(handle.plan.name);
            return Ok(handle);
        }

        let plan = self.rng.pick(&self.run.config.topics);
        let handles = self.handles_of(plan)?;
        let handle = self.rng.pick(&handles);
        self.program.handles.get().push(handle.clone());
        Ok(handle)
    }

    /// Returns one or more different partitions.
    fn some_handles(&mut self) -> Called<Vec<Handle>> {
        let mut handles: Vec<Handle> = Vec::new();
        for _ in 0..self.rng.u32(1..=4) {
            let handle = self.any_handle()?;
            if handles.iter().all(|other| other.place != handle.place) {
                handles.push(handle);
            }
        }
        Ok(handles)
    }

    fn configure(&mut self, plan: TopicPlan) -> Called<Vec<Handle>> {
        let interval = Durability::Interval(Duration::from_millis(self.rng.pick(&[2, 500])));
        let durability = self.rng.pick(&[Durability::Sync, Durability::Sync, Durability::Buffered, interval]);
        let cap = plan.has_cap.then(|| (self.run.config.record_size_max as u64 + 2000) * self.rng.u64(2..12));
        // A store refuses a cap that leaves less than an eighth above the size limit.
        let cap = cap.map(|cap| cap + (plan.retention_bytes.unwrap_or(0) * 8).div_ceil(7));
        let codec = self.rng.pick(&[Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd]);
        let codec = if codec.is_enabled() && self.rng.one_in(3) { codec } else { Codec::None };

        let config = plan.config(Settings { durability, cap }).codec(codec);

        let store = self.program.store.clone();
        let call = self.begin(&mut [Change::Configure(plan.name, Settings { durability, cap })], false);
        let result =
            either!(self, store.topic_with(plan.name, config), store.topic_with_async(plan.name, config));
        let topic = self.end(call, result)?;
        self.register(plan, topic, call)
    }

    fn delete_topic(&mut self, name: &'static str) -> Called {
        let store = self.program.store.clone();
        let call = self.begin(&mut [Change::DeleteTopic(name)], false);
        let result = either!(self, store.delete_topic(name), store.delete_topic_async(name));

        match self.end(call, result) {
            // The topic does not exist.
            Err(halt) if halt.kind() == Some(ErrorKind::InvalidInput) => Ok(()),
            result => result,
        }
    }

    pub(crate) fn flush(&mut self, Handle { place, partition, .. }: &Handle) -> Called {
        let (store, since) = (self.program.store.clone(), self.tick());
        let (only, to_segments) = (self.rng.bool().then_some(*place), self.rng.one_in(3));
        let scope = only.map_or("the store".to_owned(), |place| place.to_string());
        self.run.note(format_args!("flush {scope}{}", if to_segments { " to its segments" } else { "" }));

        match (only, to_segments) {
            (None, true) => store.flush_to_segments()?,
            (None, false) => either!(self, store.flush(), store.flush_async())?,
            (Some(_), true) => partition.flush_to_segments()?,
            (Some(_), false) => either!(self, partition.flush(), partition.flush_async())?,
        }
        if !self.run.is_dead() {
            self.run.oracle.get().flushed(only, since);
        }
        Ok(())
    }

    pub(crate) fn any_consumer(&mut self) -> usize {
        self.rng.pick(&[0, 0, 1])
    }

    pub(crate) fn save_position(&mut self, Handle { place, partition, .. }: &Handle) -> Called {
        let consumer = self.any_consumer();
        let (name, offset) = (CONSUMERS[consumer], self.rng.u64(..=partition.end_offset()));
        if self.rng.one_in(20) {
            self.refused(
                partition.save_position(name, 1 << 40).map_err(Halt::from),
                ErrorKind::OffsetOutOfRange,
            )?;
        }

        let call = self.begin(&mut [Change::Position(*place, consumer, Some(offset))], false);
        let result =
            either!(self, partition.save_position(name, offset), partition.save_position_async(name, offset));
        self.end(call, result)?;

        let since = self.tick();
        let found = partition.position(name)?;
        self.run.judge(|oracle| match oracle.may_be_deleted(*place) {
            true => Ok(()),
            false => oracle.check_position(*place, consumer, found, since),
        });
        Ok(())
    }

    fn delete_position(&mut self, Handle { place, partition, .. }: &Handle) -> Called {
        let consumer = self.any_consumer();
        let name = CONSUMERS[consumer];

        let call = self.begin(&mut [Change::Position(*place, consumer, None)], false);
        let result = either!(self, partition.delete_position(name), partition.delete_position_async(name));
        self.end(call, result).map(drop)
    }

    fn delete_some(&mut self, handle: &Handle) -> Called {
        let end = handle.partition.end_offset();
        let offset = self.rng.u64(..=end).max(self.rng.u64(..=end));
        self.delete_before(handle, offset)
    }

    pub(crate) fn delete_before(
        &mut self,
        Handle { plan, place, partition, .. }: &Handle,
        offset: u64,
    ) -> Called {
        if !plan.allows_deletion() {
            return self
                .refused(partition.delete_before(offset).map_err(Halt::from), ErrorKind::InvalidInput);
        }

        let call = self.begin(&mut [Change::DeleteBefore(*place, offset)], false);
        let result = either!(self, partition.delete_before(offset), partition.delete_before_async(offset));
        self.end(call, result)
    }

    fn drain(&mut self, handle: &Handle) -> Called {
        for record in handle.partition.read_all()?.take(self.rng.pick(&[3, 30])) {
            match record {
                // Another call or retention came first.
                Err(Error::OffsetOutOfRange { .. }) => break,
                record => self.delete_before(handle, record?.offset() + 1)?,
            }
        }
        Ok(())
    }

    fn maintain(&mut self) -> Called {
        self.run.note("run maintenance");
        let store = self.program.store.clone();
        either!(self, store.run_maintenance(), store.run_maintenance_async())?;

        store.take_background_errors().iter().for_each(|error| self.run.explain(error));
        Ok(())
    }

    fn backup(&mut self) -> Called {
        let Some(backup) = self.run.begin_backup(Demand::Acknowledged) else { return Ok(()) };
        let store = self.program.store.clone();
        let result = either!(self, store.backup(&backup.path), store.backup_async(&backup.path));

        match result {
            // It keeps running, so its directory is not used again.
            Err(Halt::Cancelled) => self.run.abandon_backup(),
            _ => self.run.end_backup(backup, result.is_ok() && !self.run.is_dead()),
        }
        match result {
            // A failed sync of a backup leaves the store usable.
            Err(halt)
                if halt.kind() == Some(ErrorKind::Other) && self.run.host.get().writer.has_failed_sync =>
            {
                Ok(())
            }
            // It refuses to drop records from an earlier backup, and cannot know why a segment has disappeared.
            Err(halt)
                if matches!(halt.kind(), Some(ErrorKind::InvalidInput | ErrorKind::Other))
                    && self.run.has_damage(|damage| !damage.extents.is_empty()) =>
            {
                self.run.excused.note(Excuse::BackupOfDamagedStore);
                Ok(())
            }
            result => result.map(drop),
        }
    }
}
