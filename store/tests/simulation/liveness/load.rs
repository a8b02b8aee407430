//! The threads of the program, and the record of what they have done.

use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::JoinHandle;

use super::Run;
use super::plan::{Api, LOAD_TIME, OLD, Topic};
use super::subject::{Failure, Subject};
use crate::run::Rule;

/// The number of bursts after which the program deletes the records that it has handled.
const BURSTS_PER_DELETION: u32 = 4;

/// The acknowledged calls on one topic.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) end: Timeline,
    pub(super) deleted: Timeline,
}

/// The values of a rising offset, each with the time from which it holds.
#[derive(Default)]
pub(super) struct Timeline(Vec<(Duration, u64)>);

impl Timeline {
    /// Returns the offset as it was `age` before `now`.
    pub(super) fn before(&self, now: Duration, age: Duration) -> u64 {
        let count = self.0.partition_point(|(time, _)| *time + age <= now);
        self.0[..count].last().map_or(0, |(_, offset)| *offset)
    }
}

/// A thread's view of one topic.
struct Client {
    run: Arc<Run>,
    subject: Arc<Subject>,
    index: usize,
    /// The end of the idle time.
    end: Duration,
}

/// Starts a writer for each topic, and the periodic calls of a standalone log until `end`.
pub(super) fn start(run: &Arc<Run>, subject: &Arc<Subject>, end: Duration) -> Vec<JoinHandle<Option<()>>> {
    let mut threads = Vec::new();

    for (index, topic) in run.plan.topics.iter().enumerate() {
        let mut spawn = |work: fn(&Client) -> Option<()>| {
            let client = Client { run: run.clone(), subject: subject.clone(), index, end };
            threads.push(env::spawn(topic.name, move || work(&client)).unwrap());
        };

        spawn(Client::write);
        if run.plan.api == Api::Log {
            spawn(Client::maintain);
        }
    }
    threads
}

/// Each thread returns `None` after a failed call.
impl Client {
    fn topic(&self) -> &Topic {
        &self.run.plan.topics[self.index]
    }

    fn write(&self) -> Option<()> {
        let (run, topic) = (&self.run, self.topic());
        let ledger = &run.ledgers[self.index];
        let value = vec![7; topic.value_bytes as usize];
        let stop = if topic.name == OLD { run.plan.long_work_start } else { LOAD_TIME };

        let mut end = 0;
        for burst in (1..).take_while(|burst| topic.period * *burst < stop) {
            run.sleep_until(topic.period * burst);
            end = self.timed("append to", || self.subject.append(topic, end, &value))?;
            ledger.lock().end.0.push((run.now(), end));

            if let Some(backlog) = topic.backlog.filter(|_| burst % BURSTS_PER_DELETION == 0) {
                let offset = end.saturating_sub(backlog);
                self.timed("delete records of", || self.subject.delete_before(topic, offset))?;
                ledger.lock().deleted.0.push((run.now(), offset));
            }
        }

        if topic.name == OLD {
            run.sleep_until(stop);
            self.call("delete", self.subject.delete_topic(topic))?;
        }
        Some(())
    }

    /// Applies retention to a standalone log, and compacts it.
    fn maintain(&self) -> Option<()> {
        let (run, topic) = (&self.run, self.topic());
        let mut checkpoint = None;
        let mut compacted_at = Duration::ZERO;

        while run.now() < self.end {
            env::sleep(run.plan.interval);
            self.call("apply retention to", self.subject.apply_retention(topic))?;

            if topic.keys.is_some() && run.now() >= compacted_at + run.plan.compaction_period(topic) {
                checkpoint = self.call("compact", self.subject.compact(topic, checkpoint))?;
                compacted_at = run.now();
            }
        }
        Some(())
    }

    /// Makes a call that must not wait for background work.
    fn timed<T>(&self, verb: &str, call: impl FnOnce() -> Result<T, Failure>) -> Option<T> {
        let started = self.run.now();
        let result = call();

        let (time, limit) = (self.run.now() - started, self.run.plan.slack());
        if time > limit {
            let name = self.topic().name;
            self.run
                .violate(Rule::Latency, format!("a call to {verb} {name} took {time:.1?} of {limit:.1?}"));
        }
        self.call(verb, result)
    }

    fn call<T>(&self, verb: &str, result: Result<T, Failure>) -> Option<T> {
        self.run.note(Rule::Errors, &format!("{verb} {}", self.topic().name), result)
    }
}
