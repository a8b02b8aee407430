//! A closed state that `cp` has copied over the files of another moment.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use kseg_io_backends::{Backend, Call, Fault, Faulty, Loss, PowerLoss};
use kseg_repair::{Severity, Verifier};
use kseg_store::{Partition, Record, Store, TopicConfig};
use tempfile::TempDir;

use crate::copies;
use crate::copy_over::copied_over;
use crate::image::as_image;
use crate::real_store::{open, open_read_only};

/// The offsets and the values of each partition.
type Contents = BTreeMap<String, (Range<u64>, Vec<Vec<u8>>)>;

/// What a program does between two moments.
type Change = fn(&Store);

const CHANGES: [(&str, Change); 6] = [
    ("a deletion", |store| orders(store).delete_before(30).unwrap()),
    ("new segments", |store| {
        fill(&orders(store), 40);
        orders(store).delete_before(55).unwrap();
    }),
    ("the first positions", |store| {
        orders(store).save_position("billing", 20).unwrap();
    }),
    ("a new topic", |store| fill(&store.topic("later").unwrap().partition(0).unwrap(), 3)),
    ("the first records", |store| fill(&store.topic("orders").unwrap().partition(1).unwrap(), 40)),
    ("a topic of the same name", |store| {
        store.delete_topic("orders").unwrap();
        fill(&orders(store), 45);
    }),
];

/// The paths of one trial.
struct Trial {
    dir: TempDir,
}

impl Trial {
    /// Creates `data`, with `idle` partitions besides those in use.
    fn new(idle: u32) -> (Trial, Store) {
        let trial = Trial { dir: tempfile::tempdir().unwrap() };
        let store = open(trial.path("data")).unwrap();

        store.topic_with("idle", TopicConfig::new().partitions(idle)).unwrap();
        fill(&orders(&store), 30);
        orders(&store).delete_before(2).unwrap();
        (trial, store)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn copy(&self, flag: &str, from: &str, to: &str) {
        let status = Command::new("cp").arg(flag).arg(self.path(from).join(".")).arg(self.path(to)).status();
        assert!(status.unwrap().success());
    }

    /// Checks that a reader and two writers find the contents of `source` in `target`.
    fn check(&self, source: &str, target: &str, case: &str) {
        let (expected, target) = (read_only(&self.path(source)), self.path(target));
        assert_eq!(read_only(&target), expected, "a reader after {case}");
        self.copy("-a", source, "alone");
        let positions = orders(&open(self.path("alone")).unwrap()).positions().unwrap();
        fs::remove_dir_all(self.path("alone")).unwrap();

        for _ in 0..2 {
            let store = open(&target).unwrap_or_else(|error| panic!("{case}: {error}"));
            assert_eq!(contents(&store), expected, "{case}");
            assert_eq!(orders(&store).positions().unwrap(), positions, "{case}");
            store.close().unwrap();
        }

        let report = Verifier::new(&*crate::real_files::backend()).directory(&target).unwrap();
        let errors = Vec::from_iter(report.findings.iter().filter(|found| found.severity == Severity::Error));
        assert!(errors.is_empty(), "{case}: {errors:?}");
    }
}

fn orders(store: &Store) -> Partition {
    let config = TopicConfig::new().partitions(2).segment_bytes(1 << 20);
    store.topic_with("orders", config).unwrap().partition(0).unwrap()
}

/// Appends records of which about twenty fill a segment.
fn fill(partition: &Partition, count: u8) {
    for _ in 0..count {
        let value = vec![count ^ partition.end_offset() as u8; 50_000];
        partition.append(Record::new(value)).unwrap().wait().unwrap();
    }
}

/// Keeps the messages of failed assertions short.
fn summary(value: Option<&[u8]>) -> Vec<u8> {
    value.unwrap()[..1].to_vec()
}

fn contents(store: &Store) -> Contents {
    let mut found = Contents::new();
    for name in store.topics() {
        for (index, partition) in store.topic(&name).unwrap().partitions().iter().enumerate() {
            let values = partition.read_all().unwrap().map(|record| summary(record.unwrap().value()));
            let offsets = partition.start_offset()..partition.end_offset();
            found.insert(format!("{name}-{index}"), (offsets, values.collect()));
        }
    }
    found
}

fn read_only(path: &Path) -> Contents {
    let store = open_read_only(path).unwrap();
    let mut found = Contents::new();
    for name in store.topics().unwrap() {
        for (index, partition) in store.topic(&name).unwrap().partitions().iter().enumerate() {
            let values = partition.read_all().unwrap().map(|record| summary(record.unwrap().value()));
            let offsets = partition.start_offset().unwrap()..partition.end_offset().unwrap();
            found.insert(format!("{name}-{index}"), (offsets, values.collect()));
        }
    }
    found
}

/// Copies a backup and a closed store over later states, and the last state over the earlier ones.
fn check_all_orders(flag: &str, idle: u32, changes: &[(&str, Change)]) {
    for (what, change) in changes {
        let (trial, store) = Trial::new(idle);
        store.backup(trial.path("backup")).unwrap();
        store.close().unwrap();
        trial.copy("-a", "data", "earlier");

        let store = open(trial.path("data")).unwrap();
        change(&store);
        orders(&store).append(Record::new("only in the journal")).unwrap().wait().unwrap();
        copies::copy(&trial.path("data"), &trial.path("killed"));
        store.close().unwrap();

        let pairs = [("backup", "data"), ("backup", "killed"), ("earlier", "data"), ("earlier", "killed")];
        for (top, below) in pairs.into_iter().chain([("data", "earlier"), ("data", "backup")]) {
            trial.copy("-a", below, "mixed");
            trial.copy(flag, top, "mixed");
            trial.check(top, "mixed", &format!("{what}, and cp {flag} of {top} over {below}"));
            fs::remove_dir_all(trial.path("mixed")).unwrap();
        }
    }
}

#[test]
fn a_copy_with_its_times_replaces_another_moment() {
    check_all_orders("-a", 1, &CHANGES);
}

#[test]
fn a_copy_without_its_times_replaces_another_moment() {
    check_all_orders("-r", 1, &CHANGES);
}

#[test]
fn a_copy_replaces_another_moment_of_a_large_store() {
    check_all_orders("-r", 64, &CHANGES[1..2]);
}

#[test]
fn a_restore_reports_what_it_sets_aside_and_keeps_the_backup() {
    let (trial, store) = Trial::new(1);
    store.backup(trial.path("backup")).unwrap();
    let expected = contents(&store);
    orders(&store).delete_before(30).unwrap();
    store.close().unwrap();

    trial.copy("-a", "backup", "data");
    let store = open(trial.path("data")).unwrap();
    let report = store.recovery().to_string();
    assert!(report.contains("orders-0") && report.contains("set aside"), "{report}");

    store.backup(trial.path("backup")).unwrap();
    assert_eq!(read_only(&trial.path("backup")), expected);
}

#[test]
fn an_older_log_start_revives_no_record() {
    let (trial, store) = Trial::new(1);
    store.close().unwrap();
    let older = fs::read(trial.path("data/orders-0/kseg-log-start")).unwrap();

    let store = open(trial.path("data")).unwrap();
    orders(&store).delete_before(9).unwrap();
    store.close().unwrap();
    trial.copy("-a", "data", "closed");
    let store = open(trial.path("data")).unwrap();
    fill(&orders(&store), 1);
    copies::copy(&trial.path("data"), &trial.path("killed"));
    store.close().unwrap();

    for (name, end) in [("closed", 30), ("killed", 31)] {
        fs::write(trial.path(name).join("orders-0/kseg-log-start"), &older).unwrap();
        assert_eq!(read_only(&trial.path(name))["orders-0"].0, 9..end, "a reader of {name}");
        assert_eq!(contents(&open(trial.path(name)).unwrap())["orders-0"].0, 9..end, "{name}");
    }
}

#[test]
fn a_removed_lock_file_admits_no_second_store() {
    let (trial, store) = Trial::new(1);
    fs::remove_file(trial.path("data/.lock")).unwrap();

    let error = open(trial.path("data")).unwrap_err();
    assert!(matches!(error, kseg_store::Error::Locked { .. }), "{error}");
    assert!(!error.to_string().contains(".lock"), "{error}");

    store.close().unwrap();
    assert_eq!(orders(&open(trial.path("data")).unwrap()).end_offset(), 30);
}

/// Returns the disk of a closed store with two records, and its contents.
fn closed_in_memory() -> (Arc<PowerLoss>, Contents) {
    let disk = Arc::new(PowerLoss::new());
    let store = crate::topics::open(disk.clone());
    fill(&orders(&store), 2);

    let found = contents(&store);
    store.close().unwrap();
    (disk, found)
}

fn restored(closed: &PowerLoss, below: &PowerLoss) -> Store {
    crate::topics::open(copied_over(closed, below, Path::new("/data")))
}

/// Runs `work` on a store that lacks descriptors from its `nth` call on, and closes it. Returns whether a call has failed.
fn run_without_descriptors(disk: &Arc<PowerLoss>, nth: u64, work: Change) -> bool {
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let store = crate::topics::open(faulty.clone());

    faulty.inject(Fault::on_any().nth(nth).always().error(Fault::EMFILE));
    work(&store);
    let has_failed = faulty.fired() > 0;

    faulty.clear();
    drop(store.close());
    has_failed
}

#[test]
fn a_restore_undoes_a_deletion_that_was_killed_at_any_call() {
    let (closed, expected) = closed_in_memory();

    for is_image in [false, true] {
        for calls in 0.. {
            let disk = Arc::new(closed.after(Loss::Nothing));
            let store = crate::topics::open(if is_image { as_image(disk.clone()) } else { disk.clone() });
            disk.cut_at(disk.calls() + calls);
            let is_done = store.delete_topic("orders").is_ok();

            assert_eq!(contents(&restored(&closed, &disk)), expected, "{calls} calls, image: {is_image}");
            if is_done {
                break;
            }
        }
    }
}

#[test]
fn a_restore_undoes_the_unfinished_deletion_of_a_closed_store() {
    let (closed, expected) = closed_in_memory();
    let disk = Arc::new(closed.after(Loss::Nothing));
    let faulty = Arc::new(Faulty::new(disk.clone()));
    let store = crate::topics::open(faulty.clone());

    faulty.inject(Fault::on(Call::Rename).under("/data/orders-0").always().error(Fault::EACCES));
    store.delete_topic("orders").unwrap_err();
    store.close().unwrap();

    let mixed = copied_over(&closed, &disk, Path::new("/data"));
    let reader = crate::topics::builder(mixed.clone()).open_read_only("/data").unwrap();
    assert_eq!(reader.topics().unwrap(), ["orders"]);
    assert_eq!(contents(&crate::topics::open(mixed)), expected);
}

#[test]
fn a_restore_ignores_the_journal_that_a_shutdown_on_a_full_disk_has_kept() {
    let (closed, expected) = closed_in_memory();
    let disk = Arc::new(closed.after(Loss::Nothing));
    let store = crate::topics::open(disk.clone());
    fill(&orders(&store), 2);
    store.flush_to_segments().unwrap();
    store.close().unwrap();

    let faulty = Arc::new(Faulty::new(disk.clone()));
    let store = crate::topics::open(faulty.clone());
    let mut transaction = store.transaction();
    transaction.append(&orders(&store), Record::new("journalled")).unwrap();
    transaction.append(&store.topic("orders").unwrap().partition(1).unwrap(), Record::new("too")).unwrap();
    transaction.commit().unwrap().wait().unwrap();
    faulty.inject(Fault::on(Call::Write).under("/data/orders-0").always().error(Fault::ENOSPC));
    store.close().unwrap();

    let has = |name| disk.names().stat(&Path::new("/data").join(name)).unwrap().is_some();
    assert!(has("kseg-journal.0") && !has("kseg-topics.changes"));
    assert_eq!(contents(&restored(&closed, &disk)), expected);
}

#[test]
fn a_state_that_was_closed_after_a_failed_call_replaces_a_later_one() {
    let calls: [Change; 2] = [
        |store| drop(store.delete_topic("orders")),
        |store| drop(store.topic_with("later", TopicConfig::new().partitions(2))),
    ];
    let (earlier, _) = closed_in_memory();

    for call in calls {
        for nth in 1.. {
            let closed = Arc::new(earlier.after(Loss::Nothing));
            if !run_without_descriptors(&closed, nth, call) {
                break;
            }
            if !crate::shutdown::is_closed(&*closed, "/data") {
                continue;
            }

            let later = Arc::new(closed.after(Loss::Nothing));
            let store = crate::topics::open(later.clone());
            let expected = contents(&store);
            for partition in store.topic_with("later", TopicConfig::new().partitions(2)).unwrap().partitions()
            {
                fill(&partition, 2);
                partition.delete_before(2).unwrap();
            }
            store.close().unwrap();

            assert_eq!(contents(&restored(&closed, &later)), expected, "no descriptors from call {nth} on");
        }
    }
}

#[test]
fn a_copy_sets_aside_the_folder_of_a_creation_that_was_killed_at_any_call() {
    let (earlier, _) = closed_in_memory();

    for nth in 1.. {
        let killed = Arc::new(earlier.after(Loss::Nothing));
        let faulty = Arc::new(Faulty::new(killed.clone()));
        let store = crate::topics::open(faulty.clone());
        faulty.inject(Fault::on(Call::SyncFile).under("/data/later-0").error(Fault::EMFILE));
        killed.cut_at(killed.calls() + nth);
        drop(store.topic("later"));
        if !killed.is_off() {
            break;
        }

        let closed = Arc::new(killed.after(Loss::Nothing));
        let store = crate::topics::open(closed.clone());
        let expected = contents(&store);
        store.close().unwrap();

        assert_eq!(contents(&restored(&closed, &killed)), expected, "killed after {nth} calls");
    }
}

#[test]
fn the_next_close_creates_a_missing_copy_of_the_positions() {
    let closed = Arc::new(PowerLoss::new());
    let faulty = Arc::new(Faulty::new(closed.clone()));
    let store = crate::topics::open(faulty.clone());
    fill(&orders(&store), 2);
    faulty.inject(Fault::on(Call::Open).under("/data/kseg-positions.copy").error(Fault::EMFILE));
    assert_eq!(store.close().unwrap_err().kind(), kseg_store::ErrorKind::ProcessLimit);
    crate::topics::open(closed.clone()).close().unwrap();

    let later = Arc::new(closed.after(Loss::Nothing));
    let store = crate::topics::open(later.clone());
    orders(&store).save_position("billing", 2).unwrap();
    store.close().unwrap();

    assert_eq!(orders(&restored(&closed, &later)).positions().unwrap(), BTreeMap::new());
}

#[test]
fn a_backup_of_a_restored_store_ignores_the_journal_of_its_crash() {
    let (trial, store) = Trial::new(1);
    store.backup(trial.path("backup")).unwrap();
    let expected = contents(&store);
    orders(&store).append(Record::new("discarded")).unwrap().wait().unwrap();
    orders(&store).delete_before(31).unwrap();
    copies::copy(&trial.path("data"), &trial.path("killed"));

    trial.copy("-a", "backup", "killed");
    open_read_only(trial.path("killed")).unwrap().backup(trial.path("next"), |_, _| {}).unwrap();
    assert_eq!(read_only(&trial.path("next")), expected);
}

#[test]
fn a_kill_after_a_restore_hides_no_record_of_an_unused_topic() {
    let (trial, store) = Trial::new(64);
    store.close().unwrap();
    trial.copy("-a", "data", "earlier");

    let store = open(trial.path("data")).unwrap();
    CHANGES[1].1(&store);
    store.delete_topic("idle").unwrap();
    store.close().unwrap();
    trial.copy("-r", "earlier", "data");

    let _unused = open(trial.path("data")).unwrap();
    copies::copy(&trial.path("data"), &trial.path("killed"));
    assert_eq!(contents(&open(trial.path("killed")).unwrap()), read_only(&trial.path("earlier")));
}

#[test]
fn a_change_of_modes_does_not_make_a_moved_folder_left_over() {
    let (trial, store) = Trial::new(1);
    store.close().unwrap();
    let other = open(trial.path("other")).unwrap();
    fill(&other.topic("moved").unwrap().partition(0).unwrap(), 3);
    other.close().unwrap();

    trial.copy("-r", "other/moved-0", "data/moved-0");
    assert!(Command::new("chmod").args(["-R", "o-rwx"]).arg(trial.path("data")).status().unwrap().success());
    assert_eq!(contents(&open(trial.path("data")).unwrap())["moved-0"].0, 0..3);
}

#[test]
fn a_failed_deletion_does_not_look_like_another_moment() {
    let disk = Arc::new(Faulty::new(Arc::new(PowerLoss::new())));
    let open = || crate::topics::builder(disk.clone()).journal_size(0).open("/data").unwrap();
    let store = open();
    fill(&orders(&store), 2);

    disk.inject(Fault::on(Call::SyncDir).under("/data/orders-0").always().error(Fault::EMFILE));
    orders(&store).delete_before(1).unwrap_err();
    disk.clear();
    store.close().unwrap();

    let store = open();
    assert_eq!((orders(&store).start_offset(), store.recovery().to_string()), (0, String::new()));
}
