//! Holds each sync of background work open in turn, and checks that appends and commits finish meanwhile.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::Duration;

use kseg_format::{LeaderEpoch, Origin, testing};
use kseg_io_backends::{Backend, Call, Faulty};
use kseg_log::runtime::ThreadScheduler;
use kseg_log::{Log, LogDir, LogDirOptions, OpenOptions, TopicPartition};
use kseg_store::{Partition, Record, Store, TopicConfig};

use crate::topics::{append, builder, eventually, first, memory};

/// Only a call that waits for a held sync takes this long.
const TIME_LIMIT: Duration = Duration::from_secs(60);
const SEGMENT_BYTES: usize = 1 << 20;

thread_local! {
    /// Whether this thread makes the calls that must finish.
    static IS_WRITER: Cell<bool> = const { Cell::new(false) };
}

enum Event {
    /// A sync of this kind of file waits until the sender is dropped.
    Held(String, Sender<()>),
    Finished,
}

struct Syncs {
    backend: Arc<dyn Backend>,
    /// Set while syncs are held.
    sender: Arc<Mutex<Option<Sender<Event>>>>,
}

/// Returns the extension of a file, or else its name. A folder's name does not matter.
fn kind_of(call: Call, path: &Path) -> String {
    let part = path.extension().or(path.file_name()).filter(|_| call != Call::SyncDir);
    part.map_or("folder".into(), |part| part.to_string_lossy().into_owned())
}

impl Syncs {
    fn new() -> Syncs {
        let sender: Arc<Mutex<Option<Sender<Event>>>> = Arc::default();
        let held = Arc::clone(&sender);
        let rule = move |call, path: &Path, _| {
            let is_sync = matches!(call, Call::Flush | Call::SyncFile | Call::SyncDir | Call::Replace);
            // Any thread can lead a commit.
            let is_commit = call == Call::Flush && path.to_string_lossy().contains("kseg-journal.");
            if !is_sync || is_commit {
                return None;
            }

            assert!(!IS_WRITER.get(), "the writer syncs {} itself", path.display());
            let (release, released) = channel();
            held.lock().unwrap().as_ref()?.send(Event::Held(kind_of(call, path), release)).unwrap();
            released.recv().unwrap_err();
            None
        };
        Syncs { backend: Arc::new(Faulty::with_rule(memory(), rule)), sender }
    }

    /// Runs `work`, and calls `write` while each of its syncs is held. Returns the kinds of the held files.
    fn hold_each(&self, work: impl FnOnce() + Send, write: impl Fn() + Sync) -> BTreeSet<String> {
        let mut kinds = BTreeSet::new();
        let mut blocking = None;
        let (sender, events) = channel();
        *self.sender.lock().unwrap() = Some(sender.clone());

        thread::scope(|threads| {
            threads.spawn(move || {
                let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
                sender.send(Event::Finished).unwrap();
                result.unwrap();
            });

            while let Event::Held(kind, _release) = events.recv().unwrap() {
                if blocking.is_some() {
                    continue;
                }
                let (running, finished) = channel::<()>();
                threads.spawn(|| {
                    let _running = running;
                    IS_WRITER.set(true);
                    write();
                });
                if finished.recv_timeout(TIME_LIMIT) == Err(RecvTimeoutError::Timeout) {
                    blocking = Some(kind.clone());
                }
                kinds.insert(kind);
            }

            *self.sender.lock().unwrap() = None;
            drop(events);
        });

        assert_eq!(blocking, None, "a write waits for this sync");
        kinds
    }
}

#[track_caller]
fn assert_held(kinds: &BTreeSet<String>, expected: &[&str]) {
    assert!(expected.iter().all(|&kind| kinds.contains(kind)), "held only {kinds:?}");
}

fn lead(log: &Log, epoch: i32, size: usize) {
    let batch = testing::padded(testing::stored(0, 0), &[log.now_ms()], size);
    log.append_as_leader(batch, LeaderEpoch::new(epoch), Origin::Client).unwrap();
}

/// Rolls each log twice in a new epoch, and appends during each sync that follows.
fn check_rolls(syncs: &Syncs, logs: &[Arc<Log>]) {
    logs.iter().for_each(|log| lead(log, 0, 100));
    logs.iter().for_each(|log| log.flush(false).unwrap());

    let has_rolled = OnceLock::new();
    let roll = || {
        IS_WRITER.set(true);
        for log in logs {
            (0..3).for_each(|_| lead(log, 1, SEGMENT_BYTES * 2 / 3));
        }
        has_rolled.set(()).unwrap();

        IS_WRITER.set(false);
        logs.iter().for_each(|log| log.flush(false).unwrap());
    };
    let kinds = syncs.hold_each(roll, || {
        has_rolled.wait();
        logs.iter().for_each(|log| lead(log, 1, 100));
    });

    assert_held(&kinds, &["log", "index", "timeindex", "folder", "leader-epoch-checkpoint"]);
    assert!(logs.iter().all(|log| log.segment_count() == 3));
}

#[test]
fn no_append_to_a_directory_waits_for_a_roll_or_an_epoch() {
    for has_thread in [false, true] {
        let syncs = Syncs::new();
        let mut options = LogDirOptions::new(Arc::clone(&syncs.backend));
        options.config.segment_bytes = SEGMENT_BYTES as _;
        if has_thread {
            options.scheduler = ThreadScheduler::start().unwrap();
        }
        let dir = LogDir::open_replica(Path::new("/data"), options).unwrap();
        let open = |partition| dir.get_or_create(&TopicPartition::new("t", partition), None).unwrap();

        check_rolls(&syncs, &[0, 1, 2].map(open));
    }
}

#[test]
fn no_append_to_a_single_log_waits_for_a_roll_or_an_epoch() {
    let syncs = Syncs::new();
    let mut options = OpenOptions::new(Arc::clone(&syncs.backend));
    options.config.segment_bytes = SEGMENT_BYTES as _;
    let log = Log::open_replica(Path::new("/data/t-0"), options).unwrap();

    check_rolls(&syncs, &[Arc::new(log)]);
}

struct Fixture {
    syncs: Syncs,
    store: Store,
    /// Has several segments.
    busy: Partition,
    other: Partition,
}

fn small_segments() -> TopicConfig {
    TopicConfig::new().segment_bytes(SEGMENT_BYTES as _)
}

/// Commits two and a half segments through the journal.
fn fill(partition: &Partition) {
    let value = vec![7; SEGMENT_BYTES / 32];
    for _ in 0..80 {
        partition.append(Record::new(&value).key("key")).unwrap().wait().unwrap();
    }
}

impl Fixture {
    fn new() -> Fixture {
        let syncs = Syncs::new();
        let store = builder(Arc::clone(&syncs.backend)).open("/data").unwrap();
        let busy = first(&store, "busy", small_segments());
        let other = first(&store, "other", TopicConfig::new());

        fill(&busy);
        store.flush_to_segments().unwrap();
        append(&other, 0);
        Fixture { syncs, store, busy, other }
    }

    fn commit_to_other(&self, work: impl FnOnce() + Send) -> BTreeSet<String> {
        self.syncs.hold_each(work, || append(&self.other, 0))
    }

    fn commit_to_both(&self, work: impl FnOnce() + Send) -> BTreeSet<String> {
        self.syncs.hold_each(work, || [&self.busy, &self.other].into_iter().for_each(|to| append(to, 0)))
    }

    fn maintain(&self, config: TopicConfig) {
        self.store.topic_with("busy", config).unwrap();
        self.store.run_maintenance().unwrap();
    }
}

#[test]
fn no_commit_waits_for_the_roll_of_another_partition() {
    let fixture = Fixture::new();

    let kinds = fixture.commit_to_other(|| {
        fill(&fixture.busy);
        fixture.busy.flush_to_segments().unwrap();
        // This syncs the indexes of small segments.
        fixture.store.run_maintenance().unwrap();
    });

    assert_held(&kinds, &["log", "index", "folder"]);
}

#[test]
fn no_commit_waits_for_a_checkpoint() {
    let fixture = Fixture::new();
    append(&fixture.busy, 0);
    let held = AtomicUsize::new(0);

    let start_checkpoint = || {
        // The checkpoint after a pause may already have flushed the first record.
        append(&fixture.busy, 0);
        (0..3).for_each(|_| fill(&fixture.other));
        // It syncs both logs.
        eventually(|| held.load(Ordering::SeqCst) >= 2);
    };
    let kinds = fixture.syncs.hold_each(start_checkpoint, || {
        append(&fixture.busy, 0);
        append(&fixture.other, 0);
        held.fetch_add(1, Ordering::SeqCst);
    });

    assert_held(&kinds, &["log"]);
}

#[test]
fn no_commit_waits_for_the_maintenance_of_another_partition() {
    for config in [small_segments().compacted(true), small_segments().retention_bytes(1 << 20)] {
        let fixture = Fixture::new();

        let kinds = fixture.commit_to_other(|| fixture.maintain(config));

        assert_held(&kinds, &["folder"]);
        assert!(fixture.busy.read_all().unwrap().count() < 80);
    }
}

#[test]
fn no_commit_waits_for_a_backup() {
    let fixture = Fixture::new();

    let kinds = fixture.commit_to_both(|| drop(fixture.store.backup("/backup").unwrap()));

    assert_held(&kinds, &["folder"]);
}

#[test]
fn no_commit_waits_while_another_topic_is_created_or_deleted() {
    let fixture = Fixture::new();

    let kinds = fixture.commit_to_other(|| {
        fixture.store.topic_with("new", TopicConfig::new().partitions(3)).unwrap();
        fixture.store.delete_topic("busy").unwrap();
    });

    assert_held(&kinds, &["folder", "json"]);
}
