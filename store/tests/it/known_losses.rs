//! A loss that the files reveal is an error until it is accepted.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kseg_format::Batches;
use kseg_io_backends::{Backend, Call, Fault, Faulty, Kind, Loss, PowerLoss};
use kseg_repair::internal::unattended::{Accept, repair_store};
use kseg_repair::{Severity, Verifier};
use kseg_store::{ErrorKind, Partition, Record, Store, TopicConfig};

use crate::topics::{builder, first, offsets, open, with_fixed_schedule};

const JOURNAL: [&str; 2] = ["kseg-journal.0", "kseg-journal.1"];

type Files = BTreeMap<PathBuf, Vec<u8>>;
type Edit = fn(&mut Files);

fn value(offset: u64, len: usize) -> Vec<u8> {
    let mut value = format!("<record {offset}>").into_bytes();
    value.resize(len, 7);
    value
}

fn append(partition: &Partition, count: u64, len: usize) {
    for _ in 0..count {
        partition.append(Record::new(value(partition.end_offset(), len))).unwrap().wait().unwrap();
    }
}

fn events(store: &Store) -> Partition {
    first(store, "events", TopicConfig::new().segment_bytes(1 << 20))
}

/// Returns the disk of a store that crashed with ten records of `len` bytes in its journal.
fn crashed(loss: Loss, len: usize) -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    append(&events(&store), 10, len);
    Arc::new(disk.after(loss))
}

/// Returns the files under `dir`, by their paths within it.
fn read_files(disk: &dyn Backend, dir: &Path) -> Files {
    let mut files = Files::new();
    for entry in disk.names().list(dir).unwrap() {
        let path = dir.join(&entry.name);
        if entry.kind == Kind::Dir {
            let inner = read_files(disk, &path).into_iter();
            files.extend(inner.map(|(name, bytes)| (Path::new(&entry.name).join(name), bytes)));
        } else {
            files.insert(entry.name.into(), disk.names().read(&path, u64::MAX).unwrap().unwrap());
        }
    }
    files
}

fn position_of(file: &[u8], offset: u64) -> usize {
    let text = format!("<record {offset}>");
    file.windows(text.len()).position(|bytes| bytes == text.as_bytes()).unwrap()
}

fn change(disk: &dyn Backend, name: &str, change: impl FnOnce(&mut [u8])) {
    let path = Path::new("/data").join(name);
    let mut bytes = disk.names().read(&path, u64::MAX).unwrap().unwrap();
    change(&mut bytes);
    disk.names().write(&path, &bytes, true).unwrap();
}

fn remove(disk: &dyn Backend, names: &[&str]) {
    for name in names {
        assert!(disk.names().remove(&Path::new("/data").join(name)).unwrap(), "{name}");
    }
}

fn flip_last_record(journal: &mut [u8]) {
    let position = position_of(journal, 9);
    journal[position] ^= 1;
}

/// Zeroes a sector of the last record, as a power loss can.
fn tear_last_record(journal: &mut [u8]) {
    let sector = position_of(journal, 9).next_multiple_of(512);
    journal[sector..sector + 512].fill(0);
}

/// Checks that the open, a reader and `verify` report a loss and change nothing, and that each remedy keeps `kept` records.
#[track_caller]
fn assert_refused_until_accepted(disk: &Arc<PowerLoss>, kept: u64) {
    let root = Path::new("/data");
    let before = read_files(&**disk, root);

    let error = builder(disk.clone()).open(root).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    assert!(error.to_string().contains("kseg repair"), "{error}");

    let read = builder(disk.clone())
        .open_read_only(root)
        .and_then(|store| store.topic("events")?.partition(0)?.read_all()?.collect::<Result<Vec<_>, _>>());
    assert!(read.is_err());

    let findings = Verifier::new(&**disk).directory(root).unwrap().findings;
    assert!(findings.iter().any(|finding| finding.severity == Severity::Error), "{findings:?}");
    assert!(read_files(&**disk, root) == before, "a refusal has changed files");

    let copy = || Arc::new(disk.after(Loss::Nothing));
    let repaired = copy();
    repair_store(repaired.clone(), root, Accept::All, &mut Vec::new()).unwrap();
    for options in [builder(repaired), builder(copy()).self_repair(true)] {
        let store = options.open(root).unwrap();
        assert_eq!(offsets(&events(&store)), Vec::from_iter(0..kept));
    }
}

#[test]
fn a_complete_last_frame_with_a_changed_bit_is_refused() {
    with_fixed_schedule(|| {
        for loss in [Loss::Nothing, Loss::Everything] {
            let disk = crashed(loss, 100);
            change(&*disk, JOURNAL[0], flip_last_record);

            assert_refused_until_accepted(&disk, 9);
        }
    });
}

#[test]
fn a_last_frame_that_looks_torn_is_refused_only_if_it_is_claimed() {
    with_fixed_schedule(|| {
        let killed = crashed(Loss::Nothing, 2000);
        change(&*killed, JOURNAL[0], tear_last_record);
        assert_refused_until_accepted(&killed, 9);

        let unclaimed = crashed(Loss::Everything, 2000);
        change(&*unclaimed, JOURNAL[0], tear_last_record);
        assert_eq!(offsets(&events(&open(unclaimed))), Vec::from_iter(0..9));
    });
}

#[test]
fn a_last_frame_that_is_damaged_just_before_its_replay_is_refused() {
    with_fixed_schedule(|| {
        let disk = crashed(Loss::Nothing, 100);
        let below = disk.clone();
        let damaging = Faulty::with_rule(disk, move |call, path, _| {
            if call == Call::Replace && path.ends_with("kseg-manifest") {
                change(&*below, JOURNAL[0], flip_last_record);
            }
            None
        });

        let error = builder(Arc::new(damaging)).open("/data").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    });
}

#[test]
fn a_failed_sync_of_an_earlier_run_hides_no_lost_journal() {
    with_fixed_schedule(|| {
        let closed = Arc::new(PowerLoss::new());
        let store = open(closed.clone());
        events(&store);
        store.close().unwrap();

        for nth in 1.. {
            let disk = Arc::new(closed.after(Loss::Nothing));
            disk.fail_sync(nth);
            drop(
                builder(disk.clone())
                    .open("/data")
                    .map(|store| (store.topic("new").map(drop), store.close())),
            );
            if disk.will_fail_sync() {
                break;
            }

            let store = open(disk.clone());
            append(&events(&store), 10, 100);
            let disk = Arc::new(disk.after(Loss::Everything));
            remove(&*disk, &JOURNAL);
            remove(&*disk, &["kseg-manifest"]);

            let opened = builder(disk).open("/data").map(drop);
            assert_eq!(opened.map_err(|error| error.kind()), Err(ErrorKind::Corrupt), "sync {nth}");
        }
    });
}

#[test]
fn recovery_starts_no_leader_epoch_at_a_damaged_batch() {
    /// The position of a bit of the first batch's leader epoch.
    const EPOCH_BYTE: usize = 14;

    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(disk.clone());
        append(&events(&store), 3, 100);
        store.flush_to_segments().unwrap();

        let disk = Arc::new(disk.after(Loss::Nothing));
        change(&*disk, segment(0).to_str().unwrap(), |segment| segment[EPOCH_BYTE] ^= 4);
        open(disk.clone()).close().unwrap();

        let epochs = disk.names().read(Path::new("/data/events-0/leader-epoch-checkpoint"), u64::MAX);
        assert_eq!(epochs.unwrap().unwrap(), b"", "an empty file stands for epoch 0");
    });
}

#[test]
fn a_torn_write_is_no_error_if_a_full_disk_postpones_its_truncation() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = builder(disk.clone()).journal_size(0).open("/data").unwrap();
        append(&events(&store), 3, 2000);

        let disk = Arc::new(disk.after(Loss::Nothing));
        let path = Path::new("/data").join(segment(0));
        let mut bytes = disk.names().read(&path, u64::MAX).unwrap().unwrap();
        let end = Batches::new(&bytes).map_while(Result::ok).map(|batch| batch.size()).sum();
        bytes.truncate(end);
        bytes.extend_from_within(..1000);
        disk.names().write(&path, &bytes, true).unwrap();

        let faulty = Arc::new(Faulty::new(disk));
        faulty.inject(Fault::on(Call::SetLen).under(path).always().error(Fault::ENOSPC));
        let store = open(faulty.clone());
        assert!(store.recovery().to_string().contains("unavailable"), "{}", store.recovery());

        faulty.clear();
        assert_eq!(offsets(&events(&store)), [0, 1, 2]);
        store.close().unwrap();
    });
}

#[test]
fn a_lost_journal_is_refused_also_without_the_manifest() {
    with_fixed_schedule(|| {
        for loss in [Loss::Nothing, Loss::Everything] {
            for others in [&[][..], &["kseg-manifest"]] {
                let disk = crashed(loss, 100);
                remove(&*disk, &JOURNAL);
                remove(&*disk, others);

                assert_refused_until_accepted(&disk, 0);
            }
        }
    });
}

#[test]
fn a_lost_journal_is_refused_after_a_checkpoint_and_a_power_loss() {
    with_fixed_schedule(|| {
        let disk = Arc::new(PowerLoss::new());
        let store = open(disk.clone());
        append(&events(&store), 3, 100);
        store.flush_to_segments().unwrap();
        store.run_maintenance().unwrap();
        append(&events(&store), 2, 100);

        let disk = Arc::new(disk.after(Loss::Everything));
        remove(&*disk, &JOURNAL);

        assert_refused_until_accepted(&disk, 3);
    });
}

#[test]
fn a_crashed_store_with_its_journal_needs_no_manifest() {
    with_fixed_schedule(|| {
        let disk = crashed(Loss::Everything, 100);
        remove(&*disk, &["kseg-manifest"]);

        assert_eq!(offsets(&events(&open(disk))), Vec::from_iter(0..10));
    });
}

/// Returns the files of a running store with the segments 0, 10 and 20, which end at 25, and `journalled` later records.
fn running(journalled: u64) -> Files {
    let disk = Arc::new(PowerLoss::new());
    let store = open(disk.clone());
    append(&events(&store), 25, 100_000);
    append(&events(&store), journalled, 100);
    read_files(&*disk, "/data".as_ref())
}

fn segment(base: u64) -> PathBuf {
    format!("events-0/{base:020}.log").into()
}

fn remove_segment(files: &mut Files, base: u64) {
    files.retain(|path, _| path.with_extension("log") != segment(base));
}

fn shorten(files: &mut Files, base: u64, offset: u64) {
    let file = files.get_mut(&segment(base)).unwrap();
    file.truncate(position_of(file, offset));
}

fn flip(files: &mut Files, path: &Path, offset: u64) {
    let file = files.get_mut(path).unwrap();
    let position = position_of(file, offset);
    file[position] ^= 1;
}

/// Writes `files` to a new directory of a new disk.
fn copy_of(files: &Files) -> Arc<PowerLoss> {
    let disk = Arc::new(PowerLoss::new());
    disk.names().create_dir_all("/other/directories".as_ref()).unwrap();
    for (name, bytes) in files {
        let path = Path::new("/copy").join(name);
        disk.names().create_dir_all(path.parent().unwrap()).unwrap();
        disk.names().write(&path, bytes, true).unwrap();
    }
    disk
}

#[test]
fn a_copy_that_lacks_only_its_newest_records_opens() {
    with_fixed_schedule(|| {
        let cases: [(u64, Edit, Range<u64>); 3] = [
            (0, |files| shorten(files, 20, 23), 23..25),
            (0, |files| remove_segment(files, 20), 20..25),
            (
                3,
                |files| {
                    let journal = files.get_mut(Path::new(JOURNAL[0])).unwrap();
                    let frame = position_of(journal, 26) / 4096 * 4096;
                    journal[frame..].fill(0);
                },
                26..28,
            ),
        ];

        for (journalled, damage, lost) in cases {
            let mut files = running(journalled);
            damage(&mut files);

            let store = builder(copy_of(&files)).open("/copy").unwrap();
            assert_eq!(offsets(&events(&store)), Vec::from_iter(0..lost.start));
            assert_eq!(events(&store).end_offset(), lost.end);
        }
    });
}

#[test]
fn a_moved_store_is_refused_after_any_other_loss() {
    with_fixed_schedule(|| {
        let cases: [(u64, Edit); 11] = [
            (0, |files| remove_segment(files, 0)),
            (0, |files| remove_segment(files, 10)),
            (0, |files| shorten(files, 10, 15)),
            (0, |files| drop(files.remove(&segment(20)))),
            (0, |files| files.retain(|path, _| !path.starts_with("events-0"))),
            (0, |files| flip(files, &segment(20), 24)),
            (0, |files| {
                flip(files, &segment(0), 5);
                shorten(files, 20, 23);
            }),
            (3, |files| remove_segment(files, 20)),
            (3, |files| flip(files, JOURNAL[0].as_ref(), 26)),
            (3, |files| flip(files, JOURNAL[0].as_ref(), 27)),
            (3, |files| files.retain(|path, _| !JOURNAL.iter().any(|name| path == Path::new(name)))),
        ];

        for (index, (journalled, damage)) in cases.into_iter().enumerate() {
            let mut files = running(journalled);
            damage(&mut files);
            let disk = copy_of(&files);

            for _ in 0..2 {
                let opened = builder(disk.clone()).open("/copy").and_then(|store| store.topic("events"));
                let Err(error) = opened else { panic!("case {index} opens") };
                assert_eq!(error.kind(), ErrorKind::Corrupt, "case {index}: {error}");
                assert!(error.to_string().contains("kseg repair"), "case {index}: {error}");
            }

            repair_store(disk.clone(), "/copy".as_ref(), Accept::All, &mut Vec::new()).unwrap();
            let store = builder(disk).open("/copy").unwrap();
            assert_eq!(events(&store).end_offset(), 25 + journalled, "case {index}");
        }
    });
}

#[test]
fn durable_records_stay_known_if_a_full_disk_voids_the_manifest() {
    with_fixed_schedule(|| {
        for appends_later in [false, true] {
            let disk = Arc::new(PowerLoss::new());
            let faulty = Arc::new(Faulty::new(disk.clone()));
            let store = builder(faulty.clone()).journal_size(0).open("/data").unwrap();
            let events = events(&store);
            store.topic("other").unwrap();
            // A changed bit among zeros looks like a lost sector.
            let append_zeros = || events.append(Record::new(vec![0; 3000])).unwrap().wait().unwrap();
            (0..3).for_each(|_| _ = append_zeros());

            for call in [Call::Write, Call::WriteFile, Call::Replace] {
                for name in ["/data/kseg-manifest", "/data/kseg-manifest.tmp"] {
                    faulty.inject(Fault::on(call).under(name).always().error(Fault::ENOSPC));
                }
            }
            store.delete_topic("other").unwrap();
            assert!(disk.names().stat("/data/kseg-manifest.outdated".as_ref()).unwrap().is_some());

            let mut damaged = 1;
            if appends_later {
                faulty.clear();
                damaged = append_zeros();
                append_zeros();
            }

            let disk = Arc::new(disk.after(Loss::Nothing));
            assert_eq!(open(Arc::new(disk.after(Loss::Nothing))).topics(), ["events"]);
            change(&*disk, segment(0).to_str().unwrap(), |bytes| bytes[damaged as usize * 3070 + 1500] ^= 1);

            let opened = builder(disk).open("/data").and_then(|store| store.topic("events"));
            assert_eq!(opened.unwrap_err().kind(), ErrorKind::Corrupt);
        }
    });
}
