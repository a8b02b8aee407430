//! A store, and a forwarder that the test advances step by step.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kseg_store::{Durability, Partition, Record, Store, TopicConfig};

use super::cluster::SharedCluster;
use super::link::{Killed, Link, Simulated};
use crate::error::{ErrorKind, Result};
use crate::ledger::Membership;
use crate::settings::Settings;
use crate::shared::{Request, Shared};
use crate::source::{Positions, Source, Topic};
use crate::status::Status;
use crate::store::OpenStore;
use crate::worker::Worker;

/// The virtual time after which a forwarder counts as stuck.
const LIMIT: Duration = Duration::from_secs(3600);

pub(super) fn memory_store() -> Store {
    Store::builder().backend("memory").journal_size(1 << 20).open("/store").unwrap()
}

pub(super) fn partition(store: &Store, topic: &str, partitions: u32, index: u32) -> Partition {
    let config = TopicConfig::new().partitions(partitions).durability(Durability::Buffered);
    store.topic_with(topic, config).unwrap().partition(index).unwrap()
}

/// Returns a record of `size` bytes that starts with `number`. A larger number has a later timestamp.
pub(super) fn record(number: u64, size: usize) -> Record<'static> {
    let mut value = vec![0; size.max(8)];
    value[..8].copy_from_slice(&number.to_be_bytes());

    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_000 + number);
    Record::new(value).timestamp(time)
}

/// Appends a [`record`] for each of the `numbers`.
pub(super) fn append(partition: &Partition, numbers: Range<u64>, size: usize) {
    for number in numbers {
        drop(partition.append(record(number, size)).unwrap());
    }
    partition.flush().unwrap();
}

pub(super) fn fill(store: &Store, topic: &str, numbers: Range<u64>) -> Partition {
    let partition = partition(store, topic, 1, 0);
    append(&partition, numbers, 8);
    partition
}

/// A store that appears as a directory, whose retention may not be running.
struct Directory(OpenStore);

impl Source for Directory {
    fn id(&self) -> Option<String> {
        self.0.id()
    }

    fn topics(&mut self, is_wanted: &dyn Fn(&str) -> bool) -> Result<BTreeMap<String, String>, String> {
        self.0.topics(is_wanted)
    }

    fn open(&mut self, name: &str, id: &str) -> Result<Option<Topic>, String> {
        self.0.open(name, id)
    }

    fn positions(&mut self) -> Result<Positions, String> {
        self.0.positions()
    }
}

pub(super) struct Device {
    pub(super) store: Store,
    pub(super) settings: Settings,
    pub(super) link: Rc<RefCell<Link>>,
    pub(super) keeps_ledger: bool,
    /// Whether the source has an id. A directory that only tools have written has none.
    pub(super) has_id: bool,
    /// Whether the forwarder knows that the store is open. The tool only reads a directory.
    pub(super) is_open: bool,
    cluster: SharedCluster,
    shared: Arc<Shared>,
    /// `None` after a kill or the end.
    worker: Option<Worker>,
    pub(super) result: Option<Result<()>>,
}

impl Device {
    /// Creates a device whose forwarder has not started.
    pub(super) fn new(store: &Store, cluster: &SharedCluster) -> Device {
        let settings = Settings { bootstrap: cluster.borrow().id.clone(), ..Settings::default() };
        Device {
            store: store.clone(),
            shared: Arc::new(Shared::new(settings.clone(), Request::Follow)),
            settings,
            link: Rc::default(),
            keeps_ledger: true,
            has_id: true,
            is_open: true,
            cluster: cluster.clone(),
            worker: None,
            result: None,
        }
    }

    fn new_worker(&mut self, request: Request, may_write: bool) -> Worker {
        self.worker = None;
        self.result = None;
        self.shared = Arc::new(Shared::new(self.settings.clone(), request));

        let mut source = OpenStore::new(&self.store).unwrap();
        if !self.has_id {
            source.id = None;
        }
        let ledger = Membership::join(&source, &self.settings, may_write).unwrap();
        let client = Simulated::new(self.cluster.clone(), self.link.clone());
        let source: Box<dyn Source> =
            if self.is_open { Box::new(source) } else { Box::new(Directory(source)) };
        Worker::new(self.shared.clone(), Box::new(client), source, ledger).unwrap()
    }

    /// Starts a forwarder, and kills the last one.
    pub(super) fn start(&mut self) {
        self.worker = Some(self.new_worker(Request::Follow, self.keeps_ledger));
    }

    pub(super) fn dry_run(&mut self) -> Result<(), ErrorKind> {
        self.new_worker(Request::Finish, false).dry_run().map_err(|error| error.kind())
    }

    pub(super) fn is_running(&self) -> bool {
        self.worker.is_some()
    }

    pub(super) fn status(&self) -> Status {
        self.shared.status()
    }

    pub(super) fn step(&mut self) {
        let Some(mut worker) = self.worker.take() else { return };
        match catch_unwind(AssertUnwindSafe(|| worker.step())) {
            Ok(None) => self.worker = Some(worker),
            Ok(Some(result)) => self.result = Some(result),
            Err(payload) if payload.is::<Killed>() => {}
            Err(payload) => resume_unwind(payload),
        }
    }

    /// Runs the forwarder until `holds`, and returns the virtual time that this has taken.
    pub(super) fn run_until(&mut self, holds: impl Fn(&Device) -> bool) -> Duration {
        let started = self.cluster.borrow().now;
        let mut steps = 0;
        while !holds(self) {
            let is_late = self.cluster.borrow().now - started > LIMIT || steps > 200_000;
            assert!(
                self.is_running() && !is_late,
                "{:?} after {steps} steps: {:#?}",
                self.result,
                self.status()
            );
            self.step();
            steps += 1;
        }
        self.cluster.borrow().now - started
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.cluster.borrow().now + time;
        self.run_until(|device| device.cluster.borrow().now >= end || !device.is_running());
    }

    pub(super) fn await_sent(&mut self, count: u64) -> Duration {
        self.run_until(|device| device.status().sent >= count)
    }

    /// Lets the running forwarder finish, or else a new one.
    pub(super) fn finish(&mut self) -> Result<(), ErrorKind> {
        if !self.is_running() {
            self.start();
        }

        self.request_finish();
        self.await_result()
    }

    pub(super) fn request_finish(&self) {
        self.shared.request(Request::Finish);
    }

    /// Starts a forwarder, and requests its end while it connects.
    pub(super) fn finish_while_connecting(&mut self) -> Result<(), ErrorKind> {
        self.start();
        let shared = self.shared.clone();
        self.link.borrow_mut().on_connect = Some(Box::new(move || shared.request(Request::Finish)));
        self.await_result()
    }

    fn await_result(&mut self) -> Result<(), ErrorKind> {
        self.run_until(|device| device.result.is_some());
        self.result.clone().unwrap().map_err(|error| error.kind())
    }

    /// Returns whether an error, a problem or a warning contains `text`.
    pub(super) fn reports(&self, text: &str) -> bool {
        let status = self.status();
        let problems = status.problems.iter().map(ToString::to_string);
        let error = self.result.iter().filter_map(|result| Some(result.as_ref().err()?.to_string()));
        problems.chain(error).chain(status.warnings.clone()).any(|message| message.contains(text))
    }
}
