//! Small stores with many segments, and the records that a restore gives.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use kseg_archive::{Archive, PushReport, Restore, RestoreReport};
use kseg_store::{Record, Store};

use crate::fixture::{Fixture, files, partition, time, wait_for_clock};
use crate::sample::{for_this_test, random_seed};
use crate::scratch::scratch;
use crate::stores::rolling;

thread_local! {
    /// The source of unique values.
    static VALUES: RefCell<fastrand::Rng> = RefCell::new(fastrand::Rng::with_seed(for_this_test(random_seed())));
}

/// The key and the value at each offset of the first partition, by topic.
pub(crate) type Records = BTreeMap<String, BTreeMap<u64, (String, String)>>;

impl Fixture {
    /// Works like [`Fixture::new`], with the default history.
    pub(crate) fn with_history() -> Fixture {
        let fixture = Fixture::new();
        Fixture {
            archive: Archive::open(fixture.archive.url()).unwrap().upload_interval(Duration::MAX),
            ..fixture
        }
    }

    /// Runs `change` on the store `data`, which has the topic `events` and the compacted topic `table`, and closes it.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&Store) -> T) -> T {
        change_store(&self.path("data"), change)
    }

    /// Uploads `data`, even if it is damaged.
    pub(crate) fn push(&self) -> PushReport {
        self.archive.pusher(self.path("data")).unwrap().push_intact(|_| {}).unwrap()
    }

    /// Returns the records of the newest state.
    pub(crate) fn archived(&self) -> Records {
        restore(self.archive.restorer().partial(true)).unwrap().0
    }

    /// Returns the `.log` files of a topic in `data`.
    pub(crate) fn segments(&self, topic: &str) -> Vec<PathBuf> {
        let mut found = files(&self.path(&format!("data/{topic}-0")));
        found.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        found
    }
}

pub(crate) fn change_store<T>(dir: &Path, change: impl FnOnce(&Store) -> T) -> T {
    let is_new = !dir.exists();
    // Each record gets a batch of its own, so that damage and rolls have fixed offsets.
    let store = Store::builder().batch_size(1).maintenance_interval(Duration::MAX).open(dir).unwrap();
    if is_new {
        store.topic_with("events", rolling()).unwrap();
        store.topic_with("table", rolling().compacted(true).set("min.cleanable.dirty.ratio", 0)).unwrap();
    }
    let result = change(&store);
    store.close().unwrap();
    result
}

/// Appends a segment with one batch for each key. Each value is unique.
pub(crate) fn add_keys(store: &Store, topic: &str, keys: impl IntoIterator<Item = impl ToString>) {
    let log = partition(store, topic);
    let timestamp = time(log.end_offset() * 10_000);
    for key in keys {
        let value = VALUES.with_borrow_mut(|rng| rng.u64(..));
        let record = Record::new(format!("{value:016x}")).key(key.to_string());
        log.append(record.timestamp(timestamp)).unwrap().wait().unwrap();
    }
}

/// Runs maintenance with an age limit that the active segment of `topic` has reached, so that compaction covers all records.
pub(crate) fn roll_and_maintain(store: &Store, topic: &str) {
    store.flush_to_segments().unwrap();
    store.topic_with(topic, rolling().set("segment.ms", 1)).unwrap();
    wait_for_clock(Duration::from_millis(2));

    store.run_maintenance().unwrap();
    store.topic_with(topic, rolling()).unwrap();
}

pub(crate) fn records(store: &Store) -> Records {
    let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
    let read = |topic: String| {
        let records = partition(store, &topic).read_all().unwrap().map(Result::unwrap);
        let records = records.map(|one| (one.offset(), (text(one.key()), text(one.value())))).collect();
        (topic, records)
    };
    store.topics().into_iter().map(read).collect()
}

/// Returns the last value of each key.
pub(crate) fn latest(records: &BTreeMap<u64, (String, String)>) -> BTreeMap<&String, &String> {
    records.values().map(|(key, value)| (key, value)).collect()
}

pub(crate) fn restore(options: Restore) -> kseg_archive::Result<(Records, RestoreReport)> {
    let dir = scratch();
    let report = options.run(dir.path(), |_| {})?;
    Ok((change_store(dir.path(), records), report))
}

/// Returns a time that is after all earlier uploads and before all later ones.
pub(crate) fn moment() -> SystemTime {
    let now = SystemTime::now();
    wait_for_clock(Duration::from_millis(2));
    now
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    for file in files(from) {
        let copy = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(file, copy).unwrap();
    }
}

/// Removes a segment with its indexes.
pub(crate) fn remove_segment(log: &Path) {
    ["log", "index", "timeindex"]
        .into_iter()
        .for_each(|extension| fs::remove_file(log.with_extension(extension)).unwrap());
}

#[track_caller]
pub(crate) fn assert_has(text: impl std::fmt::Debug, part: &str) {
    assert!(format!("{text:?}").contains(part), "expected {part:?} in {text:?}");
}
