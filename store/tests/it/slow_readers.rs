//! A reader without the lock reports only real losses, however often the writer acts between its calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kseg_io_backends::{Backend, Moment, Watched};
use kseg_log::verify::{Finding, Problem, Severity, Verifier};
use kseg_store::{ErrorKind, Record, Result, Store, TopicConfig};
use parking_lot::Mutex;

use crate::read::memory;
use crate::sweep::points;
use crate::topics::{builder, first};

/// The number of changes after which the writer rests, so that every reader finishes.
const CHANGES: u64 = 40;

/// A change of the store. The argument counts the changes so far.
type Change = fn(&mut Writer, u64);

struct Writer {
    disk: Arc<dyn Backend>,
    store: Store,
    config: TopicConfig,
}

impl Writer {
    /// Opens a store whose topic `t` has several segments.
    fn new(config: TopicConfig) -> Writer {
        let disk = memory();
        let store = builder(disk.clone()).open("/data").unwrap();
        // Small indexes make the segments roll.
        let config = config.set("segment.index.bytes", 24).set("index.interval.bytes", 1);

        let writer = Writer { disk, store, config };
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
    points(1..13, 2)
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
            assert!(writer.disk.names().remove(lost.as_ref()).unwrap());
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
    assert_alarm("/data/t-0/00000000000000000000.log", |writer, step| {
        writer.append(2);
        writer.change_settings(step);
    });
}

#[test]
fn a_busy_writer_does_not_hide_a_lost_journal() {
    assert_alarm("/data/kseg-journal.0", |writer, _| writer.append(1));
}

#[test]
fn a_busy_writer_does_not_hide_a_lost_list_of_topics() {
    assert_alarm("/data/kseg-topics.json", |writer, _| writer.append(2));
}
