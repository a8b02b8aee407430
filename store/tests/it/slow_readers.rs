//! A reader without the lock reports only real losses, however often the writer acts between its calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kseg_io_backends::{Backend, Call, Fault, Faulty, Moment, Watched};
use kseg_log::Log;
use kseg_log::internal::inspect::DirSnapshot;
use kseg_log::read::ReadError;
use kseg_repair::{Finding, Problem, Severity, Verifier};
use kseg_store::{ErrorKind, Record, Result, Store, TopicConfig};
use parking_lot::Mutex;

use crate::read::{memory, offsets};
use crate::sample::points;
use crate::sweep::sweep;
use crate::topics::{builder, first, with_fixed_schedule};

/// The number of changes after which the writer rests, so that every reader finishes.
const CHANGES: u64 = 40;

/// A change of the store. The argument counts the changes so far.
type Change = fn(&mut Writer, u64);

struct Writer {
    disk: Arc<dyn Backend>,
    /// The writer's view of the disk.
    own: Arc<Faulty>,
    store: Store,
    config: TopicConfig,
}

impl Writer {
    /// Opens a store whose topic `t` has six records in the first of two partitions.
    fn new(config: TopicConfig) -> Writer {
        let disk = memory();
        let own = Arc::new(Faulty::new(disk.clone()));
        let store = builder(own.clone()).open("/data").unwrap();
        // Small indexes make the segments roll.
        let config = config.partitions(2).set("segment.index.bytes", 24).set("index.interval.bytes", 1);

        let writer = Writer { disk, own, store, config };
        writer.append(6);
        writer
    }

    fn append(&self, count: u64) {
        let partition = first(&self.store, "t", self.config.clone());
        for _ in 0..count {
            partition.append(Record::new("value").key("key")).unwrap().wait().unwrap();
        }
    }

    fn change_settings(&self, step: u64) {
        let config = TopicConfig::new().set("delete.retention.ms", step);
        self.store.topic_with("t", config).unwrap();
    }

    /// Removes a file. The writer cannot look it up, so it continues instead of stopping at its next sync.
    fn lose(&self, path: &str) {
        self.own.inject(Fault::on(Call::Stat).under(path).error(Fault::EMFILE).always());
        assert!(self.disk.names().remove(path.as_ref()).unwrap(), "{path} does not exist");
    }

    fn reopen(&mut self) {
        self.store = builder(self.disk.clone()).open("/data").unwrap();
        self.append(2);
    }

    /// Returns a backend for a reader. The writer makes a change before every `period`th call to the store's files.
    fn interleave(self, change: Change, period: u64) -> Arc<dyn Backend> {
        let disk = self.disk.clone();
        let writer = Mutex::new(self);
        let calls = AtomicU64::new(0);

        Arc::new(Watched::new(disk, move |moment, _, path| {
            if moment == Moment::Before && path.starts_with("/data") {
                let call = calls.fetch_add(1, Ordering::Relaxed);
                if call.is_multiple_of(period) && call / period < CHANGES {
                    change(&mut writer.lock(), call / period);
                }
            }
        }))
    }
}

fn periods() -> impl Iterator<Item = u64> {
    points(1..13, 6)
}

fn errors(disk: &dyn Backend) -> Vec<Finding> {
    let mut findings = Verifier::new(disk).directory("/data".as_ref()).unwrap().findings;
    // The memory backend cannot show that a writer has the lock, which would make a waiting replay a warning.
    findings
        .retain(|finding| finding.severity == Severity::Error && finding.problem != Problem::ReplayNeeded);
    findings
}

fn back_up(disk: &Arc<dyn Backend>) -> Result<()> {
    builder(disk.clone()).open_read_only("/data")?.backup("/backup", |_, _| {}).map(drop)
}

fn read(disk: Arc<dyn Backend>) -> Result<()> {
    let partition = builder(disk).open_read_only("/data")?.topic("t")?.partition(0)?;
    partition.read_all()?.try_for_each(|record| record.map(drop))
}

/// Reads the partition as `kseg ls` and `kseg cat` do.
fn scan(disk: Arc<dyn Backend>) -> Result<(), ReadError> {
    let mut reader = Log::open_read_only("/data/t-0".as_ref(), disk)?;
    for gap in reader.gaps() {
        if !matches!(gap, Err(ReadError::Changed { .. })) {
            gap?;
        }
    }

    while reader.next_event()?.is_some() {}
    reader.check_tail()
}

fn assert_no_alarm(config: TopicConfig, change: Change) {
    for period in periods() {
        let disk = || Writer::new(config.clone()).interleave(change, period);
        assert_eq!(errors(&*disk()), [], "period {period}");

        let source = disk();
        back_up(&source).unwrap_or_else(|error| panic!("period {period}: {error}"));
        assert!(
            Verifier::new(&*source).directory("/backup".as_ref()).unwrap().is_healthy(),
            "period {period}"
        );

        let scanned = scan(disk());
        assert!(!matches!(scanned, Err(ReadError::InvalidSegment { .. })), "period {period}: {scanned:?}");

        // The writer may delete the topic or its first records.
        if let Err(error) = read(disk()) {
            let expected = [ErrorKind::Closed, ErrorKind::InvalidInput, ErrorKind::OffsetOutOfRange];
            assert!(expected.contains(&error.kind()), "period {period}: {error}");
        }
    }
}

/// Removes the file `lost` from a running store.
fn assert_alarm(lost: &str, change: Change) {
    for period in periods() {
        let disk = || {
            let writer = Writer::new(TopicConfig::new());
            writer.store.run_maintenance().unwrap();
            writer.store.backup("/first").unwrap();
            writer.lose(lost);
            writer.interleave(change, period)
        };

        let found = errors(&*disk());
        assert!(found.iter().any(|finding| finding.path.as_os_str() == lost), "period {period}: {found:?}");

        let error = back_up(&disk()).unwrap_err();
        assert!(error.to_string().starts_with(lost), "period {period}: {error}");
    }
}

#[test]
fn a_topic_that_is_replaced_raises_no_alarm() {
    assert_no_alarm(TopicConfig::new(), |writer, _| {
        writer.store.delete_topic("t").unwrap();
        writer.append(6);
    });
}

#[test]
fn a_backup_does_not_judge_the_gaps_of_a_topic_by_its_successor() {
    with_fixed_schedule(|| {
        let writer = Writer::new(TopicConfig::new().compacted(true).set("min.cleanable.dirty.ratio", 0));
        for _ in 0..12 {
            writer.append(1);
            writer.store.flush_to_segments().unwrap();
        }
        writer.store.run_maintenance().unwrap();
        // A compaction stores its progress only after its swap.
        writer.disk.names().remove("/data/cleaner-offset-checkpoint".as_ref()).unwrap();

        let has_replaced = AtomicBool::new(false);
        let source = Watched::new(writer.disk.clone(), move |_, call, path| {
            let is_copying = call == Call::Write
                && path.starts_with("/backup")
                && path.extension() == Some("log".as_ref());
            if is_copying && !has_replaced.swap(true, Ordering::Relaxed) {
                writer.store.delete_topic("t").unwrap();
                // The indexes of the new topic have entries in the gap.
                writer.append(6);
                writer.store.close().unwrap();
            }
        });

        back_up(&(Arc::new(source) as _)).unwrap();
    });
}

#[test]
fn a_topic_that_comes_and_goes_raises_no_alarm() {
    assert_no_alarm(TopicConfig::new(), |writer, step| match step % 2 {
        0 => writer.store.delete_topic("t").unwrap(),
        _ => writer.append(6),
    });
}

#[test]
fn changed_settings_raise_no_alarm() {
    assert_no_alarm(TopicConfig::new(), |writer, step| writer.change_settings(step));
}

#[test]
fn settings_that_change_back_raise_no_alarm_among_many_topics() {
    let writer = Writer::new(TopicConfig::new());
    (0..70).for_each(|number| drop(writer.store.topic(&format!("other{number}")).unwrap()));

    // The reader always finds one value in the log of changes, and the other in the manifest.
    let disk = Watched::new(writer.disk.clone(), move |moment, _, path| {
        let step = ["kseg-topics.changes", "kseg-manifest"].iter().position(|name| path.ends_with(name));
        if let (Moment::Before, Some(step)) = (moment, step) {
            writer.change_settings(step as u64);
        }
    });

    let snapshot = DirSnapshot::load(&disk, "/data".as_ref()).unwrap();
    assert_eq!(snapshot.topic_losses(&disk).unwrap(), []);
}

#[test]
fn compaction_raises_no_alarm() {
    assert_no_alarm(TopicConfig::new().compacted(true).set("min.cleanable.dirty.ratio", 0), |writer, _| {
        writer.append(6);
        writer.store.run_maintenance().unwrap();
    });
}

#[test]
fn retention_raises_no_alarm() {
    assert_no_alarm(TopicConfig::new().set("retention.bytes", 400), |writer, _| {
        writer.append(6);
        writer.store.run_maintenance().unwrap();
    });
}

#[test]
fn a_writer_that_restarts_raises_no_alarm() {
    assert_no_alarm(TopicConfig::new(), |writer, _| {
        writer.store.close().unwrap();
        writer.reopen();
    });
}

#[test]
fn a_writer_that_comes_and_goes_raises_no_alarm() {
    assert_no_alarm(TopicConfig::new(), |writer, step| match step % 2 {
        0 => writer.store.close().unwrap(),
        _ => writer.reopen(),
    });
}

#[test]
fn a_busy_writer_does_not_hide_a_lost_segment() {
    with_fixed_schedule(|| {
        assert_alarm("/data/t-0/00000000000000000000.log", |writer, step| {
            writer.append(2);
            writer.change_settings(step);
        });
    });
}

#[test]
fn a_busy_writer_does_not_hide_a_lost_journal() {
    with_fixed_schedule(|| {
        assert_alarm("/data/kseg-journal.0", |writer, _| writer.append(1));
    });
}

#[test]
fn a_busy_writer_does_not_hide_a_lost_list_of_topics() {
    with_fixed_schedule(|| {
        assert_alarm("/data/kseg-topics.json", |writer, _| writer.append(2));
    });
}

/// Runs `event` before each call of a backup in turn. If the backup succeeds, it must be whole.
fn sweep_backup(event: fn(&Writer), may_fail: bool) {
    sweep(0.., 9, |point| {
        let writer = Arc::new(Writer::new(TopicConfig::new()));
        // This leaves six records in the segment and one in the journal.
        writer.store.backup("/first").unwrap();
        writer.append(1);

        let calls = Arc::new(AtomicU64::new(0));
        let (counted, acting) = (calls.clone(), writer.clone());
        let source: Arc<dyn Backend> = Arc::new(Watched::new(writer.disk.clone(), move |moment, _, _| {
            if moment == Moment::Before && counted.fetch_add(1, Ordering::Relaxed) == point {
                event(&acting);
            }
        }));

        match back_up(&source) {
            Ok(()) => assert_whole(&builder(writer.disk.clone()).open("/backup").unwrap(), point),
            Err(error) => assert!(may_fail, "point {point}: {error}"),
        }
        calls.load(Ordering::Relaxed) > point
    });
}

fn assert_whole(copy: &Store, point: u64) {
    for name in copy.topics() {
        let settings = copy.topic(&name).unwrap().kafka_config();
        assert_eq!(settings["segment.index.bytes"], "24", "point {point}: {name}");
    }

    let records = copy.topic("t").unwrap().partition(0).unwrap().read_all().unwrap();
    assert_eq!(offsets(records), Vec::from_iter(0..7), "point {point}");
}

#[test]
fn a_topic_that_is_created_during_a_backup_has_its_settings_or_is_absent() {
    sweep_backup(|writer| drop(writer.store.topic_with("new", writer.config.clone()).unwrap()), false);
}

#[test]
fn a_file_that_is_lost_during_a_backup_fails_it_or_does_no_harm() {
    with_fixed_schedule(|| {
        sweep_backup(|writer| writer.lose("/data/kseg-topics.json"), true);
        sweep_backup(|writer| writer.lose("/data/t-0/00000000000000000000.log"), true);
        sweep_backup(
            |writer| {
                writer.lose("/data/kseg-journal.0");
                writer.lose("/data/kseg-journal.1");
            },
            true,
        );
    });
}
