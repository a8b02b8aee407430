//! Tests the data of 0.2.0, also with a power loss during its first run in this release. See `compatibility/generate_power_cut.rs`.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{Offset, Timestamp};
use kseg_io_backends::{Backend, Loss, PowerLoss, StdBackend};
use kseg_log::read::TimestampQuery;
use kseg_log::{Isolation, Log, OpenOptions};
use kseg_store::{Record, Store};

use super::version_2::{builder, unpack_release};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const RELEASE: &str = "dfc6241";
const STATES: [&str; 4] = ["closed", "killed", "power-cut", "torn"];
const START_MS: i64 = 4_000_000_000_000;
/// Where a simulated disk has the data.
const COPY: &str = "/events-0";

/// Each log with its offsets and its number of producers.
const LOGS: [(&str, Range<i64>, usize); 2] = [("plain-0", 30..100, 0), ("producer-0", 0..100, 1)];

fn open_log(backend: Arc<dyn Backend>, path: impl AsRef<Path>) -> Result<Log> {
    Ok(Log::open_unreplicated(path, OpenOptions::new(backend))?)
}

#[track_caller]
fn check_log(log: &Log, offsets: Range<i64>, producers: usize) {
    assert_eq!(log.log_start_offset().get(), offsets.start);
    assert_eq!(log.state(false).unwrap().producers.len(), producers);

    let records = log.records(log.log_start_offset(), Isolation::Committed).unwrap();
    let values = Vec::from_iter(records.map(|record| record.unwrap().value.unwrap()));
    assert_eq!(
        values[..offsets.clone().count()],
        Vec::from_iter(offsets.clone().map(|n| format!("value {n}")))
    );

    for n in offsets {
        let found = log.offset_for_timestamp(TimestampQuery::At(Timestamp::new(START_MS + n))).unwrap();
        assert_eq!(found.map(|found| found.offset), Some(Offset::new(n)));
    }
}

#[track_caller]
fn check_store(store: &Store, other_topics: usize) {
    let values = |topic: &str| {
        let records = store.topic(topic).unwrap().partition(0).unwrap().read_all().unwrap();
        Vec::from_iter(records.map(|record| record.unwrap().value().unwrap().to_vec()))
    };

    assert_eq!(store.topics().len(), 1 + other_topics);
    assert_eq!(values("events")[..70], Vec::from_iter((30..100).map(|n| format!("value {n}").into_bytes())));
    for n in 0..other_topics {
        assert_eq!(values(&format!("t{n}")), [b"value 0"]);
    }

    let topic = store.topic("events").unwrap();
    assert_eq!(topic.partition(0).unwrap().position("mailer").unwrap(), Some(42));
}

#[test]
fn the_logs_and_the_stores_open_whole() {
    for state in STATES {
        let root = unpack_release(RELEASE, state);
        let root = root.path().join(state);

        // The second open reads what this release has written.
        for _ in 0..2 {
            for (name, offsets, producers) in LOGS {
                let log = open_log(Arc::new(StdBackend::new()), root.join(name)).unwrap();
                assert_eq!(log.log_end_offset().get(), offsets.end, "{state} {name}");
                check_log(&log, offsets, producers);
                log.close().unwrap();
            }

            for (name, other_topics) in [("small", 0), ("wide", 70)] {
                let store = builder().open(root.join(name)).unwrap();
                check_store(&store, other_topics);
                store.close().unwrap();
            }
        }
    }
}

/// Copies the directory `from` to a simulated disk.
fn import(from: &Path, disk: &PowerLoss, to: &Path) {
    disk.names().create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(|entry| entry.unwrap()) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            import(&entry.path(), disk, &to);
        } else {
            disk.names().write(&to, &fs::read(entry.path()).unwrap(), true).unwrap();
        }
    }
    disk.names().sync_dir(to).unwrap();
}

/// Lets the power fail at every `step`-th call of a `run` on the data in `folder`, and passes each outcome to `check`.
fn cut_runs(folder: &Path, step: usize, run: fn(Arc<PowerLoss>) -> Result, check: impl Fn(Arc<PowerLoss>)) {
    let original = PowerLoss::new();
    import(folder, &original, COPY.as_ref());
    original.names().sync_dir("/".as_ref()).unwrap();

    for call in (0..).step_by(step) {
        let disk = Arc::new(original.after(Loss::Everything));
        disk.cut_at(call);
        let result = run(disk.clone());

        for loss in [Loss::Nothing, Loss::Everything, Loss::Random(call)] {
            check(Arc::new(disk.after(loss)));
        }
        if !disk.is_off() {
            return result.unwrap();
        }
    }
}

#[test]
fn a_log_stays_whole_if_the_power_fails_in_its_first_run() {
    let run = |disk: Arc<PowerLoss>| {
        let log = open_log(disk, COPY)?;
        log.append_record(None, Some(b"new"))?;
        log.roll(None)?;
        Ok(log.close()?)
    };

    for state in STATES {
        let root = unpack_release(RELEASE, state);
        for (name, offsets, producers) in LOGS {
            let check =
                |disk: Arc<PowerLoss>| check_log(&open_log(disk, COPY).unwrap(), offsets.clone(), producers);
            cut_runs(&root.path().join(state).join(name), 1, run, check);
        }
    }
}

#[test]
fn a_store_stays_whole_if_the_power_fails_in_its_first_run() {
    let run = |disk: Arc<PowerLoss>| {
        let store = builder().custom_backend(disk).open(COPY)?;
        store.topic("events")?.append(Record::new("new"))?.wait()?;
        Ok(store.close()?)
    };
    let check = |disk: Arc<PowerLoss>| check_store(&builder().custom_backend(disk).open(COPY).unwrap(), 0);

    for state in STATES {
        let root = unpack_release(RELEASE, state);
        cut_runs(&root.path().join(state).join("small"), 5, run, check);
    }
}
