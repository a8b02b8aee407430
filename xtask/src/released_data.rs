//! Tests that a data directory written by a release still opens. `compatibility/generate` defines its contents.
//!
//! `compatibility/` has these archives, each with its generators and its data:
//!
//! - `c5a4a6d`: `generate`. A data directory with every codec and an interrupted segment swap.
//! - `7cae658`: `generate_store.rs`. A closed and a crashed store.
//! - `5750bfb`: `generate_version_2.rs`. A closed store, a killed one, and one whose last records and transactions are only in the journal
//!   after a simulated power loss. Each has `kseg-log-start` and overflow positions. Also a store with `kseg-topics.changes`, a backup, and
//!   an archive with its store and offloaded segments.
//! - `f5199a0`: `generate_version_3.rs`, `generate_progress.rs`. A closed store and a killed one with tails in the journal, both with
//!   `kseg-resume`. Also a backup, an archive with history and its store, and a partly forwarded store with the records of its progress
//!   topic.
//! - `5ada60c`: `generate_version_4.rs`, `generate_forwarded.rs`. A closed store and a killed one whose deletions are only in the journal,
//!   both with `kseg-manifest`. Also a backup, an archive with its store, and a partly forwarded store with `kseg-forwarded` and the
//!   records of its own and the shared progress topic.
//! - `2129409`: `generate_version_4.rs`. The same without the forwarded store. The manifests have the directory's identity.
//! - `57a32dc`: `generate_version_4.rs`, `generate_markers.rs`. The same with `kseg-positions.copy`. Also a store with `kseg-damaged`, and
//!   one that was killed with `kseg-deleting`.
//! - `f6e94fd`: `generate_version_4.rs`, `generate_standalone.rs`. The stores of `2129409`, a closed `RollingLog` with its checkpoint, and
//!   a killed `Log` with stamped indexes.
//! - `ba0932a`: `generate_version_4.rs`, `generate_replica.rs`. The stores of `2129409`, and a `LogDir` with a stored topic id that was
//!   killed before the sync after a roll.
//! - `9fff39a`: `generate_defaults.rs`. Logs, directories, a `RollingLog`, a `Journaled` and a store, each closed and killed. One log has
//!   the gaps of a compaction.
//! - `dfc6241`: `generate_power_cut.rs`. Two logs and two stores, each closed, killed and after two power losses.

mod defaults;
mod markers;
mod power_cut;
mod replica;
mod standalone;
mod store;
mod version_2;
mod version_3;
mod version_4;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use kseg_format::{Batches, Codec, Offset, Timestamp};
use kseg_io_backends::{Backend, StdBackend};
use kseg_log::internal::files::OffsetCheckpoint;
use kseg_log::read::TimestampQuery;
use kseg_log::{Isolation, Log, LogConfig, LogDir, LogDirOptions, OpenOptions, TopicPartition};
use tempfile::TempDir;

use crate::{shell, workspace};

const END_OFFSET: i64 = 100;
const RECORDS_PER_BATCH: usize = 20;
const CODECS: [Codec; 5] = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];
const SWAP_LIST: &str = "data/interrupted-0/00000000000000000000.sources.swap";
const COMMON_CONFIG: &[(&str, &str)] = &[("segment.ms", "1000"), ("segment.index.bytes", "1024")];

struct ExpectedTopic {
    name: &'static str,
    id: &'static str,
    partitions: i32,
    config: &'static [(&'static str, &'static str)],
    log_start: i64,
    high_watermark: i64,
    records: Range<i64>,
}

// Compaction keeps the latest record of each of 30 keys before the active segment, which starts at offset 80.
const TOPICS: [ExpectedTopic; 4] = [
    ExpectedTopic {
        name: "compacted",
        id: "Jh9plxV9Hd039YZ451aE7g",
        partitions: 1,
        config: &[("cleanup.policy", "compact")],
        log_start: 0,
        high_watermark: END_OFFSET,
        records: 50..END_OFFSET,
    },
    ExpectedTopic {
        name: "events",
        id: "Csl4N7T5DZJtkC6FdhLNyA",
        partitions: 2,
        config: &[("retention.ms", "-1")],
        log_start: 0,
        high_watermark: 0,
        records: 0..END_OFFSET,
    },
    ExpectedTopic {
        name: "interrupted",
        id: "kPnQUl-GC_BcNDQTVYsqqg",
        partitions: 1,
        config: &[("cleanup.policy", "compact")],
        log_start: 0,
        high_watermark: 0,
        records: 50..END_OFFSET,
    },
    ExpectedTopic {
        name: "trimmed",
        id: "fvUtHDUZLDkvZe10XqZxeA",
        partitions: 1,
        config: &[("cleanup.policy", "compact,delete"), ("retention.ms", "-1"), ("retention.bytes", "1")],
        log_start: 80,
        high_watermark: END_OFFSET,
        records: 80..END_OFFSET,
    },
];

#[test]
fn the_directory_opens_with_every_record_and_its_configuration() {
    let root = unpack();
    let data = root.path().join("data");
    // The first pass recovers from the interrupted swap. The second opens the result after a clean shutdown.
    for clean in [false, true] {
        let dir = LogDir::open_replica(&data, LogDirOptions::new(Arc::new(StdBackend::new()))).unwrap();
        assert_eq!(dir.was_clean(), clean);
        assert!(dir.damaged_checkpoints().is_empty());
        assert_eq!((dir.topics().unwrap().len(), dir.partitions().unwrap().len()), (4, 5));
        for topic in &TOPICS {
            assert_topic(&dir, topic);
        }
        assert!(dir.shutdown().unwrap().clean);
        assert!(!root.path().join(SWAP_LIST).exists());
        assert_cleaner_checkpoint(&data);
    }
}

#[test]
fn each_partition_opens_on_its_own() {
    let root = unpack();
    for topic in &TOPICS {
        for partition in 0..topic.partitions {
            let path = root.path().join(format!("data/{}-{partition}", topic.name));
            let log = Log::open_replica(&path, OpenOptions::new(Arc::new(StdBackend::new()))).unwrap();
            assert_records(&log, topic);
            log.close().unwrap();
        }
    }
}

fn unpack() -> TempDir {
    let root = shell::unpack(&workspace::root().join("xtask/compatibility/c5a4a6d.tar.gz")).unwrap();
    assert!(root.path().join(SWAP_LIST).exists());
    root
}

fn assert_topic(dir: &LogDir, expected: &ExpectedTopic) {
    let pairs = || expected.config.iter().chain(COMMON_CONFIG).copied();
    let topic = &dir.topics().unwrap()[expected.name];
    assert_eq!((topic.id.to_string().as_str(), topic.partitions), (expected.id, expected.partitions));
    assert_eq!(topic.config, pairs().map(|(key, value)| (key.to_owned(), value.to_owned())).collect());
    for partition in (0..expected.partitions).map(|n| TopicPartition::new(expected.name, n)) {
        let log = dir.get(&partition).unwrap().unwrap();
        assert_eq!(dir.topic_id(&partition).unwrap(), Some(topic.id));
        assert_eq!(*log.config(), LogConfig::from_pairs(pairs()).unwrap(), "{partition}");
        assert_eq!(log.high_watermark().get(), expected.high_watermark, "{partition}");
        assert_eq!(log.recovery_point().get(), END_OFFSET, "{partition}");
        assert_records(&log, expected);
    }
}

fn assert_cleaner_checkpoint(data: &Path) {
    let offsets =
        OffsetCheckpoint::new(data.join("cleaner-offset-checkpoint")).read(StdBackend::new().names());
    assert_eq!(offsets.unwrap(), [(TopicPartition::new("compacted", 0), Offset::new(80))].into());
}

fn assert_records(log: &Log, expected: &ExpectedTopic) {
    let (partition, report) = (log.partition(), log.load_report());
    assert!(report.cuts.is_empty() && report.set_aside.is_empty() && report.unknown.is_empty(), "{report}");
    assert_eq!((log.log_start_offset().get(), log.log_end_offset().get()), (expected.log_start, END_OFFSET));
    let (mut offsets, mut scratch, mut next) = (Vec::new(), Vec::new(), log.log_start_offset());
    while next.get() < END_OFFSET {
        let bytes =
            log.read(next, 1 << 20, Isolation::LogEnd, true).unwrap().region.unwrap().to_bytes().unwrap();
        let batch = Batches::new(&bytes).next().unwrap().unwrap().verify().unwrap();
        for record in batch.records(&mut scratch, 1 << 20).unwrap() {
            let record = record.unwrap();
            let n = record.offset().get();
            let timestamp = Timestamp::new(1_700_000_000_000 + 1000 * n);
            let headers: Vec<_> = record.headers().map(|header| (header.key, header.value)).collect();
            assert_eq!(batch.codec().unwrap(), CODECS[n as usize / RECORDS_PER_BATCH]);
            assert_eq!(record.timestamp(), Some(timestamp));
            assert_eq!(record.key(), Some(format!("key-{}", n % 30).as_bytes()));
            assert_eq!(record.value(), Some(format!("{partition} value {n}").as_bytes()));
            assert_eq!(headers, [(&b"n"[..], Some(n.to_string().as_bytes()))]);
            let found = log.offset_for_timestamp(TimestampQuery::At(timestamp)).unwrap();
            assert_eq!(found.map(|found| found.offset), Some(record.offset()));
            offsets.push(n);
        }
        next = batch.next_offset();
    }
    assert_eq!(offsets, Vec::from_iter(expected.records.clone()), "{partition}");
}
