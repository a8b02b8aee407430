//! `Log::open_read_only` returns only records that survive a power loss.

use std::sync::Arc;

use kseg_io_backends::{Call, Fault, Faulty, Loss, PowerLoss};
use kseg_log::read::{ReadError, ReadEvent};
use kseg_log::{Log, LogReader};

use crate::support::*;

const EIO: i32 = 5;
const EROFS: i32 = 30;

/// Reads to the current end, and returns the offset after the last record.
fn drain(reader: &mut LogReader) -> Result<i64, ReadError> {
    while let Some(event) = reader.next_event()? {
        assert!(matches!(event, ReadEvent::Batch { .. }), "{event:?}");
    }
    Ok(reader.position().get())
}

fn reader(bench: &Bench) -> LogReader {
    Log::open_read_only(&bench.dir, bench.backend.clone()).unwrap()
}

fn faulty_bench() -> (Arc<Faulty>, Bench) {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
    (faulty.clone(), Bench::on(faulty, &[]))
}

fn fail_syncs(faulty: &Faulty, code: i32) {
    for call in [Call::SyncFile, Call::SyncDir] {
        faulty.inject(Fault::on(call).always().error(code));
    }
}

#[test]
fn returned_records_survive_a_power_loss() {
    for preallocate in ["false", "true"] {
        let pairs = [
            ("segment.index.bytes", "4096"),
            ("internal.segment.bytes", "700"),
            ("preallocate", preallocate),
        ];
        let disk = Arc::new(PowerLoss::new());
        let bench = Bench::on(disk.clone(), &pairs);
        let log = bench.open();
        let mut reader = reader(&bench);

        for end in 1..=6 {
            lead(&log, 1, 1, 250);
            assert_eq!(drain(&mut reader).unwrap(), end);

            let after = Bench::on(Arc::new(disk.after(Loss::Everything)), &pairs);
            assert_eq!(after.open().log_end_offset().get(), end, "preallocate={preallocate}");
        }
    }
}

#[test]
fn closed_log_is_read_without_a_sync() {
    let (faulty, bench) = faulty_bench();
    let log = bench.open();
    lead(&log, 1, 1, 250);
    log.roll(None).unwrap();
    lead(&log, 1, 1, 250);
    log.close().unwrap();

    fail_syncs(&faulty, EIO);
    assert_eq!(drain(&mut reader(&bench)).unwrap(), 2);
}

#[test]
fn failed_sync_withholds_a_batch_unless_the_medium_is_read_only() {
    let (faulty, bench) = faulty_bench();
    let log = bench.open();
    lead(&log, 1, 1, 250);
    let mut reader = reader(&bench);

    fail_syncs(&faulty, EIO);
    assert!(drain(&mut reader).is_err());
    assert_eq!(reader.position().get(), 0);

    faulty.clear();
    fail_syncs(&faulty, EROFS);
    assert_eq!(drain(&mut reader).unwrap(), 1);
}
