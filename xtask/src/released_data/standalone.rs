//! Tests the index stamps and the checkpoint of a `RollingLog`, which 0.1.3 adds. See `compatibility/generate_standalone.rs`.

use kseg_format::{Offset, Timestamp};
use kseg_log::{Isolation, Log, OpenOptions};
use kseg_segment::{RollingLog, SegmentConfig};

use super::version_2::unpack_release;

const RELEASE: &str = "f6e94fd";

#[test]
fn a_closed_rolling_log_has_all_batches() {
    let root = unpack_release(RELEASE, "rolling");
    let path = root.path().join("rolling/events");
    assert!(path.join("kseg-rolling-checkpoint").exists());

    let log =
        RollingLog::open(kseg_io_backends::open("std").unwrap(), &path, SegmentConfig::default(), 20_000)
            .unwrap();

    assert_eq!(log.offsets(), Offset::ZERO..Offset::new(100));
    for n in 0..100 {
        let batch = log.read(Offset::new(n)).unwrap().unwrap();
        assert!(batch.ends_with(format!("value {n:<500}\0").as_bytes()), "{n}");
    }
}

#[test]
fn a_killed_log_with_stamped_indexes_finds_each_time() {
    let root = unpack_release(RELEASE, "standalone");
    let options = OpenOptions::new(kseg_io_backends::open("std").unwrap());

    let log = Log::open_unreplicated(root.path().join("standalone/events-0"), options).unwrap();

    assert!(log.active_base_offset().unwrap() > Offset::ZERO);
    for n in 0..100 {
        let mut records = log.records_since(Timestamp::new(1000 * n), Isolation::Committed).unwrap();
        assert_eq!(records.next().unwrap().unwrap().value.unwrap(), format!("value {n:<500}").as_bytes());
    }
}
