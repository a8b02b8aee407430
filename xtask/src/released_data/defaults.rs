//! Tests that the safe opens accept the data of 0.1.5, which has no record of its contents. See `compatibility/generate_defaults.rs`.

use std::io;
use std::sync::Mutex;

use kseg_cleaner::{Cleaner, Unhindered};
use kseg_format::Offset;
use kseg_journal::{Journaled, Target};
use kseg_log::{Isolation, Log, LogConfig, LogDir, OpenOptions, TopicPartition};
use kseg_segment::{RollingLog, SegmentConfig};
use kseg_store::Store;

use super::version_2::unpack_release;

const RELEASE: &str = "9fff39a";
const STATES: [&str; 2] = ["closed", "killed"];

/// Returns the committed offsets, after checking each against its value.
fn offsets(log: &Log) -> Vec<i64> {
    let records = log.records(log.log_start_offset(), Isolation::Committed).unwrap().map(Result::unwrap);
    let checked = records.map(|record| {
        assert_eq!(record.value.unwrap(), format!("value {}", record.offset));
        record.offset.get()
    });
    checked.collect()
}

#[test]
fn a_log_opens_whole_with_the_default_options() {
    for state in STATES {
        let root = unpack_release(RELEASE, state);
        let compacted = Vec::from_iter((0..100).filter(|n| n % 2 == 0 || *n >= 70));
        let expected = [
            ("trimmed-0", Vec::from_iter(30..100)),
            ("plain-0", Vec::from_iter(0..100)),
            ("compacted-0", compacted),
        ];

        // The second open checks the evidence that the first one has recorded.
        for (name, expected) in expected.iter().chain(&expected) {
            let log = Log::open(root.path().join(state).join("logs").join(name)).unwrap();
            assert_eq!(offsets(&log), *expected, "{state} {name}");
        }
    }
}

#[test]
fn the_next_compaction_closes_the_gaps_of_an_earlier_one() {
    let root = unpack_release(RELEASE, "killed");
    let path = root.path().join("killed/logs/compacted-0");
    let config = LogConfig::from_pairs([("cleanup.policy", "compact")]).unwrap();
    let log = Log::open_unreplicated(&path, OpenOptions { config, ..OpenOptions::default() }).unwrap();
    let before = offsets(&log);

    Cleaner::new(Default::default()).unwrap().compact(&log, None, &Unhindered).unwrap();
    log.close().unwrap();

    let log = Log::open(&path).unwrap();
    assert_eq!(offsets(&log), before);
    let bytes =
        log.read(Offset::ZERO, 1 << 20, Isolation::LogEnd, true).unwrap().region.unwrap().to_bytes().unwrap();
    let headers = Vec::from_iter(kseg_format::Batches::new(&bytes).map(|batch| *batch.unwrap().header()));
    assert!(
        headers.len() > 30
            && headers.windows(2).all(|pair| pair[1].base_offset() == Some(pair[0].next_offset()))
    );
}

#[test]
fn a_directory_opens_whole_with_the_default_options() {
    for state in STATES {
        let root = unpack_release(RELEASE, state);
        for name in ["plain-dir", "unreplicated-dir"].repeat(2) {
            let dir = LogDir::open(root.path().join(state).join(name)).unwrap();
            let log = dir.get(&TopicPartition::new("events", 0)).unwrap().unwrap();
            assert_eq!(offsets(&log), Vec::from_iter(0..100), "{state} {name}");
        }
    }
}

#[test]
fn a_rolling_log_opens_whole() {
    for state in STATES {
        let root = unpack_release(RELEASE, state);
        for _ in 0..2 {
            let (backend, path) =
                (kseg_io_backends::open("std").unwrap(), root.path().join(state).join("rolling"));
            let log = RollingLog::open(backend, &path, SegmentConfig::default(), 2000).unwrap();

            assert_eq!(log.offsets(), Offset::ZERO..Offset::new(100), "{state}");
            assert!(log.read(Offset::new(99)).unwrap().unwrap().ends_with(b"value 99\0"));
        }
    }
}

/// The entries that a journal has applied.
#[derive(Default)]
struct Applied(Mutex<Vec<Vec<u8>>>);

impl Target for Applied {
    fn apply(&self, entry: &[u8]) -> io::Result<()> {
        self.0.lock().unwrap().push(entry.to_vec());
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_journal_applies_the_entries_that_a_kill_has_left() {
    for (state, count) in [("closed", 0), ("killed", 100)] {
        let root = unpack_release(RELEASE, state);
        let (backend, path) =
            (kseg_io_backends::open("std").unwrap(), root.path().join(state).join("journaled"));

        let journaled = Journaled::open(backend, &path, 1 << 20, Applied::default()).unwrap();

        let expected = Vec::from_iter((0..count).map(|n| format!("value {n}").into_bytes()));
        assert_eq!(*journaled.target().0.lock().unwrap(), expected);
    }
}

#[test]
fn a_store_opens_with_its_records_and_positions() {
    for state in STATES {
        let root = unpack_release(RELEASE, state);
        let store = Store::open(root.path().join(state).join("store")).unwrap();
        let events = store.topic("events").unwrap().partition(0).unwrap();

        let values = Vec::from_iter(
            events.read_all().unwrap().map(|record| record.unwrap().value().unwrap().to_vec()),
        );
        assert_eq!(values, Vec::from_iter((0..100).map(|n| format!("value {n}").into_bytes())), "{state}");
        assert_eq!(events.position("mailer").unwrap(), Some(42));
    }
}
