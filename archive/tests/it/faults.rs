//! Faults that the simulation does not have: in multipart uploads, lost segments and real kills.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kseg_archive::Archive;
use kseg_io_backends::{Call, Faulty};
use kseg_store::{Record, Store};

use crate::fixture::{Fixture, assert_records, partition, time};
use crate::sample::{for_this_test, points, random_seed, size};
use crate::server::{Client, FAULTS, Fault};
use crate::stores::{CONSUMER, add_segment, assert_exact, rolling, try_open, uploaded, view, with_restored};
use crate::sweep::sweep;

fn add_segments(store: &Store, topic: &str, count: usize) {
    for _ in 0..count {
        add_segment(store, topic).unwrap();
    }
}

#[test]
fn one_failed_read_leaves_no_gap_and_no_old_position() {
    sweep(1.., 1, |read| {
        let (disk, client) = uploaded();
        let faulty = Arc::new(Faulty::new(disk));
        let store = try_open(faulty.clone(), &client).unwrap();
        store.flush_archive().unwrap();
        let previous = view(&store);

        add_segment(&store, "events").unwrap();
        partition(&store, "events").save_position(CONSUMER, 13).unwrap();
        store.flush_to_segments().unwrap();
        let new = view(&store);

        faulty.inject(kseg_io_backends::Fault::on(Call::Read).nth(read));
        let flushed = futures::executor::block_on(store.flush_archive_async());

        let restored = with_restored(&client.fork().archive(), view);
        assert!(restored == new || (restored == previous && flushed.is_err()), "read {read}: {restored:?}");
        assert!(faulty.fired() > 0 || read > 2);
        faulty.fired() > 0
    });
}

#[test]
fn a_fault_at_any_request_of_a_multipart_upload_loses_nothing() {
    let fixture = Fixture::new();
    let dir = fixture.path("data");
    let base = Client::default();
    // A slow upload records its progress, which would add a new topic to the previous state.
    let previous = fixture.change(|store| {
        store.topic("large").unwrap();
        view(store)
    });
    base.archive().push(&dir).unwrap();

    let new = fixture.change(|store| {
        let topic = store.topic("large").unwrap();
        for byte in 0..9 {
            topic.append(Record::new(vec![byte; 950_000])).unwrap().wait().unwrap();
        }
        view(store)
    });
    let undisturbed = base.fork();
    undisturbed.archive().push(&dir).unwrap();
    let requests = undisturbed.state().requests.clone();
    let first = requests.iter().position(|request| request.starts_with("start")).unwrap();

    for point in points(0..((requests.len() - first) * FAULTS.len()) as u64, 24) {
        let skip = first + point as usize / FAULTS.len();
        let fault = FAULTS[point as usize % FAULTS.len()];
        println!("{fault:?} at {}", requests[skip]);

        let client = base.fork();
        client.inject(skip, fault);
        let mut pusher = client.archive().divide_waits(1000).pusher(&dir).unwrap();
        let is_pushed = pusher.push(|_| {}).is_ok();
        let restored = with_restored(&client.fork().archive(), view);
        assert!(restored == new || (restored == previous && !is_pushed), "{restored:?}");

        if fault == Fault::LateBeforeCommit {
            // A manifest that arrives late fails the upload that it overtakes.
            pusher.push(|_| {}).ok();
        }
        if fault != Fault::Kill {
            pusher.push(|_| {}).unwrap();
        }
        if !matches!(fault, Fault::Fail | Fault::LostReply) {
            // Only the next writer looks for an object that arrives after the cleanup.
            client.deliver();
            client.other().archive().push(&dir).unwrap();
        }

        assert_exact(&client);
        assert_eq!(with_restored(&client.other().archive(), view), new);
    }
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
    let mut rng = fastrand::Rng::with_seed(for_this_test(random_seed()));
    for _ in 0..size(2, 6) {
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
        std::thread::sleep(Duration::from_millis(rng.u64(..100)));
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
    assert_eq!(crate::fixture::files(&fixture.path("bucket")).len(), report.objects + 3);
    assert!(report.problems.is_empty(), "{report:?}");
}
