//! The file of the leader epochs, which an append leaves to a background task.

use std::sync::Arc;

use kseg_format::LeaderEpoch;
use kseg_io_backends::{Call, Fault, Faulty};
use kseg_log::runtime::{Scheduler, Task};
use kseg_log::{Log, OpenOptions};
use kseg_repair::{Severity, Verifier};

use super::{at, memory};
use crate::support::{Bench, Draft, contents, epochs};

const FILE: &str = "leader-epoch-checkpoint";
const OLD: &[u8] = b"0\n1\n1 0\n";
const NEW: &[u8] = b"0\n2\n1 0\n4 2\n";

/// A scheduler that is stalled forever.
#[derive(Debug)]
struct Stalled;

impl Scheduler for Stalled {
    fn schedule(&self, _name: &'static str, _delay_ms: u64, _task: Task) {}
}

/// Returns a log with two flushed records of epoch 1, and one record of epoch 4.
fn in_new_epoch(bench: &Bench) -> Log {
    let options = OpenOptions { scheduler: Arc::new(Stalled), ..bench.options() };
    let log = Log::open_replica(&bench.dir, options).unwrap();
    Draft::new(2).epoch(1).follow(&log).unwrap();
    log.flush(false).unwrap();

    Draft::new(1).base(2).epoch(4).follow(&log).unwrap();
    assert_eq!(contents(bench, FILE), OLD);
    log
}

#[test]
fn recovery_rebuilds_an_epoch_that_the_file_lacks() {
    let bench = Bench::new(&[]);
    drop(in_new_epoch(&bench));

    assert_eq!(epochs(&bench.open_unclean(2)), [(1, 0), (4, 2)]);
    assert_eq!(contents(&bench, FILE), NEW);
}

#[test]
fn a_flush_a_close_and_assign_epoch_write_the_new_epoch() {
    let calls: [fn(&Log) -> kseg_log::Result<()>; 3] =
        [|log| log.flush(false), |log| log.close(), |log| log.assign_epoch(LeaderEpoch::new(4), at(2))];
    for call in calls {
        let bench = Bench::new(&[]);

        call(&in_new_epoch(&bench)).unwrap();

        assert_eq!(contents(&bench, FILE), NEW);
    }
}

#[test]
fn the_recovery_point_does_not_pass_an_unwritten_epoch() {
    let faulty = Arc::new(Faulty::new(memory()));
    let bench = Bench::on(faulty.clone(), &[]);
    let log = in_new_epoch(&bench);
    faulty.inject(Fault::on(Call::Replace).under(bench.dir.join(FILE)).error(Fault::ENOSPC));

    log.flush(false).unwrap_err();
    assert_eq!(log.recovery_point(), at(2));

    log.flush(false).unwrap();
    assert_eq!((log.recovery_point(), contents(&bench, FILE)), (at(3), NEW.to_vec()));
}

#[test]
fn verify_accepts_a_file_that_lags_behind_an_unsynced_segment() {
    let bench = Bench::new(&[]);
    let log = in_new_epoch(&bench);
    log.roll(None).unwrap();
    log.abandon();

    let report = Verifier::new(&*bench.backend).partition(&bench.dir).unwrap();

    assert!(report.findings.iter().all(|found| found.severity != Severity::Error), "{:#?}", report.findings);
}
