//! Pushes of a directory in which the files of some partitions cannot be read.

use std::fs;
use std::path::{Path, PathBuf};

use kseg_archive::Archive;
use kseg_format::Uuid;
use kseg_format::checkpoint::checkpoint_files::HIGH_WATERMARKS;
use kseg_format::metadata_files::PartitionMetadata;
use kseg_io_backends::{Backend, StdBackend};
use kseg_log::internal::own_files::POSITIONS_TOPIC;
use kseg_store::{Record, Store, TopicConfig};

use crate::broker::{batches, write_identity};
use crate::fixture::{Fixture, assert_records, fill, partition};
use crate::records::assert_has;
use crate::sample::some;
use crate::scratch::scratch;
use crate::server::Client;
use crate::simulation::simulate;

const ACTIVE: &str = "00000000000000000000.log";
const ID: &str = PartitionMetadata::FILE_NAME;
const START: &str = kseg_log::internal::own_files::LOG_START;

/// An object that takes the place of a file. None of them depends on permissions.
#[derive(Clone, Copy, Debug)]
enum Obstacle {
    Directory,
    Loop,
    Garbage,
}

/// Replaces `path`, and returns a function that puts it back.
fn obstruct(fixture: &Fixture, path: &str, obstacle: Obstacle) -> impl FnOnce() + use<> {
    let (saved, path) = (fixture.path(&path.replace('/', "_")), fixture.path("data").join(path));
    let existed = fs::rename(&path, &saved).is_ok();
    match obstacle {
        Obstacle::Directory => fs::create_dir(&path),
        Obstacle::Loop => std::os::unix::fs::symlink(&path, &path),
        Obstacle::Garbage => fs::write(&path, "garbage"),
    }
    .unwrap();

    move || {
        fs::remove_file(&path).or_else(|_| fs::remove_dir(&path)).unwrap();
        if existed {
            fs::rename(saved, path).unwrap();
        }
    }
}

/// Returns the name and the end offsets of each archived topic.
fn ends(archive: &Archive) -> String {
    let describe = |topic: &kseg_archive::ArchivedTopic| {
        let ends = Vec::from_iter(topic.partitions.iter().map(|one| one.end_offset));
        format!("{}{ends:?}", topic.name)
    };
    Vec::from_iter(archive.contents().unwrap().topics.iter().map(describe)).join(" ")
}

/// Checks that `verify` and `restore` report exactly these partitions, each with the start of its missing offsets.
#[track_caller]
fn assert_gaps(archive: &Archive, expected: &[(&str, u64)]) {
    let (dir, verified) = (scratch(), archive.verify(|_| {}).unwrap());
    let restored = archive.restore(dir.path()).unwrap();
    assert_eq!((restored.is_complete, verified.problems.len()), (expected.is_empty(), expected.len()));
    assert_eq!(restored.gaps.len(), expected.len());
    for (gap, (name, start)) in restored.gaps.iter().zip(expected) {
        assert_has(gap.to_string(), &format!("{name}: offsets from {start} on"));
    }
}

fn append(store: &Store, count: u64) {
    for name in ["bad", "good", "worse"] {
        fill(&partition(store, name), count);
    }
}

#[test]
fn a_store_is_pushed_without_its_unreadable_partitions() {
    use Obstacle::{Directory, Loop};
    let cases = [(ACTIVE, Loop), (ID, Directory), (START, Directory)];
    for state in ["closed", "unsealed", "open"] {
        // Without the final list of segments, a directory in the place of one counts as a lost segment.
        let other = (state == "closed").then_some((ACTIVE, Directory));
        for (file, obstacle) in some(2, cases.into_iter().chain(other)) {
            println!("{state} {file} {obstacle:?}");
            let fixture = Fixture::new();
            let (archive, dir) = (&fixture.archive, fixture.path("data"));
            fixture.edit(|store| append(store, 3));
            archive.push(&dir).unwrap();
            let before = archive.contents().unwrap().topics.remove(0);

            fixture.edit(|store| append(store, 2));
            let _writer = (state == "open").then(|| fixture.plain());
            if state == "unsealed" {
                fixture.remove_seal();
            }
            let repairs =
                ["bad", "worse"].map(|name| obstruct(&fixture, &format!("{name}-0/{file}"), obstacle));

            let error = archive.pusher(&dir).unwrap().force(true).push(|_| {}).unwrap_err();
            assert_has(&error, "bad-0 was not uploaded");
            assert_eq!(ends(archive), "bad[3] good[5] worse[3]");
            assert_eq!(archive.contents().unwrap().topics[0], before);
            assert!(!archive.restore(fixture.path("partial")).unwrap().is_complete);
            assert_eq!(archive.verify(|_| {}).unwrap().gaps.len(), 2);

            repairs.into_iter().for_each(|repair| repair());
            archive.push(&dir).unwrap();
            assert_gaps(archive, &[]);
            assert_records(partition(&fixture.restored(), "bad").read_all().unwrap(), 0..5);
        }
    }
}

#[test]
fn pushes_finish_while_the_writer_appends_to_an_unreadable_partition() {
    let fixture = Fixture::new();
    let store = fixture.plain();
    append(&store, 3);
    let _repair = obstruct(&fixture, &format!("bad-0/{START}"), Obstacle::Directory);

    std::thread::scope(|scope| {
        let pushes = scope.spawn(|| {
            for _ in 0..3 {
                let last = partition(&store, "good").append(Record::new("value")).unwrap().wait().unwrap();
                assert_has(fixture.archive.push(fixture.path("data")).unwrap_err(), "bad-0 was not uploaded");
                assert!(fixture.archive.contents().unwrap().topics[1].partitions[0].end_offset > last);
            }
        });
        while !pushes.is_finished() {
            for name in ["bad", "good"] {
                partition(&store, name).append(Record::new("value")).unwrap().wait().unwrap();
            }
        }
    });
    assert_gaps(&fixture.archive, &[("bad-0", 0)]);
}

#[test]
fn a_backup_fails_as_a_whole_and_a_push_reports_the_gap() {
    let fixture = Fixture::new();
    let (archive, dir) = (&fixture.archive, fixture.path("data"));
    fixture.edit(|store| append(store, 3));
    let _repair = obstruct(&fixture, &format!("bad-0/{ACTIVE}"), Obstacle::Loop);

    assert_has(
        Store::open_read_only(&dir).unwrap().backup(fixture.path("copy"), |_, _| {}).unwrap_err(),
        "bad-0",
    );
    assert_has(archive.push(&dir).unwrap_err(), "bad-0 was not uploaded");
    assert_gaps(archive, &[("bad-0", 0)]);
    assert!(archive.restorer().topic("good").run(fixture.path("good"), |_| {}).unwrap().is_complete);
}

#[test]
fn an_extra_folder_is_left_out_and_keeps_the_partition_count() {
    let fixture = Fixture::new();
    fixture.edit(|store| {
        store.topic_with("bad", TopicConfig::new()).unwrap();
        append(store, 3);
    });
    fs::create_dir(fixture.path("data/bad-7")).unwrap();

    assert_has(fixture.archive.push(fixture.path("data")).unwrap_err(), "bad-7 was not uploaded");
    assert_eq!(ends(&fixture.archive), "bad[3] good[3] worse[3]");

    fs::remove_dir(fixture.path("data/bad-7")).unwrap();
    fixture.archive.push(fixture.path("data")).unwrap();
    assert_gaps(&fixture.archive, &[]);
}

#[test]
fn a_folder_with_the_id_of_another_topic_is_left_out() {
    simulate(0, || {
        let (fixture, client) = (Fixture::new(), Client::default());
        fixture.edit(|store| append(store, 3));
        let id = PartitionMetadata::new(Uuid::from_bytes([9; 16])).to_bytes();
        fs::write(fixture.path("data/bad-0").join(ID), id).unwrap();

        assert_has(client.archive().push(fixture.path("data")).unwrap_err(), "bad-0 was not uploaded");
        assert_eq!(ends(&client.archive()), "bad[0] good[3] worse[3]");
    });
}

#[test]
fn unreadable_positions_keep_their_archived_values() {
    let fixture = Fixture::new();
    let advance = |position| {
        fixture.edit(|store| {
            append(store, 3);
            partition(store, "good").save_position("reader", position).unwrap();
        })
    };
    advance(2);
    fixture.archive.push(fixture.path("data")).unwrap();
    advance(5);
    let _repair = obstruct(&fixture, &format!("{POSITIONS_TOPIC}-0/{ACTIVE}"), Obstacle::Loop);

    assert_has(fixture.archive.push(fixture.path("data")).unwrap_err(), POSITIONS_TOPIC);
    assert_eq!(ends(&fixture.archive), "bad[6] good[6] worse[6]");
    assert_has(fixture.archive.verify(|_| {}).unwrap().warnings, "positions could not be read");
    assert_eq!(partition(&fixture.restored(), "good").position("reader").unwrap(), Some(2));
}

/// Gives each partition of a broker's directory `end` records.
fn write_broker(dir: &Path, end: i64) {
    let partitions = [("bad", 0, 1), ("good", 0, 2), ("good", 1, 2)];
    let mut checkpoint = format!("0\n{}\n", partitions.len());
    for (topic, index, id) in partitions {
        let folder: PathBuf = dir.join(format!("{topic}-{index}"));
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join(ID), PartitionMetadata::new(Uuid::from_bytes([id; 16])).to_bytes()).unwrap();
        fs::write(folder.join(ACTIVE), batches(0..end, 0)).unwrap();
        checkpoint += &format!("{topic} {index} {end}\n");
    }
    fs::write(dir.join(HIGH_WATERMARKS), checkpoint).unwrap();
    write_identity(dir, 1);
}

#[test]
fn a_broker_is_pushed_without_its_unreadable_partitions() {
    let cases = [(ACTIVE, Obstacle::Loop), (ID, Obstacle::Directory), (ID, Obstacle::Garbage)];
    for (is_running, (file, obstacle)) in cases.into_iter().flat_map(|case| [(false, case), (true, case)]) {
        println!("{is_running} {file} {obstacle:?}");
        let fixture = Fixture::new();
        let (archive, dir) = (&fixture.archive, fixture.path("data"));
        write_broker(&dir, 3);
        let _lock = is_running.then(|| StdBackend::new().names().lock(&dir.join(".lock")).unwrap());
        let push_obstructed = || {
            let repairs =
                ["bad-0", "good-1"].map(|name| obstruct(&fixture, &format!("{name}/{file}"), obstacle));
            let error = archive.pusher(&dir).unwrap().force(true).push(|_| {}).unwrap_err();
            assert_has(error, "bad-0 was not uploaded");
            repairs.into_iter().for_each(|repair| repair());
        };

        push_obstructed();
        assert_eq!(ends(archive), "good[3, 0]");
        assert_gaps(archive, &[("bad-0", 0), ("good-1", 0)]);
        archive.push(&dir).unwrap();
        let before = archive.contents().unwrap().topics.remove(0);

        write_broker(&dir, 5);
        push_obstructed();
        assert_eq!(ends(archive), "bad[3] good[5, 3]");
        assert_eq!(archive.contents().unwrap().topics[0], before);
        assert_gaps(archive, &[("bad-0", 3), ("good-1", 3)]);

        archive.push(&dir).unwrap();
        assert_eq!(ends(archive), "bad[5] good[5, 5]");
        assert_gaps(archive, &[]);
    }
}
