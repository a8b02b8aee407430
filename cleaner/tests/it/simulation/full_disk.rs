//! Opens a copy of what a power loss has left on a disk that fills up. A call may fail, but the log must not look shorter.

use std::sync::Arc;

use kseg_format::{Batches, Offset};
use kseg_io_backends::{Loss, PowerLoss};
use kseg_log::internal::store::ErrorClass;
use kseg_log::{Isolation, Log};

use super::model::read;
use super::{Kind, Life, below};

/// The number of backend calls among which the disk fills up. An open takes about as many.
const CALLS: u64 = 60;

/// Compares the log on a full disk with the one that an open with free space finds.
pub(super) fn check(disk: &PowerLoss, kind: Kind) {
    let intact = Life::open(&Arc::new(disk.after(Loss::Nothing)), kind);
    let expected = read(&intact.log).unwrap();

    let full = Arc::new(disk.after(Loss::Nothing));
    let calls = below(2) * below(CALLS);
    println!("the disk of a copy is full after {calls} calls");
    full.fill_at(full.calls() + calls);

    let life = match Life::try_open(&full, kind) {
        Err(error) if ErrorClass::of(&error) == ErrorClass::DiskFull => {
            return println!("the copy does not open: {error}");
        }
        opened => opened.expect("only a lack of space fails the open"),
    };
    assert_eq!(ends(&life.log), ends(&intact.log), "a full disk has changed the end of the log");
    assert_eq!(read(&life.log).unwrap(), expected, "a full disk has changed the records");
    match end_of_batches(&life.log) {
        Err(error) if ErrorClass::of(&error) == ErrorClass::DiskFull => {}
        end => assert_eq!(end.unwrap(), end_of_batches(&intact.log).unwrap(), "a fetch has missed batches"),
    }

    full.fill_at(u64::MAX);
    let next = life.log.append_record(Some(b"k"), None).expect("the disk has space again");
    assert_eq!(next, intact.log.log_end_offset(), "an append has not continued the log");
}

fn ends(log: &Log) -> [Offset; 3] {
    [log.log_end_offset(), log.high_watermark(), log.last_stable_offset()]
}

/// Fetches batches as a follower does, and returns the offset after the last one.
fn end_of_batches(log: &Log) -> kseg_log::Result<Offset> {
    let mut next = log.log_start_offset();
    while let Some(region) = log.read(next, 1 << 20, Isolation::LogEnd, true)?.region {
        let bytes = region.to_bytes()?;
        next = Batches::partial(&bytes).flatten().last().expect("a fetch has a whole batch").next_offset();
    }
    Ok(next)
}
