//! A log without replicas leaves out the syncs and files that its records do not need. Each remaining sync has a test here.

use std::path::Path;
use std::sync::Arc;

use kseg_format::{Offset, Timestamp};
use kseg_io_backends::{Backend, Call, Loss, Metered, PowerLoss};
use kseg_log::internal::store::open_for_tool;
use kseg_log::{Error, Isolation, Log, LogDir};

use crate::sample::some;
use crate::support::*;

const SETTINGS: [(&str, &str); 2] = [("index.interval.bytes", "100"), ("retention.ms", "-1")];

/// The way in which a log is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Itself,
    Dir,
    Tool,
}

/// A log, alone or in a directory.
struct Opened {
    log: Arc<Log>,
    dir: Option<LogDir>,
    bench: Bench,
}

impl Opened {
    fn new(disk: Arc<dyn Backend>, by: By) -> Opened {
        let bench = Bench::on(disk, &SETTINGS);
        if by == By::Itself {
            return Opened {
                log: Arc::new(Log::open_unreplicated(DIR, bench.options()).unwrap()),
                dir: None,
                bench,
            };
        }

        let dir = match by {
            By::Tool => open_for_tool("/data".as_ref(), options(&bench)).unwrap(),
            _ => LogDir::open_unreplicated("/data", options(&bench)).unwrap(),
        };
        if dir.topics().unwrap().is_empty() {
            dir.create_topic("t", 1, SETTINGS).unwrap();
        }
        Opened { log: dir.get_or_create(&p(0), None).unwrap(), dir: Some(dir), bench }
    }

    fn alone(disk: &Arc<PowerLoss>) -> Opened {
        Opened::new(disk.clone(), By::Itself)
    }

    /// Appends a record whose timestamp follows from its offset.
    fn append(&self) {
        lead(&self.log, 1, 1 + self.log.log_end_offset().get(), 200);
    }

    fn add_segments(&self, count: usize) {
        for _ in 0..count {
            (0..3).for_each(|_| self.append());
            self.log.roll(None).unwrap();
        }
    }

    fn close(&self) {
        match &self.dir {
            Some(dir) => assert!(dir.shutdown().unwrap().clean),
            None => self.log.close().unwrap(),
        }
    }
}

/// Returns the contents of the indexes of the first `segments`, which have three records each.
fn indexes(disk: Arc<dyn Backend>, segments: i64) -> Vec<Vec<u8>> {
    let bench = Bench::on(disk, &[]);
    let names =
        (0..segments).flat_map(|segment| ["index", "timeindex"].map(|ending| name(3 * segment, ending)));
    names.map(|name| contents(&bench, &name)).collect()
}

fn after(disk: &PowerLoss, loss: Loss) -> Arc<PowerLoss> {
    Arc::new(disk.after(loss))
}

#[test]
fn an_open_rebuilds_the_indexes_that_waited_for_their_sync() {
    for (by, next_by) in [
        (By::Itself, By::Itself),
        (By::Dir, By::Dir),
        (By::Dir, By::Tool),
        (By::Tool, By::Dir),
        (By::Tool, By::Tool),
    ] {
        let disk = Arc::new(PowerLoss::new());
        let first = Opened::new(disk.clone(), by);
        first.add_segments(5);
        first.append();
        first.log.sync().unwrap();
        let expected = indexes(disk.clone(), 5);
        assert_ne!(indexes(after(&disk, Loss::Bytes), 5), expected, "no index has waited");

        for loss in [Loss::Everything, Loss::Bytes].into_iter().chain(some(10, 0..100).map(Loss::Random)) {
            let crashed = after(&disk, loss);
            let second = Opened::new(crashed.clone(), next_by);
            assert_eq!(second.log.log_end_offset().get(), 16);
            second.close();

            assert_eq!(
                indexes(after(&crashed, Loss::Everything), 5),
                expected,
                "{by:?}, {next_by:?}, {loss:?}"
            );
        }
    }
}

#[test]
fn a_close_a_checkpoint_and_the_last_of_many_rolls_sync_the_indexes() {
    type Step = fn(&Opened);
    let checkpoint: Step = |opened| opened.dir.as_ref().unwrap().checkpoint().unwrap();
    let roll_more: Step = |opened| opened.add_segments(60);

    for (by, step) in [
        (By::Itself, Opened::close as Step),
        (By::Dir, Opened::close),
        (By::Tool, Opened::close),
        (By::Dir, checkpoint),
        (By::Itself, roll_more),
        (By::Dir, roll_more),
        (By::Tool, roll_more),
    ] {
        let disk = Arc::new(PowerLoss::new());
        let opened = Opened::new(disk.clone(), by);
        opened.add_segments(5);
        step(&opened);

        assert_eq!(indexes(after(&disk, Loss::Everything), 5), indexes(disk.clone(), 5));
    }
}

#[test]
fn a_power_loss_after_a_roll_leaves_no_gap() {
    for loss in [Loss::Everything, Loss::Bytes, Loss::Names] {
        let disk = Arc::new(PowerLoss::new());
        let first = Opened::alone(&disk);
        first.add_segments(3);
        first.append();
        first.log.sync().unwrap();

        let second = Opened::alone(&after(&disk, loss));
        assert_eq!(
            second.log.records(Offset::ZERO, Isolation::Committed).unwrap().map(Result::unwrap).count(),
            10
        );
    }
}

#[test]
fn a_log_without_producers_has_no_snapshots_and_replays_no_sealed_segment() {
    type End = fn(&Opened);
    let truncate: End = |opened| _ = opened.log.truncate_to(Offset::new(200)).unwrap();

    for end in [Opened::close as End, |opened| opened.log.sync().unwrap(), truncate] {
        let disk = Arc::new(PowerLoss::new());
        let first = Opened::alone(&disk);
        first.add_segments(68);
        first.append();
        end(&first);

        // The second crash meets what the first recovery has stored.
        let mut disk = disk;
        for _ in 0..2 {
            disk = after(&disk, Loss::Nothing);
            let metered = Arc::new(Metered::new(disk.clone()));
            let opened = Opened::new(metered.clone(), By::Itself);
            let reads = metered
                .tallies()
                .into_iter()
                .filter(|((call, file), _)| *call == Call::Read && file == "log");

            // The check for gaps reads the last batch of each segment.
            assert!(
                reads.map(|(_, tally)| tally.bytes).sum::<u64>() < opened.log.size(),
                "all batches were read"
            );
            assert_eq!(snapshots(&opened.bench), [0; 0]);
            disk = after(&disk, Loss::Nothing);
        }
    }
}

#[test]
fn a_producer_is_known_after_a_time_without_any() {
    for (truncates, closes) in [(false, false), (false, true), (true, false), (true, true)] {
        let disk = Arc::new(PowerLoss::new());
        let first = Opened::alone(&disk);
        first.add_segments(3);
        first.close();

        let second = Opened::alone(&disk);
        if truncates {
            second.log.truncate_to(Offset::new(4)).unwrap();
        }
        Draft::new(1).of(7, 0, 0).lead(&second.log).unwrap();
        second.add_segments(3);
        let expected = producers(&second.log);
        assert_eq!(expected.len(), 1);
        if closes {
            second.close();
        }

        let crashed = after(&disk, Loss::Everything);
        let bench = Bench::on(crashed.clone(), &[]);
        assert_eq!(producers(&Opened::alone(&after(&crashed, Loss::Nothing)).log), expected);

        // Without its snapshots, the log must not count the producer's time as one without producers.
        snapshots(&bench).into_iter().for_each(|offset| remove(&bench, &name(offset, "snapshot")));
        assert_eq!(producers(&Opened::alone(&crashed).log), expected, "{truncates}, {closes}");
    }
}

#[test]
fn an_open_and_a_close_without_a_change_write_nothing() {
    let disk = Arc::new(PowerLoss::new());
    let first = Opened::alone(&disk);
    first.add_segments(2);
    first.append();
    first.close();

    let metered = Arc::new(Metered::new(disk));
    Opened::new(metered.clone(), By::Itself).close();

    let is_change = |call: &Call| {
        [Call::Write, Call::WriteFile, Call::Replace, Call::Flush, Call::SyncDir, Call::SyncFile]
            .contains(call)
    };
    assert_eq!(Vec::from_iter(metered.tallies().into_keys().filter(|(call, _)| is_change(call))), []);
}

#[test]
fn the_record_of_a_close_is_a_lower_bound() {
    type Change = fn(&Opened);
    let delete: Change = |opened| _ = opened.log.delete_records_before_durable(Offset::new(4)).unwrap();
    let roll: Change = |opened| _ = opened.log.roll(None).unwrap();

    for (change, start) in [((|_| ()) as Change, 0), (roll, 0), (delete, 4)] {
        let disk = Arc::new(PowerLoss::new());
        let first = Opened::alone(&disk);
        first.add_segments(3);
        first.append();
        first.close();

        let second = Opened::alone(&disk);
        change(&second);
        second.append();
        second.log.sync().unwrap();

        let third = Opened::alone(&after(&disk, Loss::Everything));
        assert_eq!(offsets(&third.log), (start, 11, 11));
        assert!(third.log.load_report().is_quiet(), "{}", third.log.load_report());

        // The evidence of the close still applies.
        let bench = Bench::on(after(&disk, Loss::Everything), &[("cleanup.policy", "compact")]);
        ["log", "index", "timeindex"].iter().for_each(|ending| remove(&bench, &name(6, ending)));
        assert!(matches!(Log::open_unreplicated(DIR, bench.options()), Err(Error::Lost { .. })));
    }
}

#[test]
fn a_close_makes_the_end_durable() {
    let disk = Arc::new(PowerLoss::new());
    for _ in 0..2 {
        let opened = Opened::alone(&disk);
        opened.append();
        opened.close();
    }

    let bench = Bench::on(after(&disk, Loss::Everything), &[]);
    let batches = contents(&bench, &name(0, "log"));
    overwrite(&bench, &name(0, "log"), &batches[..batches.len() / 2]);
    assert!(matches!(Log::open_unreplicated(DIR, bench.options()), Err(Error::Lost { .. })));
}

#[test]
fn short_runs_leave_at_most_the_last_block_of_an_index_without_a_sync() {
    const BLOCK_LEN: usize = 3072;

    let disk = Arc::new(PowerLoss::new());
    for run in 0..300 {
        let opened = Opened::alone(&disk);
        opened.append();
        opened.close();
        if run % 37 != 0 {
            continue;
        }

        let written = contents(&opened.bench, &name(0, "timeindex"));
        let durable = contents(&Bench::on(after(&disk, Loss::Everything), &[]), &name(0, "timeindex"));
        assert!(durable.len() > (written.len() - 1) / BLOCK_LEN * BLOCK_LEN, "run {run}");

        let crashed = Opened::alone(&after(&disk, Loss::Random(run as u64)));
        for offset in [0, run / 2, run] {
            let mut found =
                crashed.log.records_since(Timestamp::new(1 + offset), Isolation::Committed).unwrap();
            assert_eq!(found.next().unwrap().unwrap().offset.get(), offset, "run {run}");
        }
    }
}

/// Writes the files of the log in `from` over those in `to`, and removes none.
fn copy_over(from: &Bench, to: &Bench) {
    for entry in from.backend.names().list(DIR.as_ref()).unwrap() {
        let name = entry.name.to_str().unwrap();
        to.backend.names().write(&Path::new(DIR).join(name), &contents(from, name), true).unwrap();
    }
}

#[test]
fn a_copy_without_snapshots_does_not_get_the_producers_of_another_history() {
    let disk = Arc::new(PowerLoss::new());
    let first = Opened::alone(&disk);
    first.add_segments(1);
    (0..2).for_each(|_| first.append());
    first.close();
    let backup = Bench::on(after(&disk, Loss::Nothing), &[]);

    // This history has snapshots at the same roll and at the same end.
    let second = Opened::alone(&disk);
    second.log.truncate_to(Offset::new(2)).unwrap();
    Draft::new(1).of(7, 0, 0).lead(&second.log).unwrap();
    second.log.roll(None).unwrap();
    (0..2).for_each(|_| second.append());
    second.close();
    assert_eq!(snapshots(&second.bench), [3, 5]);
    copy_over(&backup, &second.bench);

    let restored = Opened::alone(&disk);
    assert_eq!((snapshots(&restored.bench), producers(&restored.log)), (vec![], vec![]));
    restored.log.truncate_to(Offset::new(3)).unwrap();
    Draft::new(1).of(7, 0, 0).lead(&restored.log).unwrap();
    assert_eq!(restored.log.log_end_offset().get(), 4);
}

#[test]
fn a_close_after_a_roll_leaves_nothing_to_create_or_sync() {
    let disk = Arc::new(Metered::new(Arc::new(PowerLoss::new())));
    let first = Opened::new(disk.clone(), By::Itself);
    first.add_segments(1);
    first.close();
    assert_eq!(["index", "timeindex"].map(|ending| contents(&first.bench, &name(3, ending)).len()), [0, 0]);

    disk.reset();
    Opened::new(disk.clone(), By::Itself).close();
    let is_sync = |call| matches!(call, Call::Flush | Call::SyncDir | Call::SyncFile);
    assert_eq!(disk.tallies().into_keys().find(|(call, _)| is_sync(*call)), None);
}

#[test]
fn a_close_without_changes_restores_a_removed_state_file() {
    let disk = Arc::new(PowerLoss::new());
    Opened::alone(&disk).close();
    let second = Opened::alone(&disk);

    remove(&second.bench, "kseg-state");
    second.close();

    assert!(!contents(&second.bench, "kseg-state").is_empty());
}

#[test]
fn a_truncation_does_not_bring_back_the_snapshots() {
    let opened = Opened::alone(&Arc::new(PowerLoss::new()));
    opened.add_segments(1);
    (0..3).for_each(|_| opened.append());

    opened.log.truncate_to(Offset::new(5)).unwrap();
    opened.add_segments(1);
    opened.close();

    assert_eq!(snapshots(&opened.bench), [0; 0]);
}
