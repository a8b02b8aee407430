//! A store and a `file://` archive in a temporary directory.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kseg_archive::Archive;
use kseg_io_backends::internal::env::{Instant, now, sleep};
use kseg_store::{Durability, Partition, Record, Store, StoredRecord, TopicConfig};
use tempfile::TempDir;

use crate::scratch::scratch;

pub(crate) const MIB: u64 = 1 << 20;
/// The size of a value. A segment of 1 MiB holds about 1,000 records.
pub(crate) const VALUE_BYTES: usize = 1000;

/// The size of a part in the tests of multipart uploads.
pub(crate) const PART_BYTES: usize = 16 << 10;

pub(crate) struct Fixture {
    pub(crate) temp: TempDir,
    /// Uploads only on request, and when a local limit is exceeded. Keeps no history.
    pub(crate) archive: Archive,
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        let temp = scratch();
        let archive = Archive::open(&format!("file://{}/bucket", temp.path().display())).unwrap();
        Fixture { temp, archive: archive.upload_interval(Duration::MAX).grace_period(Duration::ZERO) }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    /// Opens the store `data` with the archive.
    pub(crate) fn attached(&self) -> Store {
        Store::builder().archive(self.archive.clone()).open(self.path("data")).unwrap()
    }

    /// Opens the store `data` without it.
    pub(crate) fn plain(&self) -> Store {
        Store::open(self.path("data")).unwrap()
    }

    /// Opens the store `data` for `change`, and closes it. Its topics get the default settings.
    pub(crate) fn edit<T>(&self, change: impl FnOnce(&Store) -> T) -> T {
        let store = self.plain();
        let result = change(&store);
        store.close().unwrap();
        result
    }

    /// Voids the manifest of the closed store `data`, as an earlier release does when it opens the store.
    pub(crate) fn remove_seal(&self) {
        std::fs::remove_file(self.path("data/kseg-manifest")).unwrap();
        std::fs::write(self.path("data/.kafka_cleanshutdown"), "").unwrap();
    }

    /// Restores everything to a new directory, and opens that without the archive.
    pub(crate) fn restored(&self) -> Store {
        let dir = (0..).map(|n| self.path(&format!("restored{n}"))).find(|dir| !dir.exists()).unwrap();
        self.archive.restore(&dir).unwrap();
        let store = Store::open(dir).unwrap();
        assert_eq!(store.recovery().warnings, [""; 0]);
        store
    }

    /// Returns the archive's files with the given extension.
    pub(crate) fn objects(&self, extension: &str) -> Vec<PathBuf> {
        let mut found = files(&self.path("bucket"));
        found.retain(|path| path.extension().is_some_and(|found| found == extension));
        found
    }
}

/// Returns all files below `dir`, sorted by name and then by path.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> =
        entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    found.sort_by(|a, b| (a.file_name(), a).cmp(&(b.file_name(), b)));
    found
}

/// Returns the settings of a fast topic with segments of 1 MiB.
pub(crate) fn small_segments() -> TopicConfig {
    TopicConfig::new().segment_bytes(MIB).durability(Durability::Buffered)
}

pub(crate) fn value(offset: u64) -> String {
    let digits = offset.to_string();
    "0".repeat(VALUE_BYTES - digits.len()) + &digits
}

/// Returns the timestamp that [`fill`] gives to a record.
pub(crate) fn time(offset: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_700_000_000 + offset)
}

/// Appends `count` records whose value and timestamp follow from their offset.
pub(crate) fn fill(partition: &Partition, count: u64) {
    let start = partition.end_offset();
    for offset in start..start + count {
        drop(partition.append(Record::new(value(offset)).timestamp(time(offset))).unwrap());
    }
    partition.flush_to_segments().unwrap();
}

pub(crate) fn partition(store: &Store, topic: &str) -> Partition {
    store.topic(topic).unwrap().partition(0).unwrap()
}

/// Checks that `records` are those that [`fill`] wrote at `offsets`.
#[track_caller]
pub(crate) fn assert_records(
    records: impl IntoIterator<Item = kseg_store::Result<StoredRecord>>,
    offsets: impl IntoIterator<Item = u64>,
) {
    let mut offsets = offsets.into_iter();
    for record in records {
        let record = record.unwrap();
        assert_eq!(Some(record.offset()), offsets.next());
        assert_eq!(record.value(), Some(value(record.offset()).as_bytes()));
    }
    assert_eq!(offsets.next(), None, "records are missing");
}

#[track_caller]
pub(crate) fn wait_until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(60), "timed out");
        sleep(Duration::from_millis(5));
    }
}

/// Waits until the wall clock has advanced by `time`.
pub(crate) fn wait_for_clock(time: Duration) {
    let end = now() + time;
    wait_until(|| now() >= end);
}
