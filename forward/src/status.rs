//! The state of a forwarder, which its thread publishes for the application.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use kseg_store::Partition;

use crate::error::{Result, Stop};
use crate::settings::Settings;
use crate::sync::{Builder, Condvar, JoinHandle, Mutex};

/// The most warnings that a status lists. Further ones are only logged.
const WARNINGS_MAX: usize = 1000;

/// The state of a forwarder at one moment.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Status {
    /// The identity under which the cluster stores the progress.
    pub source_id: String,
    /// The number of records that the cluster has committed since the start.
    pub sent: u64,
    /// The number of offsets that are not known to be committed. Before the first connection, that is all of them.
    pub lag: u64,
    /// The reason why the cluster is unreachable, or why the forwarder has ended.
    pub error: Option<String>,
    /// The records that were not sent.
    pub problems: Vec<Problem>,
    /// Descriptions of settings and circumstances that put records at risk. Each is also logged through `tracing`.
    pub warnings: Vec<String>,
    /// The topics that have been compared with the cluster.
    pub topics: Vec<TopicPlan>,
    /// The partitions of the source.
    pub partitions: Vec<PartitionStatus>,
    /// The consumer positions that have been translated.
    pub groups: Vec<GroupOffset>,
}

/// A topic in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicPlan {
    /// The name, which is that of the source's topic.
    pub name: String,
    /// The number of partitions in the source.
    pub partitions: u32,
    /// The settings with which the forwarder creates the topic, or `None` if the cluster had it already.
    pub create_with: Option<BTreeMap<String, String>>,
}

/// The progress of one partition, in the source's offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionStatus {
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub partition: u32,
    /// The first offset that is not known to be committed.
    pub next_offset: u64,
    /// The offset after the last record.
    pub end_offset: u64,
}

/// Records that were not sent.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub partition: u32,
    /// The offsets in the source. If the partition has stopped, later ones are not sent either.
    pub offsets: Range<u64>,
    /// Whether the partition has stopped at these offsets. Otherwise, it has continued after them.
    pub has_stopped: bool,
    /// Whether [`skip_unsendable`](crate::Forwarder::skip_unsendable) would let the stopped partition continue.
    pub can_skip: bool,
    /// A description of the cause.
    pub cause: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Problem { topic, partition, offsets: Range { start, end }, cause, .. } = self;
        match end.saturating_sub(1) {
            _ if self.has_stopped => write!(f, "{topic}-{partition}: stopped at offset {start}: {cause}"),
            last if last == *start => write!(f, "{topic}-{partition}: offset {start} was not sent: {cause}"),
            last => write!(f, "{topic}-{partition}: offsets {start} to {last} were not sent: {cause}"),
        }
    }
}

/// A consumer position, and the group offset that has been committed for it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupOffset {
    /// The name of the consumer, which is also that of the group.
    pub group: String,
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub partition: u32,
    /// The position in the source.
    pub position: u64,
    /// The group's offset in the cluster.
    pub offset: u64,
}

/// What the application has asked for. It only moves forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Request {
    Follow,
    Finish,
    Cancel,
}

pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) state: Mutex<State>,
    changed: Condvar,
    /// The threads that close clients.
    retiring: Mutex<Vec<JoinHandle<()>>>,
}

pub(crate) struct State {
    pub(crate) status: Status,
    /// The open partition for each entry of `status.partitions`, so that the lag is current while a request blocks.
    pub(crate) live: Vec<Option<Partition>>,
    pub(crate) request: Request,
    pub(crate) result: Option<Result<()>>,
}

impl Shared {
    pub(crate) fn new(settings: Settings, request: Request) -> Shared {
        let state = State { status: Status::default(), live: Vec::new(), request, result: None };
        Shared { settings, state: Mutex::new(state), changed: Condvar::new(), retiring: Mutex::default() }
    }

    pub(crate) fn status(&self) -> Status {
        let state = self.state.lock();
        let mut status = state.status.clone();
        for (partition, live) in status.partitions.iter_mut().zip(&state.live) {
            partition.end_offset = live.as_ref().map_or(partition.end_offset, Partition::end_offset);
        }
        status.lag = status.partitions.iter().map(|one| one.end_offset.saturating_sub(one.next_offset)).sum();
        status
    }

    pub(crate) fn request(&self, request: Request) {
        let mut state = self.state.lock();
        state.request = state.request.max(request);
        self.changed.notify_all();
    }

    /// Returns whether the forwarder should end once it has caught up, or fails if it should end at once.
    pub(crate) fn is_finishing(&self) -> Result<bool, Stop> {
        match self.state.lock().request {
            Request::Cancel => Err(Stop::Cancelled),
            request => Ok(request == Request::Finish),
        }
    }

    /// Waits for `time`, or until the application asks for something else.
    pub(crate) fn pause(&self, time: Duration) {
        let mut state = self.state.lock();
        let before = state.request.min(Request::Finish);
        self.changed.wait_while_for(&mut state, |state| state.request == before, time);
    }

    pub(crate) fn warn(&self, warning: String) {
        let warnings = &mut self.state.lock().status.warnings;
        if !warnings.contains(&warning) {
            tracing::warn!("{warning}");
            warnings.extend((warnings.len() < WARNINGS_MAX).then_some(warning));
        }
    }

    pub(crate) fn set_error(&self, error: Option<&str>) {
        self.state.lock().status.error = error.map(|error| self.settings.redact(error));
    }

    /// Closes a client in the background, because that takes a few tenths of a second.
    pub(crate) fn retire(&self, client: impl Send + 'static) {
        let mut threads = self.retiring.lock();
        threads.retain(|thread| !thread.is_finished());
        threads.extend(Builder::new().spawn(move || drop(client)));
    }

    pub(crate) fn end(&self, mut result: Result<()>) {
        // A client must not outlive the program's `main`.
        self.retiring.lock().drain(..).for_each(|thread| drop(thread.join()));
        let mut state = self.state.lock();
        if let Err(error) = &mut result {
            error.message = self.settings.redact(&error.message);
            state.status.error = Some(error.message.clone());
        }
        // The handles would keep the store open.
        state.live.clear();
        state.result.get_or_insert(result);
        self.changed.notify_all();
    }

    pub(crate) fn wait(&self, timeout: Duration) -> Option<Result<()>> {
        let (mut state, deadline) = (self.state.lock(), Instant::now().checked_add(timeout));
        let is_running = |state: &mut State| state.result.is_none();
        match deadline {
            Some(deadline) => _ = self.changed.wait_while_until(&mut state, is_running, deadline),
            None => self.changed.wait_while(&mut state, is_running),
        }
        state.result.clone()
    }
}
