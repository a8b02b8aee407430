//! A fault at every request and at every local call, and real kills.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kseg_archive::Archive;
use kseg_io_backends::{Faulty, Loss, PowerLoss};
use kseg_log::verify::{Problem, Verifier};
use kseg_store::{Record, Store, TopicConfig};

use crate::fixture::{Fixture, assert_records, fill, partition, time};
use crate::server::{Client, Fault};
use crate::simulation::{
    CONSUMER, add_segment, assert_exact, copy, open, rolling, try_open, view, with_restored,
};
use crate::sweep::{sweep, sweep_copies};

/// A change to a store, followed by one upload. The text is part of a request that the upload must make.
type Step = (&'static str, &'static str, fn(&Store));

fn add_segments(store: &Store, topic: &str, count: usize) {
    for _ in 0..count {
        add_segment(store, topic).unwrap();
    }
}

const STEPS: [Step; 8] = [
    ("a piece and a position", "put topics", |store| {
        fill(&partition(store, "events"), 2);
        partition(store, "events").save_position(CONSUMER, 4).unwrap();
    }),
    ("a merge of pieces", "delete topics", |store| fill(&partition(store, "events"), 2)),
    ("a sealed segment", ".timeindex", |store| add_segments(store, "events", 1)),
    ("offloading", "put manifests", |store| {
        // The age limit does not start an upload by itself.
        store.topic_with("events", TopicConfig::new().local_retention(Duration::from_secs(60))).unwrap();
    }),
    ("a deletion of offloaded records", "delete topics", |store| {
        partition(store, "events").delete_before(8).unwrap();
    }),
    ("a second topic", "put topics", |store| {
        store.topic_with("table", rolling().compacted(true)).unwrap();
        add_segments(store, "table", 2);
    }),
    ("compaction", "delete topics", |store| store.run_maintenance().unwrap()),
    ("a deletion of a topic", "delete topics", |store| store.delete_topic("table").unwrap()),
];

/// Returns a closed store with three records that was never uploaded.
fn new_disk() -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let store = Store::builder().custom_backend(disk.clone()).open("/data").unwrap();
    store.topic_with("events", rolling()).unwrap();
    add_segments(&store, "events", 1);
    store.close().unwrap();
    disk
}

/// Runs `step`, or else the first upload, with `fault` at each request. Returns the state after an undisturbed run.
fn disturb(disk: &PowerLoss, base: &Client, step: Option<Step>, fault: Fault) -> (Arc<PowerLoss>, Client) {
    let (name, request, change) = step.unwrap_or(("the first upload", "put topics", |_| {}));
    let previous = step.map(|_| with_restored(&base.other().archive(), view)).unwrap_or_default();
    let (next_disk, next) = (copy(disk), base.fork());
    let start = |disk: &Arc<PowerLoss>, client: &Client, arm: &dyn Fn()| {
        let store = step.map(|_| open(disk, client));
        arm();
        let store = store.unwrap_or_else(|| try_open(disk.clone(), client).unwrap());
        change(&store);
        let is_flushed = client.disturbed().is_none() && store.flush_archive().is_ok();
        (store, is_flushed)
    };
    let (store, _) = start(&next_disk, &next, &|| next.state().requests.clear());
    let requests = next.state().requests.clone();
    let new = view(&store);
    store.close().unwrap();
    assert!(previous != new && requests.iter().any(|one| one.contains(request)), "{name}: {requests:#?}");
    sweep(0.., 8, |skip| {
        let skip = skip as usize;
        // A read has no effect that could be late or unacknowledged.
        let is_read = requests.get(skip).is_some_and(|one| one.starts_with("list") || one.starts_with("get"));
        if is_read && !matches!(fault, Fault::Fail | Fault::Kill) {
            return true;
        }
        let (mut disk, mut client) = (copy(disk), base.fork());
        let (mut store, is_flushed) = start(&disk, &client, &|| client.inject(skip, fault));
        let Some(disturbed) = client.disturbed() else { return false };
        println!("{name}: {fault:?} at request {skip}, {disturbed}");
        let interrupted = client.fork();
        if fault == Fault::Kill {
            (disk, client) = (copy(&disk), client.other());
            store = try_open(disk.clone(), &client).unwrap();
        }
        // A manifest that arrives late fails the upload that it overtakes.
        let mut flushed = store.flush_archive();
        if fault == Fault::LateBeforeCommit {
            flushed = flushed.or_else(|_| store.flush_archive());
        }
        flushed.unwrap();
        if matches!(fault, Fault::Late | Fault::LateBeforeCommit) {
            // Only the next writer looks for an object that arrives after the cleanup.
            client.deliver();
            store.close().unwrap();
            store = open(&disk, &client);
        }
        assert_exact(&client);
        assert_eq!(view(&store), new);

        // Each manifest is restored once, because a restore depends only on it and on its verified objects.
        let mut restored = None;
        let is_finished = interrupted.archive().contents().is_ok_and(|contents| contents.warnings.is_empty());
        assert!(is_finished || step.is_none());
        if is_finished {
            assert!(interrupted.archive().verify(|_| {}).unwrap().problems.is_empty());
            restored = (interrupted.manifest() != base.manifest())
                .then(|| with_restored(&interrupted.archive(), view));
        }
        let state = restored.as_ref().unwrap_or(&previous);
        assert!(*state == new || (*state == previous && !is_flushed), "{state:?}");
        if *state != new || client.manifest() != interrupted.manifest() {
            assert_eq!(with_restored(&client.other().archive(), view), new);
        }
        true
    });
    (next_disk, next)
}

fn sweep_scenario(fault: Fault) {
    let (mut disk, mut client) = disturb(&new_disk(), &Client::default(), None, fault);
    for step in STEPS {
        (disk, client) = disturb(&disk, &client, Some(step), fault);
    }
    let events = open(&disk, &client.other()).stats().partitions.remove(0);
    assert_eq!((events.start_offset, events.local_start_offset), (8, 10));
    let large: Step = ("a multipart segment", "complete", |store| {
        let config = TopicConfig::new().set("segment.index.bytes", 1200);
        let topic = store.topic_with("large", config).unwrap();
        for byte in 0..9 {
            topic.append(Record::new(vec![byte; 950_000])).unwrap().wait().unwrap();
        }
    });
    disturb(&disk, &client, Some(large), fault);
}

#[test]
fn a_failure_of_any_request_loses_nothing() {
    sweep_scenario(Fault::Fail);
}

#[test]
fn a_lost_reply_to_any_request_loses_nothing() {
    sweep_scenario(Fault::LostReply);
}

#[test]
fn a_request_that_arrives_during_the_next_upload_loses_nothing() {
    sweep_scenario(Fault::LateBeforeCommit);
}

#[test]
fn a_request_that_arrives_after_the_next_upload_loses_nothing() {
    sweep_scenario(Fault::Late);
}

#[test]
fn a_kill_at_any_request_loses_nothing() {
    sweep_scenario(Fault::Kill);
}

/// Offloads twice, with a deletion in between. Sets `deleted` to the lowest and the highest possible start offset.
fn offload_twice(store: &Store, deleted: &mut [u64; 2]) -> kseg_store::Result<()> {
    store.topic_with("events", TopicConfig::new().local_retention(Duration::from_secs(60)))?;
    store.flush_archive()?;
    deleted[1] = 4;
    store.topic("events")?.partition(0)?.delete_before(4)?;
    deleted[0] = 4;
    store.run_maintenance()?;
    store.flush_archive()
}

/// Returns a closed store with nine records in three segments, none of them uploaded.
fn three_segments() -> Arc<PowerLoss> {
    let disk = new_disk();
    let store = Store::builder().custom_backend(disk.clone()).open("/data").unwrap();
    add_segments(&store, "events", 2);
    store.close().unwrap();
    disk
}

/// Checks that the store has all nine records that are not deleted, and finishes offloading them.
fn assert_recovers(disk: &Arc<PowerLoss>, client: &Client, deleted: [u64; 2]) {
    let report = Verifier::new(&disk.after(Loss::Nothing)).directory("/data".as_ref()).unwrap();
    assert!(report.findings.iter().all(|finding| finding.problem != Problem::OffsetGap), "{report:?}");
    let store = open(disk, client);
    let start = partition(&store, "events").start_offset();
    assert!(deleted.contains(&start), "the start offset is {start}");
    assert_records(partition(&store, "events").read_all().unwrap(), start..9);
    offload_twice(&store, &mut [0; 2]).unwrap();
    assert_eq!(store.stats().partitions[0].local_start_offset, 9);
    assert_exact(client);
    assert_records(partition(&store, "events").read_all().unwrap(), 4..9);
}

#[test]
fn a_power_loss_at_any_call_of_offloading_loses_nothing() {
    let base = three_segments();
    sweep_copies(&base, 12, |disk, call| {
        let (client, mut deleted) = (Client::default(), [0; 2]);
        disk.cut_at(call);
        let result = try_open(disk.clone(), &client).and_then(|store| offload_twice(&store, &mut deleted));
        for loss in [Loss::Everything, Loss::Random(call)] {
            println!("{loss:?} lost at call {call}");
            assert_recovers(&Arc::new(disk.after(loss)), &client.fork(), deleted);
        }
        if !disk.is_off() {
            result.unwrap();
            return false;
        }
        true
    });
}

#[test]
fn a_failure_of_any_local_call_of_offloading_loses_nothing() {
    let base = three_segments();
    sweep_copies(&base, 6, |disk, call| {
        let (client, mut deleted, call) = (Client::default(), [0; 2], call + 1);
        let faulty = Arc::new(Faulty::new(disk.clone()));
        let store = try_open(faulty.clone(), &client).unwrap();
        store.flush_archive().unwrap();
        println!("failure at call {call}");
        faulty.inject(kseg_io_backends::Fault::on_any().nth(call));
        let result = offload_twice(&store, &mut deleted);
        if faulty.fired() == 0 {
            result.unwrap();
            return false;
        }
        // A partition that has gone offline may fail a read, but must not skip a record.
        let events = partition(&store, "events");
        if let Ok(records) = events.read_all().and_then(Iterator::collect::<Result<Vec<_>, _>>) {
            assert!(deleted.contains(&events.start_offset()));
            assert_records(records.into_iter().map(Ok), events.start_offset()..9);
        }
        drop((events, store));
        assert_recovers(&disk, &client.other(), deleted);
        true
    });
}

#[test]
fn a_lost_segment_of_a_compacted_topic_stays_in_the_archive() {
    let fixture = Fixture::new();
    let store = fixture.plain();
    store.topic_with("table", rolling().compacted(true)).unwrap();
    partition(&store, "table")
        .append(Record::new("only").key("first").timestamp(time(0)))
        .unwrap()
        .wait()
        .unwrap();
    add_segments(&store, "table", 3);
    store.run_maintenance().unwrap();
    store.close().unwrap();
    fixture.archive.push(fixture.path("data")).unwrap();
    let before = view(&fixture.restored());
    for extension in ["log", "index", "timeindex"] {
        std::fs::remove_file(fixture.path(&format!("data/table-0/{:020}.{extension}", 0))).unwrap();
    }
    fixture.archive.push(fixture.path("data")).unwrap();
    assert_eq!(view(&fixture.restored()), before);
}

/// The directory of the fixture. Setting it makes the test run as the child process.
const CHILD: &str = "KSEG_ARCHIVE_KILL_DIR";

/// Appends, uploads and offloads, and prints the acknowledged and the archived end offset, until it is killed.
fn child(dir: &str) -> ! {
    std::thread::spawn(|| {
        // Standard input closes if the parent fails.
        drop(std::io::stdin().read_to_end(&mut Vec::new()));
        std::process::exit(1)
    });
    let archive = Archive::open(&format!("file://{dir}/bucket")).unwrap().upload_interval(Duration::ZERO);
    let archive = archive.grace_period(Duration::ZERO);
    let store = Store::builder().archive(archive).open(format!("{dir}/data")).unwrap();
    store.topic_with("events", rolling().local_retention_bytes(10_000)).unwrap();
    loop {
        let end = add_segment(&store, "events").unwrap();
        let archived = store.stats().partitions[0].archived_offset.unwrap_or(0);
        println!("\nends {end} {archived}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_killed_process_leaves_an_archive_that_restores_and_continues() {
    if let Ok(dir) = std::env::var(CHILD) {
        child(&dir);
    }
    let (fixture, mut end) = (Fixture::new(), 0);
    for _ in 0..6 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "faults::a_killed_process_leaves_an_archive_that_restores_and_continues"])
            .arg("--nocapture")
            .env(CHILD, fixture.temp.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let parse = |line: String| {
            let (end, archived) = line.strip_prefix("ends ")?.split_once(' ')?;
            Some((end.parse::<u64>().ok()?, archived.parse::<u64>().ok()?))
        };
        let first = lines.by_ref().filter_map(parse).find(|&(_, archived)| archived > end).unwrap();
        std::thread::sleep(Duration::from_millis(fastrand::u64(..100)));
        child.kill().unwrap();
        child.wait().unwrap();
        let archived;
        (end, archived) = lines.filter_map(parse).fold(first, |a, b| (a.0.max(b.0), a.1.max(b.1)));
        with_restored(&fixture.archive, |store| {
            let events = partition(store, "events");
            assert!(events.end_offset() >= archived);
            assert_records(events.read_all().unwrap(), 0..events.end_offset());
        });
    }
    let store = fixture.attached();
    store.flush_archive().unwrap();
    let events = partition(&store, "events");
    assert!(events.end_offset() >= end && store.stats().partitions[0].local_start_offset > 0);
    assert_records(events.read_all().unwrap(), 0..events.end_offset());
    let report = fixture.archive.verify(|_| {}).unwrap();
    assert_eq!(crate::fixture::files(&fixture.path("bucket")).len(), report.objects + 2);
    assert!(report.problems.is_empty(), "{report:?}");
}
