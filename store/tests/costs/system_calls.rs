//! The limits on system calls and syncs in `docs/costs.md`, on real files and with default options.
//!
//! Each test runs itself under strace, which counts the calls of all threads. Calls that depend on the allocator or on the order of
//! threads are left out.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use kseg_format::Timestamp;
use kseg_log::{Isolation, Log, NewRecord};
use kseg_store::{Record, Store, TopicConfig};

use crate::skip::skip;

/// The variable that has the folder for the work of the traced process.
const FOLDER: &str = "KSEG_COSTS_TRACED";
/// The missing files whose names mark the counted part of a trace.
const START: &str = "/kseg-start-of-count";
const END: &str = "/kseg-end-of-count";
const UNCOUNTED: &str = "trace=!%memory,futex,sched_yield";
/// The calls that start and end a thread.
const THREAD_CALLS: [&str; 9] = [
    "clone3",
    "exit",
    "gettid",
    "prctl",
    "rseq",
    "rt_sigprocmask",
    "sched_getaffinity",
    "set_robust_list",
    "sigaltstack",
];
const VALUE: [u8; 256] = [7; 256];

/// The calls of one counted part.
struct Trace(Vec<String>);

impl Trace {
    fn syncs(&self) -> usize {
        self.0.iter().filter(|call| call.contains(" fsync(") || call.contains(" fdatasync(")).count()
    }

    /// Fails unless each of `count` operations takes at most this many syncs and calls on average.
    #[track_caller]
    fn assert_within(&self, count: usize, syncs: usize, calls: usize) {
        let found = format!("{} syncs and {} calls for {count} operations", self.syncs(), self.0.len());
        println!("{found}");
        assert!(
            self.syncs() <= count * syncs && self.0.len() <= count * calls,
            "{found}:\n{}",
            self.0.join("\n")
        );
    }
}

fn counted(work: impl FnOnce()) {
    assert!(!Path::new(START).exists());
    work();
    assert!(!Path::new(END).exists());
}

/// Runs `work` in a new folder and another process. Returns the calls of each part that it has [`counted`].
///
/// Returns `None` in that process, and without strace. Call it once in a test.
fn trace(work: impl FnOnce(&Path)) -> Option<Vec<Trace>> {
    if let Some(folder) = std::env::var_os(FOLDER) {
        work(folder.as_ref());
        return None;
    }

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("trace");
    let mut strace = Command::new("strace");
    strace.args(["-f", "-y", "-qq", "-e", UNCOUNTED, "-o"]).arg(&file);
    if let Err(error) = Command::new("strace").args(["-qq", "-e", "trace=none", "true"]).status() {
        skip("strace", error);
        return None;
    }

    strace.arg(std::env::current_exe().unwrap()).args(["--exact", std::thread::current().name().unwrap()]);
    let output = strace.env(FOLDER, folder.path()).output().unwrap();
    assert!(output.status.success(), "the test failed under strace: {output:?}");

    let text = std::fs::read_to_string(file).unwrap();
    let parts = text.split(START).skip(1).map(|part| calls_in(part.split_once(END).unwrap().0));
    Some(parts.collect())
}

/// Returns the calls between the partial lines of two marks.
fn calls_in(part: &str) -> Trace {
    let mut lines = Vec::from_iter(part.lines().skip(1));
    lines.pop();

    // A debug build checks each descriptor before it closes it.
    let is_call = |line: &&str| !line.contains(" resumed>") && !line.contains("F_GETFD");
    Trace(lines.into_iter().filter(is_call).map(str::to_owned).collect())
}

/// Returns the shortest of some equal runs. On a busy machine, a timer can expire in the others.
fn shortest(runs: Vec<Trace>) -> Trace {
    runs.into_iter().min_by_key(|run| run.0.len()).expect("a run is counted")
}

fn is_thread_call(call: &str) -> bool {
    THREAD_CALLS.iter().any(|name| call.contains(&format!(" {name}(")))
}

fn append_to_log(path: &Path) {
    let log = Log::open(path).unwrap();
    log.append_record(None, Some(&VALUE)).unwrap();
    log.sync().unwrap();
    log.close().unwrap();
}

#[test]
fn a_short_run_of_a_log_takes_two_syncs() {
    let runs = trace(|folder| {
        let path = folder.join("events-0");
        // The offset index gets entries.
        (0..30).for_each(|_| append_to_log(&path));
        (0..3).for_each(|_| counted(|| append_to_log(&path)));
    });

    if let Some(runs) = runs {
        shortest(runs).assert_within(1, 2, 50);
    }
}

#[test]
fn a_log_that_is_only_read_takes_no_sync() {
    let runs = trace(|folder| {
        let path = folder.join("events-0");
        append_to_log(&path);
        counted(|| {
            let log = Log::open(&path).unwrap();
            assert_eq!(log.records(log.log_start_offset(), Isolation::Committed).unwrap().count(), 1);
            log.close().unwrap();
        });
    });

    if let Some(runs) = runs {
        shortest(runs).assert_within(1, 0, 40);
    }
}

/// The numbers of topics and of the partitions of each, in stores whose short runs must have the same limits.
const SHAPES: [(usize, u32); 5] = [(1, 1), (8, 1), (9, 1), (100, 1), (1, 100)];

/// Opens a store whose first maintenance check does not fall into a run on a busy machine.
fn open_store(path: &Path) -> Store {
    Store::builder().maintenance_interval(Duration::from_secs(60)).open(path).unwrap()
}

fn append_to_store(path: &Path) {
    let store = open_store(path);
    let partition = store.topic("t0").unwrap().partition(0).unwrap();
    partition.append(Record::new(VALUE)).unwrap().wait().unwrap();
    store.close().unwrap();
}

fn read_from_store(path: &Path) {
    let store = open_store(path);
    let partition = store.topic("t0").unwrap().partition(0).unwrap();
    assert!(partition.get(0).unwrap().is_some());
    store.close().unwrap();
}

#[test]
fn a_short_run_of_any_store_stays_within_its_budget() {
    const RUNS: usize = 3;

    let runs = trace(|folder| {
        for (topics, partitions) in SHAPES {
            let path = folder.join(format!("store-{topics}x{partitions}"));
            let store = Store::open(&path).unwrap();
            for topic in 0..topics {
                let topic = store.topic_with(&format!("t{topic}"), TopicConfig::new().partitions(partitions));
                drop(topic.unwrap().append(Record::new(VALUE)).unwrap());
            }
            store.close().unwrap();

            (0..4).for_each(|_| append_to_store(&path));
            (0..RUNS).for_each(|_| counted(|| append_to_store(&path)));
            (0..RUNS).for_each(|_| counted(|| read_from_store(&path)));
        }
    });

    let Some(mut runs) = runs else { return };
    // A run that takes a second starts its threads.
    for run in &mut runs {
        run.0.retain(|call| !is_thread_call(call));
    }

    let mut runs = runs.into_iter();
    for _ in SHAPES {
        shortest(runs.by_ref().take(RUNS).collect()).assert_within(1, 2, 120);
        shortest(runs.by_ref().take(RUNS).collect()).assert_within(1, 0, 80);
    }
}

#[test]
fn a_new_topic_stays_within_its_budget() {
    const TOPICS: usize = 200;

    let create_topics = |path: &Path| {
        append_to_store(path);
        // On a busy machine, maintenance would otherwise run meanwhile.
        let store = Store::builder().maintenance_interval(Duration::MAX).open(path).unwrap();
        counted(|| {
            for topic in 0..TOPICS {
                let topic = store.topic(&format!("new{topic}")).unwrap();
                topic.append(Record::new(VALUE)).unwrap().wait().unwrap();
            }
            store.close().unwrap();
        });
    };
    let runs = trace(|folder| (0..3).for_each(|run| create_topics(&folder.join(format!("store{run}")))));
    let Some(mut runs) = runs else { return };
    for run in &mut runs {
        // A pool reads the limit on descriptors before it starts a thread.
        run.0.retain(|call| !is_thread_call(call) && !call.contains(" prlimit64("));
    }

    // The shared files of the close count as four more.
    shortest(runs).assert_within(TOPICS + 4, 5, 50);
}

#[test]
fn a_checkpoint_syncs_only_the_changed_segments() {
    const CHANGED: u32 = 10;

    let runs = trace(|folder| {
        let store = Store::builder().maintenance_interval(Duration::MAX).open(folder.join("store")).unwrap();
        let topic = store.topic_with("events", TopicConfig::new().partitions(4 * CHANGED)).unwrap();
        let append = |count| {
            for index in 0..count {
                topic.partition(index).unwrap().append(Record::new(VALUE)).unwrap().wait().unwrap();
            }
        };
        append(4 * CHANGED);
        store.flush_to_segments().unwrap();

        append(CHANGED);
        counted(|| store.flush_to_segments().unwrap());
        store.close().unwrap();
    });
    let Some(mut calls) = runs.map(shortest) else { return };

    calls.0.retain(|call| call.contains("/events-"));
    assert_eq!(calls.syncs(), CHANGED as usize, "{}", calls.0.join("\n"));
    calls.0.retain(|call| call.contains(".log>"));
    assert_eq!(calls.syncs(), CHANGED as usize);
}

#[test]
fn a_roll_stays_within_its_budget() {
    const ROLLS: usize = 200;
    const APPENDS: usize = 4;

    let runs = trace(|folder| {
        let log = Log::open(folder.join("events-0")).unwrap();
        let start_ms = log.now_ms();
        let roll = || {
            for _ in 0..APPENDS {
                let timestamp = Timestamp::new(start_ms + log.log_end_offset().get());
                log.append_all([NewRecord::new(&[7; 16 << 10]).timestamp(timestamp)]).unwrap();
            }
            log.roll(None).unwrap();
        };

        roll();
        counted(|| {
            (0..ROLLS).for_each(|_| roll());
            log.close().unwrap();
        });
    });
    let Some(mut rolls) = runs.map(shortest) else { return };

    // These calls depend on the machine's load: a timer syncs and reopens that file once a second, and idle threads end.
    let is_of_timer = |call: &str| call.contains("kseg-state>") && !call.contains(" pwrite64(");
    rolls.0.retain(|call| !is_of_timer(call) && !is_thread_call(call));

    // The close and the indexes of the first roll count as two more.
    rolls.assert_within(ROLLS + 2, 4, 40 + APPENDS);
}
