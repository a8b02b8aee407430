//! The calls and faults of one history.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use kseg_io_backends::internal::env;
use kseg_io_backends::{Faulty, Loss, PowerLoss};
use kseg_repair::{Problem, Verifier};
use kseg_store::{Durability, Record, Result, Store};

use super::oracle::{KEYS, Point, Snapshot};
use crate::fixture::{assert_records, partition, time, value, wait_until};
use crate::server::{Client, FAULTS, Fault};
use crate::stores::{CONSUMER, View, add_segment, assert_exact, rolling, view};

const ROUNDS: usize = 8;

pub(super) struct Outcome {
    /// The backend calls with their times, and the requests.
    pub(super) trace: Vec<String>,
    pub(super) snapshots: Vec<Snapshot>,
}

struct Driver {
    rng: Rng,
    interval: Duration,
    is_buffered: bool,
    /// Whether most segments take a multipart upload.
    has_small_parts: bool,
    disk: Arc<PowerLoss>,
    client: Client,
    trace: Arc<Mutex<Vec<String>>>,
    /// The point of the last successful flush.
    archived: Option<Point>,
    /// The bounds for the store after a power loss.
    durable: Point,
    attempted: Point,
    maintenance_runs: u32,
    has_disturbed_compaction: bool,
    may_lack_partition: bool,
    snapshots: Vec<Snapshot>,
}

/// Runs the history that the current simulation's seed selects.
pub(super) fn run() -> Outcome {
    let mut driver = Driver::new();
    driver.create_topics();

    for round in 0..ROUNDS {
        match driver.rng.u8(..3) {
            0 if round > 0 => driver.disturb_one_upload(),
            1 => driver.disturb_disk(),
            _ => driver.disturb_requests(),
        }
    }
    driver.check_progress();

    let trace = driver.trace.lock().unwrap().clone();
    Outcome { trace, snapshots: driver.snapshots }
}

impl Driver {
    fn new() -> Driver {
        let mut rng = Rng::with_seed(env::random());
        Driver {
            interval: [Duration::from_millis(20), Duration::from_secs(1), Duration::MAX][rng.usize(..3)],
            is_buffered: rng.bool(),
            has_small_parts: rng.bool(),
            disk: Arc::new(PowerLoss::new()),
            client: Client::default(),
            trace: Arc::default(),
            archived: None,
            durable: Point::default(),
            attempted: Point::default(),
            maintenance_runs: 0,
            has_disturbed_compaction: false,
            may_lack_partition: false,
            snapshots: Vec::new(),
            rng,
        }
    }

    fn create_topics(&mut self) {
        // Only the size limit starts an upload by itself.
        let offloaded = match self.rng.bool() {
            true => rolling().local_retention_bytes(1),
            false => rolling().local_retention(Duration::from_secs(60)),
        };
        let events = if self.is_buffered {
            offloaded.clone().durability(Durability::Buffered)
        } else {
            offloaded.clone()
        };

        let store =
            Store::builder().custom_backend(self.disk.clone()).journal_size(1 << 20).open("/data").unwrap();
        store.topic_with("events", events).unwrap();
        store.topic_with("output", offloaded).unwrap();
        store.topic_with("table", rolling().compacted(true)).unwrap();
        self.append(&store).unwrap();
        store.close().unwrap();
    }

    fn backend(&self) -> Arc<Faulty> {
        let trace = self.trace.clone();
        let started = env::Instant::now();
        Arc::new(Faulty::with_rule(self.disk.clone(), move |call, path, _| {
            trace.lock().unwrap().push(format!("{:?} {call:?} {}", started.elapsed(), path.display()));
            env::sleep(Duration::from_micros(env::random() % 100));
            None
        }))
    }

    /// Opens the store, and checks what it has recovered.
    fn open(&mut self, backend: Arc<Faulty>, interval: Duration) -> Store {
        let builder = Store::builder()
            .custom_backend(backend)
            .journal_size(1 << 20)
            .maintenance_interval(Duration::MAX);
        let archive =
            if self.has_small_parts { self.client.multipart_archive(2500) } else { self.client.archive() };
        let store = builder.archive(archive.upload_interval(interval)).open("/data").unwrap();

        let found = Point::read(&store);
        found.assert_between(self.durable, self.attempted);
        self.durable = found;
        self.attempted = found;

        // The archive must not have records that the store has lost.
        if let Some(snapshot) = self.snapshots.last_mut() {
            snapshot.attempted.end = snapshot.attempted.end.min(found.end);
            snapshot.attempted.transactions = snapshot.attempted.transactions.min(found.transactions);
        }
        store
    }

    /// Ends the process with a kill or a power loss.
    fn crash(&mut self, store: Store) {
        self.disk.cut_at(0);
        self.client.inject(0, Fault::Kill);
        drop(store);

        let loss = [Loss::Nothing, Loss::Everything, Loss::Random(self.rng.u64(..))][self.rng.usize(..3)];
        println!("crash that loses {loss:?}");
        self.disk = Arc::new(self.disk.after(loss));
        self.client.deliver();
        self.trace.lock().unwrap().extend(self.client.state().requests.clone());
        self.client = self.client.other();

        let report = Verifier::new(&*self.disk).directory("/data".as_ref()).unwrap();
        assert!(report.findings.iter().all(|finding| finding.problem != Problem::OffsetGap), "{report:?}");
    }

    fn snapshot(&mut self, client: Client, views: Vec<BTreeMap<String, View>>) {
        self.snapshots.push(Snapshot {
            client,
            archived: self.archived,
            attempted: self.attempted,
            views,
            has_disturbed_compaction: self.has_disturbed_compaction,
            may_lack_partition: self.may_lack_partition,
        });
    }

    fn change(&mut self, store: &Store) -> Result<()> {
        let (name, result) = match self.rng.u8(..12) {
            0..4 => ("append", self.append(store)),
            4..8 => ("transaction", self.transact(store)),
            8 => ("deletion", self.delete(store)),
            9 => {
                self.maintenance_runs += 1;
                ("maintenance", store.run_maintenance())
            }
            _ => ("spare topic", change_spare_topic(store)),
        };
        println!("{name}: {result:?}, {:?}", self.attempted);
        result
    }

    fn append(&mut self, store: &Store) -> Result<()> {
        let first = self.attempted.end;
        self.attempted.end += self.rng.u64(1..4);
        store.topic("events")?.partition(0)?.append_all((first..self.attempted.end).map(record))?.wait()?;

        if !self.is_buffered {
            self.durable.end = self.attempted.end;
        }
        Ok(())
    }

    fn transact(&mut self, store: &Store) -> Result<()> {
        let output = store.topic("output")?.partition(0)?;
        let table = store.topic("table")?.partition(0)?;
        let offset = self.attempted.transactions;
        self.attempted.transactions += 1;

        let mut transaction = store.transaction();
        transaction.append(&output, record(offset))?;
        transaction.append(&table, record(offset))?;
        transaction.save_position(&output, CONSUMER, offset)?;
        transaction.commit()?.wait()?;

        self.durable.transactions = self.attempted.transactions;
        Ok(())
    }

    fn delete(&mut self, store: &Store) -> Result<()> {
        self.attempted.start = self.rng.u64(self.attempted.start..=self.attempted.end);
        store.topic("events")?.partition(0)?.delete_before(self.attempted.start)?;

        self.durable.start = self.attempted.start;
        Ok(())
    }

    fn flush(&mut self, store: &Store) -> Result<()> {
        store.flush_archive()?;

        println!("flushed");
        self.may_lack_partition = false;
        self.archived = Some(self.attempted);
        self.durable = self.attempted;
        Ok(())
    }

    fn inject(&mut self) -> Fault {
        let fault = FAULTS[self.rng.usize(..FAULTS.len())];
        let skip = self.rng.usize(..14);

        println!("{fault:?} after {skip} requests");
        self.client.inject(skip, fault);
        fault
    }

    /// Checks that a fault leaves the previous or the new upload, and that the next upload cleans up.
    fn disturb_one_upload(&mut self) {
        let store = self.open(self.backend(), Duration::MAX);
        self.flush(&store).unwrap();
        let previous = view(&store);

        let fault = self.inject();
        self.change(&store).unwrap();
        let is_flushed = self.flush(&store).is_ok();
        let interrupted = self.client.fork();

        if fault == Fault::LateBeforeCommit {
            // A manifest that arrives late fails the upload that it overtakes.
            store.flush_archive().ok();
        }
        self.client.state().fault = None;
        let mut views = vec![view(&store)];
        views.extend((!is_flushed).then_some(previous));
        self.snapshot(interrupted, views);

        self.flush(&store).unwrap();
        // Only the next writer looks for an object that arrives after the cleanup.
        if !matches!(fault, Fault::Late | Fault::LateBeforeCommit) {
            assert_exact(&self.client);
        }
        self.crash(store);
    }

    /// Changes the store while requests fail. Only a flush may return an error.
    fn disturb_requests(&mut self) {
        // Nothing is offloaded before the first upload, so opening needs no request.
        if self.client.manifest().is_none() {
            self.inject();
        }
        let store = self.open(self.backend(), self.interval);

        for _ in 0..16 {
            match self.rng.u8(..10) {
                0..2 => _ = self.inject(),
                2..4 => _ = self.flush(&store),
                4 => self.client.deliver(),
                5 => env::sleep(Duration::from_millis(self.rng.u64(..100))),
                _ => self.change(&store).unwrap(),
            }
        }

        self.crash(store);
        self.snapshot(self.client.fork(), Vec::new());
    }

    /// Changes and uploads the store until its disk loses power, fills up or fails a call.
    fn disturb_disk(&mut self) {
        let backend = self.backend();
        let store = self.open(backend.clone(), self.interval);
        let calls = self.rng.u64(1..100);
        match self.rng.u8(..4) {
            0 => self.disk.fill_at(self.disk.calls() + calls),
            1 => backend.inject(kseg_io_backends::Fault::on_any().nth(self.rng.u64(1..400))),
            _ => self.disk.cut_at(self.disk.calls() + calls),
        }

        let runs_before = self.maintenance_runs;
        let result = (0..12)
            .try_for_each(|_| if self.rng.u8(..3) == 0 { self.flush(&store) } else { self.change(&store) });
        println!("disk fault: {result:?}");
        self.has_disturbed_compaction |= self.maintenance_runs > runs_before;
        self.may_lack_partition = true;

        // A partition that has gone offline may fail a read, but must not skip a record.
        if let Ok(events) = store.topic("events").and_then(|topic| topic.partition(0))
            && let Ok(records) = events.read_all().and_then(Iterator::collect::<Result<Vec<_>>>)
        {
            assert_records(records.into_iter().map(Ok), events.start_offset()..events.end_offset());
        }

        self.crash(store);
        self.snapshot(self.client.fork(), Vec::new());
    }

    /// Checks that the archive catches up without faults, and that neither side keeps more than it needs.
    fn check_progress(&mut self) {
        let store = self.open(self.backend(), Duration::from_secs(1));
        let recovered_end = partition(&store, "events").end_offset();
        (0..8).for_each(|_| self.append(&store).unwrap());
        self.transact(&store).unwrap();

        wait_until(|| {
            let stats = store.stats();
            let events = stats.partitions.iter().find(|partition| partition.topic == "events").unwrap();
            events.archived_offset == Some(self.attempted.end) && events.local_start_offset >= recovered_end
        });
        self.flush(&store).unwrap();
        self.snapshot(self.client.fork(), vec![view(&store)]);

        store.close().unwrap();
        assert_exact(&self.client);
    }
}

/// Returns the record for `offset`. Its timestamp starts a new segment after about three records.
fn record(offset: u64) -> Record<'static> {
    Record::new(value(offset)).key((offset % KEYS).to_string()).timestamp(time(offset * 400))
}

/// Creates, fills or deletes the topic `spare`, in turn.
fn change_spare_topic(store: &Store) -> Result<()> {
    match store.find_topic("spare")? {
        None => store.topic_with("spare", rolling()).map(drop),
        Some(topic) if topic.partition(0)?.end_offset() == 0 => add_segment(store, "spare").map(drop),
        Some(_) => store.delete_topic("spare"),
    }
}
