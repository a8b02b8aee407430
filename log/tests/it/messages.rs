//! Operator messages emitted through `tracing`.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};

use kseg_format::Offset;
use kseg_io_backends::{Call, Fault, Faulty};
use kseg_log::{LogDir, LogDirOptions, TopicPartition};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Metadata, Subscriber};

use crate::support::*;

/// Keeps each event as a line: level, message, fields.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let written = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
        written.expect("text");
    }
}

impl Subscriber for Lines {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line(event.metadata().level().to_string());
        event.record(&mut line);
        self.0.lock().expect("lines").push(line.0);
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

impl Lines {
    /// Runs `f` and captures its messages.
    fn of<T>(f: impl FnOnce() -> T) -> (T, Vec<String>) {
        // With a single subscriber, tracing caches the interest of the first thread to reach a callsite. A
        // concurrent test without a subscriber would disable the message, so keep a second subscriber alive.
        static SECOND: OnceLock<Dispatch> = OnceLock::new();
        SECOND.get_or_init(|| Dispatch::new(Lines::default()));
        let lines = Lines::default();
        let value = tracing::subscriber::with_default(lines.clone(), f);
        let captured = lines.0.lock().expect("lines").clone();
        (value, captured)
    }
}

#[track_caller]
fn assert_logged(lines: &[String], parts: &[&str]) {
    let found = lines.iter().any(|line| parts.iter().all(|part| line.contains(part)));
    assert!(found, "expected a line with {parts:?} among {lines:#?}");
}

#[test]
fn log_lifecycle_events_are_traced() {
    let bench = Bench::new(&[("internal.segment.bytes", "300"), ("retention.bytes", "600")]);
    let (log, lines) = Lines::of(|| {
        let log = bench.open();
        for n in 0..10 {
            lead(&log, 1, n, 250);
        }
        log
    });
    assert_logged(&lines, &["INFO", "log loaded", "/data/t-0", "segments=1", "log_end=0"]);
    assert_logged(&lines, &["INFO", "segment rolled", "base=9"]);
    let ((), lines) = Lines::of(|| {
        log.update_high_watermark(Offset::new(10));
        log.update_high_watermark(Offset::new(8));
        log.delete_old_segments().expect("retention");
        log.truncate_to(Offset::new(7)).expect("truncated");
        log.truncate_to(Offset::new(99)).expect("nothing to do");
    });
    assert_logged(&lines, &["WARN", "moved backwards", "before=10", "now=8"]);
    assert_logged(&lines, &["INFO", "deleting segments", "Size", "bases=[0, 1"]);
    assert_logged(&lines, &["INFO", "log start offset raised", "/data/t-0"]);
    assert_logged(&lines, &["INFO", "will be deleted", "00000000000000000000.log.deleted", "delay_ms=60000"]);
    assert_logged(&lines, &["WARN", "below the high watermark", "offset=7", "high_watermark=8"]);
    assert_logged(&lines, &["INFO", "truncating", "offset=7", "log_end=10"]);
    assert_logged(&lines, &["INFO", "no effect", "offset=99"]);
}

#[test]
fn recovery_events_are_traced() {
    let bench = Bench::new(&[]);
    let log = bench.open();
    lead(&log, 1, 1, 100);
    log.abandon();
    let path = Path::new(DIR).join("00000000000000000000.log");
    let mut bytes = bench.backend.names().read(&path, 1000).expect("read").expect("there");
    bytes.extend_from_slice(&[7; 40]);
    bench.backend.names().write(&path, &bytes, true).expect("damaged");
    let (_log, lines) = Lines::of(|| bench.open_unclean(0));
    assert_logged(&lines, &["INFO", "unflushed segment recovered", "base=0"]);
    assert_logged(&lines, &["WARN", "00000000000000000000.log", "100"]);
    assert_logged(&lines, &["INFO", "log loaded", "clean=false", "log_end=1"]);
}

#[test]
fn directory_events_are_traced() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").expect("memory")));
    let bench = Bench::on(faulty.clone(), &[]);
    let options = LogDirOptions {
        clock: bench.clock.clone(),
        scheduler: bench.scheduler.clone(),
        ..LogDirOptions::new(bench.backend.clone())
    };
    bench.backend.names().create_dir_all(Path::new("/disk/lost+found")).expect("made");
    let partition = |n| TopicPartition::new("t", n);
    let (dir, lines) = Lines::of(|| {
        let dir = LogDir::open_replica(Path::new("/disk"), options).expect("open");
        for n in 0..3 {
            lead(&dir.get_or_create(&partition(n), None).expect("a log"), 1, 1, 100);
        }
        dir.delete(&partition(0)).expect("deleted");
        dir.mark_stray(&partition(1)).expect("renamed as stray");
        bench.scheduler.advance(60_000);
        dir
    });
    assert_logged(&lines, &["WARN", "lost+found", "ignoring unrecognized entry"]);
    assert_logged(&lines, &["INFO", "renamed for deletion", "/disk/t-0", "-delete"]);
    assert_logged(&lines, &["WARN", "renamed as stray", "/disk/t-1", "-stray"]);
    assert_logged(&lines, &["INFO", "partition deleted", "-delete"]);
    let ((), lines) = Lines::of(|| {
        faulty.inject(Fault::on(Call::Flush).role("log"));
        dir.get(&partition(2)).expect("open").expect("a log").flush(true).expect_err("a failed sync");
    });
    assert_logged(&lines, &["ERROR", "data directory is now offline", "/disk", "00000000000000000000.log"]);
}
