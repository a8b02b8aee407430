//! Each sync of a short run, a new topic and a roll is needed: without it, a power loss breaks a promise.
//!
//! The syncs inside the replacement of a file belong to the backend, whose own tests cover them.

use std::error::Error;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kseg_format::Batches;
use kseg_io_backends::internal::env;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_log::{Log, LogConfig, OpenOptions};
use kseg_repair::{Problem, Severity, Verifier};
use kseg_store::{Record, TopicConfig};

use crate::topics::{builder, first, open, with_fixed_schedule};

type Checked = Result<(), Box<dyn Error>>;

/// Checks a promise against the disk after a power loss.
type Promise = fn(Arc<PowerLoss>) -> Checked;

/// Runs calls on a backend, and states each promise as soon as it holds.
type Workload = fn(Arc<dyn Backend>, &mut dyn FnMut(Promise));

const LOG: &str = "/logs/t-0";

/// The syncs of a run, and the states that a power loss can leave after its first promise.
#[derive(Default)]
struct History {
    syncs: Vec<String>,
    promise: Option<Promise>,
    crashes: Vec<(Promise, PowerLoss)>,
}

impl History {
    fn crash(&mut self, disk: &PowerLoss, random_losses: usize) {
        let Some(promise) = self.promise else { return };
        let seeds = self.crashes.len() as u64..;
        let losses = [Loss::Everything, Loss::Names, Loss::Bytes]
            .into_iter()
            .chain(seeds.take(random_losses).map(Loss::Random));
        self.crashes.extend(losses.map(|loss| (promise, disk.after(loss))));
    }
}

/// Returns the syncs of `workload` on a copy of `disk`, and a broken promise. The sync with the index `omitted` does nothing.
fn run(disk: &PowerLoss, workload: Workload, omitted: Option<usize>) -> (Vec<String>, Option<String>) {
    let disk = Arc::new(disk.after(Loss::Nothing));
    let history = Arc::new(Mutex::new(History::default()));

    let (watched, shared) = (disk.clone(), history.clone());
    let faulty = Faulty::with_rule(disk.clone(), move |call, path, _| {
        if !matches!(call, Call::Flush | Call::SyncDir | Call::SyncFile) {
            return None;
        }
        let mut history = shared.lock().unwrap();
        history.crash(&watched, 6);
        history.syncs.push(format!("{call:?} {}", path.display()));
        (omitted == Some(history.syncs.len() - 1)).then(|| Fault::on(call).lost())
    });
    workload(Arc::new(faulty), &mut |promise| {
        let mut history = history.lock().unwrap();
        history.promise = Some(promise);
        history.crash(&disk, 0);
    });
    // Few losses keep the name of a new index and tear its contents. Only a log opens quickly enough for that many.
    let has_log = disk.names().stat(LOG.as_ref()).unwrap().is_some();
    history.lock().unwrap().crash(&disk, if has_log { 48 } else { 2 });

    let History { syncs, crashes, .. } = std::mem::take(&mut *history.lock().unwrap());
    let broken = crashes.into_iter().rev().find_map(|(promise, disk)| promise(Arc::new(disk)).err());
    (syncs, broken.map(|error| error.to_string()))
}

/// Returns the number of syncs of `workload`, and those without which it keeps its promises.
fn spare_syncs(disk: &PowerLoss, workload: Workload) -> (usize, Vec<String>) {
    let (syncs, broken) = run(disk, workload, None);
    assert_eq!(broken, None, "{syncs:#?}");

    let is_spare = |&index: &usize| run(disk, workload, Some(index)).1.is_none();
    (
        syncs.len(),
        (0..syncs.len()).filter(is_spare).map(|index| format!("{index} {}", syncs[index])).collect(),
    )
}

fn require(holds: bool, promise: &str) -> Checked {
    if holds { Ok(()) } else { Err(promise.into()) }
}

/// Checks that the store opens without a warning, and has at least `count` records in `topic`.
fn has_records(disk: Arc<PowerLoss>, topic: &str, count: usize) -> Checked {
    let store = builder(disk).open("/data")?;
    require(store.recovery().warnings.is_empty(), "the open has no warning")?;
    require(store.topics().iter().any(|name| name == topic), "the topic exists")?;

    let records = store.topic(topic)?.partition(0)?.read_all()?.collect::<Result<Vec<_>, _>>()?;
    require(records.len() >= count, "the records exist")
}

/// Checks that the record of the topic `new` survives, and that the loss of its folder does not go unnoticed.
fn has_evidence(disk: Arc<PowerLoss>) -> Checked {
    let damaged = Arc::new(disk.after(Loss::Nothing));
    has_records(disk, "new", 1)?;

    damaged.names().remove_dir_all("/data/new-0".as_ref())?;
    let store = builder(damaged).open("/data")?;
    let end = store.topic("new").and_then(|topic| topic.partition(0)).map(|partition| partition.end_offset());
    require(!matches!(end, Ok(0)), "the record is restored, or reported as lost")
}

/// Checks what a broker needs, which ignores the journal.
fn has_whole_folder(disk: &PowerLoss, folder: &str, count: i64) -> Checked {
    let read =
        |name| disk.names().read(&Path::new(folder).join(name), u64::MAX).map(Option::unwrap_or_default);
    require(read("partition.metadata")?.len() == 43, "the folder has its id")?;

    let segment = read("00000000000000000000.log")?;
    let end = Batches::new(&segment).map_while(Result::ok).last().map(|batch| batch.next_offset().get());
    require(end == Some(count), "the segment has the records")
}

/// Returns a store whose last run was short, and whose topic `old` has two records.
fn closed_store() -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    for _ in 0..2 {
        let store = open(disk.clone());
        store.topic("old").unwrap().append(Record::new("value")).unwrap().wait().unwrap();
        store.close().unwrap();
    }
    disk
}

fn open_log(backend: Arc<dyn Backend>) -> kseg_log::Result<Log> {
    let config = LogConfig { index_interval_bytes: 1, ..LogConfig::default() };
    Log::open_unreplicated(LOG, OpenOptions { config, ..OpenOptions::new(backend) })
}

/// Checks that the log has no damaged file. A missing index may be a warning, because an open rebuilds it.
fn has_whole_files(disk: &PowerLoss) -> Checked {
    let mut findings = Verifier::new(disk).partition(LOG.as_ref())?.findings;
    findings
        .retain(|finding| (finding.problem, finding.severity) != (Problem::MissingIndex, Severity::Warning));
    require(findings.is_empty(), &format!("the files are whole: {findings:?}"))
}

/// Checks that an open finds the records below `end`, and leaves no damaged file.
fn log_reaches(disk: Arc<PowerLoss>, end: i64) -> Checked {
    let log = open_log(disk.clone())?;
    require(log.log_end_offset().get() >= end, "the records exist")?;

    log.close()?;
    has_whole_files(&disk)
}

/// Checks that a closed log needs no repair, and notices the loss of its last record.
fn log_is_closed(disk: Arc<PowerLoss>) -> Checked {
    has_whole_files(&disk)?;

    let mut names = Vec::from_iter(
        disk.names().list(LOG.as_ref())?.into_iter().map(|entry| Path::new(LOG).join(entry.name)),
    );
    names.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    let last = names.into_iter().max().ok_or("the log has a segment")?;
    let bytes = disk.names().read(&last, u64::MAX)?.unwrap_or_default();
    let last_size = Batches::new(&bytes).map_while(Result::ok).last().map_or(0, |batch| batch.size());
    disk.names().write(&last, &bytes[..bytes.len() - last_size], true)?;
    require(open_log(disk).is_err(), "the loss is reported")
}

/// Returns a closed log with one record.
fn closed_log() -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let log = open_log(disk.clone()).unwrap();
    log.append_record(None, Some(b"value")).unwrap();
    log.close().unwrap();
    disk
}

#[test]
fn a_short_run_of_a_store_needs_both_syncs() {
    with_fixed_schedule(|| {
        let found = spare_syncs(&closed_store(), |backend, promise| {
            let store = open(backend);
            store.topic("old").unwrap().append(Record::new("value")).unwrap().wait().unwrap();
            promise(|disk| has_records(disk, "old", 3));
            store.close().unwrap();
            promise(|disk| {
                has_whole_folder(&disk, "/data/old-0", 3).and_then(|()| has_records(disk, "old", 3))
            });
        });
        assert_eq!(found, (2, Vec::new()));
    });
}

#[test]
fn a_new_topic_and_its_close_need_all_of_their_syncs() {
    with_fixed_schedule(|| {
        let found = spare_syncs(&closed_store(), |backend, promise| {
            let store = open(backend);
            let partition = first(&store, "new", TopicConfig::new());
            promise(|disk| has_records(disk, "new", 0));
            partition.append(Record::new("value")).unwrap().wait().unwrap();
            promise(has_evidence);
            store.close().unwrap();
            promise(|disk| {
                has_whole_folder(&disk, "/data/new-0", 1)?;
                let store = builder(Arc::new(disk.after(Loss::Nothing))).open("/data")?;
                require(store.recovery().clean_shutdown, "the store is closed")?;
                has_evidence(disk)
            });
        });
        assert_eq!(found, (9, Vec::new()));
    });
}

#[test]
fn a_short_run_of_a_log_needs_both_syncs() {
    with_fixed_schedule(|| {
        let found = spare_syncs(&closed_log(), |backend, promise| {
            let log = open_log(backend).unwrap();
            log.append_record(None, Some(b"value")).unwrap();
            log.sync().unwrap();
            promise(|disk| log_reaches(disk, 2));
            log.close().unwrap();
            promise(log_is_closed);
        });
        assert_eq!(found, (2, Vec::new()));
    });
}

/// Appends enough records for indexes of several sectors.
fn fill(log: &Log) {
    for _ in 0..200 {
        log.append_record(None, Some(b"value")).unwrap();
        env::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_roll_and_its_close_need_all_of_their_syncs() {
    with_fixed_schedule(|| {
        let (count, spare) = spare_syncs(&closed_log(), |backend, promise| {
            let log = open_log(backend).unwrap();
            promise(|disk| log_reaches(disk, 1));
            fill(&log);
            log.roll(None).unwrap();
            fill(&log);
            log.sync().unwrap();
            promise(|disk| log_reaches(disk, 401));
            log.close().unwrap();
            promise(log_is_closed);
        });
        assert_eq!((count, spare), (9, vec![format!("0 Flush {LOG}/kseg-state")]));

        // That sync withdraws the close, which matters only if the last segment has kept its size.
        let roll_first: Workload = |backend, promise| {
            let log = open_log(backend).unwrap();
            log.roll(None).unwrap();
            log.append_record(None, Some(b"value")).unwrap();
            log.sync().unwrap();
            promise(|disk| log_reaches(disk, 2));
        };
        let is_broken = |omitted| run(&closed_log(), roll_first, omitted).1.is_some();
        assert_eq!([None, Some(0)].map(is_broken), [false, true]);
    });
}
