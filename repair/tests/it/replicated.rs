//! The calls of a replicated log: exact truncations, restarts, purges and shared commits.

mod faults;

use std::ops::Range;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use kseg_format::{Codec, Offset, TopicPartition};
use kseg_io_backends::{Backend, Call, Loss, Metered, Moment, PowerLoss, Watched};
use kseg_log::append::WriterOptions;
use kseg_log::runtime::{ManualClock, ManualScheduler};
use kseg_log::{BatchWriter, Isolation, Log, LogDir, LogDirOptions, OpenOptions, Result};
use kseg_repair::{Repair, Verifier};

use crate::sample::some;
use crate::support::{Bench, Draft, producers, spans};
use crate::sweep::{simulated_disk, sweep};

const LOSSES: [Loss; 5] = [Loss::Nothing, Loss::Everything, Loss::Names, Loss::Bytes, Loss::Random(7)];

/// The logs of a directory with a journal.
struct Groups {
    dir: LogDir,
    logs: Vec<Arc<Log>>,
}

impl Groups {
    fn open(backend: Arc<dyn Backend>, count: i32) -> Groups {
        Groups::open_with(LogDirOptions::new(backend), count)
    }

    fn open_with(options: LogDirOptions, count: i32) -> Groups {
        let dir = LogDir::open_replica("/data", LogDirOptions { journal_bytes: Some(128 << 20), ..options })
            .unwrap();
        if dir.topic("raft").unwrap().is_none() {
            dir.create_topic("raft", count, [("retention.ms", "-1"), ("segment.index.bytes", "48000")])
                .unwrap();
        }

        let open = |index| dir.get_or_create(&TopicPartition::new("raft", index), None).unwrap();
        Groups { logs: (0..count).map(open).collect(), dir }
    }

    /// Appends a batch of five records to each log, and commits them.
    fn write(&self, value: &[u8]) {
        for log in &self.logs {
            append(log, value);
        }
        block_on(self.dir.commit_async(&self.logs)).into_iter().collect::<Result<()>>().unwrap();
    }

    fn first(&self) -> &TopicPartition {
        self.logs[0].partition()
    }
}

fn append(log: &Arc<Log>, value: &[u8]) {
    let options = WriterOptions { batch_size: 1 << 20, ..WriterOptions::default() };
    let mut writer = BatchWriter::new(Arc::clone(log), options);
    for _ in 0..5 {
        writer.append(None, None, Some(value), &[]).unwrap();
    }
    writer.flush().unwrap();
}

/// Returns the offsets of `log`, and checks that each has a record.
fn held(log: &Log) -> Range<i64> {
    let offsets = log.log_start_offset().get()..log.log_end_offset().get();
    let records = log.records(log.log_start_offset(), Isolation::LogEnd).unwrap();
    let found = Vec::from_iter(records.map(|record| record.unwrap().offset.get()));
    assert_eq!(found, Vec::from_iter(offsets.clone()));
    offsets
}

/// Returns the offset and the value of each record.
fn entries(log: &Log) -> Vec<(i64, String)> {
    let records = log.records(log.log_start_offset(), Isolation::LogEnd).unwrap().map(Result::unwrap);
    records
        .map(|record| (record.offset.get(), String::from_utf8(record.value.unwrap().into()).unwrap()))
        .collect()
}

fn values(offsets: Range<i64>, value: &str) -> Vec<(i64, String)> {
    offsets.map(|offset| (offset, value.to_owned())).collect()
}

/// Cuts the power at each call of `change`, which turns 102..110 into `wanted`.
fn interrupt(change: impl Fn(&Groups) -> Result<()>, wanted: Range<i64>) {
    sweep(0.., 8, |call| {
        let disk = Arc::new(simulated_disk());
        let groups = Groups::open(disk.clone(), 1);
        groups.dir.truncate_fully_and_start_at(groups.first(), Offset::new(100), None).unwrap();
        groups.write(b"entry");
        groups.logs[0].advance_high_watermark(Offset::new(102));
        groups.logs[0].delete_records_before(None).unwrap();
        groups.logs[0].flush(false).unwrap();
        groups.dir.checkpoint().unwrap();
        groups.write(b"entry");

        disk.cut_at(disk.calls() + call);
        let is_done = change(&groups).is_ok();

        for (loss, repairs) in LOSSES.into_iter().flat_map(|loss| [(loss, false), (loss, true)]) {
            let disk = Arc::new(disk.after(loss));
            if repairs {
                Repair::new(disk.clone()).plan("/data".as_ref()).unwrap().apply().unwrap();
            }
            let reopened = Groups::open(disk.clone(), 1);
            let found = held(&reopened.logs[0]);
            let is_allowed = !is_done && found == (102..110);
            assert!(found == wanted || is_allowed, "{found:?} after {loss:?} at call {call}");

            reopened.write(b"later");
            let again = Groups::open(Arc::new(disk.after(Loss::Everything)), 1);
            assert_eq!(held(&again.logs[0]), found.start..found.end + 5, "{loss:?} at call {call}");
        }
        !is_done
    });
}

#[test]
fn an_interrupted_restart_leaves_the_old_log_or_the_new_one() {
    for start in some(1, [200, 110, 104, 100, 50]) {
        let restart =
            |all: &Groups| all.dir.truncate_fully_and_start_at(all.first(), Offset::new(start), None);
        interrupt(restart, start..start);
    }
}

#[test]
fn an_interrupted_exact_truncation_keeps_every_earlier_record() {
    for end in some(1, [109, 105, 104, 102]) {
        let truncate = |all: &Groups| all.dir.truncate_exactly_to(all.first(), Offset::new(end)).map(drop);
        interrupt(truncate, 102..end);
    }
}

#[test]
fn an_interrupted_exact_truncation_after_a_gap_is_no_loss() {
    sweep(0.., 4, |call| {
        let disk = Arc::new(simulated_disk());
        let groups = Groups::open(disk.clone(), 1);
        groups.write(b"entry");
        groups.write(b"gone");
        groups.dir.truncate_to(groups.first(), Offset::new(7)).unwrap();
        groups.write(b"entry");

        disk.cut_at(disk.calls() + call);
        let is_done = groups.dir.truncate_exactly_to(groups.first(), Offset::new(9)).is_ok();

        let until = |end| [values(0..5, "entry"), values(7..end, "entry")].concat();
        for loss in LOSSES {
            let found = entries(&Groups::open(Arc::new(disk.after(loss)), 1).logs[0]);
            assert!(found == until(9) || (!is_done && found == until(12)), "{found:?} at call {call}");
        }
        !is_done
    });
}

#[test]
fn a_durable_deletion_survives_a_concurrent_roll() {
    let disk = Arc::new(PowerLoss::new());
    let (writing, is_writing) = mpsc::channel();
    let (rolling, is_rolling) = mpsc::channel();
    let is_rolling = Mutex::new(is_rolling);
    let watched = Watched::new(disk.clone(), move |moment, call, path| {
        if (moment, call) == (Moment::Before, Call::WriteFile) && path.ends_with("kseg-log-start") {
            writing.send(()).unwrap();
            is_rolling.lock().unwrap().recv_timeout(Duration::from_secs(120)).expect("the roll starts");
        }
        // The second roll holds the log's lock while it renames the empty segment.
        if (moment, call) == (Moment::Before, Call::Rename) && thread::current().name() == Some("roll") {
            rolling.send(()).unwrap();
        }
    });
    let groups = Groups::open(Arc::new(watched), 1);
    let log = &groups.logs[0];
    groups.write(b"entry");
    log.advance_high_watermark(Offset::new(5));
    log.roll(None).unwrap();

    thread::scope(|scope| {
        scope.spawn(|| log.delete_records_before_durable(Offset::new(3)).unwrap());
        is_writing.recv().unwrap();
        let roll = thread::Builder::new().name("roll".to_owned());
        roll.spawn_scoped(scope, || log.roll(None).unwrap()).unwrap();
    });

    let reopened = Groups::open(Arc::new(disk.after(Loss::Everything)), 1);
    assert_eq!(held(&reopened.logs[0]), 3..5);
}

#[test]
fn an_interrupted_purge_deletes_all_or_nothing() {
    for start in some(1, [107, 110, 120]) {
        interrupt(|all| all.dir.purge_before(all.first(), Offset::new(start)), start..start.max(110));
    }
}

#[test]
fn an_interrupted_roll_of_an_empty_log_keeps_its_offset() {
    sweep(0.., 8, |call| {
        let disk = Arc::new(simulated_disk());
        let groups = Groups::open(disk.clone(), 1);
        groups.dir.truncate_fully_and_start_at(groups.first(), Offset::new(17), None).unwrap();

        disk.cut_at(disk.calls() + call);
        let is_done = groups.logs[0].roll(None).is_ok();

        for loss in LOSSES {
            assert_eq!(
                held(&Groups::open(Arc::new(disk.after(loss)), 1).logs[0]),
                17..17,
                "{loss:?} at {call}"
            );
        }
        !is_done
    });
}

#[test]
fn a_standalone_log_restarts_atomically_below_its_start() {
    let open = |disk: &Arc<PowerLoss>| {
        let mut options = OpenOptions::new(disk.clone());
        options.config.segment_index_bytes = 48;
        Arc::new(Log::open_replica("/data/raft-0", options).unwrap())
    };

    sweep(0.., 8, |call| {
        let disk = Arc::new(simulated_disk());
        let log = open(&disk);
        append(&log, b"entry");
        log.advance_high_watermark(Offset::new(4));
        log.delete_records_before_durable(Offset::new(4)).unwrap();

        disk.cut_at(disk.calls() + call);
        let is_done = log.truncate_fully_and_start_at(Offset::new(2), None).is_ok();

        for loss in LOSSES {
            let found = held(&open(&Arc::new(disk.after(loss))));
            assert!(found == (2..2) || (!is_done && found == (4..5)), "{found:?}: {loss:?} at call {call}");
        }
        !is_done
    });
}

#[test]
fn an_exact_truncation_keeps_the_producer_and_the_codec() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    Draft::new(5).of(7, 0, 0).codec(Codec::Gzip).lead(&log).unwrap();
    log.advance_high_watermark(Offset::new(2));

    assert!(log.truncate_exactly_to(Offset::new(3)).unwrap());

    assert_eq!((spans(&log, 0), log.high_watermark().get()), (vec![(0, 2)], 2));
    assert_eq!(producers(&log), [(7, 2, None)]);
    Draft::new(1).of(7, 0, 3).lead(&log).unwrap();
    assert!(!log.truncate_exactly_to(Offset::new(4)).unwrap());
}

#[test]
fn truncating_one_log_takes_few_syncs_whatever_the_number_of_logs() {
    let syncs = |count| {
        let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
        let groups = Groups::open(disk.clone(), count);
        groups.write(b"entry");
        groups.dir.checkpoint_journal().unwrap();
        groups.dir.checkpoint().unwrap();
        groups.write(b"entry");

        disk.reset();
        groups.dir.truncate_to(groups.first(), Offset::new(5)).unwrap();

        let weight = |call| match call {
            Call::Flush | Call::SyncDir | Call::SyncFile | Call::WriteFile => 1,
            Call::Replace => 2,
            _ => 0,
        };
        disk.tallies().into_iter().map(|((call, _), tally)| weight(call) * tally.calls).sum::<u64>()
    };

    let [few, many] = [2, 100].map(syncs);
    assert!(few == many && many < 10, "{few} and {many}");
}

#[test]
fn no_replay_or_reader_brings_back_truncated_records() {
    // A replay applies a large journal in several steps.
    for (rounds, size) in some(1, [(2, 10), (5, 40_000)]) {
        let disk = Arc::new(PowerLoss::new());
        let mut options = LogDirOptions::new(disk.clone());
        options.scheduler = ManualScheduler::new(Arc::new(ManualClock::new(0)));
        let groups = Groups::open_with(options, 20);
        for _ in 0..rounds {
            groups.write(&vec![1; size]);
        }
        groups.dir.truncate_exactly_to(groups.first(), Offset::new(3)).unwrap();
        groups.write(b"new");
        assert!(groups.dir.journal_bytes() > (90 * rounds * size) as u64, "no checkpoint has run");

        let crashed = Arc::new(disk.after(Loss::Everything));
        let reader = Log::open_read_only("/data/raft-0".as_ref(), crashed.clone()).unwrap();
        assert_eq!(reader.log_end_offset().unwrap().get(), 8);

        let reopened = Groups::open(crashed.clone(), 20);
        assert_eq!([held(&reopened.logs[0]), held(&reopened.logs[1])], [0..8, 0..5 * rounds as i64 + 5]);
        assert!(reopened.logs[0].load_report().journal_conflicts.is_empty());

        reopened.dir.shutdown().unwrap();
        assert!(Verifier::new(&*crashed).directory("/data".as_ref()).unwrap().is_healthy());
    }
}

#[test]
fn the_gap_of_a_truncation_is_not_a_loss_for_the_replay() {
    // An empty commit admits the log to the journal before a batch follows the gap.
    for commits_first in [false, true] {
        let disk = Arc::new(PowerLoss::new());
        let groups = Groups::open(disk.clone(), 1);
        groups.write(b"old");
        groups.write(b"old");

        groups.logs[0].truncate_to(Offset::new(7)).unwrap();
        if commits_first {
            groups.dir.commit(&[&groups.logs[0]]).remove(0).unwrap();
        }
        groups.write(b"new");
        groups.write(b"new");

        let reopened = Groups::open(Arc::new(disk.after(Loss::Everything)), 1);
        assert_eq!(entries(&reopened.logs[0]), [values(0..5, "old"), values(7..17, "new")].concat());
    }
}
