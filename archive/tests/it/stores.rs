//! Stores on a simulated disk, and comparisons of their contents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kseg_archive::Archive;
use kseg_format::crc32c_append;
use kseg_io_backends::{Loss, PowerLoss};
use kseg_store::{Backend, Result, Store, TopicConfig};

use crate::fixture::{fill, partition};
use crate::scratch::scratch;
use crate::server::Client;

pub(crate) const CONSUMER: &str = "consumer";

/// What a user can read from the first partition of a topic.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) offsets: std::ops::Range<u64>,
    records: usize,
    checksum: u32,
    position: Option<u64>,
    config: BTreeMap<String, String>,
}

impl View {
    /// Returns whether this is `compacted`, except that it has more records.
    pub(crate) fn is_less_compacted_than(&self, compacted: &View) -> bool {
        self.records > compacted.records
            && (&self.offsets, self.position, &self.config)
                == (&compacted.offsets, compacted.position, &compacted.config)
    }
}

pub(crate) fn view(store: &Store) -> BTreeMap<String, View> {
    let view = |name: String| {
        let (log, mut records, mut checksum) = (partition(store, &name), 0, 0);
        for record in log.read_all().unwrap().map(Result::unwrap) {
            let parts =
                [&record.offset().to_be_bytes(), record.key().unwrap_or(&[]), record.value().unwrap()];
            (records, checksum) = (records + 1, parts.into_iter().fold(checksum, crc32c_append));
        }
        let (offsets, position) = (log.start_offset()..log.end_offset(), log.position(CONSUMER).unwrap());
        let config = store.topic(&name).unwrap().kafka_config();
        (name, View { offsets, records, checksum, position, config })
    };
    store.topics().into_iter().map(view).collect()
}

/// Restores `archive`, and passes the store to `check`.
pub(crate) fn with_restored<T>(archive: &Archive, check: impl FnOnce(&Store) -> T) -> T {
    let dir = scratch();
    archive.restore(dir.path()).unwrap();
    check(&Store::builder().maintenance_interval(Duration::MAX).open(dir.path()).unwrap())
}

/// Checks that the archive has one manifest with its copy, exactly the objects that it lists, and no damage.
#[track_caller]
pub(crate) fn assert_exact(client: &Client) {
    let (report, names) = (client.other().archive().verify(|_| {}).unwrap(), client.names());
    assert!(report.problems.is_empty(), "{report:?}");
    assert_eq!(names.len(), report.objects + 3, "{names:#?}");
}

pub(crate) fn try_open(disk: Arc<dyn Backend>, client: &Client) -> Result<Store> {
    let builder = Store::builder().custom_backend(disk).maintenance_interval(Duration::MAX);
    builder.archive(client.archive()).open("/data")
}

/// Opens the store, and waits until its uploader is idle.
pub(crate) fn open(disk: &Arc<PowerLoss>, client: &Client) -> Store {
    let store = try_open(disk.clone(), client).unwrap();
    store.flush_archive().unwrap();
    store
}

pub(crate) fn copy(disk: &PowerLoss) -> Arc<PowerLoss> {
    Arc::new(disk.after(Loss::Nothing))
}

/// Returns settings with which each call of [`add_segment`] rolls. The simulated disk copies unused index space.
pub(crate) fn rolling() -> TopicConfig {
    TopicConfig::new().set("segment.ms", 1_000_000).set("segment.index.bytes", 1200)
}

/// Appends three records like those of [`fill`], but with a timestamp that starts a new segment.
pub(crate) fn add_segment(store: &Store, topic: &str) -> Result<u64> {
    let log = store.topic(topic)?.partition(0)?;
    let start = log.end_offset();
    let record = |offset| {
        kseg_store::Record::new(crate::fixture::value(offset))
            .key((offset % 2).to_string())
            .timestamp(crate::fixture::time(start * 10_000))
    };
    log.append_all((start..start + 3).map(record))?.wait()?;
    Ok(start + 3)
}

/// Returns a closed store whose topic `events` has ten records, and its archive.
pub(crate) fn uploaded() -> (Arc<PowerLoss>, Client) {
    let (disk, client) = (Arc::new(PowerLoss::new()), Client::default());
    let store = open(&disk, &client);
    store.topic_with("events", rolling()).unwrap();
    fill(&partition(&store, "events"), 10);
    store.close().unwrap();
    (disk, client.other())
}
